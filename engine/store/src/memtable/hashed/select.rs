//! Scans of hashed rows.
//!
//! Sorting a large memtable takes most of a second, which a scan for a few rows should not wait for. Until the keys are
//! sorted, a scan therefore *selects* its first rows in one sequential pass over the chunks, which is about fifty times
//! as fast. A second scan has the keys sorted in the background. Only a scan that needs more rows than it has selected
//! waits for that, or one that would have to select again and again, behind each of many deleted ranges. None of this
//! adds work to a write.

use super::{CHUNK_WORDS, HashedRows, NO_ROW};
use crate::memtable::packed::{PackedRow, ROW_BYTES_MAX, pack};
use crate::memtable::{Entry, Range, successor};
use floe_shard::StoredKey;
use std::cmp::Ordering;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The number of rows that one pass selects.
const SELECTED_ROWS: usize = if cfg!(test) { 5 } else { 256 };
/// One scan makes at most this many passes. The second lets a short scan skip a deleted range, such as a queue's head.
const SELECTIONS_MAX: u32 = 2;
/// A prime that is larger than any number of chunks, so that its multiples visit each chunk once.
const CHUNK_STRIDE: usize = 1_000_003;

type RowIter<'a> = Box<dyn Iterator<Item = (StoredKey, Entry)> + 'a>;

/// Packs a scan's bound, so that rows can be compared with it. A bound may have any length, but only its first bytes
/// matter: no packed row has a key that is as long as they are.
fn packed_bound(bound: &StoredKey) -> Vec<AtomicU64> {
    let bound = bound.to_bytes();
    let mut words = Vec::new();
    pack(&mut words, NO_ROW, &bound[..bound.len().min(ROW_BYTES_MAX + 1)], 0, None);
    words
}

impl HashedRows {
    /// Iterates over the rows within a key range. The first scan signals the writer to stop adding rows to this layer.
    /// `seeks` is the number of times that the same scan has called this before.
    pub(crate) fn scan<'a>(&'a self, range: &Range, reverse: bool, seeks: u32) -> RowIter<'a> {
        if self.order.get().is_none() {
            // This is only a performance hint for `accepts_rows`, so it needs no ordering.
            self.shared.is_scanned.store(true, Relaxed);
        }
        if self.is_quick_to_scan() || seeks >= SELECTIONS_MAX {
            return self.scan_sorted(range, reverse);
        }

        let mut buffer = Vec::new();
        let first = self.select(range, reverse);
        let rest = first.get(SELECTED_ROWS - 1).map(|last| {
            let last_key = last.key(&mut buffer);
            let (low, high) = range;
            if reverse { (low.clone(), Some(last_key)) } else { (successor(&last_key), high.clone()) }
        });
        let first = first.into_iter().map(move |row| (row.key(&mut buffer), row.entry()));
        Box::new(first.chain(rest.into_iter().flat_map(move |rest| self.scan_sorted(&rest, reverse))))
    }

    /// Counts a finished scan. Returns true once, when the caller should have [`HashedRows::sort_for_scans`] run.
    pub(crate) fn wants_sorting(&self) -> bool {
        !self.is_quick_to_scan() && self.selections.fetch_add(1, Relaxed) == 1
    }

    pub(crate) fn sort_for_scans(&self) {
        self.order.get_or_init(|| self.sort());
    }

    fn scan_sorted<'a>(&'a self, range: &Range, reverse: bool) -> RowIter<'a> {
        let order = self.order.get_or_init(|| self.sort());
        let rows = self.in_order(order, range).map(|(key, row)| (key.clone(), row.entry()));
        if reverse { Box::new(rows.rev()) } else { Box::new(rows) }
    }

    /// Returns the first [`SELECTED_ROWS`] of a scan, in its order. It takes O(rows).
    fn select(&self, (low, high): &Range, reverse: bool) -> Vec<PackedRow<'_>> {
        let low = packed_bound(low);
        let high = high.as_ref().map(packed_bound);
        let in_scan_order = |one: &PackedRow, other: &PackedRow| {
            if reverse { other.compare_keys(*one) } else { one.compare_keys(*other) }
        };
        let has_garbage = self.counts.appended_words > self.counts.words;

        // Once enough rows are known, the last of them replaces the bound at which the scan ends.
        let mut low = PackedRow::first_of(&low);
        let mut high = high.as_deref().map(PackedRow::first_of);
        let mut selected = Vec::with_capacity(2 * SELECTED_ROWS);
        let mut buffer = Vec::new();
        self.for_each_row(|row| {
            let is_within = high.is_none_or(|high| row.compare_keys(high) == Ordering::Less)
                && row.compare_keys(low) != Ordering::Less;
            if !is_within || has_garbage && !self.is_newest(row, &mut buffer) {
                return;
            }
            selected.push(row);
            if selected.len() == 2 * SELECTED_ROWS {
                let last = *selected.select_nth_unstable_by(SELECTED_ROWS - 1, in_scan_order).1;
                selected.truncate(SELECTED_ROWS);
                if reverse { low = last } else { high = Some(last) }
            }
        });

        selected.sort_unstable_by(in_scan_order);
        selected.truncate(SELECTED_ROWS);
        selected
    }

    /// Whether this view sees the row, rather than a later one with the same key.
    fn is_newest(&self, row: PackedRow<'_>, buffer: &mut Vec<u8>) -> bool {
        self.find(&row.key(buffer).to_bytes()).is_some_and(|newest| std::ptr::eq(newest.words, row.words))
    }

    /// Visits all rows below `end`, including replaced ones. The chunks are visited in a scattered order. Otherwise, if
    /// the keys were written in order, each row could displace one that was selected before.
    #[inline]
    fn for_each_row<'a>(&'a self, mut visit: impl FnMut(PackedRow<'a>)) {
        let chunks = self.end.div_ceil(CHUNK_WORDS);
        for chunk in (0..chunks).map(|nth| nth * CHUNK_STRIDE % chunks) {
            let start = (chunk * CHUNK_WORDS).max(NO_ROW as usize + 1);
            let end = ((chunk + 1) * CHUNK_WORDS).min(self.end);
            if start == end {
                continue;
            }
            let mut words = &self.shared.words_from(start as u32)[..end - start];
            // A chunk's unused end is zero, and no row starts with a zero word.
            while words.first().is_some_and(|head| head.load(Relaxed) != 0) {
                let row = PackedRow::first_of(words);
                words = &words[row.words.len()..];
                visit(row);
            }
        }
    }
}
