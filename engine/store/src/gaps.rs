//! Tracks *gaps*: key ranges of a shard that are known to contain no live rows.
//!
//! A scan skips a gap instead of stepping through its tombstones. This matters for queue-like workloads, where the
//! first live row would otherwise be preceded by every row that was ever consumed. Gaps exist only in memory, and
//! forgetting one only makes scans slower.
//!
//! A walk that passes many consecutive tombstones records their range as a gap ([`GapSearch`]). Scans make such walks,
//! and so does a background thread that examines the surroundings of a sample of the deleted keys
//! ([`TombstoneScanner`]). A range delete becomes a gap immediately, unless its command deletes more ranges than can be
//! remembered.
//!
//! For example, rows 1 to 9 of 10 have been deleted by command 9, and a scan walks over them. It records the gap
//! "from the first key up to 10, since command 9". A view of an earlier state ignores this gap. When command 12
//! puts row 4, the gap is split into the parts before and after that row.
//!
//! Invariant: a gap is empty in every state from its `since` command to the present. A put splits the gap that
//! contains it before any view can show the new row. Puts that happen during a search are recorded, and split
//! whatever the search finds.

use super::error::StoreError;
use super::memtable::{Range, successor};
use super::view::LsmView;
use arc_swap::ArcSwap;
use floe_raft::Index;
use floe_shard::StoredKey;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// The maximum number of gaps per shard. Beyond that, the oldest is forgotten.
const GAPS_MAX: usize = 128;
/// The maximum number of puts recorded for running searches. If there are more, the results of those searches are
/// discarded.
const LOGGED_PUTS_MAX: usize = 1 << 14;
/// One in this many deleted keys triggers a background search for a gap around it.
const DELETES_PER_SEARCH: u32 = if cfg!(test) { 4 } else { 512 };
/// The maximum number of deleted keys that wait for a background search.
const PENDING_KEYS_MAX: usize = 16;

/// The gaps of one store, shared with all of its views.
#[derive(Default)]
pub(super) struct Gaps {
    /// Disjoint and ascending. Only modified while `put_log` is locked.
    known: ArcSwap<Vec<Gap>>,
    /// Set before `known` receives its first gap. Until then, a put does not need to load `known`.
    had_any: AtomicBool,
    /// The index of a recent command that put a row. Among existing views, only those at this index or later
    /// contain all puts.
    last_put: AtomicU64,
    /// The number of running searches.
    searches: AtomicUsize,
    put_log: Mutex<PutLog>,
}

#[derive(Clone)]
struct Gap {
    low: StoredKey,
    /// The exclusive end, or `None` for the end of the key space.
    high: Option<StoredKey>,
    since: Index,
    /// Whether the gap's low end was created by a put that split a larger gap.
    starts_at_put: bool,
    /// The same for its high end.
    ends_at_put: bool,
}

impl Gap {
    fn new(low: StoredKey, high: Option<StoredKey>, since: Index) -> Self {
        Self { low, high, since, starts_at_put: false, ends_at_put: false }
    }
}

/// The puts that happened while a search was running.
#[derive(Default)]
struct PutLog {
    puts: Vec<(Index, StoredKey)>,
    /// Every put after this command is recorded in `puts`.
    after: Index,
}

impl Gaps {
    /// Returns the gaps that are valid in the state after command `at` and overlap `low..high`.
    pub(super) fn overlapping(&self, at: Index, (low, high): &Range) -> Vec<Range> {
        let is_relevant = |gap: &&Gap| {
            gap.since <= at
                && gap.high.as_ref().is_none_or(|end| end > low)
                && high.as_ref().is_none_or(|high| gap.low < *high)
        };
        let known = self.known.load();
        known.iter().filter(is_relevant).map(|gap| (gap.low.clone(), gap.high.clone())).collect()
    }

    /// Records that command `at` puts these keys. The store must call this before any view can show them.
    pub(super) fn on_put<'a>(&self, at: Index, keys: impl Iterator<Item = &'a [u8]> + Clone) {
        // This thread stores `last_put` and then loads `searches`, and `search` does the reverse. With `SeqCst`, a
        // concurrent search therefore either sees this put or is seen by it.
        self.last_put.store(at, Ordering::SeqCst);
        self.on_further_put(at, keys);
    }

    /// Like [`Gaps::on_put`], for when no view was taken since the previous put. `last_put` is then already
    /// newer than every view, and storing it again would wait for all earlier memory writes.
    fn on_further_put<'a>(&self, at: Index, keys: impl Iterator<Item = &'a [u8]> + Clone) {
        let keys = keys.map(StoredKey::new);
        let is_searched = self.searches.load(Ordering::SeqCst) > 0;
        let is_in_gaps = || {
            let known = self.known.load();
            keys.clone().any(|key| gap_containing(&known, &key).is_some())
        };
        // Most puts affect neither a search nor a gap, and return without taking the lock.
        let needs_lock = is_searched || self.had_any.load(Ordering::SeqCst) && is_in_gaps();
        if !needs_lock {
            return;
        }

        let mut put_log = self.put_log.lock();
        if is_searched {
            put_log.puts.extend(keys.clone().map(|key| (at, key)));
        }
        // On overflow, advance `after`, which invalidates the searches of older states.
        if put_log.puts.len() > LOGGED_PUTS_MAX {
            put_log.puts = Vec::new();
            put_log.after = at;
        }
        if is_in_gaps() {
            let mut known = Vec::clone(&self.known.load());
            for key in keys {
                split_at_put(&mut known, &key);
            }
            self.known.store(Arc::new(known));
        }
    }

    /// Records that command `at` deletes this range.
    pub(super) fn on_delete_range(&self, at: Index, (low, high): Range) {
        let _put_log = self.put_log.lock();
        let mut known = Vec::clone(&self.known.load());
        add(&mut known, Gap::new(low, high, at));
        self.had_any.store(true, Ordering::SeqCst);
        self.known.store(Arc::new(known));
    }

    /// Forgets all gaps. Later scans will find them again.
    fn forget(&self) {
        let _put_log = self.put_log.lock();
        self.known.store(Arc::default());
    }

    /// Starts a search in the state after command `at`. Returns `None` if rows were put since then without being
    /// recorded.
    pub(super) fn search(self: &Arc<Self>, at: Index) -> Option<GapSearch> {
        let mut put_log = self.put_log.lock();
        if self.searches.fetch_add(1, Ordering::SeqCst) == 0 {
            put_log.after = self.last_put.load(Ordering::SeqCst);
        }
        let search = GapSearch { gaps: self.clone(), at };
        let has_all_puts = put_log.after <= at;
        // Unlock first, because dropping an unused `GapSearch` takes the same lock.
        drop(put_log);
        has_all_puts.then_some(search)
    }
}

/// A walk through the state after command `at`. Puts are recorded until this is dropped.
pub(super) struct GapSearch {
    gaps: Arc<Gaps>,
    at: Index,
}

impl GapSearch {
    /// Records that the searched state has no live rows from `low` to `high`.
    pub(super) fn record_gap(&self, (low, high): Range) {
        if high.as_ref().is_some_and(|high| *high <= low) {
            return;
        }
        let put_log = self.gaps.put_log.lock();
        // Some puts since the searched state were not recorded, so the range may no longer be empty.
        if put_log.after > self.at {
            return;
        }

        let mut found = vec![Gap::new(low, high, self.at)];
        for (_, key) in put_log.puts.iter().filter(|(at, _)| *at > self.at) {
            split_at_put(&mut found, key);
        }
        let mut known = Vec::clone(&self.gaps.known.load());
        for gap in found {
            add(&mut known, gap);
        }
        self.gaps.had_any.store(true, Ordering::SeqCst);
        self.gaps.known.store(Arc::new(known));
    }
}

impl Drop for GapSearch {
    fn drop(&mut self) {
        let mut put_log = self.gaps.put_log.lock();
        if self.gaps.searches.fetch_sub(1, Ordering::SeqCst) == 1 {
            put_log.puts = Vec::new();
        }
    }
}

/// Returns the index of the gap that contains `key`.
fn gap_containing(gaps: &[Gap], key: &StoredKey) -> Option<usize> {
    let at = gaps.partition_point(|gap| gap.low <= *key).checked_sub(1)?;
    gaps[at].high.as_ref().is_none_or(|high| key < high).then_some(at)
}

/// Splits the gap that contains a new row into the parts below and above it. A part that lies between two puts is
/// dropped, because many inserts would otherwise leave as many tiny gaps.
fn split_at_put(gaps: &mut Vec<Gap>, key: &StoredKey) {
    let Some(at) = gap_containing(gaps, key) else { return };
    let Gap { low, high, since, starts_at_put, ends_at_put } = gaps.remove(at);
    let above = successor(key);
    if !ends_at_put && high.as_ref().is_none_or(|high| above < *high) {
        gaps.insert(at, Gap { starts_at_put: true, ..Gap::new(above, high, since) });
    }
    if !starts_at_put && low < *key {
        gaps.insert(at, Gap { ends_at_put: true, ..Gap::new(low, Some(key.clone()), since) });
    }
    debug_assert!(gap_containing(gaps, key).is_none(), "a gap still contains a key that was put");
}

/// Adds a gap. Gaps that touch are joined, and the result is valid from the latest of their commands.
fn add(gaps: &mut Vec<Gap>, mut new: Gap) {
    let from = gaps.partition_point(|gap| gap.high.as_ref().is_some_and(|high| *high < new.low));
    let to = gaps.partition_point(|gap| new.high.as_ref().is_none_or(|high| gap.low <= *high));
    for gap in gaps.drain(from..to.max(from)) {
        new.since = new.since.max(gap.since);
        if gap.low < new.low {
            new.low = gap.low;
            new.starts_at_put = gap.starts_at_put;
        }
        let is_longer = new.high.as_ref().is_some_and(|new| gap.high.as_ref().is_none_or(|high| high > new));
        if is_longer {
            new.high = gap.high;
            new.ends_at_put = gap.ends_at_put;
        }
    }
    gaps.insert(from, new);
    debug_assert!(
        gaps.is_sorted_by(|gap, next| gap.high.as_ref().is_some_and(|high| *high <= next.low)),
        "gaps overlap after an insert at position {from}"
    );
    if gaps.len() > GAPS_MAX {
        let oldest = (0..gaps.len()).min_by_key(|&at| gaps[at].since).expect("the list of gaps is not empty");
        gaps.remove(oldest);
    }
}

/// Observes a store's commands in order to maintain its gaps.
#[derive(Default)]
pub(super) struct GapTracker {
    gaps: Arc<Gaps>,
    tombstone_scanner: Arc<TombstoneScanner>,
    /// The index of the last command that changed anything.
    at: Index,
    /// The number of ranges that this command has deleted so far.
    ranges: usize,
    /// A wrapping count of deleted keys, used for sampling.
    count: u32,
    /// Whether a row was put since the last view was taken. Only the core accesses this.
    has_put: AtomicBool,
    sampled_delete: Option<StoredKey>,
}

impl GapTracker {
    /// Called before command `at` changes any row.
    pub(super) fn begin(&mut self, at: Index) {
        self.at = at;
        self.ranges = 0;
    }

    /// Records a range delete. Each change to the gaps copies their list, so a command with very many ranges clears
    /// the list instead. Its remaining ranges, and the puts between them, then copy nothing.
    pub(super) fn on_delete_range(&mut self, range: Range) {
        match self.ranges {
            ..GAPS_MAX => self.gaps.on_delete_range(self.at, range),
            GAPS_MAX => self.gaps.forget(),
            _ => {}
        }
        self.ranges += 1;
    }

    /// Prefetches the fields that a put reads.
    pub(super) fn prefetch(&self) {
        floe_raft::prefetch(&*self.gaps);
    }

    /// Records the command's puts and deletes. A value of `None` is a delete.
    #[inline]
    pub(super) fn on_rows<'a>(&mut self, rows: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + Clone) {
        let put = rows.clone().filter(|(_, value)| value.is_some());
        if put.clone().next().is_some() {
            let keys = put.map(|(key, _)| key);
            let has_put_since_view = std::mem::replace(self.has_put.get_mut(), true);
            if has_put_since_view {
                self.gaps.on_further_put(self.at, keys);
            } else {
                self.gaps.on_put(self.at, keys);
            }
        }
        for (key, _) in rows.filter(|(_, value)| value.is_none()) {
            self.count = self.count.wrapping_add(1);
            if self.count.is_multiple_of(DELETES_PER_SEARCH) {
                self.sampled_delete = Some(StoredKey::new(key));
            }
        }
    }

    /// Returns what a new view needs: the index of the last command in the state, and the gaps.
    pub(super) fn for_new_view(&self) -> (Index, Arc<Gaps>) {
        self.has_put.store(false, Ordering::Relaxed);
        (self.at, self.gaps.clone())
    }

    /// Returns a deleted key around which to search for a gap, if a search is due.
    pub(super) fn take_sampled_delete(&mut self) -> Option<StoredKey> {
        self.sampled_delete.take()
    }

    pub(super) fn tombstone_scanner(&self) -> &Arc<TombstoneScanner> {
        &self.tombstone_scanner
    }
}

/// The pending work of the background tombstone scanner: the most recent view, and the last few sampled keys.
#[derive(Default)]
pub(super) struct TombstoneScanner(Mutex<Option<Box<ScannerTask>>>);

struct ScannerTask {
    view: LsmView,
    rows: Vec<StoredKey>,
    /// Keeps puts recorded from the command that deleted the first key on.
    _search: Option<GapSearch>,
}

impl TombstoneScanner {
    /// Queues a key that the last command in `view` deleted. Returns true if the caller must schedule a call to
    /// [`TombstoneScanner::search_gaps`], and false if one is already pending.
    pub(super) fn add(&self, view: LsmView, row: StoredKey) -> bool {
        let mut task = self.0.lock();
        if let Some(task) = &mut *task {
            task.view = view;
            if task.rows.len() == PENDING_KEYS_MAX {
                task.rows.remove(0);
            }
            task.rows.push(row);
            return false;
        }
        let _search = view.gaps.search(view.at);
        *task = Some(Box::new(ScannerTask { view, rows: vec![row], _search }));
        true
    }

    /// Searches for gaps around the queued keys, newest first.
    pub(super) fn search_gaps(&self) -> Result<(), StoreError> {
        let Some(task) = self.0.lock().take() else { return Ok(()) };
        for row in task.rows.iter().rev() {
            task.view.search_gap_around(row)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_checker::random::Random;
    use std::collections::BTreeSet;

    fn key(row: u64) -> StoredKey {
        StoredKey::new(format!("{row:04}").as_bytes())
    }

    fn all() -> Range {
        (StoredKey::new(b""), None)
    }

    fn gaps_of(gaps: &Gaps, at: Index) -> Vec<(String, Option<String>)> {
        let text = |key: &StoredKey| String::from_utf8(key.to_bytes().to_vec()).unwrap();
        gaps.overlapping(at, &all()).iter().map(|(low, high)| (text(low), high.as_ref().map(text))).collect()
    }

    /// The empty range around a key, if the key is absent.
    fn stretch(rows: &BTreeSet<u64>, row: u64) -> Option<Range> {
        let below = rows.range(..row).next_back().map_or(StoredKey::new(b""), |&row| successor(&key(row)));
        let above = rows.range(row..).next().map(|&row| key(row));
        (!rows.contains(&row)).then_some((below, above))
    }

    /// Interleaves random puts and deletes with searches for gaps, which start from recent states and finish later. No
    /// known gap may contain a row, either in the current state or in a recent one.
    #[test]
    fn gaps_never_contain_live_rows_when_puts_interleave_with_searches() {
        let mut random = Random::new(3);
        let gaps = Arc::new(Gaps::default());
        let mut rows = BTreeSet::new();
        let mut searches = Vec::new();
        let mut found = 0;
        let mut states = Vec::new();
        for at in 1..40_000 {
            let row = random.below(1000);
            match random.below(10) {
                0 => {
                    let high = row + random.below(300);
                    rows.retain(|other| !(row..high).contains(other));
                    gaps.on_delete_range(at, (key(row), Some(key(high))));
                }
                1..4 => {
                    gaps.on_put(at, [&key(row).to_bytes()[..]].into_iter());
                    rows.insert(row);
                }
                _ => drop(rows.remove(&row)),
            }
            if random.below(20) == 0 {
                states.push((at, rows.clone()));
            }
            if random.below(8) == 0
                && let Some((at, rows)) =
                    states.get(states.len().saturating_sub(1 + random.below(3) as usize))
                && let Some(search) = gaps.search(*at)
            {
                searches.push((search, stretch(rows, random.below(1000))));
            }
            if random.below(8) == 0 && !searches.is_empty() {
                let (search, stretch) = searches.swap_remove(random.below(searches.len() as u64) as usize);
                found += u64::from(stretch.is_some());
                if let Some(stretch) = stretch {
                    search.record_gap(stretch);
                }
            }
            let holds = |rows: &BTreeSet<u64>, at| {
                let known = gaps.overlapping(at, &all());
                rows.iter().any(|&row| super::super::memtable::covering(&known, &key(row)).is_some())
            };
            assert!(!holds(&rows, at), "command {at}");
            for (at, rows) in states.iter().rev().take(3) {
                assert!(!holds(rows, *at), "the state after {at}");
            }
        }
        assert!(found > 500, "only {found} searches found something");
    }

    #[test]
    fn puts_into_gap_keep_only_its_outermost_parts() {
        let gaps = Gaps::default();
        gaps.on_delete_range(1, (key(100), Some(key(900))));
        for row in [300, 301, 302, 500, 400] {
            gaps.on_put(row, [&key(row).to_bytes()[..]].into_iter());
        }
        let around = |low: &str, high: &str| (low.to_owned(), Some(high.to_owned()));
        assert_eq!(gaps_of(&gaps, 999), [around("0100", "0300"), around("0500\0", "0900")]);
        gaps.on_delete_range(1000, (key(300), Some(key(600))));
        assert_eq!(gaps_of(&gaps, 999), [], "a joined gap is valid only from its newest part on");
        assert_eq!(gaps_of(&gaps, 1000), [around("0100", "0900")]);
    }

    #[test]
    fn gaps_and_the_put_log_are_bounded() {
        let gaps = Arc::new(Gaps::default());
        for row in 0..400 {
            gaps.on_delete_range(row + 1, (key(2 * row), Some(key(2 * row + 1))));
        }
        assert_eq!(gaps.overlapping(999, &all()).len(), GAPS_MAX);
        let search = gaps.search(999).expect("nothing was put");
        let many = vec![key(1); LOGGED_PUTS_MAX + 1];
        let many = Vec::from_iter(many.iter().map(StoredKey::to_bytes));
        gaps.on_put(1000, many.iter().map(|key| &key[..]));
        assert_eq!(gaps.put_log.lock().puts.len(), 0);
        search.record_gap(all());
        assert_eq!(
            gaps.overlapping(1001, &all()).len(),
            GAPS_MAX,
            "a search that missed puts must add no gap"
        );
        assert!(gaps.search(999).is_none());
        drop(search);
        assert!(gaps.search(1000).is_some());
    }

    #[test]
    fn gap_search_is_rejected_for_view_older_than_unrecorded_put() {
        let mut gap_tracker = GapTracker::default();
        let mut views = Vec::new();
        for at in 1..=9 {
            gap_tracker.begin(at);
            gap_tracker.on_rows([(&b"k"[..], Some(&b"v"[..]))].into_iter());
            assert!(views.iter().all(|&view| gap_tracker.gaps.search(view).is_none()), "after put {at}");
            if at % 3 == 0 {
                views.push(gap_tracker.for_new_view().0);
                assert!(gap_tracker.gaps.search(at).is_some());
            }
        }
    }
}
