//! [`Results`] is the released form of a shard's [`SystemState`]. This file also defines the encoding of that
//! state.
//!
//! The snapshot format has room only for a session table. The lock table, the ownership and the recording flag are
//! therefore stored as prefixes of that table. Each prefix is recognized by a tag at the position of the first
//! session's result count, with a value that no real count can have. The recording flag comes first, then the
//! ownership, and then the lock table.
//!
//! ```text
//! with a lock table: 28 zeros | its length u32 | 0xFFFFFFFE | the lock table | the session table
//! with staged parts: the same, with the tag 0xFFFFFFFB
//! with an ownership: version offset u64 | end epoch u64 | service u64 | 8 zeros | 0xFFFFFFFD | the rest
//! while it records:  32 zeros | 0xFFFFFFFC | the rest
//! ```

use super::SystemState;
use crate::message::command::Stamp;
use crate::message::cursor::Cursor;
use crate::message::ownership::{Ownership, Service};
use crate::message::request::ShardResponse;
use crate::state::locks::{LOCKS_ENCODED_BYTES_MAX, LockTable};
use crate::state::session::{Expiry, HEAD_BYTES, SESSIONS_BYTES_MAX, SessionTable};
use bytes::{BufMut, Bytes};
use floe_raft::{Index, Part};

/// The maximum size of an encoded state.
pub(crate) const ENCODED_BYTES_MAX: usize = SESSIONS_BYTES_MAX + 3 * HEAD_BYTES + LOCKS_ENCODED_BYTES_MAX;
const LOCKS_TAG: u32 = u32::MAX - 1;
const OWNERSHIP_TAG: u32 = u32::MAX - 2;
const RECORDING_TAG: u32 = u32::MAX - 3;
const STAGED_LOCKS_TAG: u32 = u32::MAX - 4;

/// A shard's session table, which holds the results of its exactly-once writes. It also carries the shard's other
/// internal state, such as its locks.
#[doc(alias = "session table")]
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Results(pub(crate) SystemState);

impl Part for Results {
    fn empty() -> &'static Self {
        const { &Self(SystemState::EMPTY) }
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Results {
    /// The stored result of an earlier attempt of the write.
    pub fn get(&self, stamp: Stamp) -> Option<ShardResponse> {
        self.0.sessions.get(stamp)
    }

    /// Returns the answer for a write that must not be applied, because an earlier attempt was applied or may have
    /// been.
    pub fn recall(&self, stamp: Stamp) -> Option<ShardResponse> {
        self.0.sessions.recall(stamp)
    }

    /// Whether there is room for the result of a write for which [`Results::recall`] returned `None`.
    ///
    /// If not, the write must not be applied, and this drops the results that its client no longer waits for. If
    /// there is room, this changes nothing, because the write may still have to wait for the disk.
    pub fn admit(&mut self, stamp: Stamp) -> bool {
        self.0.sessions.admit(stamp)
    }

    /// Like [`Results::note_at`], for a table whose sessions do not expire. In any other table, the session would
    /// end with the next [`Expiry`].
    pub fn note(&mut self, stamp: Stamp, answer: &ShardResponse) {
        self.0.sessions.record(0, stamp, answer);
    }

    /// Stores the answer to the write at `index`, which must have been [admitted](Results::admit). A rejection is not
    /// stored, because a retry may succeed.
    pub fn note_at(&mut self, index: Index, stamp: Stamp, answer: &ShardResponse) {
        self.0.sessions.record(index, stamp, answer);
    }

    /// Applies the [`Expiry`] at `index`. It takes O(sessions).
    pub fn expire(&mut self, index: Index, expiry: Expiry) {
        self.0.sessions.expire(index, expiry);
    }

    /// The approximate memory use of the sessions, or 0 if there are none. It is equal on all replicas at the same
    /// entry.
    pub fn memory_bytes(&self) -> usize {
        self.0.sessions.memory_bytes()
    }

    /// Encodes the table.
    pub fn encode(&self) -> Bytes {
        self.0.encode()
    }

    /// Decodes a table. Returns `None` if the bytes are not a valid one.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut cursor = Cursor::new(bytes);
        let mut state = SystemState::EMPTY;
        if tag(bytes) == Some(RECORDING_TAG) {
            let zeros = cursor.array()?;
            let _tag = cursor.u32()?;
            if zeros != [0; 32] {
                return None;
            }
            state.recording = Some(Box::default());
        }
        if tag(cursor.rest()) == Some(OWNERSHIP_TAG) {
            let version_offset = cursor.u64()?;
            let absorb_fence_epoch = cursor.u64()?;
            let service = *[Service::Serving, Service::Frozen, Service::Held].get(cursor.u64()? as usize)?;
            let zeros = cursor.u64()?;
            let _tag = cursor.u32()?;
            state.ownership = Ownership { version_offset, absorb_fence_epoch, service };
            // The initial ownership is never encoded, and neither is an empty lock table.
            if zeros != 0 || state.ownership == Ownership::FIRST {
                return None;
            }
        }
        if matches!(tag(cursor.rest()), Some(LOCKS_TAG | STAGED_LOCKS_TAG)) {
            let zeros = cursor.array()?;
            let len = cursor.len32()?;
            let has_staged = cursor.u32()? == STAGED_LOCKS_TAG;
            let locks = LockTable::decode(cursor.take(len)?, has_staged)?;
            if zeros != [0; 28] || locks.is_empty() {
                return None;
            }
            *state.locks = locks;
        }
        state.sessions = SessionTable::decode(cursor.rest())?;
        Some(Self(state))
    }
}

impl SystemState {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        if self.recording.is_some() {
            out.put_bytes(0, 32);
            out.put_u32_le(RECORDING_TAG);
        }
        if self.ownership != Ownership::FIRST {
            let Ownership { version_offset, absorb_fence_epoch, service } = self.ownership;
            out.put_slice(
                [version_offset, absorb_fence_epoch, service as u64, 0].map(u64::to_le_bytes).as_flattened(),
            );
            out.put_u32_le(OWNERSHIP_TAG);
        }
        if !self.locks.is_empty() {
            let locks = self.locks.encode();
            out.put_bytes(0, 28);
            out.put_u32_le(locks.len() as u32);
            out.put_u32_le(if self.locks.has_staged() { STAGED_LOCKS_TAG } else { LOCKS_TAG });
            out.put_slice(&locks);
        }
        if !self.is_empty() {
            self.sessions.encode(&mut out);
        }
        out.into()
    }
}

/// Whether an encoded state contains anything other than sessions that never expire.
pub(crate) fn is_extended(encoded: &[u8]) -> bool {
    SessionTable::is_expiring(encoded)
        || matches!(tag(encoded), Some(LOCKS_TAG | STAGED_LOCKS_TAG | OWNERSHIP_TAG | RECORDING_TAG))
}

fn tag(encoded: &[u8]) -> Option<u32> {
    Cursor::new(encoded.get(HEAD_BYTES - 4..)?).u32()
}
