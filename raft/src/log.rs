//! The in-memory Raft log: a base mark and every entry after it.
//!
//! Two invariants are asserted on every change. Entries are contiguous from `base.index + 1`, and their terms never
//! decrease, starting from the base's. The conflict hint can therefore be found by a binary search over the
//! entries. If old entries were ever left on disk, the first index of each term would have to stay in memory.

use crate::lend::Entries;
use crate::prefetch::{prefetch, prefetch_front};
use crate::types::{Entry, EntryKind, Index, Mark, Term};
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;

/// Compaction does not shrink a buffer of up to this many entries, because the length of a busy log varies that
/// much from turn to turn.
const KEPT_SLOTS: usize = 64;

/// One replica's log after its snapshot.
#[derive(Debug)]
pub(crate) struct Log {
    /// The state machine's durable snapshot holds everything up to here.
    base: Mark,
    /// Entries from `base.index + 1` on.
    entries: VecDeque<Entry>,
    /// Sum of [`Entry::size`] over `entries`.
    bytes: usize,
    /// All entries after this index are commands.
    commands_after: Index,
}

impl Log {
    /// Creates a log whose entries follow `base`.
    pub(crate) fn new(base: Mark, entries: Vec<Entry>) -> Self {
        let mut log = Self { base, entries: VecDeque::new(), bytes: 0, commands_after: 0 };
        log.check_and_account_all(&entries);
        // The log takes over the vector's buffer, which can be very large after a crash.
        Self { entries: entries.into(), ..log }
    }

    /// The mark right before the first entry.
    #[inline]
    pub(crate) fn base(&self) -> Mark {
        self.base
    }

    /// Index of the first entry, or of the one that comes next if there is none.
    #[inline]
    pub(crate) fn first_index(&self) -> Index {
        self.base.index + 1
    }

    /// Index of the last entry, or of the base if there is none.
    #[inline]
    pub(crate) fn last_index(&self) -> Index {
        self.base.index + self.entries.len() as u64
    }

    /// Mark of the last entry, or the base if there is none.
    #[inline]
    pub(crate) fn last_mark(&self) -> Mark {
        self.entries.back().map_or(self.base, |entry| entry.mark)
    }

    /// Sum of [`Entry::size`] over the entries in memory.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether all entries after `index` are known to be commands.
    #[inline]
    pub(crate) fn has_only_commands_after(&self, index: Index) -> bool {
        self.commands_after <= index
    }

    /// Term of the entry at `index`, or of the base; `None` below the base and after the last. O(1).
    #[inline]
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        match index.checked_sub(self.base.index)? {
            0 => Some(self.base.term),
            at => self.entries.get(at as usize - 1).map(|entry| entry.mark.term),
        }
    }

    /// Whether the log holds exactly this mark (the base counts).
    #[inline]
    pub(crate) fn contains(&self, mark: Mark) -> bool {
        self.term_at(mark.index) == Some(mark.term)
    }

    /// Returns the last mark at or below `index` whose term is at most `term`, or `None` if that would be before
    /// the base. Both leader and follower use it to find where their logs agree (paper §5.3, end). O(log entries).
    pub(crate) fn last_not_above(&self, index: Index, term: Term) -> Option<Mark> {
        let below = index.checked_sub(self.base.index)? as usize;
        let count = below.min(self.entries.partition_point(|entry| entry.mark.term <= term));
        let found = count.checked_sub(1).map_or(self.base, |at| self.entries[at].mark);
        (found.term <= term).then_some(found)
    }

    /// Prefetches the end of the log, and the oldest entry, which is dropped next.
    #[inline]
    pub(crate) fn prefetch_end(&self) {
        if let (Some(oldest), Some(newest)) = (self.entries.front(), self.entries.back()) {
            prefetch(oldest);
            // The next entry is usually stored right after the newest one.
            prefetch_front(newest, 2 * size_of::<Entry>());
        }
    }

    /// Moves `entries` to the end of the log.
    #[inline]
    pub(crate) fn extend(&mut self, entries: &mut Vec<Entry>) {
        if entries.len() == 1
            && let Some(entry) = entries.pop()
        {
            return self.push(entry);
        }
        self.check_and_account_all(entries);
        self.entries.extend(entries.drain(..));
    }

    fn check_and_account_all(&mut self, entries: &[Entry]) {
        let mut last = self.last_mark();
        for entry in entries {
            self.check_and_account(last, entry);
            last = entry.mark;
        }
    }

    /// Appends one entry.
    #[inline]
    pub(crate) fn push(&mut self, entry: Entry) {
        self.check_and_account(self.last_mark(), &entry);
        self.entries.push_back(entry);
    }

    /// Asserts that `entry` can follow `last`, and adds its size to the total.
    #[inline]
    fn check_and_account(&mut self, last: Mark, entry: &Entry) {
        assert!(
            entry.mark.index == last.index + 1 && entry.mark.term >= last.term,
            "entry {} can't follow {last} (base {})",
            entry.mark,
            self.base
        );
        self.bytes += entry.size();
        if entry.kind != EntryKind::Command {
            self.commands_after = entry.mark.index;
        }
    }

    /// Drops the entries from `from` on.
    pub(crate) fn truncate_from(&mut self, from: Index) {
        assert!(from > self.base.index, "truncating from {from} would remove the base {}", self.base);
        while self.last_index() >= from {
            let Some(entry) = self.entries.pop_back() else { break };
            self.bytes -= entry.size();
        }
    }

    /// Drops the entries up to and including `to`, which becomes the base. O(entries dropped).
    pub(crate) fn compact(&mut self, to: Index) {
        let Some(term) = self.term_at(to) else {
            panic!("compacting to {to} outside of the log {}..={}", self.base, self.last_mark());
        };

        let len_before = self.entries.len();
        for _ in self.base.index..to {
            let entry = self.entries.pop_front().expect("the log has the entry at `to`");
            self.bytes -= entry.size();
        }
        self.base = Mark::new(term, to);

        // Decide by the length before compaction, so that a log that is repeatedly filled and compacted keeps its
        // buffer.
        if len_before.max(KEPT_SLOTS / 4) < self.entries.capacity() / 4 {
            self.entries.shrink_to(len_before * 2);
        }
    }

    /// Copies the payloads of these entries, so that they no longer keep a larger shared buffer alive. Large
    /// payloads are not copied, because they fill much of their buffer anyway.
    pub(crate) fn detach(&mut self, indexes: Range<Index>) {
        const COPIED_BYTES_MAX: usize = 64 << 10;
        for index in indexes.start.max(self.first_index())..indexes.end.min(self.last_index() + 1) {
            let entry = &mut self.entries[(index - self.base.index - 1) as usize];
            if entry.data.len() <= COPIED_BYTES_MAX {
                entry.data = Bytes::copy_from_slice(&entry.data);
            }
        }
    }

    /// Frees unused capacity.
    pub(crate) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
    }

    /// Like [`Log::shrink`], but skips a long log whose buffer is at least half full, because the next append would
    /// only copy it again.
    pub(crate) fn shrink_if_cheap(&mut self) {
        if self.entries.len() < 64.max(self.entries.capacity() / 2) {
            self.shrink();
        }
    }

    /// Drops all entries, and makes `base` the new base.
    pub(crate) fn reset(&mut self, base: Mark) {
        assert!(base.index > self.base.index, "a snapshot at {base} can't replace the base {}", self.base);
        *self = Self::new(base, Vec::new());
    }

    /// The entry at `index`, if it is in the log.
    #[inline]
    pub(crate) fn get(&self, index: Index) -> Option<&Entry> {
        self.entries.get(index.checked_sub(self.first_index())? as usize)
    }

    /// The entries at `indexes`, which must be in the log.
    #[inline]
    pub(crate) fn lend(&self, indexes: Range<Index>) -> Entries<'_> {
        if indexes.is_empty() {
            return Entries::default();
        }
        let (front, back) = self.entries.as_slices();
        let (_, rest) = Entries(front, back).split_at((indexes.start - self.first_index()) as usize);
        rest.split_at((indexes.end - indexes.start) as usize).0
    }

    /// Returns the entries `from..=to`, up to a total size of `max_bytes`, but always at least one. The result is
    /// empty if `from > to` or if `from` is not in memory.
    #[inline]
    pub(crate) fn slice(
        &self,
        from: Index,
        to: Index,
        max_bytes: usize,
    ) -> impl ExactSizeIterator<Item = &Entry> {
        let count = self.count(from, to, max_bytes) as usize;
        let start = if count == 0 { 0 } else { (from - self.first_index()) as usize };
        self.entries.range(start..start + count)
    }

    /// The number of entries that [`Log::slice`] returns.
    #[inline]
    pub(crate) fn count(&self, from: Index, to: Index, max_bytes: usize) -> u64 {
        let to = to.min(self.last_index());
        if from <= self.base.index || from > to {
            return 0;
        }
        // Usually the whole log is within the limit, so there is no need to add up sizes.
        if from == to || self.bytes <= max_bytes {
            return to - from + 1;
        }

        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            bytes += entry.size();
            bytes <= max_bytes
        };
        self.lend(from..to + 1).iter().take_while(fits).count().max(1) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_of(base: Mark, terms: &[Term]) -> Log {
        let entry = |(i, &term): (usize, &Term)| Entry {
            mark: Mark::new(term, base.index + 1 + i as u64),
            kind: EntryKind::Command,
            version: 0,
            data: Bytes::from_static(b"x"),
        };
        Log::new(base, terms.iter().enumerate().map(entry).collect())
    }

    #[test]
    fn term_at_is_correct_after_truncation_and_compaction() {
        let terms = [1, 1, 2, 5, 5, 5, 7];
        for compact_to in 3..=10 {
            for truncate_from in compact_to + 1..=11 {
                let mut log = log_of(Mark::new(1, 3), &terms);
                log.truncate_from(truncate_from);
                if compact_to <= log.last_index() {
                    log.compact(compact_to);
                }
                for index in log.first_index()..=log.last_index() {
                    assert_eq!(log.term_at(index), Some(terms[index as usize - 4]), "{log:?}");
                }
                assert_eq!(log.bytes(), log.entries.iter().map(Entry::size).sum());
                assert_eq!(log.term_at(log.base().index), Some(log.base().term));
                assert_eq!(log.term_at(log.last_index() + 1), None);
            }
        }
    }

    #[test]
    fn conflict_hint_is_last_mark_within_index_and_term() {
        let log = log_of(Mark::new(1, 3), &[1, 1, 2, 5, 5, 5, 7]);
        assert_eq!(log.last_not_above(10, 6), Some(Mark::new(5, 9)));
        assert_eq!(log.last_not_above(8, 6), Some(Mark::new(5, 8)));
        assert_eq!(log.last_not_above(99, 9), Some(Mark::new(7, 10)));
        assert_eq!(log.last_not_above(10, 4), Some(Mark::new(2, 6)));
        assert_eq!(log.last_not_above(10, 0), None);
        assert_eq!(log.last_not_above(2, 9), None);
    }

    /// Compares the result with a linear search.
    #[test]
    fn conflict_hint_matches_linear_search_after_any_compaction() {
        let terms = [1, 1, 2, 5, 5, 5, 7];
        for compact_to in 3..=10 {
            let mut log = log_of(Mark::new(1, 3), &terms);
            log.compact(compact_to);
            for (index, term) in (0..14).flat_map(|index| (0..9).map(move |term| (index, term))) {
                let marks = (log.base().index..=log.last_index()).map(|at| (log.term_at(at), at));
                let fits = |&(of, at): &(Option<Term>, Index)| of <= Some(term) && at <= index;
                let expected = marks
                    .rev()
                    .find(fits)
                    .map(|(of, at)| Mark::new(of.expect("the index is in the log"), at));
                assert_eq!(log.last_not_above(index, term), expected, "{index} {term} {log:?}");
            }
        }
    }

    #[test]
    fn slice_obeys_byte_limit_but_returns_at_least_one_entry() {
        let log = log_of(Mark::ZERO, &[1, 1, 1]);
        let size = log.bytes() / 3;
        assert_eq!(log.slice(1, 3, 0).len(), 1);
        assert_eq!(log.slice(1, 3, 2 * size).len(), 2);
        assert_eq!(log.slice(2, 9, usize::MAX).len(), 2);
        assert_eq!(log.slice(4, 9, usize::MAX).len(), 0);
    }

    #[test]
    fn lend_matches_slice_when_the_ring_buffer_wraps() {
        let mut log = log_of(Mark::ZERO, &[1; 7]);
        let mut has_wrapped = false;
        for first in 2..20 {
            let entry = log.slice(first, first, 0).next().expect("one entry").clone();
            log.compact(first - 1);
            log.push(Entry { mark: Mark::new(1, first + 6), ..entry });
            has_wrapped |= !log.entries.as_slices().1.is_empty();
            for (from, end) in
                (first..first + 8).flat_map(|from| (from..first + 8).map(move |end| (from, end)))
            {
                assert!(log.lend(from..end).iter().eq(log.slice(from, end - 1, usize::MAX)), "{from}..{end}");
            }
        }
        assert!(has_wrapped);
    }

    #[test]
    #[should_panic(expected = "can't follow")]
    fn appending_after_a_gap_panics() {
        let mut log = log_of(Mark::ZERO, &[1]);
        let mut entry = log.slice(1, 1, 0).next().expect("one entry").clone();
        entry.mark.index = 3;
        log.push(entry);
    }
}
