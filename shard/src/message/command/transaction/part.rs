//! [`Part`] holds the conditions and writes of a transaction: either all of them, or those of one shard. This
//! module also defines their size limits. The archived layouts are part of the log format.

use super::archived::CheckRef;
use super::mutation::{Append, Mutation};
use super::small_bytes::SmallBytes;
use super::span::{Access, Span, covering_span};
use super::token::Token;
use crate::message::command::changes::separate_range_deletes;
use crate::message::command::{
    ADDITIONS_MAX, BATCH_BYTES_MAX, Command, CommandError, Condition, Effect, FIXED_BYTES, KEY_BYTES_MAX,
    check_bounds, check_key, check_pair, encode_command, encode_put,
};
use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

/// The maximum size of a transaction or a cross-shard batch. Each condition and each write counts as its keys, its
/// value and 32 bytes.
pub const TRANSACTION_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// The maximum size of a part that a shard locks. Only the primary's part may be larger.
pub const LOCKED_PART_BYTES_MAX: usize = 4 << 20;
/// What remains of [`TRANSACTION_BYTES_MAX`] for conditions and writes. The writes are applied as one plain command,
/// which has an overhead of its own.
pub const PART_BYTES_MAX: usize = TRANSACTION_BYTES_MAX - FIXED_BYTES;
/// The maximum number of range deletes in one transaction. It is limited because each may have to be cut at every shard
/// boundary.
pub const RANGE_DELETES_MAX: usize = 4096;
/// A step with more range deletes than this needs command version 5.
const RANGE_DELETES_FEW: usize = 256;
/// What each condition and each write counts as, besides its keys and its value.
pub(super) const ITEM_BYTES: usize = 32;
/// The length of the longest `i64` in decimal.
pub(super) const SUM_BYTES_MAX: usize = 20;

/// A condition that must hold for a transaction to commit.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Check {
    /// The key has this value.
    Equals(SmallBytes, SmallBytes),
    /// The key does not exist.
    Absent(SmallBytes),
    /// The key has this version.
    Version(SmallBytes, u64),
    /// A *range condition*: the range has exactly this many rows, and none has a version above this one. That
    /// detects any change, because a later put has a higher version and a delete lowers the count.
    Rows((SmallBytes, SmallBytes), u32, u64),
    /// A range that the leader validates: it proposes the entry only if nothing was written there
    /// since it was read. Replicas lock the range without reading it.
    LeaderValidated(Box<LeaderValidatedRange>),
}

const _: () = assert!(size_of::<ArchivedCheck>() == 32, "the archived layout is the log's format");

/// A range that was read under an optimistic lock, for the leader to validate at commit time.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LeaderValidatedRange {
    /// The start and the end of the range.
    pub range: (SmallBytes, SmallBytes),
    /// The shard whose leader issued the lock.
    pub shard: u64,
    /// The optimistic lock.
    pub lock: Token,
}

/// A write.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets a key's value.
    Put(SmallBytes, SmallBytes),
    /// Removes a key.
    Delete(SmallBytes),
    /// Removes a range.
    DeleteRange(SmallBytes, SmallBytes),
    /// Adds to a counter. A failure is reported like a failed condition, numbered after the real conditions.
    Add(SmallBytes, i64),
    /// Applies mutations to a key's value, in order. A failure is numbered like that of an addition.
    Mutate(SmallBytes, Vec<Mutation>),
    /// Puts a value under a versionstamped key. Only a `Commit` may contain this.
    Append(Box<Append>),
}

const _: () = assert!(size_of::<ArchivedChange>() == 24, "the archived layout is the log's format");

/// Writes that are applied in order if all conditions hold.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// The conditions.
    pub checks: Vec<Check>,
    /// The writes.
    pub changes: Vec<Change>,
}

impl Check {
    /// The keys that the condition reads.
    pub fn span(&self) -> Span<&SmallBytes> {
        match self {
            Self::Equals(key, _) | Self::Absent(key) | Self::Version(key, _) => Span::Key(key),
            Self::Rows((start, end), ..) => Span::Range(start, end),
            Self::LeaderValidated(validated_range) => {
                Span::Range(&validated_range.range.0, &validated_range.range.1)
            }
        }
    }

    /// The size that counts against [`TRANSACTION_BYTES_MAX`].
    pub fn size(&self) -> usize {
        CheckRef::from(self).size()
    }

    fn as_plain(&self) -> Option<Condition<'_>> {
        match self {
            Self::Equals(key, value) => Some(Condition::Equals { key, value }),
            Self::Absent(key) => Some(Condition::Absent { key }),
            Self::Version(key, version) => Some(Condition::Version { key, version: *version }),
            Self::Rows(..) | Self::LeaderValidated(_) => None,
        }
    }
}

impl Change {
    /// The keys that it writes.
    pub fn span(&self) -> Span<&SmallBytes> {
        match self {
            Self::Put(key, _) | Self::Delete(key) | Self::Add(key, _) | Self::Mutate(key, _) => {
                Span::Key(key)
            }
            Self::DeleteRange(start, end) => Span::Range(start, end),
            Self::Append(append) => Span::Range(&append.prefix, &append.end),
        }
    }

    /// Whether its result depends on the stored value, so that it can fail.
    pub fn reads_row(&self) -> bool {
        matches!(self, Self::Add(..) | Self::Mutate(..))
    }

    /// How much it counts against [`ADDITIONS_MAX`].
    pub fn additions(&self) -> usize {
        match self {
            Self::Put(..) | Self::Delete(_) | Self::DeleteRange(..) => 0,
            Self::Add(..) | Self::Append(_) => 1,
            Self::Mutate(_, mutations) => mutations.len().max(1),
        }
    }

    /// The size that counts against [`TRANSACTION_BYTES_MAX`].
    pub fn size(&self) -> usize {
        let value_bytes = match self {
            Self::Put(_, value) => value.len(),
            Self::Add(..) => SUM_BYTES_MAX,
            Self::Mutate(_, mutations) => mutations.iter().map(Mutation::size).sum(),
            Self::Append(append) => ITEM_BYTES + append.value.len(),
            Self::Delete(_) | Self::DeleteRange(..) => 0,
        };
        self.span().size() + value_bytes
    }

    /// Checks the keys and the value against their limits.
    ///
    /// # Errors
    /// The limit that is exceeded.
    pub fn check(&self) -> Result<(), CommandError> {
        match self.span() {
            Span::Key(key) if let Self::Put(_, value) = self => check_pair(key, value).map(drop),
            Span::Key(key) if let Self::Mutate(_, mutations) = self => {
                check_key(key)?;
                mutations.iter().try_for_each(Mutation::check)
            }
            Span::Key(key) => check_key(key).map(drop),
            Span::Range(..) if let Self::Append(append) = self => append.check(),
            Span::Range(_, end) if end.is_empty() => Err(CommandError::EndlessRange),
            Span::Range(start, end) => check_bounds(start, end).map(drop),
        }
    }

    fn as_plain(&self) -> Option<Effect<'_>> {
        match self {
            Self::Put(key, value) => Some(Effect::Put { key, value }),
            Self::Delete(key) => Some(Effect::Delete { key }),
            Self::DeleteRange(start, end) => Some(Effect::DeleteRange { start, end }),
            Self::Add(..) | Self::Mutate(..) | Self::Append(_) => None,
        }
    }
}

impl Part {
    /// The size that counts against [`TRANSACTION_BYTES_MAX`]. Takes time linear in the number of conditions and
    /// writes.
    pub fn size(&self) -> usize {
        self.checks.iter().map(Check::size).chain(self.changes.iter().map(Change::size)).sum()
    }

    /// Checks all limits.
    ///
    /// # Errors
    /// The limit that is exceeded.
    pub fn check(&self) -> Result<(), CommandError> {
        check_limits(self.checks.iter().map(CheckRef::from), &self.changes)
    }

    /// Replaces the range deletes with their union. This keeps the keys that the part touches, but not the order of its
    /// writes, so the result must not be applied.
    pub fn merge_range_deletes(&mut self) {
        let deletes =
            Vec::from_iter(self.changes.extract_if(.., |change| matches!(change, Change::DeleteRange(..))));
        let (union, _) = separate_range_deletes(deletes.iter(), |change| change.span().slices());
        for span in union {
            let range = span.copied().to_range();
            self.changes.push(Change::DeleteRange(range.start.into(), range.end.into()));
        }
    }

    /// Whether the part is large or has a leader-validated range, and so needs command version 4.
    pub fn requires_extended_transactions(&self) -> bool {
        self.validated_ranges().next().is_some() || self.size() > LOCKED_PART_BYTES_MAX
    }

    /// Whether the part has mutations, appends or many range deletes, and so needs command version 5.
    pub fn requires_mutations(&self) -> bool {
        let range_deletes =
            self.changes.iter().filter(|change| matches!(change, Change::DeleteRange(..))).count();
        range_deletes > RANGE_DELETES_FEW || self.has_mutations_or_appends()
    }

    /// Whether the part has writes whose rules depend on the command version.
    pub fn has_mutations_or_appends(&self) -> bool {
        self.changes.iter().any(|change| matches!(change, Change::Mutate(..) | Change::Append(_)))
    }

    /// Whether the part writes a versionstamped key.
    pub fn has_appends(&self) -> bool {
        self.changes.iter().any(|change| matches!(change, Change::Append(_)))
    }

    /// The ranges that the leaders have to validate.
    pub fn validated_ranges(&self) -> impl Iterator<Item = &LeaderValidatedRange> {
        self.checks.iter().filter_map(|check| match check {
            Check::LeaderValidated(range) => Some(&**range),
            _ => None,
        })
    }

    /// The spans that the part writes, followed by those that it reads.
    pub fn spans(&self) -> impl Iterator<Item = (Span<&SmallBytes>, Access)> {
        let writes = self.changes.iter().map(|change| (change.span(), Access::Write));
        writes.chain(self.checks.iter().map(|check| (check.span(), Access::Read)))
    }

    /// The first key that the part writes or, if it writes nothing, the first that it reads.
    pub fn first_key(&self) -> Option<&SmallBytes> {
        self.spans().next().map(|(Span::Key(key) | Span::Range(key, _), _)| key)
    }

    /// The smallest span that contains all its keys, or `None` if the part is empty.
    pub fn covering_span(&self) -> Option<Span> {
        covering_span(self.spans().map(|(span, _)| span))
    }

    /// Encodes the part as a plain command (version 1). Returns `None` if that format cannot express it, for
    /// example because it has additions or range conditions.
    pub fn encode_plain(&self, range_epoch: u64) -> Option<Bytes> {
        if let ([], [Change::Put(key, value)]) = (&self.checks[..], &self.changes[..]) {
            return encode_put(range_epoch, key, value).ok();
        }
        let conditions = self.checks.iter().map(Check::as_plain).collect::<Option<Vec<_>>>()?;
        let effects = self.changes.iter().map(Change::as_plain).collect::<Option<Vec<_>>>()?;
        encode_command(&Command { conditions: &conditions, effects: &effects }, range_epoch, &[]).ok()
    }
}

pub(crate) fn check_limits<'a>(
    checks: impl Iterator<Item = CheckRef<'a>> + Clone,
    changes: &[Change],
) -> Result<(), CommandError> {
    changes.iter().try_for_each(Change::check)?;
    checks.clone().try_for_each(|check| match check.span() {
        Span::Key(key) => check_key(key).map(drop),
        // A bound may be one byte longer than a key, because a page can end directly after a key of maximum length.
        Span::Range(start, end) if start.len().max(end.len()) > KEY_BYTES_MAX + 1 => {
            Err(CommandError::KeyTooLong(start.len().max(end.len())))
        }
        span if !span.reaches(span.start()) => Err(CommandError::EmptyRange),
        Span::Range(..) => Ok(()),
    })?;
    let additions: usize = changes.iter().map(Change::additions).sum();
    let ranges = changes.iter().filter(|change| matches!(change, Change::DeleteRange(..))).count();
    let size: usize = checks.map(CheckRef::size).chain(changes.iter().map(Change::size)).sum();
    if size > PART_BYTES_MAX {
        return Err(CommandError::TransactionTooLarge(size + FIXED_BYTES));
    }
    if additions > ADDITIONS_MAX {
        return Err(CommandError::TooManyAdditions(additions));
    }
    if ranges > RANGE_DELETES_MAX {
        return Err(CommandError::TooManyRangeDeletes(ranges));
    }
    Ok(())
}
