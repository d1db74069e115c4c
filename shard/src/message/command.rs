//! The commands of the built-in stores. A command is a batch of conditions and effects that is applied atomically
//! in one shard.
//!
//! ```text
//!  0  range epoch u64, little-endian: the descriptor by which the caller chose the shard
//!  8  rkyv archive of `Command`, its root at the end; 8-aligned if the whole is
//! ```
//!
//! The first eight bytes precede the payload of *every* state machine, and the rest belongs to the machine. A batch
//! is encoded once ([`encode`]), which copies each key and value once. From then on, every replica validates it and
//! reads it in place.
//!
//! `archive` defines the layout, `plain` is a fast path for a single put or delete, and `data` defines which types
//! can be keys and values.
//!
//! Version 2 adds a longer header for exactly-once writes (`head`), and additions to counters (`batch`). Versions 3
//! to 5 carry the steps of a commit across shards (`command/transaction/step.rs`). A batch with mutations is encoded as
//! such a step too (`command/transaction/mutating_batch.rs`).

mod archive;
mod batch;
pub(crate) mod changes;
mod data;
mod head;
mod plain;
pub(crate) mod transaction;

pub use archive::{Command, CommandView, Condition, ConditionView, Effect, EffectView};
pub use batch::{ADDITIONS_MAX, Batch, Sums, with_batch};
#[doc(hidden)]
pub use batch::{RowPart, Verdict, parse_counter};
pub use data::Data;
pub use head::{CommandHead, Stamp};
#[doc(hidden)]
pub use plain::{append_delete, append_put, as_plain};

use bytes::{Buf, Bytes};
use rkyv::api::high::to_bytes_in;
use rkyv::rancor::Failure;
use rkyv::util::AlignedVec;
use transaction::{
    Change, Check, MUTATED_BYTES_MAX, Mutation, Part, RANGE_DELETES_MAX, TRANSACTION_BYTES_MAX,
    encode_mutating_batch, mutating_batch_overhead,
};

/// The version of `Command` entries that use no newer feature. See [`CommandHead::version_of`].
pub const COMMAND_VERSION: u8 = 1;
/// The size of the basic header that precedes a state machine's payload.
pub const COMMAND_HEAD_BYTES: usize = 8;
/// The maximum length of a key.
pub const KEY_BYTES_MAX: usize = 16 << 10;
/// The maximum length of a value.
pub const VALUE_BYTES_MAX: usize = 8 << 20;
/// The maximum size of a command, including its header.
pub const BATCH_BYTES_MAX: usize = 16 << 20;
/// The size of a batch without its items: the header, the root of the archive, and room for padding.
pub(crate) const FIXED_BYTES: usize = COMMAND_HEAD_BYTES + size_of::<CommandView>() + 16;

const _: () = assert!(COMMAND_HEAD_BYTES.is_multiple_of(8), "the archive behind it stays aligned");
const _: () = assert!(
    BATCH_BYTES_MAX + 4096 < floe_raft::ENTRY_BYTES_MAX,
    "a follower must accept the largest command"
);
const _: () = assert!(VALUE_BYTES_MAX + KEY_BYTES_MAX < BATCH_BYTES_MAX, "the largest put must fit");

/// The reason why a batch is not a valid command. Nothing was sent or written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommandError {
    /// A key is empty.
    #[error("a key needs at least one byte")]
    EmptyKey,
    /// A key of this length is longer than [`KEY_BYTES_MAX`].
    #[error("a key of {0} bytes is too large: at most {KEY_BYTES_MAX} are allowed")]
    KeyTooLong(usize),
    /// A value of this length is longer than [`VALUE_BYTES_MAX`].
    #[error("a value of {0} bytes is too large: at most {VALUE_BYTES_MAX} are allowed")]
    ValueTooLong(usize),
    /// A batch of this size is larger than [`BATCH_BYTES_MAX`].
    #[error("a batch of {0} bytes is too large: at most {BATCH_BYTES_MAX} are allowed")]
    BatchTooLarge(usize),
    /// The batch has neither conditions nor effects.
    #[error("a batch needs at least one condition or write")]
    EmptyBatch,
    /// The end of a range delete is not above its start.
    #[error("the end of a range delete must be greater than its start")]
    EmptyRange,
    /// The bytes are not an archived command.
    #[error("the bytes are not a valid command")]
    Malformed,
    /// The batch has this many additions, which is more than [`ADDITIONS_MAX`]. Mutations and appends count too.
    #[error("a batch with {0} additions is too large: at most {ADDITIONS_MAX} are allowed")]
    TooManyAdditions(usize),
    /// A transaction, or a batch across shards, has this size, which is more than 16 MiB.
    #[error("a transaction of {0} bytes is too large: at most {TRANSACTION_BYTES_MAX} are allowed")]
    TransactionTooLarge(usize),
    /// A transaction, or a batch across shards, has this many range deletes, which is more than 4,096.
    #[error("a transaction with {0} range deletes is too large: at most {RANGE_DELETES_MAX} are allowed")]
    TooManyRangeDeletes(usize),
    /// A range delete has no end, and is in a transaction, a batch across shards, or a batch with mutations.
    #[error("a range delete in a transaction needs an end, and so does one in a batch with mutations")]
    EndlessRange,
    /// A mutation's operand, or the end of its integer, has this many bytes, which is more than 1 MiB.
    #[error("a mutation of {0} bytes is too large: at most {MUTATED_BYTES_MAX} are allowed")]
    MutationTooLarge(usize),
    /// The prefix to delete is empty, which is usually a missing id.
    #[error("the prefix to delete is empty; to delete every key, pass the range `..` instead")]
    EmptyPrefix,
}

/// A builder for an atomic batch of conditions and writes.
///
/// The writes take effect in order, and only if all conditions hold. [`Data`] lists the types that can be keys and
/// values. Owned arguments are kept by reference count, and are copied only once, by [`encode`].
///
/// ```
/// use floe_shard::WriteBatch;
/// let mut batch = WriteBatch::new();
/// batch.if_absent("lock").put("lock", "me").delete("queue/7");
/// let command = floe_shard::encode(&batch, 1)?;
/// # Ok::<(), floe_shard::CommandError>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    conditions: Vec<OwnedCondition>,
    effects: Vec<OwnedEffect>,
    /// The indexes of the effects that are additions.
    additions: Vec<u32>,
    /// The total size of the keys, values and mutations.
    data_bytes: usize,
    has_mutations: bool,
}

#[derive(Clone, Debug)]
enum OwnedCondition {
    Equals(Bytes, Bytes),
    Absent(Bytes),
    Version(Bytes, u64),
}

#[derive(Clone, Debug)]
enum OwnedEffect {
    Put(Bytes, Bytes),
    Delete(Bytes),
    DeleteRange(Bytes, Bytes),
    Mutate(Bytes, Mutation),
}

impl WriteBatch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a key's value.
    pub fn put<K, V>(&mut self, key: impl Data<K>, value: impl Data<V>) -> &mut Self {
        self.push_effect(OwnedEffect::Put(key.into_bytes(), value.into_bytes()))
    }

    /// Adds to a counter, which is a key whose value is an `i64` in decimal, such as `-17`. A missing key counts as
    /// 0.
    ///
    /// If the value is anything else, or the sum overflows, the batch changes nothing. A batch without conditions then
    /// fails with an error. Otherwise the addition is reported as a failed condition, numbered after the batch's own.
    /// For example, in a batch with two conditions, the first addition is condition 2.
    pub fn add<K>(&mut self, key: impl Data<K>, amount: i64) -> &mut Self {
        self.additions.push(self.effects.len() as u32);
        self.put(key, &amount.to_le_bytes())
    }

    /// Applies a [`Mutation`] to a key's value. The batch then has the limits of a batch across shards, even in one
    /// shard. For example, its range deletes need an end.
    ///
    /// If the result is too large, the batch changes nothing, and fails as it does for an [addition](Self::add).
    /// Mutations are numbered together with the additions.
    pub fn mutate<K>(&mut self, key: impl Data<K>, mutation: Mutation) -> &mut Self {
        self.has_mutations = true;
        self.push_effect(OwnedEffect::Mutate(key.into_bytes(), mutation))
    }

    /// Removes a key.
    pub fn delete<K>(&mut self, key: impl Data<K>) -> &mut Self {
        self.push_effect(OwnedEffect::Delete(key.into_bytes()))
    }

    /// Removes every key from `start` (inclusive) to `end` (exclusive). An empty `end` means no upper bound.
    ///
    /// The whole range must be in one shard, so a range without an end must be in the last one. Use
    /// `Client::delete_range` to delete across shards.
    pub fn delete_range<S, E>(&mut self, start: impl Data<S>, end: impl Data<E>) -> &mut Self {
        self.push_effect(OwnedEffect::DeleteRange(start.into_bytes(), end.into_bytes()))
    }

    /// Makes the batch take effect only if `key` has exactly this value.
    pub fn if_equals<K, V>(&mut self, key: impl Data<K>, value: impl Data<V>) -> &mut Self {
        self.push_condition(OwnedCondition::Equals(key.into_bytes(), value.into_bytes()))
    }

    /// Makes the batch take effect only if `key` does not exist.
    pub fn if_absent<K>(&mut self, key: impl Data<K>) -> &mut Self {
        self.push_condition(OwnedCondition::Absent(key.into_bytes()))
    }

    /// Makes the batch take effect only if `key` exists and its last write has this `version`.
    pub fn if_version<K>(&mut self, key: impl Data<K>, version: u64) -> &mut Self {
        self.push_condition(OwnedCondition::Version(key.into_bytes(), version))
    }

    fn push_effect(&mut self, effect: OwnedEffect) -> &mut Self {
        self.data_bytes += match &effect {
            OwnedEffect::Put(one, other) | OwnedEffect::DeleteRange(one, other) => one.len() + other.len(),
            OwnedEffect::Delete(key) => key.len(),
            OwnedEffect::Mutate(key, mutation) => key.len() + mutation.size(),
        };
        self.effects.push(effect);
        self
    }

    fn push_condition(&mut self, condition: OwnedCondition) -> &mut Self {
        self.data_bytes += match &condition {
            OwnedCondition::Equals(key, value) => key.len() + value.len(),
            OwnedCondition::Absent(key) | OwnedCondition::Version(key, _) => key.len(),
        };
        self.conditions.push(condition);
        self
    }

    /// The size that counts against [`BATCH_BYTES_MAX`]. A batch within that limit is never rejected as too large.
    /// This takes constant time.
    ///
    /// An effect counts as its key and value plus 20 bytes, and a condition as its key and value plus 24 bytes.
    /// Once the batch has a mutation, each of them takes 32 bytes instead, as in a transaction. `Client::write_across`
    /// counts 32 bytes even without mutations, so a batch for that call must leave 12 bytes of room for each, and 12
    /// more for each addition.
    pub fn size_bytes(&self) -> usize {
        let conditions = self.conditions.len();
        let effects = self.effects.len();
        let additions = self.additions.len();
        let overhead = match self.effects.first() {
            Some(first) if self.has_mutations => {
                mutating_batch_overhead(conditions + effects, additions, first.key())
            }
            _ => {
                conditions * size_of::<ConditionView>()
                    + effects * size_of::<EffectView>()
                    + batch::addition_list_bytes(additions)
            }
        };
        FIXED_BYTES + self.data_bytes + overhead
    }

    /// Whether the batch has a condition. Without one, it is either applied or fails with an error.
    pub fn has_conditions(&self) -> bool {
        !self.conditions.is_empty()
    }

    /// Whether the batch has neither conditions nor effects.
    pub fn is_empty(&self) -> bool {
        self.conditions.is_empty() && self.effects.is_empty()
    }

    /// One of the batch's keys, for looking up its shard. Returns `None` if the batch is empty.
    pub fn first_key(&self) -> Option<&Bytes> {
        self.keys().next()
    }

    /// All keys in the batch. A range delete contributes its start key.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let conditions = self.conditions.iter().map(|condition| match condition {
            OwnedCondition::Equals(key, _)
            | OwnedCondition::Absent(key)
            | OwnedCondition::Version(key, _) => key,
        });
        conditions.chain(self.effects.iter().map(OwnedEffect::key))
    }

    /// The end keys of the batch's range deletes. An empty one means no upper bound.
    pub fn range_ends(&self) -> impl Iterator<Item = &Bytes> {
        self.effects.iter().filter_map(|effect| match effect {
            OwnedEffect::DeleteRange(_, end) => Some(end),
            _ => None,
        })
    }
}

#[doc(hidden)]
impl From<&WriteBatch> for Part {
    fn from(batch: &WriteBatch) -> Self {
        let checks = batch.conditions.iter().map(|condition| match condition {
            OwnedCondition::Equals(key, value) => Check::Equals(key.into(), value.into()),
            OwnedCondition::Absent(key) => Check::Absent(key.into()),
            OwnedCondition::Version(key, version) => Check::Version(key.into(), *version),
        });
        let changes = batch.effects.iter().zip(0..).map(|(effect, index)| match effect {
            OwnedEffect::Put(key, amount) if batch.additions.binary_search(&index).is_ok() => {
                Change::Add(key.into(), (&amount[..]).get_i64_le())
            }
            OwnedEffect::Put(key, value) => Change::Put(key.into(), value.into()),
            OwnedEffect::Delete(key) => Change::Delete(key.into()),
            OwnedEffect::DeleteRange(start, end) => Change::DeleteRange(start.into(), end.into()),
            OwnedEffect::Mutate(key, mutation) => Change::Mutate(key.into(), vec![mutation.clone()]),
        });
        Self { checks: checks.collect(), changes: changes.collect() }
    }
}

impl OwnedCondition {
    fn borrow(&self) -> Condition<'_> {
        match self {
            Self::Equals(key, value) => Condition::Equals { key, value },
            Self::Absent(key) => Condition::Absent { key },
            Self::Version(key, version) => Condition::Version { key, version: *version },
        }
    }
}

impl OwnedEffect {
    /// The key, or the start of a range delete.
    fn key(&self) -> &Bytes {
        match self {
            Self::Put(key, _) | Self::Delete(key) | Self::DeleteRange(key, _) | Self::Mutate(key, _) => key,
        }
    }

    /// Returns `None` if a plain command cannot express the effect.
    fn borrow(&self) -> Option<Effect<'_>> {
        match self {
            Self::Put(key, value) => Some(Effect::Put { key, value }),
            Self::Delete(key) => Some(Effect::Delete { key }),
            Self::DeleteRange(start, end) => Some(Effect::DeleteRange { start, end }),
            Self::Mutate(..) => None,
        }
    }
}

/// Encodes a batch as a command for the shard whose descriptor has this range epoch.
///
/// # Errors
/// The batch is empty or violates a limit.
pub fn encode(batch: &WriteBatch, range_epoch: u64) -> Result<Bytes, CommandError> {
    let conditions: Vec<_> = batch.conditions.iter().map(OwnedCondition::borrow).collect();
    let mut effects = Vec::with_capacity(batch.effects.len());
    for effect in &batch.effects {
        let Some(effect) = effect.borrow() else { return encode_mutating_batch(batch.into(), range_epoch) };
        effects.push(effect);
    }
    let command = Command { conditions: &conditions, effects: &effects };
    match batch.additions.len() {
        0 => encode_command(&command, range_epoch, &[]),
        count if count > ADDITIONS_MAX => Err(CommandError::TooManyAdditions(count)),
        _ => encode_command(&command, range_epoch, &batch::encode_addition_list(&batch.additions)),
    }
}

/// Encodes a single put without building a [`WriteBatch`].
///
/// # Errors
/// The key is empty, or the key or the value is too long.
pub fn encode_put(range_epoch: u64, key: &[u8], value: &[u8]) -> Result<Bytes, CommandError> {
    let mut command = Vec::new();
    append_put(&mut command, range_epoch, key, value)?;
    Ok(command.into())
}

/// Encodes a single delete without building a [`WriteBatch`].
///
/// # Errors
/// The key is empty or too long.
pub fn encode_delete(range_epoch: u64, key: &[u8]) -> Result<Bytes, CommandError> {
    let mut command = Vec::new();
    append_delete(&mut command, range_epoch, key)?;
    Ok(command.into())
}

pub(crate) fn encode_command(
    command: &Command<'_>,
    range_epoch: u64,
    additions: &[u8],
) -> Result<Bytes, CommandError> {
    let len = checked_len(command)? + additions.len();
    let mut buffer = AlignedVec::<16>::with_capacity(len);
    let head = CommandHead { range_epoch, wants_reply: !additions.is_empty(), stamp: None };
    buffer.extend_from_slice(&head.word().to_le_bytes());
    let mut buffer = to_bytes_in::<_, Failure>(command, buffer)
        .expect("writing into memory fails only on lengths above what was just checked");
    buffer.extend_from_slice(additions);
    debug_assert!(buffer.len() <= len, "the command has {} bytes, above its bound of {len}", buffer.len());
    if buffer.len() > BATCH_BYTES_MAX {
        return Err(CommandError::BatchTooLarge(buffer.len()));
    }
    Ok(Bytes::from_owner(buffer))
}

/// Checks all limits. Returns an upper bound on the encoded length, so that the buffer is allocated only once.
fn checked_len(command: &Command<'_>) -> Result<usize, CommandError> {
    if command.conditions.is_empty() && command.effects.is_empty() {
        return Err(CommandError::EmptyBatch);
    }
    let mut len = FIXED_BYTES;
    for condition in command.conditions {
        let data_bytes = match condition {
            Condition::Equals { key, value } => check_pair(key, value)?,
            Condition::Absent { key } | Condition::Version { key, .. } => check_key(key)?,
        };
        len += size_of::<ConditionView>() + data_bytes;
    }
    for effect in command.effects {
        let data_bytes = match effect {
            Effect::Put { key, value } => check_pair(key, value)?,
            Effect::Delete { key } => check_key(key)?,
            Effect::DeleteRange { start, end } => check_bounds(start, end)?,
        };
        len += size_of::<EffectView>() + data_bytes;
    }
    if len > BATCH_BYTES_MAX { Err(CommandError::BatchTooLarge(len)) } else { Ok(len) }
}

#[inline]
pub(crate) fn check_key(key: &[u8]) -> Result<usize, CommandError> {
    match key.len() {
        0 => Err(CommandError::EmptyKey),
        len if len > KEY_BYTES_MAX => Err(CommandError::KeyTooLong(len)),
        len => Ok(len),
    }
}

#[inline]
pub(crate) fn check_pair(key: &[u8], value: &[u8]) -> Result<usize, CommandError> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(CommandError::ValueTooLong(value.len()));
    }
    Ok(check_key(key)? + value.len())
}

/// Checks the bounds of a range delete. An empty start is allowed, because the first shard begins there.
pub(crate) fn check_bounds(start: &[u8], end: &[u8]) -> Result<usize, CommandError> {
    for bound in [start, end] {
        if bound.len() > KEY_BYTES_MAX {
            return Err(CommandError::KeyTooLong(bound.len()));
        }
    }
    if !end.is_empty() && end <= start { Err(CommandError::EmptyRange) } else { Ok(start.len() + end.len()) }
}

/// Splits a `Command` entry into its range epoch and the state machine's payload. Returns `None` if it is too
/// short.
pub fn split_head(command: &[u8]) -> Option<(u64, &[u8])> {
    CommandHead::split(command).map(|(head, payload)| (head.range_epoch, payload))
}

/// Validates a payload, which is a command without its header, and passes a view of it to `read`. The payload is
/// read in place if it is aligned to 8 bytes, and is copied once otherwise.
///
/// # Errors
/// [`CommandError::Malformed`] if the bytes are not an archived command.
pub fn with_command<T>(payload: &[u8], read: impl FnOnce(&CommandView) -> T) -> Result<T, CommandError> {
    if payload.as_ptr().addr().is_multiple_of(align_of::<ConditionView>()) {
        return access(payload).map(read);
    }
    let mut aligned = AlignedVec::<16>::with_capacity(payload.len());
    aligned.extend_from_slice(payload);
    access(&aligned).map(read)
}

fn access(payload: &[u8]) -> Result<&CommandView, CommandError> {
    rkyv::access::<CommandView, Failure>(payload).map_err(|_| CommandError::Malformed)
}

/// Checks the limits of a command that was received from a caller. Commands from [`encode`] always pass.
///
/// # Errors
/// The limit that the command violates.
pub fn check_limits(command: &CommandView) -> Result<(), CommandError> {
    if command.conditions.is_empty() && command.effects.is_empty() {
        return Err(CommandError::EmptyBatch);
    }
    for condition in command.conditions.iter() {
        match condition {
            ConditionView::Equals { key, value } => check_pair(key, value)?,
            ConditionView::Absent { key } | ConditionView::Version { key, .. } => check_key(key)?,
        };
    }
    for effect in command.effects.iter() {
        match effect {
            EffectView::Put { key, value } => check_pair(key, value)?,
            EffectView::Delete { key } => check_key(key)?,
            EffectView::DeleteRange { start, end } => check_bounds(start, end)?,
        };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn batch_round_trips_at_any_alignment() {
        let mut batch = WriteBatch::new();
        batch.if_equals("k", "v").if_absent("n").if_version("w", 9);
        batch.put("a", vec![7; 1000]).delete("b").delete_range("c", "d");
        let bytes = encode(&batch, 5).unwrap();
        let (epoch, payload) = split_head(&bytes).unwrap();
        assert_eq!(epoch, 5);
        let check = |command: &CommandView| {
            assert_eq!((command.conditions.len(), command.effects.len()), (3, 3));
            let ConditionView::Version { key, version } = &command.conditions[2] else { panic!() };
            assert_eq!((key.get(), version.to_native()), (&b"w"[..], 9));
            let EffectView::Put { key, value } = &command.effects[0] else { panic!() };
            assert_eq!((key.get(), value.get()), (&b"a"[..], &[7; 1000][..]));
            check_limits(command)
        };
        assert_eq!(with_command(payload, check), Ok(Ok(())));
        for shift in 0..16 {
            let mut shifted = vec![0; shift];
            shifted.extend_from_slice(payload);
            assert_eq!(with_command(&shifted[shift..], check), Ok(Ok(())), "shifted by {shift}");
        }
    }

    /// The encoding must be stable, because replicas read commands from other builds and from old logs.
    #[test]
    fn command_encoding_is_stable() {
        let mut batch = WriteBatch::new();
        batch.if_equals("k", "v").if_absent("n").if_version("w", 9);
        batch.put("a", "one").delete("b").delete_range("c", "d");
        let bytes = encode(&batch, 5).unwrap();
        // A slice is encoded as a negative offset from its own position and a length, with 4 bytes for each.
        let parts: [&[u8]; 9] = [
            b"\x05\0\0\0\0\0\0\0kvnw\0\0\0\0",
            b"\0\0\0\0\xF4\xFF\xFF\xFF\x01\0\0\0\xED\xFF\xFF\xFF\x01\0\0\0\0\0\0\0",
            b"\x01\0\0\0\xDE\xFF\xFF\xFF\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
            b"\x02\0\0\0\xC7\xFF\xFF\xFF\x01\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0",
            b"aonebcd\0",
            b"\0\0\0\0\xF4\xFF\xFF\xFF\x01\0\0\0\xED\xFF\xFF\xFF\x03\0\0\0",
            b"\x01\0\0\0\xE4\xFF\xFF\xFF\x01\0\0\0\0\0\0\0\0\0\0\0",
            b"\x02\0\0\0\xD1\xFF\xFF\xFF\x01\0\0\0\xCA\xFF\xFF\xFF\x01\0\0\0",
            b"\x74\xFF\xFF\xFF\x03\0\0\0\xBC\xFF\xFF\xFF\x03\0\0\0",
        ];
        assert_eq!(bytes.escape_ascii().to_string(), parts.concat().escape_ascii().to_string());
    }

    #[test]
    fn each_violated_limit_has_its_own_error() {
        let key = vec![1; KEY_BYTES_MAX + 1];
        let value = vec![1; VALUE_BYTES_MAX + 1];
        assert_eq!(encode_put(1, b"", b""), Err(CommandError::EmptyKey));
        assert_eq!(encode_put(1, &key, b""), Err(CommandError::KeyTooLong(KEY_BYTES_MAX + 1)));
        assert_eq!(encode_delete(1, &key), Err(CommandError::KeyTooLong(KEY_BYTES_MAX + 1)));
        assert_eq!(encode_put(1, b"k", &value), Err(CommandError::ValueTooLong(VALUE_BYTES_MAX + 1)));
        assert_eq!(encode(&WriteBatch::new(), 1), Err(CommandError::EmptyBatch));
        assert_eq!(encode(WriteBatch::new().delete_range("b", "a"), 1), Err(CommandError::EmptyRange));
        let mut batch = WriteBatch::new();
        let value = Bytes::from(vec![1; VALUE_BYTES_MAX]);
        batch.put("a", value.clone()).put("b", value);
        assert_matches!(encode(&batch, 1), Err(CommandError::BatchTooLarge(_)));
        assert!(encode_put(1, &key[1..], &[1; 100]).is_ok());
    }

    #[test]
    fn truncated_or_corrupted_command_does_not_panic() {
        let bytes = encode(WriteBatch::new().if_absent("n").put("a", "b").delete_range("c", "d"), 1).unwrap();
        let payload = &bytes[COMMAND_HEAD_BYTES..];
        let touch = |command: &CommandView| check_limits(command).is_ok();
        for at in 0..payload.len() {
            let _ = with_command(&payload[..at], touch);
            for bit in 0..8 {
                let mut corrupted = payload.to_vec();
                corrupted[at] ^= 1 << bit;
                let _ = with_command(&corrupted, touch);
            }
        }
    }
}
