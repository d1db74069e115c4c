//! A memtable holds what a shard's tables don't have yet: the newest row per key, and the ranges that were deleted.
//!
//! It has three layers, from new to old: a tree of rows, the deleted ranges, and hashed rows. Most memtables have rows
//! in only one of them; `active` decides in which.
//!
//! - The tree is of the same kind as the memory store's ([`RowTree`]). It is ordered, and small if it has few rows. As
//!   long as somebody holds a copy, writes copy the nodes that they touch.
//! - Hashed rows (`hashed`, `packed`) are faster to write and to get, but must be sorted for a scan.
//!
//! A copy of a memtable is a view and takes no time. It costs only the shards that are read.
//!
//! Invariant: a row of the tree is newer than every range that covers it, because deleting a range removes the tree's
//! rows in it. No hashed row is added once there is anything above them. So the first layer that knows a key counts.
//! If none does, older memtables and the tables must be asked. Ranges are disjoint, ascending, and not empty.

mod active;
mod budget;
mod hashed;
mod packed;

pub(super) use active::Active;
pub(super) use budget::{Budget, Charge};
pub(super) use hashed::HashedRows;

use super::ranges::Ranges;
use bytes::Bytes;
use floe_shard::{KeyRange, RowTree, StoredKey, Versioned};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// What a row or a range takes besides its bytes, roughly.
const OVERHEAD_BYTES: u64 = 128;

/// A row: a value, or `None` for a key that was deleted.
pub(super) type Entry = Option<Versioned>;

/// The same, lent: a version and a value.
pub(super) type Lent<'a> = Option<(u64, &'a [u8])>;

/// From the first key, inclusive, to the second, exclusive; `None` = to the end of the key space.
pub(super) type Range = (StoredKey, Option<StoredKey>);

/// The range that covers a key. `ranges` are disjoint and ascend.
pub(super) fn covering<'a>(ranges: &'a [Range], key: &StoredKey) -> Option<&'a Range> {
    let at = ranges.partition_point(|(low, _)| low <= key).checked_sub(1)?;
    Some(&ranges[at]).filter(|(_, high)| high.as_ref().is_none_or(|high| key < high))
}

/// The first key after `key`.
pub(super) fn successor(key: &StoredKey) -> StoredKey {
    let mut next = Vec::with_capacity(key.len() + 1);
    key.write_to(|part| next.extend_from_slice(part));
    next.push(0);
    StoredKey::new(&next)
}

/// A memtable. Copies are views.
#[derive(Clone, Default)]
pub(super) struct Memtable {
    rows: RowTree<Entry>,
    ranges: Ranges,
    hashed: Option<Arc<HashedRows>>,
    /// What the tree and the ranges take.
    bytes: u64,
    /// Rows of the tree that say "deleted".
    deleted: u64,
}

impl Memtable {
    /// Whether it has neither rows nor deleted ranges.
    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.ranges.is_empty() && self.hashed.is_none()
    }

    /// What it takes in memory, roughly.
    #[inline]
    pub(super) fn bytes(&self) -> u64 {
        self.row_bytes() + self.hashed().map_or(0, HashedRows::garbage_bytes)
    }

    /// The same without garbage.
    #[inline]
    pub(super) fn row_bytes(&self) -> u64 {
        self.bytes + self.hashed().map_or(0, HashedRows::row_bytes)
    }

    /// Whether a scan needn't sort many keys.
    pub(super) fn is_quick_to_scan(&self) -> bool {
        self.hashed().is_none_or(HashedRows::is_quick_to_scan)
    }

    pub(super) fn hashed(&self) -> Option<&HashedRows> {
        self.hashed.as_deref()
    }

    /// The rows of the tree.
    pub(super) fn rows(&self) -> &RowTree<Entry> {
        &self.rows
    }

    pub(super) fn ranges(&self) -> &Ranges {
        &self.ranges
    }

    /// Sets these rows in the tree. Of rows with equal keys the last one stays.
    pub(super) fn set_all(&mut self, rows: Vec<(StoredKey, Entry)>) {
        self.bytes += rows.iter().map(|(key, entry)| entry_bytes(key, entry)).sum::<u64>();
        self.deleted += rows.iter().filter(|(_, entry)| entry.is_none()).count() as u64;
        let (bytes, deleted) = (&mut self.bytes, &mut self.deleted);
        self.rows.insert_all(rows, &mut |key, old| {
            *bytes -= entry_bytes(key, &old);
            *deleted -= u64::from(old.is_none());
        });
    }

    /// Deletes everything from `low` to `high`, here and in older layers. O(log n), and as much again for each row
    /// and range of the memtable that it removes.
    pub(super) fn delete_range(&mut self, low: StoredKey, high: Option<StoredKey>) {
        for (key, old) in self.rows.remove_range(&low, high.as_ref()) {
            self.bytes -= entry_bytes(&key, &old);
            self.deleted -= u64::from(old.is_none());
        }
        let (joined, replaced) = self.ranges.add((low, high));
        self.bytes += range_bytes(&joined);
        self.bytes -= replaced.iter().map(range_bytes).sum::<u64>();
    }

    /// The entry for a key; `None` = the memtable doesn't know the key.
    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<Entry> {
        self.above_hashed(key).cloned().or_else(|| self.hashed()?.get(key))
    }

    /// The same without the value, which isn't copied.
    pub(super) fn version(&self, key: &[u8]) -> Option<Option<u64>> {
        let above = self.above_hashed(key).map(|entry| entry.as_ref().map(|row| row.version));
        above.or_else(|| self.hashed()?.find(key).map(|row| (!row.is_deleted()).then(|| row.version())))
    }

    fn above_hashed(&self, key: &[u8]) -> Option<&Entry> {
        let key = (!self.rows.is_empty() || !self.ranges.is_empty()).then(|| StoredKey::new(key))?;
        self.rows.get(&key).or_else(|| self.ranges.covering(&key).map(|_| &None))
    }

    /// Shows the newest row of each key in `range`, in order, until `see` says false. Rows that a deleted range hides
    /// are left out. Sorts the hashed rows, so it isn't for the core.
    pub(super) fn visit(&self, range: &KeyRange, see: &mut dyn FnMut(&[u8], Lent) -> bool) {
        let range =
            (StoredKey::new(&range.start), (!range.end.is_empty()).then(|| StoredKey::new(&range.end)));
        let sorted = self.hashed().map(|hashed| (hashed, hashed.order()));
        let below = sorted.iter().flat_map(|(hashed, order)| hashed.in_order(order, &range));
        let mut below = below.filter(|(key, _)| self.ranges.covering(key).is_none()).peekable();
        let (mut goes_on, mut buffer) = (true, Vec::new());
        self.rows.visit(&range.0, range.1.as_ref(), false, &mut |key, entry| {
            while goes_on && let Some((older, row)) = below.next_if(|(older, _)| *older <= key) {
                goes_on = older == key || row.lend(&mut buffer, see);
            }
            buffer.clear();
            key.write_to(|part| buffer.extend_from_slice(part));
            goes_on = goes_on && see(&buffer, entry.as_ref().map(|row| (row.version, &row.value[..])));
            goes_on
        });
        while goes_on && let Some((_, row)) = below.next() {
            goes_on = row.lend(&mut buffer, see);
        }
    }

    /// A copy that no visit has to sort again.
    pub(super) fn sorted(&self) -> Self {
        Self { hashed: self.hashed().map(|hashed| Arc::new(hashed.sorted())), ..self.clone() }
    }

    /// Lays a newer memtable over this one.
    fn lay_over(&mut self, newer: &Self) {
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

/// A row's value, in memory of its own: a small slice never pins the big buffer that a command arrived in.
pub(super) fn value(version: u64, value: &[u8]) -> Entry {
    Some(Versioned { version, value: Bytes::copy_from_slice(value) })
}

/// A memtable that nobody writes any more. Its memory counts until the last view of it is gone.
pub(super) struct Sealed {
    pub(super) memtable: Memtable,
    /// All of it is in the published tables.
    is_flushed: AtomicBool,
    _charge: Option<Charge>,
}

impl Sealed {
    pub(super) fn new(memtable: Memtable, mut charge: Charge) -> Arc<Self> {
        charge.seal();
        Arc::new(Self { memtable, is_flushed: AtomicBool::new(false), _charge: Some(charge) })
    }

    /// A copy for a reader, whose memory doesn't count.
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

    /// The tables that hold all of these are published. The oldest is marked first. A split may come between two
    /// marks, and lays the unmarked memtables over those tables: an old one without the newer ones would bring old rows
    /// back.
    pub(super) fn set_flushed<'a>(newest_first: impl DoubleEndedIterator<Item = &'a Arc<Self>>) {
        newest_first.rev().for_each(|sealed| sealed.is_flushed.store(true, Ordering::Release));
    }

    /// Merges several memtables into one.
    pub(super) fn merged(newest_first: &[Arc<Self>]) -> Memtable {
        let mut oldest_first = newest_first.iter().rev();
        let mut all = oldest_first.next().map(|oldest| oldest.memtable.clone()).unwrap_or_default();
        oldest_first.for_each(|newer| all.lay_over(&newer.memtable));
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
    fn a_deleted_range_hides_what_is_below_and_not_what_came_later() {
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
    fn ranges_that_touch_become_one_and_bytes_go_back_to_nothing() {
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
    fn the_budget_counts_what_views_still_hold() {
        let budget = Budget::new(1000);
        let mut charge = Charge::new(&budget);
        charge.set(600);
        charge.set(510);
        assert_eq!(budget.pressure(), Pressure::Tight);
        let sealed = Sealed::new(Memtable::default(), charge);
        let view = sealed.clone();
        drop(sealed);
        assert_eq!(budget.used(), 510);
        drop(view);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_charge_follows_its_memtable_closely_in_few_steps() {
        let budget = Budget::new(1);
        let (mut charge, mut steps) = (Charge::new(&budget), 0);
        for bytes in (0..20_000).chain((0..20_000).rev()).map(|rows| rows * 200) {
            let before = budget.used();
            charge.follow(bytes);
            steps += u64::from(budget.used() != before);
            assert!(budget.used().abs_diff(bytes) <= (bytes / 32).min(32 << 10), "{bytes}");
        }
        assert!(steps < 1000, "{steps}");
    }

    #[test]
    fn merging_keeps_the_newest_of_each_key() {
        let charge = || Charge::new(&Budget::new(1));
        let (mut old, mut new) = (Memtable::default(), Memtable::default());
        old.set(b"a", value(1, b"1"));
        old.set(b"b", value(2, b"2"));
        old.set(b"c", value(3, b"3"));
        new.set(b"a", None);
        new.delete_range(key("b"), Some(key("c")));
        let all = Sealed::merged(&[Sealed::new(new, charge()), Sealed::new(old, charge())]);
        assert_eq!((all.get(b"a"), all.get(b"b")), (Some(None), Some(None)));
        assert_eq!(all.get(b"c").unwrap().unwrap().version, 3);
    }
}
