//! [`TransactionStep`] defines the log entries of the commit protocols. They are commands that only nodes may send,
//! with one exception (`mutating_batch.rs`). A step has the lowest command version that can express it.
//!
//! ```text
//! head, with bit 61 set and an optional stamp (`message/command/head.rs`) | rkyv archive of `TransactionStep`
//! ```
//!
//! Version 6 has the same layout as version 5, but replicas apply its mutations and appends by more precise rules:
//!
//! | | version 5 | version 6 |
//! |---|---|---|
//! | a mutation that changes nothing | writes the row again | writes nothing |
//! | several mutations of one key | each result counts against the limit | only the last one counts |
//! | an append conflicts with locks | on its whole prefix | from its own version on |

// The rkyv derive generates types for the fields of variants, but does not copy their documentation.
#![allow(missing_docs)]

use super::part::{Change, Part};
use super::small_bytes::SmallBytes;
use super::span::Span;
use crate::message::archive::{SHORT_BYTES, decode_with_magic};
use crate::message::command::{CommandHead, Stamp};
use bytes::Bytes;
use rkyv::rancor::{Panic, ResultExt};
use rkyv::{Archive, Deserialize, Serialize};

/// The lowest command version that denotes a [`TransactionStep`].
pub const STEP_VERSION: u8 = 3;
/// The command version of large steps, of those with leader-validated ranges, and of `CommitAll`.
pub(crate) const STEP_VERSION_EXTENDED: u8 = 4;
/// The command version of the steps with mutations, and of those of a commit in one round.
pub const STEP_VERSION_MUTATIONS: u8 = 5;
/// The command version of the steps that follow the more precise rules for mutations and appends.
pub(crate) const STEP_VERSION_PRECISE_MUTATIONS: u8 = 6;
/// The command version of the steps whose appends first look for imported rows with higher versionstamps.
pub(crate) const STEP_VERSION_CHECKED_APPENDS: u8 = 7;

/// Identifies one commit attempt. The ids of one coordinator increase, even across its restarts.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionId {
    /// The id of the data directory of the coordinator's node.
    pub coordinator: u128,
    /// That node's boot epoch, and a counter.
    pub serial: (u64, u64),
}

/// One step of a commit in one shard. `primary` is the transaction's *primary key*: the shard that owns it decides
/// the outcome.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum TransactionStep {
    /// Checks a part's conditions and locks its keys. If the part still exists after `time_to_live_ms`, its leader
    /// asks the primary for the outcome.
    Prepare { id: TransactionId, primary: SmallBytes, time_to_live_ms: u32, part: Part },
    /// Checks and writes the primary's part, which also commits the prepared parts in the spans `others`.
    Commit { id: TransactionId, primary: SmallBytes, others: Vec<Span>, part: Part },
    /// A step that follows a commit or an abort.
    Cleanup(Cleanup),
    /// Like `Prepare`, for a commit in one round. The transaction can commit only if all its parts are staged.
    /// `witness` is the key at which others ask about this part. Only the primary's entry has `covering_spans`, which
    /// contain all parts, including its own.
    Stage {
        // The order of the fields keeps the archived type at its size.
        time_to_live_ms: u32,
        primary: SmallBytes,
        id: TransactionId,
        witness: SmallBytes,
        covering_spans: Vec<Span>,
        part: Part,
    },
}

/// Returns a copy of an encoded step with command version 6. The cluster must have reached version 0.6.
pub fn with_precise_mutations(step: &Bytes) -> Bytes {
    with_version(step, STEP_VERSION_PRECISE_MUTATIONS)
}

/// Returns a copy of an encoded step with command version 7. The cluster must have reached version 0.7.
pub fn with_checked_appends(step: &Bytes) -> Bytes {
    with_version(step, STEP_VERSION_CHECKED_APPENDS)
}

fn with_version(step: &Bytes, version: u8) -> Bytes {
    match CommandHead::split(step) {
        Some((head, archive)) if CommandHead::version_of(step) < version => head.join_step(version, archive),
        // If it is too short, the shard rejects it as malformed.
        _ => step.clone(),
    }
}

/// Returns the witness of the staged part with this covering span: the key to which `CheckStatus` is sent for it.
pub fn witness_of(covering_span: &Span, primary: &SmallBytes) -> SmallBytes {
    if covering_span.overlaps(&Span::Key(primary)) { primary.clone() } else { covering_span.start().into() }
}

/// A step that releases locks or records. It is idempotent, and exempt from backpressure.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Cleanup {
    /// Writes or discards a prepared part, if it exists, and unlocks its keys.
    Resolve { id: TransactionId, commits: bool },
    /// Asks about a transaction at its primary key or at another witness. Succeeds if there is a commit record, and
    /// reports a failed condition if there is a staged part. Otherwise it prevents the transaction from committing,
    /// and is rejected as `Aborted`.
    CheckStatus { id: TransactionId, key: SmallBytes },
    /// Removes commit records whose parts have all been resolved. It must be sent with the range epoch at which the
    /// records were seen, because after a merge the same id may name the record of a former neighbor.
    Forget(Vec<TransactionId>),
    /// Resolves several parts whose transactions have committed.
    CommitAll(Vec<TransactionId>),
    /// Resolves the primary's staged part, which settles the outcome. Reports a failed condition if the part is not
    /// there, in which case it says nothing about the outcome.
    Decide { id: TransactionId, primary: SmallBytes, commits: bool },
}

impl Cleanup {
    /// The maximum number of parts that are combined into one `CommitAll`.
    pub const PARTS_MAX: usize = 1024;

    /// The transactions whose outcome was settled before this step was sent, and whether they have committed.
    pub fn outcomes(&self) -> (&[TransactionId], bool) {
        match self {
            Self::Resolve { id, commits } => (std::slice::from_ref(id), *commits),
            Self::CommitAll(ids) => (ids, true),
            // The outcome of a `Decide` is settled only when its entry is applied.
            Self::Decide { .. } | Self::CheckStatus { .. } | Self::Forget(_) => (&[], false),
        }
    }

    /// Whether no decision waits for the step's result, so that the leader may defer it.
    pub(crate) fn may_be_deferred(&self) -> bool {
        matches!(self, Self::Forget(_)) || !self.outcomes().0.is_empty()
    }
}

const _: () = assert!(size_of::<ArchivedTransactionStep>() == 80, "the archived layout is the log's format");

impl TransactionStep {
    /// Encodes the step as a command.
    pub fn encode(&self, range_epoch: u64, stamp: Option<Stamp>) -> Bytes {
        self.encode_with_head(CommandHead { range_epoch, wants_reply: false, stamp })
    }

    pub(super) fn encode_with_head(&self, head: CommandHead) -> Bytes {
        let buffer = Vec::with_capacity(SHORT_BYTES + self.part().map_or(0, Part::size));
        let archive = rkyv::api::high::to_bytes_in::<_, Panic>(self, buffer).always_ok();
        head.join_step(self.version(), &archive)
    }

    fn version(&self) -> u8 {
        match self {
            Self::Stage { .. } | Self::Cleanup(Cleanup::Decide { .. }) => STEP_VERSION_MUTATIONS,
            _ if self.part().is_some_and(Part::requires_mutations) => STEP_VERSION_MUTATIONS,
            Self::Cleanup(Cleanup::CommitAll(_)) => STEP_VERSION_EXTENDED,
            _ if self.part().is_some_and(Part::requires_extended_transactions) => STEP_VERSION_EXTENDED,
            _ => STEP_VERSION,
        }
    }

    /// Decodes the payload of a command. Returns `None` if it is malformed or exceeds a limit.
    pub fn decode(payload: &[u8]) -> Option<Self> {
        decode_with_magic(b"", payload)
            .filter(|step: &Self| step.part().is_none_or(|part| part.check().is_ok()))
    }

    /// The conditions and writes, unless the step is a cleanup.
    pub fn part(&self) -> Option<&Part> {
        match self {
            Self::Prepare { part, .. } | Self::Commit { part, .. } | Self::Stage { part, .. } => Some(part),
            Self::Cleanup(_) => None,
        }
    }

    pub(crate) fn only_deletes(&self) -> bool {
        let Some(part) = self.part() else { return true };
        part.changes.iter().all(|change| matches!(change, Change::Delete(_) | Change::DeleteRange(..)))
    }
}
