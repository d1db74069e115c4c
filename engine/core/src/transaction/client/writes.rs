//! The methods with which a [`Transaction`] buffers writes, undoes them and reports how much of its limits they use.
//!
//! The plain writes return no result. If one is rejected, for example because it exceeds a limit, that is remembered
//! and reported by the next read or by the commit. The `try_` variants undo the write and return the error instead.

use super::Transaction;
use super::interactive::checked_key;
use super::write_set::{Savepoint, WriteSet};
use crate::bounds::{KeyBounds, half_open, with_prefix};
use crate::error::{TransactError, WriteError};
use floe_shard::transaction::{
    Change, Check, LOCKED_PART_BYTES_MAX, Mutation, PART_BYTES_MAX, RANGE_DELETES_MAX, SmallBytes,
};
use floe_shard::{ADDITIONS_MAX, CommandError, Data, KEY_BYTES_MAX, KeyRange};
use std::collections::BTreeMap;

const READ_ONLY: &str =
    "the transaction is read-only: use `Client::transact` or `Snapshot::begin_read_write` to write";

/// How much of each of its limits a transaction uses, returned by [`Transaction::usage`]. The limits apply only if the
/// transaction writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactionUsage {
    /// The size of the buffered writes, and of the keys and range bounds that were read or required.
    pub bytes: LimitUsage,
    /// The part of those bytes that goes to the shard with the second largest share. Only the largest share may exceed
    /// this limit. As long as no two shards can exceed it, this is just an upper bound: half of all bytes.
    ///
    /// If the transaction appends, only the shard of its appends may exceed the limit. This is then the largest share
    /// of any other shard, and the upper bound is all bytes.
    pub locked_part_bytes: LimitUsage,
    /// The number of deleted ranges.
    pub range_deletes: LimitUsage,
    /// The number of keys with an addition, plus the number of mutations and appends.
    pub additions: LimitUsage,
}

/// One of a transaction's limits, and how much of it is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LimitUsage {
    /// The amount that is used.
    pub used: usize,
    /// The most that a commit accepts.
    pub limit: usize,
}

impl LimitUsage {
    /// Returns how much more can be used.
    pub fn remaining(&self) -> usize {
        self.limit.saturating_sub(self.used)
    }
}

impl Transaction {
    /// Sets the value of a key when the transaction commits.
    ///
    /// The shard of the first key written decides the commit. If the transaction has read that key, a commit across
    /// shards normally takes one round of consensus. Otherwise it takes two, but does not lock that shard's keys, which
    /// suits a contended counter.
    pub fn put<K, V>(&self, key: impl Data<K>, value: impl Data<V>) {
        self.write(Change::Put(key.into_bytes().into(), value.into_bytes().into()));
    }

    /// Deletes a key when the transaction commits.
    pub fn delete<K>(&self, key: impl Data<K>) {
        self.write(Change::Delete(key.into_bytes().into()));
    }

    /// Deletes every key from `start` (inclusive) to `end` (exclusive), however many there are.
    ///
    /// `end` must not be empty. If `start` is not below `end`, the call does nothing. A transaction may delete up
    /// to 4,096 ranges. A range within one that it has already deleted does not count.
    pub fn delete_range<S, E>(&self, start: impl Data<S>, end: impl Data<E>) {
        self.write(Change::DeleteRange(start.into_bytes().into(), end.into_bytes().into()));
    }

    /// Deletes every key that starts with `prefix`, which counts as one range. An empty prefix is an invalid write,
    /// because it is usually a missing id. To delete every key, pass `..` to [`Transaction::try_delete_range`].
    pub fn delete_prefix(&self, prefix: impl AsRef<[u8]>) {
        self.buffer(|writes| match prefix.as_ref() {
            [] => writes.reject(TransactError::of_limit(floe_shard::CommandError::EmptyPrefix)),
            prefix => delete_within(&with_prefix(prefix), writes),
        });
    }

    /// Adds `amount` to a [counter](floe_shard::WriteBatch::add). This does not read the key, so additions do not
    /// conflict with each other.
    pub fn add<K>(&self, key: impl Data<K>, amount: i64) {
        self.write(Change::Add(key.into_bytes().into(), amount));
    }

    /// Applies a [`Mutation`] to a key's value. Like an addition, it does not read the key, and causes no conflict.
    /// Later reads of the transaction see its result.
    ///
    /// A transaction cannot use both `add` and `mutate` on one key.
    pub fn mutate<K>(&self, key: impl Data<K>, mutation: Mutation) {
        self.write(Change::Mutate(key.into_bytes().into(), vec![mutation]));
    }

    /// Makes the commit fail with [`TransactError::WrongVersion`] unless the key has this version, which may come from
    /// an earlier transaction or from `Client::get_versioned`. `Client::transact` does not retry that error.
    ///
    /// The key is not read now. As in a batch, the condition applies to the row as it is before this transaction's
    /// writes.
    pub fn if_version(&self, key: impl AsRef<[u8]>, version: u64) {
        self.buffer(|writes| match checked_key(key.as_ref()) {
            Ok(key) => writes.require(Check::Version(key, version)),
            Err(error) => writes.reject(TransactError::of_limit(error)),
        });
    }

    /// Makes the commit fail with [`TransactError::AlreadyExists`] if the key exists. `Client::transact` does not retry
    /// that error. The key is not read now, so an insert into a unique index needs no request before the commit.
    ///
    /// Call it before you write the key. Unlike a batch's condition, it sees the transaction's earlier writes, as a
    /// read would. It holds if the transaction has deleted the key. If the transaction has given the key a value, the
    /// next read fails too, unless [`Transaction::rollback_to`] undoes the condition. It is rejected after a
    /// [`Mutation::CompareAndDelete`] of the stored row, whose result only a read can tell.
    pub fn if_absent(&self, key: impl AsRef<[u8]>) {
        self.buffer(|writes| match checked_key(key.as_ref()) {
            Ok(key) => writes.require_absent(key),
            Err(error) => writes.reject(TransactError::of_limit(error)),
        });
    }

    /// Like [`Transaction::put`], but reports a rejected write at once. The transaction is then unchanged and can
    /// continue.
    ///
    /// # Errors
    /// The key or the value is invalid, the write would exceed one of the limits in [`TransactionUsage`], or the
    /// transaction has already failed. Only the commit enforces [`TransactionUsage::locked_part_bytes`], which depends
    /// on the shards' boundaries at that time.
    pub fn try_put<K, V>(&self, key: impl Data<K>, value: impl Data<V>) -> Result<(), TransactError> {
        self.try_buffer(|writes| {
            writes.apply(Change::Put(key.into_bytes().into(), value.into_bytes().into()))
        })
    }

    /// Like [`Transaction::delete`], but reports a rejected write at once.
    ///
    /// # Errors
    /// The same as for [`Transaction::try_put`].
    pub fn try_delete<K>(&self, key: impl Data<K>) -> Result<(), TransactError> {
        self.try_buffer(|writes| writes.apply(Change::Delete(key.into_bytes().into())))
    }

    /// Like [`Transaction::delete_range`], but takes any Rust range and reports a rejected write at once.
    ///
    /// # Errors
    /// The same as for [`Transaction::try_put`].
    pub fn try_delete_range(&self, range: impl KeyBounds) -> Result<(), TransactError> {
        self.try_buffer(|writes| delete_within(&range, writes))
    }

    /// Like [`Transaction::add`], but reports a rejected write at once. Only the commit finds out if the stored value
    /// is not a counter.
    ///
    /// # Errors
    /// The same as for [`Transaction::try_put`].
    pub fn try_add<K>(&self, key: impl Data<K>, amount: i64) -> Result<(), TransactError> {
        self.try_buffer(|writes| writes.apply(Change::Add(key.into_bytes().into(), amount)))
    }

    /// Like [`Transaction::mutate`], but reports a rejected write at once. Only the commit finds out if the result is
    /// too large.
    ///
    /// # Errors
    /// The same as for [`Transaction::try_put`].
    pub fn try_mutate<K>(&self, key: impl Data<K>, mutation: Mutation) -> Result<(), TransactError> {
        self.try_buffer(|writes| writes.apply(Change::Mutate(key.into_bytes().into(), vec![mutation])))
    }

    /// Creates a savepoint, so that [`Transaction::rollback_to`] can undo the writes that follow.
    pub fn savepoint(&self) -> Savepoint {
        self.shared.state.lock().writes.savepoint()
    }

    /// Undoes the writes since a savepoint, including one that was rejected because it exceeded a limit.
    ///
    /// All reads remain conditions of the commit. The savepoint can be used again, but later savepoints become
    /// invalid.
    ///
    /// # Errors
    /// The transaction has conflicted or ended, or a write was rejected before the savepoint. An invalid savepoint,
    /// such as one from another attempt, is also an error and fails the whole transaction.
    pub fn rollback_to(&self, savepoint: &Savepoint) -> Result<(), TransactError> {
        let mut state = self.shared.state.lock();
        state.check_is_open()?;
        state.writes.rollback_to(savepoint).map_err(|unknown| state.fail(unknown))?;
        state.check_can_continue()
    }

    /// The size that counts against `TRANSACTION_BYTES_MAX`: the buffered writes, plus the keys and range bounds
    /// that were read.
    pub fn size_bytes(&self) -> usize {
        let written = self.shared.state.lock().writes.bytes();
        written + self.shared.reader.state.lock().reads.bytes()
    }

    /// Reports how close the transaction is to each of its limits. Beyond 8 MiB, or 4 MiB with appends, this takes
    /// time linear in the number of reads and writes.
    pub fn usage(&self) -> TransactionUsage {
        let bytes = self.size_bytes();
        let append_key = self.shared.state.lock().writes.append_key();
        let mut locked_bytes = if append_key.is_some() { bytes } else { bytes / 2 };
        if locked_bytes > LOCKED_PART_BYTES_MAX {
            locked_bytes = self.largest_locked_part_bytes(append_key);
        }
        let writes = &self.shared.state.lock().writes;
        TransactionUsage {
            bytes: LimitUsage { used: bytes, limit: PART_BYTES_MAX },
            locked_part_bytes: LimitUsage { used: locked_bytes, limit: LOCKED_PART_BYTES_MAX },
            range_deletes: LimitUsage { used: writes.range_deletes(), limit: RANGE_DELETES_MAX },
            additions: LimitUsage { used: writes.additions(), limit: ADDITIONS_MAX },
        }
    }

    /// The size of the largest part outside the primary. The primary is the shard of the appends if there are any, and
    /// otherwise the one with the largest part.
    fn largest_locked_part_bytes(&self, append_key: Option<SmallBytes>) -> usize {
        let map = self.port().routing_table().map();
        let mut parts = BTreeMap::new();
        let shard_of = |key: &[u8]| map.locate(key).map(|descriptor| descriptor.shard);
        let mut add = |key: &[u8], bytes| *parts.entry(shard_of(key)).or_insert(0) += bytes;
        let writes = &self.shared.state.lock().writes;
        for change in writes.changes().iter().filter(|change| !matches!(change, Change::Append(_))) {
            add(change.span().start(), change.size());
        }
        for check in writes.required() {
            add(check.span().start(), check.size());
        }
        for span in self.shared.reader.state.lock().reads.spans() {
            add(span.start(), span.size());
        }
        let primary = match append_key {
            Some(key) => shard_of(&key),
            None => parts.iter().max_by_key(|(_, bytes)| **bytes).and_then(|(shard, _)| *shard),
        };
        parts.remove(&primary);
        parts.into_values().max().unwrap_or(0)
    }

    fn write(&self, change: Change) {
        self.buffer(|writes| writes.apply(change));
    }

    pub(super) fn buffer(&self, write: impl FnOnce(&mut WriteSet)) {
        let mut state = self.shared.state.lock();
        if state.check_can_continue().is_err() {
            state.on_write_dropped();
        } else if self.shared.kind.is_read_only() {
            state.writes.reject(WriteError::Refused(READ_ONLY.into()).into());
        } else {
            write(&mut state.writes);
        }
        drop(state);
        self.shared.reader.maybe_renew();
    }

    pub(super) fn try_buffer(&self, write: impl FnOnce(&mut WriteSet)) -> Result<(), TransactError> {
        if self.shared.kind.is_read_only() {
            return Err(WriteError::Refused(READ_ONLY.into()).into());
        }
        self.shared.reader.maybe_renew();
        let read_bytes = self.shared.reader.state.lock().reads.bytes();
        let writes = &mut self.state()?.writes;
        let before = writes.savepoint();
        write(writes);

        let bytes = read_bytes + writes.bytes();
        let rejection = if let Some(rejection) = writes.rejection() {
            rejection.clone()
        } else if bytes > PART_BYTES_MAX {
            TransactError::TooLarge(format!(
                "the transaction would have {bytes} bytes, and its limit is {PART_BYTES_MAX}"
            ))
        } else if writes.additions() > ADDITIONS_MAX {
            TransactError::of_limit(CommandError::TooManyAdditions(writes.additions()))
        } else {
            return Ok(());
        };
        writes.rollback_to(&before)?;
        Err(rejection)
    }
}

/// Buffers the deletion of any Rust range.
fn delete_within(range: &impl KeyBounds, writes: &mut WriteSet) {
    let Some(KeyRange { start, end }) = half_open(range) else { return };
    if end.is_empty() {
        // A transaction's range delete needs an end key, so the highest possible key is deleted separately.
        let highest = SmallBytes::from(&[u8::MAX; KEY_BYTES_MAX][..]);
        writes.apply(Change::DeleteRange(start.into(), highest.clone()));
        writes.apply(Change::Delete(highest));
    } else {
        writes.apply(Change::DeleteRange(start.into(), end.into()));
    }
}
