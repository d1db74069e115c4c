//! [`Step`]: the log entries of a commit across shards. They are commands, which only nodes send. A step has
//! version 3, or 4 if release 0.3 can't apply it.
//!
//! ```text
//! head, with bit 61 set, and perhaps a stamp (`command/head.rs`) | rkyv archive of `Step`
//! ```

// The derive makes types for the variants' fields without carrying the docs over.
#![allow(missing_docs)]

use super::part::{Change, Part};
use super::small_bytes::SmallBytes;
use super::span::Span;
use crate::archive::{SHORT_BYTES, unpack_behind};
use crate::command::{CommandHead, Stamp};
use bytes::Bytes;
use rkyv::rancor::{Panic, ResultExt};
use rkyv::{Archive, Deserialize, Serialize};

/// The first version of commands that are [`Step`]s.
pub const STEP_VERSION: u8 = 3;

/// Names one attempt to commit. The ids of one coordinator rise, also through its restarts.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionId {
    /// The directory id of the coordinator's node.
    pub coordinator: u128,
    /// That node's boot epoch, and a counter.
    pub serial: (u64, u64),
}

/// One step of a commit, in one shard. `primary` is the *primary key*: the shard that has it decides.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Evaluates and locks a part. After `time_to_live_ms` its leader asks the primary what became of it.
    Prepare { id: TransactionId, primary: SmallBytes, time_to_live_ms: u32, part: Part },
    /// Applies the primary's part, and with that commits the prepared parts, which lie in `others`.
    Commit { id: TransactionId, primary: SmallBytes, others: Vec<Span>, part: Part },
    /// What follows a commit, or its failure.
    Cleanup(Cleanup),
}

/// A step that frees locks or records. It may be repeated, and no backpressure refuses it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Cleanup {
    /// Writes or drops a prepared part, if it is there, and unlocks its keys.
    Resolve { id: TransactionId, commits: bool },
    /// Succeeds if the transaction has a commit record. Else it bars the commit, and is refused as `Aborted`.
    CheckStatus { id: TransactionId, primary: SmallBytes },
    /// Drops commit records whose parts are all resolved.
    Forget(Vec<TransactionId>),
    /// Resolves several parts whose transactions have committed.
    CommitAll(Vec<TransactionId>),
}

const _: () = assert!(size_of::<ArchivedStep>() == 80, "the archived layout is the log's format");

impl Step {
    /// The command.
    pub fn encode(&self, range_epoch: u64, stamp: Option<Stamp>) -> Bytes {
        let buffer = Vec::with_capacity(SHORT_BYTES + self.part().map_or(0, Part::size));
        let archive = rkyv::api::high::to_bytes_in::<_, Panic>(self, buffer).always_ok();
        let is_newer =
            matches!(self, Self::Cleanup(Cleanup::CommitAll(_))) || self.part().is_some_and(Part::is_of_0_4);
        CommandHead { range_epoch, wants_reply: false, stamp }.join_step(is_newer, &archive)
    }

    /// The step in the payload of a command; `None` if it is malformed, or breaks a limit.
    pub fn decode(payload: &[u8]) -> Option<Self> {
        unpack_behind(b"", payload).filter(|step: &Self| step.part().is_none_or(|part| part.check().is_ok()))
    }

    pub(crate) fn part(&self) -> Option<&Part> {
        match self {
            Self::Prepare { part, .. } | Self::Commit { part, .. } => Some(part),
            Self::Cleanup(_) => None,
        }
    }

    pub(crate) fn only_deletes(&self) -> bool {
        let mut changes = self.part().into_iter().flat_map(|part| &part.changes);
        changes.all(|change| matches!(change, Change::Delete(_) | Change::DeleteRange(..)))
    }
}
