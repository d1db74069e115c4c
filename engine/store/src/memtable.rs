//! A memtable holds the changes that are not in a shard's SSTables yet: the newest row of each key, and range
//! tombstones.
//!
//! It has three layers. From newest to oldest, they are an ordered tree of rows, the deleted ranges, and the hashed
//! rows. Most memtables have rows in only one of the two row layers, and `active` decides which.
//!
//! - The tree is a [`RowTree`], as in the memory store. It keeps its keys in order and uses little memory when it
//!   has few rows. It is copy-on-write: while a clone exists, a write copies the nodes that it touches.
//! - Hashed rows (`hashed`, `packed`) have faster puts and gets, but must be sorted for a scan.
//!
//! Cloning a memtable takes constant time and gives a point-in-time view. Only shards that are being read pay for
//! copy-on-write.
//!
//! # Invariants
//!
//! - A row in the tree is newer than every deleted range that covers it, because a range delete removes the tree's
//!   rows in that range.
//! - No hashed row is added once either of the layers above has any content.
//! - The deleted ranges are disjoint, ascending and non-empty.
//!
//! A lookup can therefore stop at the first layer that knows the key. If none does, it continues with the older
//! memtables and then the SSTables.

mod active;
mod hashed;
mod packed;
mod write_buffer;

pub(super) use active::ActiveMemtable;
pub(super) use hashed::HashedRows;
pub(super) use write_buffer::{BufferCharge, WriteBuffer};

use super::ranges::RangeTombstones;
use bytes::Bytes;
use floe_shard::{KeyRange, RowTree, StoredKey, Versioned};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The approximate memory overhead of a row or a range, in addition to its keys and value.
const OVERHEAD_BYTES: u64 = 128;

/// A row's value, or `None` for a tombstone.
pub(super) type Entry = Option<Versioned>;

/// A borrowed `Entry`: a version and a value, or `None` for a tombstone.
pub(super) type EntryRef<'a> = Option<(u64, &'a [u8])>;

/// A key range with an inclusive start and an exclusive end. An end of `None` means the end of the key space.
pub(super) type Range = (StoredKey, Option<StoredKey>);

/// Returns the range that contains `key`. `ranges` must be disjoint and ascending.
pub(super) fn covering<'a>(ranges: &'a [Range], key: &StoredKey) -> Option<&'a Range> {
    let at = ranges.partition_point(|(low, _)| low <= key).checked_sub(1)?;
    let (_, high) = &ranges[at];
    high.as_ref().is_none_or(|high| key < high).then_some(&ranges[at])
}

/// Returns the smallest key that is greater than `key`.
pub(super) fn successor(key: &StoredKey) -> StoredKey {
    let mut next = Vec::with_capacity(key.len() + 1);
    key.write_to(|part| next.extend_from_slice(part));
    next.push(0);
    StoredKey::new(&next)
}

/// A memtable. A clone is a point-in-time view.
#[derive(Clone, Default)]
pub(super) struct Memtable {
    rows: RowTree<Entry>,
    ranges: RangeTombstones,
    hashed: Option<Arc<HashedRows>>,
    /// The memory used by the tree and the ranges.
    bytes: u64,
    /// The number of tombstones in the tree.
    deleted: u64,
}

impl Memtable {
    /// Whether it has neither rows nor deleted ranges.
    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.ranges.is_empty() && self.hashed.is_none()
    }

    /// Returns the approximate memory usage.
    #[inline]
    pub(super) fn bytes(&self) -> u64 {
        self.row_bytes() + self.hashed().map_or(0, HashedRows::garbage_bytes)
    }

    /// Returns the approximate memory usage, excluding garbage in the hashed rows.
    #[inline]
    pub(super) fn row_bytes(&self) -> u64 {
        self.bytes + self.hashed().map_or(0, HashedRows::row_bytes)
    }

    /// Whether a scan can start without sorting many keys.
    pub(super) fn is_quick_to_scan(&self) -> bool {
        self.hashed().is_none_or(HashedRows::is_quick_to_scan)
    }

    /// Counts a finished scan. Returns a task that sorts the hashed rows, if that is due.
    pub(super) fn sorting_task(&self) -> Option<impl FnOnce() + Send + use<>> {
        let hashed = self.hashed.as_ref().filter(|hashed| hashed.wants_sorting())?.clone();
        Some(move || hashed.sort_for_scans())
    }

    pub(super) fn hashed(&self) -> Option<&HashedRows> {
        self.hashed.as_deref()
    }

    /// Returns the tree layer.
    pub(super) fn rows(&self) -> &RowTree<Entry> {
        &self.rows
    }

    pub(super) fn ranges(&self) -> &RangeTombstones {
        &self.ranges
    }

    /// Inserts rows into the tree. If a key occurs more than once, its last row wins.
    pub(super) fn set_all(&mut self, rows: Vec<(StoredKey, Entry)>) {
        self.bytes += rows.iter().map(|(key, entry)| entry_bytes(key, entry)).sum::<u64>();
        self.deleted += rows.iter().filter(|(_, entry)| entry.is_none()).count() as u64;
        let bytes = &mut self.bytes;
        let deleted = &mut self.deleted;
        self.rows.insert_all(rows, &mut |key, old| {
            *bytes -= entry_bytes(key, &old);
            *deleted -= u64::from(old.is_none());
        });
    }

    /// Deletes all keys from `low` to `high`, in this memtable and in everything older. Takes O(log n), plus O(log
    /// n) for each row and range that it removes from the memtable.
    pub(super) fn delete_range(&mut self, low: StoredKey, high: Option<StoredKey>) {
        for (key, old) in self.rows.remove_range(&low, high.as_ref()) {
            self.bytes -= entry_bytes(&key, &old);
            self.deleted -= u64::from(old.is_none());
        }
        let (joined, replaced) = self.ranges.add((low, high));
        self.bytes += range_bytes(&joined);
        self.bytes -= replaced.iter().map(range_bytes).sum::<u64>();
    }

    /// Returns the entry for a key, or `None` if the memtable knows nothing about it.
    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<Entry> {
        self.above_hashed(key).cloned().or_else(|| self.hashed()?.get(key))
    }

    /// Like `get`, but returns only the version, which avoids copying the value.
    pub(super) fn version(&self, key: &[u8]) -> Option<Option<u64>> {
        let above = self.above_hashed(key).map(|entry| entry.as_ref().map(|row| row.version));
        above.or_else(|| self.hashed()?.find(key).map(|row| (!row.is_deleted()).then(|| row.version())))
    }

    /// Appends a key's value to `out` and returns its version, if its newest row is a hashed row with a value.
    pub(super) fn append_hashed(&self, key: &[u8], out: &mut Vec<u8>) -> Option<u64> {
        let row = self.hashed()?.find(key)?;
        if self.above_hashed(key).is_some() {
            return None;
        }
        row.append_value(out)
    }

    /// Looks up a key in the two layers above the hashed rows.
    fn above_hashed(&self, key: &[u8]) -> Option<&Entry> {
        if self.rows.is_empty() && self.ranges.is_empty() {
            return None;
        }
        let key = StoredKey::new(key);
        self.rows.get(&key).or_else(|| self.ranges.covering(&key).map(|_| &None))
    }

    /// Calls `visitor` with the newest row of each key in `range`, in key order, until it returns false. Rows hidden by
    /// a deleted range are skipped. This may sort the hashed rows, so the core must not call it.
    pub(super) fn visit(&self, range: &KeyRange, visitor: &mut dyn FnMut(&[u8], EntryRef) -> bool) {
        let range =
            (StoredKey::new(&range.start), (!range.end.is_empty()).then(|| StoredKey::new(&range.end)));

        let sorted = self.hashed().map(|hashed| (hashed, hashed.order()));
        let below = sorted.iter().flat_map(|(hashed, order)| hashed.in_order(order, &range));
        let mut below = below.filter(|(key, _)| self.ranges.covering(key).is_none()).peekable();
        let mut wants_more = true;
        let mut buffer = Vec::new();
        // Merge the two row layers. Before each row of the tree, emit the hashed rows that sort before it, and skip
        // a hashed row with the same key because it is older.
        self.rows.visit(&range.0, range.1.as_ref(), false, &mut |key, entry| {
            while wants_more && let Some((older, row)) = below.next_if(|(older, _)| *older <= key) {
                wants_more = older == key || row.with_entry(&mut buffer, visitor);
            }
            buffer.clear();
            key.write_to(|part| buffer.extend_from_slice(part));
            wants_more =
                wants_more && visitor(&buffer, entry.as_ref().map(|row| (row.version, &row.value[..])));
            wants_more
        });

        // Emit the hashed rows that follow the tree's last key.
        while wants_more && let Some((_, row)) = below.next() {
            wants_more = row.with_entry(&mut buffer, visitor);
        }
    }

    /// Returns a view whose hashed rows are already sorted, for a caller that will `visit` it repeatedly.
    pub(super) fn sorted(&self) -> Self {
        Self { hashed: self.hashed().map(|hashed| Arc::new(hashed.sorted())), ..self.clone() }
    }

    /// Applies the contents of a newer memtable to this one.
    fn apply_newer(&mut self, newer: &Self) {
        // Apply the ranges first, because the rows that `visit` yields are newer than any range that covers them.
        for (low, high) in newer.ranges.to_vec() {
            self.delete_range(low, high);
        }
        let mut rows = Vec::with_capacity(newer.rows.len());
        newer.visit(&KeyRange::all(), &mut |key, entry| {
            rows.push((StoredKey::new(key), entry.and_then(|(version, bytes)| value(version, bytes))));
            true
        });
        self.set_all(rows);
    }
}

fn row_bytes(key_len: usize, value_len: usize) -> u64 {
    (key_len + value_len) as u64 + OVERHEAD_BYTES
}

fn entry_bytes(key: &StoredKey, entry: &Entry) -> u64 {
    row_bytes(key.len(), entry.as_ref().map_or(0, |versioned| versioned.value.len()))
}

fn range_bytes((low, high): &Range) -> u64 {
    (low.len() + high.as_ref().map_or(0, StoredKey::len)) as u64 + OVERHEAD_BYTES
}

/// Copies a value into its own allocation, so that a small row never pins the large buffer that its command arrived
/// in.
pub(super) fn value(version: u64, value: &[u8]) -> Entry {
    Some(Versioned { version, value: Bytes::copy_from_slice(value) })
}

/// An immutable memtable. Its memory counts against the write buffer until the last view of it is dropped.
pub(super) struct SealedMemtable {
    pub(super) memtable: Memtable,
    /// Whether all of its contents are in the published SSTables.
    is_flushed: AtomicBool,
    _charge: Option<BufferCharge>,
}

impl SealedMemtable {
    pub(super) fn new(memtable: Memtable, mut charge: BufferCharge) -> Arc<Self> {
        charge.seal();
        Arc::new(Self { memtable, is_flushed: AtomicBool::new(false), _charge: Some(charge) })
    }

    /// Returns a copy for a reader that does not count against the write buffer.
    pub(super) fn uncharged(&self) -> Arc<Self> {
        Arc::new(Self {
            memtable: self.memtable.clone(),
            is_flushed: self.is_flushed().into(),
            _charge: None,
        })
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.is_flushed.load(Ordering::Acquire)
    }

    /// Marks memtables as flushed, once the SSTables that contain them are published.
    ///
    /// The oldest is marked first, because a split can happen between two marks. The split's child layers the
    /// unmarked memtables over the published SSTables, so an old memtable without the newer ones would resurrect
    /// old rows.
    pub(super) fn set_flushed<'a>(newest_first: impl DoubleEndedIterator<Item = &'a Arc<Self>>) {
        for sealed in newest_first.rev() {
            sealed.is_flushed.store(true, Ordering::Release);
        }
    }

    /// Combines several memtables into one.
    pub(super) fn combined(newest_first: &[Arc<Self>]) -> Memtable {
        let mut oldest_first = newest_first.iter().rev();
        let mut all = oldest_first.next().map_or_default(|oldest| oldest.memtable.clone());
        for newer in oldest_first {
            all.apply_newer(&newer.memtable);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::Pressure;

    impl Memtable {
        fn set(&mut self, key: &[u8], entry: Entry) {
            self.set_all(vec![(StoredKey::new(key), entry)]);
        }
    }

    fn key(text: &str) -> StoredKey {
        StoredKey::new(text.as_bytes())
    }

    fn ranges(memtable: &Memtable) -> Vec<(Bytes, Option<Bytes>)> {
        let bytes = |key: &StoredKey| key.to_bytes();
        memtable.ranges().to_vec().iter().map(|(low, high)| (bytes(low), high.as_ref().map(bytes))).collect()
    }

    #[test]
    fn range_tombstone_hides_older_rows_but_not_newer_ones() {
        let mut memtable = Memtable::default();
        memtable.set(b"b", value(1, b"old"));
        memtable.delete_range(key("a"), Some(key("d")));
        memtable.set(b"c", value(3, b"new"));
        assert_eq!(memtable.get(b"b"), Some(None));
        assert_eq!(memtable.get(b"c").unwrap().unwrap().version, 3);
        assert_eq!(memtable.get(b"d"), None, "the end is not in it");
        assert_eq!(memtable.get(b"A"), None);
    }

    #[test]
    fn adjacent_range_tombstones_are_joined_and_release_their_bytes() {
        let mut memtable = Memtable::default();
        for (low, high) in [("c", "e"), ("g", "i"), ("e", "f"), ("a", "b")] {
            memtable.delete_range(key(low), Some(key(high)));
        }
        let some = |text: &'static str| Some(Bytes::from(text));
        let expected: Vec<(Bytes, _)> =
            vec![("a".into(), some("b")), ("c".into(), some("f")), ("g".into(), some("i"))];
        assert_eq!(ranges(&memtable), expected);
        memtable.delete_range(key("d"), Some(key("h")));
        assert_eq!(ranges(&memtable), [("a".into(), some("b")), ("c".into(), some("i"))]);
        memtable.set(b"x", value(1, b"y"));
        memtable.delete_range(key(""), None);
        assert_eq!(ranges(&memtable), [("".into(), None)]);
        assert_eq!(memtable.bytes(), OVERHEAD_BYTES);
    }

    #[test]
    fn write_buffer_counts_sealed_memtable_until_last_view_is_dropped() {
        let write_buffer = WriteBuffer::new(1000);
        let mut charge = BufferCharge::new(&write_buffer);
        charge.set(600);
        charge.set(510);
        assert_eq!(write_buffer.pressure(), Pressure::Tight);
        let sealed = SealedMemtable::new(Memtable::default(), charge);
        let view = sealed.clone();
        drop(sealed);
        assert_eq!(write_buffer.used(), 510);
        drop(view);
        assert_eq!(write_buffer.used(), 0);
    }

    #[test]
    fn charge_tracks_memtable_size_closely_with_few_updates() {
        let write_buffer = WriteBuffer::new(1);
        let mut charge = BufferCharge::new(&write_buffer);
        let mut steps = 0;
        for bytes in (0..20_000).chain((0..20_000).rev()).map(|rows| rows * 200) {
            let before = write_buffer.used();
            charge.set_lazily(bytes);
            steps += u64::from(write_buffer.used() != before);
            assert!(write_buffer.used().abs_diff(bytes) <= (bytes / 32).min(32 << 10), "{bytes}");
        }
        assert!(steps < 1000, "{steps}");
    }

    #[test]
    fn combining_memtables_keeps_newest_entry_of_each_key() {
        let charge = || BufferCharge::new(&WriteBuffer::new(1));
        let mut old = Memtable::default();
        let mut new = Memtable::default();
        old.set(b"a", value(1, b"1"));
        old.set(b"b", value(2, b"2"));
        old.set(b"c", value(3, b"3"));
        new.set(b"a", None);
        new.delete_range(key("b"), Some(key("c")));
        let all = SealedMemtable::combined(&[
            SealedMemtable::new(new, charge()),
            SealedMemtable::new(old, charge()),
        ]);
        assert_eq!((all.get(b"a"), all.get(b"b")), (Some(None), Some(None)));
        assert_eq!(all.get(b"c").unwrap().unwrap().version, 3);
    }
}
