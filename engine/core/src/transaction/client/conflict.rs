//! [`Conflict`] describes why a transaction has failed with `TransactError::Conflict`. That variant was released
//! without fields, so the transaction keeps the details.

use crate::key_text::escape;
use floe_shard::KeyRange;
use floe_shard::transaction::Span;
use std::fmt;

/// The reason for a transaction's conflict and the keys that it concerns, returned by `Transaction::conflict`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Conflict {
    /// What has happened.
    pub reason: ConflictReason,
    /// The keys that the transaction had read, if they are known. For a single key, `start` is that key. If there
    /// were several conflicts, this is the first one that was found.
    pub keys: Option<KeyRange>,
}

/// The kind of a [`Conflict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConflictReason {
    /// A key that the transaction read was written or deleted.
    KeyChanged,
    /// A row in a range that the transaction scanned was inserted, changed or deleted. Inside `Client::transact`, a
    /// commit also reports this if a shard has split within the range.
    RangeChanged,
    /// The transaction's reads could not be confirmed, usually because a call that is ahead in the queue has written
    /// one of them or is about to. After a scan of more than 10,000 rows, `Client::transact` reports any change of the
    /// rows or of their leader like this.
    Overtaken,
    /// The application called `Transaction::retry`.
    Requested,
    /// Inside `Client::read`, the closure has read keys that the attempt's snapshot does not cover.
    OutsideSnapshot,
    /// Inside `Client::read`, the attempt's snapshot has ended early.
    SnapshotGone,
}

impl Conflict {
    pub(super) fn changed(span: &Span) -> Self {
        let reason = match span {
            Span::Key(_) => ConflictReason::KeyChanged,
            Span::Range(..) => ConflictReason::RangeChanged,
        };
        Self { reason, keys: Some(span.to_range()) }
    }

    pub(super) fn overtaken(span: Option<&Span>) -> Self {
        Self { reason: ConflictReason::Overtaken, keys: span.map(Span::to_range) }
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = self.keys.as_ref().map(|keys| (escape(&keys.start), escape(&keys.end)));
        match (self.reason, keys) {
            (ConflictReason::Requested, _) => write!(f, "the application asked for a retry"),
            (ConflictReason::SnapshotGone, _) => write!(f, "the snapshot has ended"),
            (ConflictReason::OutsideSnapshot, Some((start, _))) => {
                write!(f, "the read at key \"{start}\" is outside the snapshot")
            }
            (ConflictReason::KeyChanged, Some((key, _))) => write!(f, "key \"{key}\" has changed"),
            (ConflictReason::RangeChanged, Some((start, end))) => {
                write!(f, "the range \"{start}\"..\"{end}\" has changed")
            }
            (_, Some((start, _))) => write!(f, "the read at key \"{start}\" was overtaken by another call"),
            (_, None) => write!(f, "a read was overtaken by another call"),
        }
    }
}
