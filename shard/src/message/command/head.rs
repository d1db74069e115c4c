//! The header that precedes a state machine's payload in a command. Numbers are little-endian.
//!
//! ```text
//! 0  u64: bits 0 to 60 the range epoch | 61: a transaction's step | 62: the caller wants a reply | 63: a stamp follows
//! 8  stamp: handle u128 | number u64 | lowest open number u64
//! ```
//!
//! The flags determine the entry's version. A transaction step has version 3, and any other command with one of the
//! flags has version 2. All others have version 1, which every release can apply. In a step, bits 57 to 60 are not
//! part of the range epoch. Bit 60 marks version 4, and each further one from there down adds 1 to the version.

use crate::message::command::transaction::{
    STEP_VERSION, STEP_VERSION_CHECKED_APPENDS, STEP_VERSION_EXTENDED, STEP_VERSION_MUTATIONS,
    STEP_VERSION_PRECISE_MUTATIONS,
};
use crate::message::cursor::Cursor;
use bytes::Bytes;

const IS_CHECKED_APPEND: u64 = 1 << 57;
const IS_PRECISE_STEP: u64 = 1 << 58;
const IS_MUTATION_STEP: u64 = 1 << 59;
const IS_EXTENDED_STEP: u64 = 1 << 60;
const IS_STEP: u64 = 1 << 61;
const WANTS_REPLY: u64 = 1 << 62;
const STAMPED: u64 = 1 << 63;

/// Identifies an exactly-once write. All attempts of the write have the same stamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The random id of the client session that sends the write.
    pub handle: u128,
    /// A number that increases with each write of the session, and keeps up with the client's clock.
    pub number: u64,
    /// The session is no longer waiting for any write with a lower number.
    pub lowest_open: u64,
}

/// The header of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommandHead {
    /// The range epoch of the descriptor that the caller used to choose the shard.
    pub range_epoch: u64,
    /// Whether the answer should carry [`StateMachine::reply`](crate::StateMachine::reply).
    pub wants_reply: bool,
    /// The stamp, if this is an exactly-once write.
    pub stamp: Option<Stamp>,
}

impl CommandHead {
    /// The newest command version that this release can apply.
    pub const VERSION_MAX: u8 = STEP_VERSION_CHECKED_APPENDS;

    /// Splits a command into its header and its payload. Returns `None` if it is too short.
    #[inline]
    pub fn split(command: &[u8]) -> Option<(Self, &[u8])> {
        let mut cursor = Cursor::new(command);
        let word = cursor.u64()?;
        let lowest_flag = if word & IS_STEP == 0 { IS_STEP } else { IS_CHECKED_APPEND };
        let range_epoch = word & (lowest_flag - 1);
        let wants_reply = word & WANTS_REPLY != 0;
        let mut head = Self { range_epoch, wants_reply, stamp: None };
        if word & STAMPED != 0 {
            let handle = u128::from_le_bytes(cursor.array()?);
            head.stamp = Some(Stamp { handle, number: cursor.u64()?, lowest_open: cursor.u64()? });
        }
        Some((head, cursor.rest()))
    }

    /// Builds a command from this header and a payload.
    pub fn join(self, payload: &[u8]) -> Bytes {
        self.join_with_word(self.word(), payload)
    }

    /// Like [`CommandHead::join`], for a transaction step.
    pub(crate) fn join_step(self, version: u8, archive: &[u8]) -> Bytes {
        let flags = match version {
            STEP_VERSION => IS_STEP,
            STEP_VERSION_MUTATIONS => IS_STEP | IS_EXTENDED_STEP | IS_MUTATION_STEP,
            STEP_VERSION_PRECISE_MUTATIONS => IS_STEP | IS_EXTENDED_STEP | IS_MUTATION_STEP | IS_PRECISE_STEP,
            STEP_VERSION_CHECKED_APPENDS => {
                IS_STEP | IS_EXTENDED_STEP | IS_MUTATION_STEP | IS_PRECISE_STEP | IS_CHECKED_APPEND
            }
            _ => IS_STEP | IS_EXTENDED_STEP,
        };
        self.join_with_word(self.word() | flags, archive)
    }

    /// Returns a copy of `command` with this header. A step remains a step of the same version.
    #[doc(hidden)]
    pub fn replace_in(self, command: &[u8]) -> Option<Bytes> {
        let (_, payload) = Self::split(command)?;
        Some(match Self::version_of(command) {
            version @ STEP_VERSION.. => self.join_step(version, payload),
            _ => self.join(payload),
        })
    }

    fn join_with_word(self, word: u64, payload: &[u8]) -> Bytes {
        let mut command = Vec::with_capacity(8 + size_of::<Stamp>() + payload.len());
        command.extend(word.to_le_bytes());
        if let Some(Stamp { handle, number, lowest_open }) = self.stamp {
            command.extend(handle.to_le_bytes());
            command.extend([number, lowest_open].map(u64::to_le_bytes).as_flattened());
        }
        command.extend_from_slice(payload);
        command.into()
    }

    pub(super) fn word(self) -> u64 {
        let reply_flag = if self.wants_reply { WANTS_REPLY } else { 0 };
        let stamp_flag = if self.stamp.is_some() { STAMPED } else { 0 };
        self.range_epoch | reply_flag | stamp_flag
    }

    /// The version that a replica must understand in order to apply the command.
    pub fn version_of(command: &[u8]) -> u8 {
        match Cursor::new(command).u64().unwrap_or(0) {
            0..IS_STEP => super::COMMAND_VERSION,
            word if word & IS_STEP == 0 => 2,
            word if word & IS_EXTENDED_STEP == 0 => STEP_VERSION,
            word if word & IS_MUTATION_STEP == 0 => STEP_VERSION_EXTENDED,
            word if word & IS_PRECISE_STEP == 0 => STEP_VERSION_MUTATIONS,
            word if word & IS_CHECKED_APPEND == 0 => STEP_VERSION_PRECISE_MUTATIONS,
            _ => STEP_VERSION_CHECKED_APPENDS,
        }
    }
}
