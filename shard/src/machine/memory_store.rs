//! The built-in in-memory state machine. It is an ordered map (`row_tree.rs`), whose read path is in
//! `memory_view.rs`.
//!
//! Snapshots make it durable, together with the Raft log since the last snapshot. Keys and values are copied out of
//! each command, so that a small row never pins the large buffer that its command arrived in.
//!
//! ```text
//! body of a snapshot:
//!  0  magic "FLOEMEM2"
//!  8  rows u64
//! 16  rows x { key_len u32, value_len u32, version u64, key, value }, keys ascending
//! ```
//!
//! The checksum of the snapshot file covers these bytes.
//!
//! Invariant: `hash` is the wrapping sum of the rows' hashes, and `bytes` is the sum of their sizes. Both are
//! therefore available in O(1), and do not depend on the order in which the rows were written.

use super::memory_view::{MemoryView, clip};
use super::row_memory::{ROW_OVERHEAD_BYTES, RowCharge, RowMemory};
use super::row_tree::{RowTree, Slot};
use super::state_machine::{BadPayload, CommandResult, Dump, QueryResult, Rows, StateMachine, View};
use super::stored_key::StoredKey;
use super::{Estimate, StoreInternals};
use crate::message::command::{
    Batch, CommandView, ConditionView, EffectView, Sums, as_plain, check_limits, with_batch, with_command,
};
use crate::message::cursor::Cursor;
use crate::message::descriptor::KeyRange;
use crate::message::ids::ShardId;
use crate::message::query::{Query, Versioned};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, checksum};
use floe_raft::{Mark, if_planted, mix};
use std::convert::Infallible;
use std::io::{self, Write};
use std::sync::Arc;

/// The [`StateMachine::kind_name`] of the memory store.
pub const MEMORY_KIND: &str = "floe/memory";
/// Snapshots of the memory store begin with these bytes.
pub const MEMORY_SNAPSHOT_MAGIC: &[u8; 8] = b"FLOEMEM2";

/// An in-memory state machine that maps keys to versioned values, in key order. Clones share their rows
/// copy-on-write.
#[derive(Clone, Default)]
pub struct MemoryStore {
    rows: RowTree<Slot>,
    /// The total size of the keys and values, without overhead.
    bytes: u64,
    hash: u64,
    /// The results of the additions in the last batch.
    sums: Option<Box<Sums>>,
    charge: RowCharge,
}

impl MemoryStore {
    /// An empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty store whose rows count toward `memory`.
    #[doc(hidden)]
    pub fn within(memory: Arc<RowMemory>) -> Self {
        Self { charge: RowCharge::new(memory), ..Self::default() }
    }

    /// The number of rows.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether the store has no rows.
    pub fn is_empty(&self) -> bool {
        self.rows.len() == 0
    }

    fn put(&mut self, key: &[u8], value: &[u8], version: u64) {
        let hash = row_hash(key, version, value);
        let slot = Slot { version, value: Bytes::copy_from_slice(value), hash };
        self.bytes += (key.len() + value.len()) as u64;
        self.hash = self.hash.wrapping_add(hash);
        if let Some(old) = self.rows.insert(StoredKey::new(key), slot) {
            self.subtract_row(key.len(), &old);
        }
    }

    fn delete(&mut self, key: &[u8]) {
        if let Some(old) = self.rows.remove(&StoredKey::new(key)) {
            self.subtract_row(key.len(), &old);
        }
    }

    fn delete_range(&mut self, start: &[u8], end: &[u8], range: &KeyRange) {
        let Some((low, high)) = clip(start, end, range) else { return };
        for (key, old) in self.rows.remove_range(&low, high.as_ref()) {
            self.subtract_row(key.len(), &old);
        }
    }

    fn subtract_row(&mut self, key_len: usize, slot: &Slot) {
        self.bytes -= (key_len + slot.value.len()) as u64;
        self.hash = self.hash.wrapping_sub(slot.hash);
    }

    fn apply_command(&mut self, at: Mark, batch: &Batch<'_>, range: &KeyRange) -> CommandResult {
        if !is_within(batch.command, range) {
            return CommandResult::OutOfRange;
        }
        let Ok(verdict) = batch.judge(|key, _| Ok::<_, Infallible>(self.rows.find(key)));
        let sums = match verdict {
            Ok(sums) => sums,
            Err(failed) => return CommandResult::ConditionFailed(failed),
        };
        for (effect_index, effect) in batch.command.effects.iter().enumerate() {
            if_planted!(Bug::FirstEffectOnly if effect_index > 0 => break);
            match effect {
                EffectView::Put { key, value } => self.put(key, sums.value(effect_index, value), at.index),
                EffectView::Delete { key } => self.delete(key),
                EffectView::DeleteRange { start, end } => self.delete_range(start, end, range),
            }
        }
        debug_assert!(
            !self.rows.is_empty() || (self.bytes == 0 && self.hash == 0),
            "the empty store has {} bytes and the hash {} after entry {at}",
            self.bytes,
            self.hash
        );
        self.sums = (!sums.is_empty()).then(|| Box::new(sums));
        self.charge.set(self.size_bytes());
        CommandResult::Written
    }

    fn clear(&mut self) {
        *self = Self { charge: self.charge.clone(), ..Self::default() };
    }

    fn restore_rows(&mut self, snapshot: &[u8]) -> Option<()> {
        let mut cursor = Cursor::new(snapshot);
        if &cursor.array::<8>()? != MEMORY_SNAPSHOT_MAGIC {
            return None;
        }
        let count = cursor.u64()?;
        let before = self.rows.len();
        for _ in 0..count {
            let key_len = cursor.len32()?;
            let value_len = cursor.len32()?;
            let version = cursor.u64()?;
            self.put(cursor.take(key_len)?, cursor.take(value_len)?, version);
        }
        self.charge.set(self.size_bytes());
        // A duplicate key replaces a row instead of adding one.
        let are_keys_distinct = (self.rows.len() - before) as u64 == count;
        (cursor.is_empty() && are_keys_distinct).then_some(())
    }
}

impl StateMachine for MemoryStore {
    fn kind_name(&self) -> &'static str {
        MEMORY_KIND
    }

    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
        check_command(payload, range)
    }

    fn only_deletes(&self, payload: &[u8]) -> bool {
        only_deletes(payload)
    }

    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        with_batch(payload, |batch| self.apply_command(at, batch, range)).unwrap_or(CommandResult::Malformed)
    }

    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult {
        self.rows.read(query, range)
    }

    fn view(&self) -> Option<Arc<dyn View>> {
        Some(Arc::new(MemoryView { rows: self.rows.clone(), bytes: self.charge.bytes() }))
    }

    /// The snapshot shares the rows copy-on-write, so later writes do not change it.
    fn dump(&self) -> Box<dyn Dump> {
        Box::new(RowsSnapshot(self.rows.clone()))
    }

    fn restore(&mut self, snapshot: &Bytes) -> Result<(), BadPayload> {
        self.clear();
        if self.restore_rows(snapshot).is_none() {
            self.clear();
            return Err(BadPayload::Malformed("not a snapshot of a memory store".to_owned()));
        }
        Ok(())
    }

    fn destroy(&mut self) {
        self.charge.set(0);
    }

    fn size_bytes(&self) -> u64 {
        self.bytes + self.rows.len() as u64 * ROW_OVERHEAD_BYTES
    }

    fn state_hash(&self) -> u64 {
        self.hash
    }

    fn split(&self, _: ShardId, range: &KeyRange) -> Option<Box<dyn StateMachine>> {
        let mut part = self.clone();
        part.shrink(range);
        Some(Box::new(part))
    }

    /// Takes O(rows), because the size and the hash are recomputed.
    fn shrink(&mut self, range: &KeyRange) {
        let Some((low, high)) = clip(b"", b"", range) else { return };
        self.rows.retain_range(&low, high.as_ref());
        self.bytes = 0;
        self.hash = 0;
        self.rows.visit(&low, None, false, &mut |key, slot| {
            self.bytes += (key.len() + slot.value.len()) as u64;
            self.hash = self.hash.wrapping_add(slot.hash);
            true
        });
        self.charge.set(self.size_bytes());
    }

    fn can_merge(&self) -> bool {
        true
    }

    fn merge(&mut self, _: Mark, range: &KeyRange, snapshot: &Bytes) -> Result<(), BadPayload> {
        self.delete_range(&range.start, &range.end, range);
        self.restore_rows(snapshot)
            .ok_or_else(|| BadPayload::Malformed("it does not contain valid rows of a memory store".into()))
    }

    fn rows(&self) -> Option<Rows> {
        let rows = self.rows.clone();
        Some(Box::new(move |on_row| {
            rows.visit(&StoredKey::new(b""), None, false, &mut |key, slot| {
                on_row(&key.to_bytes(), (key.len() + slot.value.len()) as u64 + ROW_OVERHEAD_BYTES);
                true
            });
            Ok(())
        }))
    }

    fn span(&self, payload: &[u8]) -> Option<KeyRange> {
        with_batch(payload, |batch| batch.span()).ok()
    }

    fn reply(&self) -> Bytes {
        self.sums.as_deref().map_or_default(Sums::reply)
    }

    fn internals(&self) -> &dyn StoreInternals {
        self
    }
}

impl StoreInternals for MemoryStore {
    fn supports_transactions(&self) -> bool {
        true
    }

    fn row_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        Some(self.rows.find(key))
    }

    fn room_for_rows(&self) -> Option<u64> {
        Some(self.charge.memory.as_ref()?.room())
    }

    fn room_for_snapshot(&self) -> Option<u64> {
        Some(self.charge.memory.as_ref()?.follower_room())
    }

    /// A leader never waits, because its own admission limits the rows, and it must be able to apply deletes.
    fn must_wait_for_room(&self, is_leader: bool, only_deletes: &dyn Fn() -> bool) -> bool {
        !is_leader && self.room_for_snapshot() == Some(0) && !only_deletes()
    }

    fn size_of(&self, KeyRange { start, end }: KeyRange) -> Estimate {
        let rows = self.rows.clone();
        let end = (!end.is_empty()).then(|| StoredKey::new(&end));
        Box::new(move || {
            let mut bytes = 0;
            let mut count = 0;
            rows.visit(&StoredKey::new(&start), end.as_ref(), false, &mut |key, slot| {
                bytes += (key.len() + slot.value.len()) as u64;
                count += 1;
                true
            });
            Ok((bytes, count))
        })
    }
}

/// The rows at one moment.
struct RowsSnapshot(RowTree<Slot>);

impl Dump for RowsSnapshot {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(MEMORY_SNAPSHOT_MAGIC)?;
        out.write_all(&(self.0.len() as u64).to_le_bytes())?;
        let mut result = Ok(());
        self.0.visit(&StoredKey::new(b""), None, false, &mut |key, slot| {
            result = write_row(out, key, slot);
            result.is_ok()
        });
        result
    }
}

fn write_row(out: &mut dyn Write, key: &StoredKey, slot: &Slot) -> io::Result<()> {
    out.write_all(&(key.len() as u32).to_le_bytes())?;
    out.write_all(&(slot.value.len() as u32).to_le_bytes())?;
    out.write_all(&slot.version.to_le_bytes())?;
    let mut written = Ok(());
    key.write_to(|part| {
        if written.is_ok() {
            written = out.write_all(part);
        }
    });
    written?;
    out.write_all(&slot.value)
}

/// An implementation of [`StateMachine::check`] for any machine whose commands are [`crate::WriteBatch`]es.
///
/// # Errors
/// The payload is malformed, exceeds a limit, or has a key outside `range`.
pub fn check_command(payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
    if let Some((key, _)) = as_plain(payload) {
        return range.contains(key).ok_or(BadPayload::OutOfRange);
    }
    let checked = with_batch(payload, |&Batch { command, .. }| {
        check_limits(command)?;
        Ok(is_within(command, range))
    });
    let is_in_range = checked.flatten().map_err(|error| BadPayload::Malformed(error.to_string()))?;
    is_in_range.ok_or(BadPayload::OutOfRange)
}

/// An implementation of [`StateMachine::only_deletes`] for any machine whose commands are [`crate::Command`]s.
pub fn only_deletes(payload: &[u8]) -> bool {
    let is_delete =
        |effect: &EffectView| matches!(effect, EffectView::Delete { .. } | EffectView::DeleteRange { .. });
    with_command(payload, |command| command.effects.iter().all(is_delete)).unwrap_or(false)
}

/// Whether everything that the command touches is within the range.
pub fn is_within(command: &CommandView, range: &KeyRange) -> bool {
    let conditions = command.conditions.iter().all(|condition| match condition {
        ConditionView::Equals { key, .. }
        | ConditionView::Absent { key }
        | ConditionView::Version { key, .. } => range.contains(key),
    });
    let effects = command.effects.iter().all(|effect| match effect {
        EffectView::Put { key, .. } | EffectView::Delete { key } => range.contains(key),
        EffectView::DeleteRange { start, end } => {
            let ends_within = end.is_empty() || range.end.is_empty() || end.get() <= &range.end[..];
            range.contains(start) && ends_within
        }
    });
    conditions && effects
}

/// The hash of one row. CRCs are linear, so the result is mixed to keep that structure out of the sum over all
/// rows.
fn row_hash(key: &[u8], version: u64, value: &[u8]) -> u64 {
    let crc = |bytes| checksum(CrcAlgorithm::Crc64Nvme, bytes);
    mix(mix(crc(key).wrapping_add(mix(version.wrapping_add(1)))) ^ crc(value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::command::{COMMAND_HEAD_BYTES, WriteBatch, encode};
    use crate::message::query::Versioned;

    fn apply(store: &mut MemoryStore, index: u64, batch: &WriteBatch) -> CommandResult {
        let command = encode(batch, 1).unwrap();
        store.apply(Mark::new(1, index), &command[COMMAND_HEAD_BYTES..], &KeyRange::all())
    }

    fn put(store: &mut MemoryStore, index: u64, key: &'static str, value: &'static str) {
        let result = apply(store, index, WriteBatch::new().put(key, value));
        assert_eq!(result, CommandResult::Written);
    }

    fn keys(store: &MemoryStore, query: &Query, range: &KeyRange) -> (Vec<Bytes>, bool) {
        let QueryResult::Rows(rows, more) = store.read(query, range) else { panic!() };
        (rows.into_iter().map(|row| row.key).collect(), more)
    }

    fn scan(start: &'static str, end: &'static str, limit: u32, reverse: bool) -> Query {
        let start = Bytes::from(start);
        let end = Bytes::from(end);
        Query::Scan { start, end, limit, bytes_max: 1 << 20, reverse, view: None }
    }

    #[test]
    fn failed_condition_changes_nothing_and_reports_its_index() {
        let mut store = MemoryStore::new();
        put(&mut store, 7, "a", "1");
        let before = store.state_hash();
        let mut fails = |batch: &mut WriteBatch| apply(&mut store, 8, batch.put("a", "2"));
        assert_eq!(fails(WriteBatch::new().if_absent("a")), CommandResult::ConditionFailed(0));
        assert_eq!(
            fails(WriteBatch::new().if_absent("b").if_equals("a", "2")),
            CommandResult::ConditionFailed(1)
        );
        assert_eq!(fails(WriteBatch::new().if_equals("b", "")), CommandResult::ConditionFailed(0));
        assert_eq!(fails(WriteBatch::new().if_version("a", 6)), CommandResult::ConditionFailed(0));
        assert_eq!(store.state_hash(), before);
        let mut holds = WriteBatch::new();
        holds.if_version("a", 7).if_equals("a", "1").if_absent("b").put("a", "2");
        assert_eq!(apply(&mut store, 9, &holds), CommandResult::Written);
        let expected = Versioned { version: 9, value: Bytes::from("2") };
        let read = store.read(&Query::Get { key: Bytes::from("a") }, &KeyRange::all());
        assert_eq!(read, QueryResult::Value(Some(expected)));
    }

    #[test]
    fn scan_respects_bounds_limits_and_shard_range() {
        let mut store = MemoryStore::new();
        for (index, key) in ["a", "b", "c", "d", "e"].into_iter().enumerate() {
            put(&mut store, index as u64 + 1, key, "v");
        }
        let all = KeyRange::all();
        assert_eq!(keys(&store, &scan("b", "d", 9, false), &all), (vec!["b".into(), "c".into()], false));
        assert_eq!(keys(&store, &scan("", "", 2, true), &all), (vec!["e".into(), "d".into()], true));
        assert_eq!(keys(&store, &scan("d", "", 0, false), &all), (vec!["d".into(), "e".into()], false));
        assert_eq!(keys(&store, &scan("d", "b", 9, false), &all), (vec![], false));
        let narrow = KeyRange { start: Bytes::from("b"), end: Bytes::from("d") };
        assert_eq!(keys(&store, &scan("", "", 9, false), &narrow), (vec!["b".into(), "c".into()], false));
        let one_row = Query::Scan {
            start: Bytes::new(),
            end: Bytes::new(),
            limit: 9,
            bytes_max: 0,
            reverse: false,
            view: None,
        };
        assert_eq!(keys(&store, &one_row, &all), (vec!["a".into()], true));
    }

    #[test]
    fn state_hash_is_independent_of_write_order() {
        let mut one = MemoryStore::new();
        let mut other = MemoryStore::new();
        put(&mut one, 1, "x", "gone");
        put(&mut one, 2, "a", "old");
        put(&mut one, 3, "a", "1");
        put(&mut one, 4, "b", "2");
        assert_eq!(
            apply(&mut one, 5, WriteBatch::new().delete("x").delete_range("y", "")),
            CommandResult::Written
        );
        put(&mut other, 4, "b", "2");
        put(&mut other, 3, "a", "1");
        assert_eq!((one.state_hash(), one.size_bytes()), (other.state_hash(), other.size_bytes()));
        put(&mut other, 6, "a", "1");
        assert_ne!(one.state_hash(), other.state_hash(), "a version is part of the state");
        let all_gone = apply(&mut one, 7, WriteBatch::new().delete_range("", ""));
        assert_eq!((all_gone, one.state_hash(), one.size_bytes()), (CommandResult::Written, 0, 0));
    }

    #[test]
    fn snapshot_restores_state_and_invalid_one_leaves_store_empty() {
        let mut store = MemoryStore::new();
        put(&mut store, 1, "a", "1");
        put(&mut store, 2, "b", "22");
        let snapshot = store.dump();
        put(&mut store, 3, "b", "later");
        let mut bytes = Vec::new();
        snapshot.write(&mut bytes).unwrap();
        let mut restored = MemoryStore::new();
        restored.restore(&Bytes::from(bytes.clone())).unwrap();
        let row = restored.rows.find(b"b").unwrap();
        assert_eq!((row.version, &row.value[..]), (2, &b"22"[..]));
        let rejects = |bytes: Vec<u8>, restored: &mut MemoryStore| {
            let is_rejected = restored.restore(&Bytes::from(bytes)).is_err();
            is_rejected && restored.is_empty() && restored.state_hash() == 0
        };
        for at in 0..bytes.len() {
            assert!(rejects(bytes[..at].to_vec(), &mut restored), "cut at {at}");
        }
        // These bytes hold the magic, the row count and the lengths.
        for at in 0..24 {
            let mut corrupted = bytes.clone();
            corrupted[at] ^= 1;
            assert!(rejects(corrupted, &mut restored), "byte {at}");
        }
    }

    #[test]
    fn command_with_key_outside_shard_range_is_rejected() {
        let narrow = KeyRange { start: Bytes::from("b"), end: Bytes::from("d") };
        let store = MemoryStore::new();
        let is_rejected = |batch: &mut WriteBatch| {
            let command = encode(batch, 1).unwrap();
            let payload = &command[COMMAND_HEAD_BYTES..];
            let applied = MemoryStore::new().apply(Mark::new(1, 1), payload, &narrow);
            let checked = store.check(payload, &narrow);
            assert_eq!(applied == CommandResult::OutOfRange, checked == Err(BadPayload::OutOfRange));
            checked.is_err()
        };
        assert!(is_rejected(WriteBatch::new().put("a", "")));
        assert!(is_rejected(WriteBatch::new().put("d", "")));
        assert!(is_rejected(WriteBatch::new().if_absent("e").put("b", "")));
        assert!(is_rejected(WriteBatch::new().delete_range("b", "e")));
        assert!(is_rejected(WriteBatch::new().delete_range("a", "c")));
        assert!(!is_rejected(WriteBatch::new().delete_range("b", "d").put("c", "")));
    }
}
