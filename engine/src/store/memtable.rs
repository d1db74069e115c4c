//! A memtable holds what a shard's tables don't have yet: the newest row per key, and the ranges that were deleted.
//!
//! Rows lie in the same kind of tree as the memory store's ([`RowTree`]). A copy of the tree is a view and takes no
//! time. A view is one reference, needs no garbage collection, and costs only the shards that are read.
//!
//! As long as somebody holds a copy, writes copy the nodes that they touch. So the tree has one version per key, as a
//! flush wants it, and a hot key doesn't make the memtable grow.
//!
//! Rows enter the tree in batches of up to 512, or at the next read ([`Active`]).
//!
//! Invariant: a row is newer than every range that covers it, because deleting a range removes the rows in it. So a
//! key's row counts first. A key without a row is deleted if a range covers it. Otherwise the memtable doesn't know the
//! key, and older layers must be asked. Ranges are disjoint, ascending, and not empty.

use super::ranges::Ranges;
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::{Pressure, RowTree, StoredKey, Versioned};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// What a row or a range takes besides its bytes, roughly.
const OVERHEAD_BYTES: u64 = 128;

/// Rows that wait for the tree at the most. A read sorts them in first.
const UNSORTED_MAX: usize = if cfg!(test) { 5 } else { 512 };
/// The same for a shard that is seldom written. With thousands of such shards, long lists would fill the budget.
const UNSORTED_SLOW: usize = if cfg!(test) { 3 } else { 8 };
/// A shard gets the long list if it would fill that within this time.
const FILLED_WITHIN_NS: Nanos = 1_000_000_000;

/// A row: a value, or `None` for a key that was deleted.
pub(super) type Entry = Option<Versioned>;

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
    bytes: u64,
    /// Rows that say "deleted".
    deleted: u64,
}

impl Memtable {
    /// Whether it has neither rows nor deleted ranges.
    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.ranges.is_empty()
    }

    /// What it takes in memory, roughly.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn rows(&self) -> &RowTree<Entry> {
        &self.rows
    }

    pub(super) fn ranges(&self) -> &Ranges {
        &self.ranges
    }

    /// Sets these rows. Of rows with equal keys the last one stays.
    pub(super) fn set_all(&mut self, rows: Vec<(StoredKey, Entry)>) {
        self.bytes += rows.iter().map(|(key, entry)| row_bytes(key.len(), entry)).sum::<u64>();
        self.deleted += rows.iter().filter(|(_, entry)| entry.is_none()).count() as u64;
        let (bytes, deleted) = (&mut self.bytes, &mut self.deleted);
        self.rows.insert_all(rows, &mut |key, old| {
            *bytes -= row_bytes(key.len(), &old);
            *deleted -= u64::from(old.is_none());
        });
    }

    /// Deletes everything from `low` to `high`, here and in older layers. O(log n), and as much again for each row
    /// and range of the memtable that it removes.
    pub(super) fn delete_range(&mut self, low: StoredKey, high: Option<StoredKey>) {
        for (key, old) in self.rows.remove_range(&low, high.as_ref()) {
            self.bytes -= row_bytes(key.len(), &old);
            self.deleted -= u64::from(old.is_none());
        }
        let (joined, replaced) = self.ranges.add((low, high));
        self.bytes += range_bytes(&joined);
        self.bytes -= replaced.iter().map(range_bytes).sum::<u64>();
    }

    /// The entry for a key; `None` = the memtable doesn't know the key.
    pub(super) fn get(&self, key: &StoredKey) -> Option<&Entry> {
        self.rows.get(key).or_else(|| self.ranges.covering(key).map(|_| &None))
    }

    /// Lays a newer memtable over this one.
    fn lay_over(&mut self, newer: &Self) {
        for (low, high) in newer.ranges.to_vec() {
            self.delete_range(low, high);
        }
        let mut rows = Vec::with_capacity(newer.rows.len());
        newer.rows.visit(&StoredKey::new(b""), None, false, &mut |key, entry| {
            rows.push((key.clone(), entry.clone()));
            true
        });
        self.set_all(rows);
    }
}

/// The memtable that commands write to.
///
/// A row's way through the tree misses the processor's cache at each step. So rows wait in a list until there are many
/// of them or somebody reads, and then go into the tree together.
#[derive(Default)]
pub(super) struct Active {
    memtable: Memtable,
    /// From old to new, and newer than everything in `memtable`.
    unsorted: Vec<(StoredKey, Entry)>,
    unsorted_bytes: u64,
    /// Whether the list was filled quickly the last time.
    is_busy: bool,
    /// When the list was last found full.
    filled_at: Option<Nanos>,
}

impl Active {
    /// Sets these rows, and shows them to `see` together.
    pub(super) fn set_all(
        &mut self,
        rows: impl Iterator<Item = (StoredKey, Entry)>,
        see: impl FnOnce(&[(StoredKey, Entry)]),
    ) {
        let before = self.unsorted.len();
        self.unsorted.extend(rows.inspect(|(key, entry)| self.unsorted_bytes += row_bytes(key.len(), entry)));
        see(&self.unsorted[before..]);
    }

    /// Sorts the waiting rows in if there are enough of them. Only then it asks for the time.
    pub(super) fn maybe_sort(&mut self, now: impl FnOnce() -> Nanos, budget: &Budget) {
        let rows = self.unsorted.len();
        if rows < if self.is_busy { UNSORTED_MAX } else { UNSORTED_SLOW } {
            return;
        }
        let (now, allowed_ns) = (now(), FILLED_WITHIN_NS / UNSORTED_MAX as Nanos * rows as Nanos);
        self.is_busy = self.filled_at.replace(now).is_some_and(|at| now.saturating_sub(at) <= allowed_ns);
        self.sorted();
        if self.is_busy && budget.pressure() == Pressure::None {
            self.unsorted.reserve_exact(UNSORTED_MAX);
        }
    }

    /// The memtable with all rows in it. The list's memory is given back.
    pub(super) fn sorted(&mut self) -> &mut Memtable {
        let rows = std::mem::take(&mut self.unsorted);
        if !rows.is_empty() {
            self.memtable.set_all(rows);
            self.unsorted_bytes = 0;
        }
        &mut self.memtable
    }

    /// Prefetches the place of the next row.
    pub(super) fn prefetch(&mut self) {
        self.unsorted.spare_capacity_mut().first().into_iter().for_each(floe_raft::prefetch);
    }

    /// What its rows and ranges take in memory, roughly.
    pub(super) fn row_bytes(&self) -> u64 {
        self.memtable.bytes() + self.unsorted_bytes
    }

    /// The same with the list's unused capacity.
    pub(super) fn bytes(&self) -> u64 {
        let spare = self.unsorted.capacity() - self.unsorted.len();
        self.row_bytes() + (spare * size_of::<(StoredKey, Entry)>()) as u64
    }

    /// How many rows say "deleted", roughly, and the ranges that were deleted.
    pub(super) fn deletions(&self) -> (u64, &Ranges) {
        let unsorted = self.unsorted.iter().filter(|(_, entry)| entry.is_none()).count() as u64;
        (self.memtable.deleted + unsorted, self.memtable.ranges())
    }
}

fn row_bytes(key_len: usize, entry: &Entry) -> u64 {
    let value = entry.as_ref().map_or(0, |versioned| versioned.value.len());
    (key_len + value) as u64 + OVERHEAD_BYTES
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
    _charge: Charge,
}

impl Sealed {
    pub(super) fn new(memtable: Memtable, charge: Charge) -> Arc<Self> {
        Arc::new(Self { memtable, is_flushed: AtomicBool::new(false), _charge: charge })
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

/// What all memtables of a node may take together.
pub(crate) struct Budget {
    used: AtomicU64,
    max: u64,
    /// When all take more than this, memtables are flushed, the largest of each core first.
    flush_above: u64,
}

impl Budget {
    pub(crate) fn new(max: u64) -> Arc<Self> {
        Arc::new(Self { used: AtomicU64::new(0), max, flush_above: max / 2 })
    }

    /// Bytes that all memtables take now.
    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// How short of memory the node is.
    pub(super) fn pressure(&self) -> Pressure {
        match self.used() {
            used if used >= self.max => Pressure::Full,
            used if used > self.flush_above => Pressure::Tight,
            _ => Pressure::None,
        }
    }
}

/// A memtable's share of the budget, given back when it is dropped.
pub(super) struct Charge {
    budget: Arc<Budget>,
    bytes: u64,
}

impl Charge {
    pub(super) fn new(budget: &Arc<Budget>) -> Self {
        Self { budget: budget.clone(), bytes: 0 }
    }

    pub(super) fn set(&mut self, bytes: u64) {
        // If the charge shrinks, the difference wraps around, and the sum wraps back.
        self.budget.used.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        self.bytes = bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!(memtable.get(&key("b")), Some(&None));
        assert_eq!(memtable.get(&key("c")).unwrap().as_ref().unwrap().version, 3);
        assert_eq!(memtable.get(&key("d")), None, "the end is not in it");
        assert_eq!(memtable.get(&key("A")), None);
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
    fn only_a_shard_that_is_written_quickly_has_a_long_list_and_its_room_counts() {
        let (budget, mut active, mut now) = (Budget::new(1 << 20), Active::default(), 0);
        // Writes rows with this pause between them. Returns the most rows that waited.
        let mut write = |active: &mut Active, rows: usize, pause_ns: Nanos| {
            let one = |_| {
                now += pause_ns;
                active.set_all([(key("a"), None)].into_iter(), |_| {});
                let waiting = active.unsorted.len();
                active.maybe_sort(|| now, &budget);
                waiting
            };
            (0..rows).map(one).max()
        };
        assert_eq!(write(&mut active, 4 * UNSORTED_SLOW, FILLED_WITHIN_NS), Some(UNSORTED_SLOW));
        assert_eq!((active.unsorted.capacity(), active.bytes()), (0, active.row_bytes()));
        assert_eq!(write(&mut active, UNSORTED_SLOW + UNSORTED_MAX, 1), Some(UNSORTED_MAX));
        let reserved = (UNSORTED_MAX * size_of::<(StoredKey, Entry)>()) as u64;
        assert_eq!(active.bytes(), active.row_bytes() + reserved);
        write(&mut active, UNSORTED_MAX, FILLED_WITHIN_NS);
        assert_eq!(active.unsorted.capacity(), 0, "it has cooled down");
        let mut charge = Charge::new(&budget);
        charge.set(1 << 20);
        write(&mut active, UNSORTED_SLOW, 1);
        assert_eq!(active.unsorted.capacity(), 0, "memory is short");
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
        assert_eq!((all.get(&key("a")), all.get(&key("b"))), (Some(&None), Some(&None)));
        assert_eq!(all.get(&key("c")).unwrap().as_ref().unwrap().version, 3);
    }
}
