//! [`Part`]: conditions and effects of a transaction, all of them or those of one shard.

use super::archived::CheckRef;
use super::request::Token;
use super::small_bytes::SmallBytes;
use super::span::{Access, Span, hull};
use crate::command::{
    ADDITIONS_MAX, BATCH_BYTES_MAX, Command, CommandError, Condition, Effect, FIXED_BYTES, KEY_BYTES_MAX,
    check_bounds, check_key, check_pair, encode_command, encode_put,
};
use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

/// The largest transaction, and the largest batch across shards. A condition or an effect counts its keys, its value
/// and 32 bytes.
pub const TRANSACTION_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// The largest part that a shard locks. Only the primary's part may be larger.
pub const LOCKED_PART_BYTES_MAX: usize = 4 << 20;
/// Most range deletes in one transaction. Each may have to be cut at every shard.
pub const RANGE_DELETES_MAX: usize = 256;
/// The longest `i64` in decimal.
const SUM_BYTES_MAX: usize = 20;

/// A condition.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Check {
    /// The key has this value.
    Equals(SmallBytes, SmallBytes),
    /// The key doesn't exist.
    Absent(SmallBytes),
    /// The key has this version.
    Version(SmallBytes, u64),
    /// A *range condition*: the range has so many rows, and none has a version above this one. A later put is above the
    /// version, and a delete lowers the count.
    Rows((SmallBytes, SmallBytes), u32, u64),
    /// The leader *vouches* for a range: it proposes the entry only if nobody has written there since it was read.
    /// Replicas lock the range without reading it.
    Vouched(Box<Voucher>),
}

const _: () = assert!(size_of::<ArchivedCheck>() == 32, "the archived layout is the log's format");

/// A range that was read under an optimistic lock.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Voucher {
    /// Its start and its end.
    pub range: (SmallBytes, SmallBytes),
    /// The shard whose leader has given the lock.
    pub shard: u64,
    /// The lock.
    pub lock: Token,
}

/// An effect.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets a key's value.
    Put(SmallBytes, SmallBytes),
    /// Removes a key.
    Delete(SmallBytes),
    /// Removes a range.
    DeleteRange(SmallBytes, SmallBytes),
    /// Adds to a counter. It fails as a condition, numbered behind the others.
    Add(SmallBytes, i64),
}

/// Effects that take place, in their order, if all conditions hold.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// What must hold.
    pub checks: Vec<Check>,
    /// What is done.
    pub changes: Vec<Change>,
}

impl Check {
    /// The keys that it looks at.
    pub fn span(&self) -> Span<&SmallBytes> {
        match self {
            Self::Equals(key, _) | Self::Absent(key) | Self::Version(key, _) => Span::Key(key),
            Self::Rows((start, end), ..) => Span::Range(start, end),
            Self::Vouched(voucher) => Span::Range(&voucher.range.0, &voucher.range.1),
        }
    }

    /// What it counts for against [`TRANSACTION_BYTES_MAX`].
    pub fn size(&self) -> usize {
        CheckRef::from(self).size()
    }

    fn as_plain(&self) -> Option<Condition<'_>> {
        match self {
            Self::Equals(key, value) => Some(Condition::Equals { key, value }),
            Self::Absent(key) => Some(Condition::Absent { key }),
            Self::Version(key, version) => Some(Condition::Version { key, version: *version }),
            Self::Rows(..) | Self::Vouched(_) => None,
        }
    }
}

impl Change {
    /// The keys that it writes.
    pub fn span(&self) -> Span<&SmallBytes> {
        match self {
            Self::Put(key, _) | Self::Delete(key) | Self::Add(key, _) => Span::Key(key),
            Self::DeleteRange(start, end) => Span::Range(start, end),
        }
    }

    /// What it counts for against [`TRANSACTION_BYTES_MAX`].
    pub fn size(&self) -> usize {
        self.span().size()
            + match self {
                Self::Put(_, value) => value.len(),
                Self::Add(..) => SUM_BYTES_MAX,
                Self::Delete(_) | Self::DeleteRange(..) => 0,
            }
    }

    /// Checks its keys and its value.
    ///
    /// # Errors
    /// Names the limit that it breaks.
    pub fn check(&self) -> Result<(), CommandError> {
        match self.span() {
            Span::Key(key) if let Self::Put(_, value) = self => check_pair(key, value).map(drop),
            Span::Key(key) => check_key(key).map(drop),
            Span::Range(_, end) if end.is_empty() => Err(CommandError::EndlessRange),
            Span::Range(start, end) => check_bounds(start, end).map(drop),
        }
    }

    fn as_plain(&self) -> Option<Effect<'_>> {
        match self {
            Self::Put(key, value) => Some(Effect::Put { key, value }),
            Self::Delete(key) => Some(Effect::Delete { key }),
            Self::DeleteRange(start, end) => Some(Effect::DeleteRange { start, end }),
            Self::Add(..) => None,
        }
    }
}

impl Part {
    /// What it counts for against [`TRANSACTION_BYTES_MAX`]. O(conditions and effects).
    pub fn size(&self) -> usize {
        self.checks.iter().map(Check::size).chain(self.changes.iter().map(Change::size)).sum()
    }

    /// Checks all limits.
    ///
    /// # Errors
    /// Names the limit that it breaks.
    pub fn check(&self) -> Result<(), CommandError> {
        check_limits(self.checks.iter().map(CheckRef::from), &self.changes)
    }

    /// Whether release 0.3 can't apply it.
    pub fn is_of_0_4(&self) -> bool {
        self.vouchers().next().is_some() || self.size() > LOCKED_PART_BYTES_MAX
    }

    /// The conditions that leaders have to vouch for.
    pub fn vouchers(&self) -> impl Iterator<Item = &Voucher> {
        self.checks.iter().filter_map(|check| if let Check::Vouched(it) = check { Some(&**it) } else { None })
    }

    /// All that it writes, and then all that it reads.
    pub fn spans(&self) -> impl Iterator<Item = (Span<&SmallBytes>, Access)> {
        let writes = self.changes.iter().map(|change| (change.span(), Access::Write));
        writes.chain(self.checks.iter().map(|check| (check.span(), Access::Read)))
    }

    /// The first key that it writes, or else that it reads.
    pub fn first_key(&self) -> Option<&SmallBytes> {
        self.spans().next().map(|(Span::Key(key) | Span::Range(key, _), _)| key)
    }

    /// The smallest span that has all its keys; `None` if it is empty.
    pub fn hull(&self) -> Option<Span> {
        hull(self.spans().map(|(span, _)| span))
    }

    /// The command of version 1 that means the same, if there is one.
    pub fn encode_plain(&self, range_epoch: u64) -> Option<Bytes> {
        if let ([], [Change::Put(key, value)]) = (&self.checks[..], &self.changes[..]) {
            return encode_put(range_epoch, key, value).ok();
        }
        let conditions = self.checks.iter().map(Check::as_plain).collect::<Option<Vec<_>>>()?;
        let effects = self.changes.iter().map(Change::as_plain).collect::<Option<Vec<_>>>()?;
        encode_command(&Command { conditions: &conditions, effects: &effects }, range_epoch, &[]).ok()
    }
}

pub(super) fn check_limits<'a>(
    checks: impl Iterator<Item = CheckRef<'a>> + Clone,
    changes: &[Change],
) -> Result<(), CommandError> {
    changes.iter().try_for_each(Change::check)?;
    checks.clone().try_for_each(|check| match check.span() {
        Span::Key(key) => check_key(key).map(drop),
        // A page may end right behind a longest key.
        Span::Range(start, end) if start.len().max(end.len()) > KEY_BYTES_MAX + 1 => {
            Err(CommandError::KeyTooLong(start.len().max(end.len())))
        }
        span if !span.reaches(span.start()) => Err(CommandError::EmptyRange),
        Span::Range(..) => Ok(()),
    })?;
    let count = |is: fn(&&Change) -> bool| changes.iter().filter(is).count();
    let additions = count(|change| matches!(change, Change::Add(..)));
    let ranges = count(|change| matches!(change, Change::DeleteRange(..)));
    // Its effects become one plain command.
    match checks.map(CheckRef::size).chain(changes.iter().map(Change::size)).sum::<usize>() + FIXED_BYTES {
        size if size > TRANSACTION_BYTES_MAX => Err(CommandError::TransactionTooLarge(size)),
        _ if additions > ADDITIONS_MAX => Err(CommandError::TooManyAdditions(additions)),
        _ if ranges > RANGE_DELETES_MAX => Err(CommandError::TooManyRangeDeletes(ranges)),
        _ => Ok(()),
    }
}
