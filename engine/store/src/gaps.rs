//! Gaps are stretches of a shard's keys that are known to hold no rows. A scan jumps over them instead of walking
//! through deleted rows. So the first row of a queue is found at once, however many were deleted before it.
//!
//! A walk through many deleted rows notes where they begin and end ([`Search`]). Such walks are made by scans, and by a
//! background thread that looks around some of the deleted rows ([`Lookout`]). A deleted range is a gap at once, unless
//! its command deletes more ranges than can be remembered.
//!
//! Example: rows 1 to 9 of 10 are deleted, and a scan walked from the first to the last. The gap is "from the first key
//! to 10, since command 9". Command 12 puts row 4: what is left are the gaps before and behind it.
//!
//! Invariant: a gap is empty in every state from the command that it names until now. A put cuts the gap in which it
//! lies before a view can show the new row. Puts that come during a search are noted, and cut what the search finds.

use super::memtable::{Range, successor};
use super::view::LsmView;
use arc_swap::ArcSwap;
use floe_raft::Index;
use floe_shard::StoredKey;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// Gaps that are remembered per shard. Beyond that the oldest one is forgotten.
const GAPS_MAX: usize = 128;
/// Puts that are noted for the searches under way. When there are more, the searches that have begun find nothing.
const NOTED_MAX: usize = 1 << 14;
/// One in this many deleted rows is looked around for a gap.
const DELETED_PER_LOOK: u32 = if cfg!(test) { 4 } else { 512 };
/// Rows that wait to be looked around at a time.
const ROWS_MAX: usize = 16;

/// The gaps of one store, shared with all views of it.
#[derive(Default)]
pub(super) struct Gaps {
    /// Disjoint, ascending. Changed only under the lock of `notes`.
    known: ArcSwap<Vec<Gap>>,
    /// Is set before `known` gets its first gap. Until then a put needn't load it.
    had_any: AtomicBool,
    /// A command that put a row. Of the states that views hold, only those from this command on have seen all puts.
    last_put: AtomicU64,
    /// Searches under way.
    searches: AtomicUsize,
    notes: Mutex<Notes>,
}

#[derive(Clone)]
struct Gap {
    low: StoredKey,
    /// `None` = to the last key.
    high: Option<StoredKey>,
    since: Index,
    /// Whether a put has cut the gap's low end, and its high end.
    cut: (bool, bool),
}

/// What was put while somebody searches.
#[derive(Default)]
struct Notes {
    puts: Vec<(Index, StoredKey)>,
    /// Every put after this command is noted.
    after: Index,
}

impl Gaps {
    /// The gaps in the state after command `at`, as far as they lie in `low..high`, wholly or in part.
    pub(super) fn of(&self, at: Index, (low, high): &Range) -> Vec<Range> {
        let is_there = |gap: &&Gap| {
            gap.since <= at
                && gap.high.as_ref().is_none_or(|end| end > low)
                && high.as_ref().is_none_or(|high| gap.low < *high)
        };
        let known = self.known.load();
        known.iter().filter(is_there).map(|gap| (gap.low.clone(), gap.high.clone())).collect()
    }

    /// Command `at` puts these rows. Called by the store before a view shows them.
    pub(super) fn on_put<'a>(&self, at: Index, keys: impl Iterator<Item = &'a [u8]> + Clone) {
        // A search that begins at the same time either sees this put, or is seen below.
        self.last_put.store(at, Ordering::SeqCst);
        self.on_further_put(at, keys);
    }

    /// [`Gaps::on_put`] where no view was taken since the put before. `last_put` is beyond every view already, and
    /// storing it would wait for all earlier writes to memory.
    fn on_further_put<'a>(&self, at: Index, keys: impl Iterator<Item = &'a [u8]> + Clone) {
        let keys = keys.map(StoredKey::new);
        let is_searched = self.searches.load(Ordering::SeqCst) > 0;
        let is_in_gaps = || {
            let known = self.known.load();
            keys.clone().any(|key| holding(&known, &key).is_some())
        };
        let is_of_interest = is_searched || self.had_any.load(Ordering::SeqCst) && is_in_gaps();
        if !is_of_interest {
            return;
        }
        let mut notes = self.notes.lock();
        if is_searched {
            notes.puts.extend(keys.clone().map(|key| (at, key)));
        }
        if notes.puts.len() > NOTED_MAX {
            (notes.puts, notes.after) = (Vec::new(), at);
        }
        if is_in_gaps() {
            let mut known = Vec::clone(&self.known.load());
            keys.for_each(|key| cut(&mut known, &key));
            self.known.store(Arc::new(known));
        }
    }

    /// Command `at` deletes this range.
    pub(super) fn on_delete_range(&self, at: Index, (low, high): Range) {
        let _notes = self.notes.lock();
        let mut known = Vec::clone(&self.known.load());
        add(&mut known, Gap { low, high, since: at, cut: (false, false) });
        self.had_any.store(true, Ordering::SeqCst);
        self.known.store(Arc::new(known));
    }

    /// Forgets all gaps. Scans find them again.
    fn forget(&self) {
        let _notes = self.notes.lock();
        self.known.store(Arc::default());
    }

    /// Begins to search the state after command `at`. `None` if rows were put after that command and not noted.
    pub(super) fn search(self: &Arc<Self>, at: Index) -> Option<Search> {
        let mut notes = self.notes.lock();
        if self.searches.fetch_add(1, Ordering::SeqCst) == 0 {
            notes.after = self.last_put.load(Ordering::SeqCst);
        }
        let search = Search { gaps: self.clone(), at };
        let is_noted = notes.after <= at;
        drop(notes);
        is_noted.then_some(search)
    }
}

/// A walk through the state after command `at`. Puts are noted until this is dropped.
pub(super) struct Search {
    gaps: Arc<Gaps>,
    at: Index,
}

impl Search {
    /// The walk has found that the state has no rows from `low` to `high`.
    pub(super) fn found(&self, (low, high): Range) {
        if high.as_ref().is_some_and(|high| *high <= low) {
            return;
        }
        let notes = self.gaps.notes.lock();
        if notes.after > self.at {
            return;
        }
        let mut found = vec![Gap { low, high, since: self.at, cut: (false, false) }];
        notes.puts.iter().filter(|(at, _)| *at > self.at).for_each(|(_, key)| cut(&mut found, key));
        let mut known = Vec::clone(&self.gaps.known.load());
        found.into_iter().for_each(|gap| add(&mut known, gap));
        self.gaps.had_any.store(true, Ordering::SeqCst);
        self.gaps.known.store(Arc::new(known));
    }
}

impl Drop for Search {
    fn drop(&mut self) {
        let mut notes = self.gaps.notes.lock();
        if self.gaps.searches.fetch_sub(1, Ordering::SeqCst) == 1 {
            notes.puts = Vec::new();
        }
    }
}

/// The gap in which a key lies.
fn holding(gaps: &[Gap], key: &StoredKey) -> Option<usize> {
    let at = gaps.partition_point(|gap| gap.low <= *key).checked_sub(1)?;
    gaps[at].high.as_ref().is_none_or(|high| key < high).then_some(at)
}

/// Cuts the gap in which a new row lies: the parts below and above the row are left. A part between two puts is
/// forgotten, because many new rows would leave as many tiny gaps.
fn cut(gaps: &mut Vec<Gap>, key: &StoredKey) {
    let Some(at) = holding(gaps, key) else { return };
    let Gap { low, high, since, cut } = gaps.remove(at);
    let above = successor(key);
    if !cut.1 && high.as_ref().is_none_or(|high| above < *high) {
        gaps.insert(at, Gap { low: above, high, since, cut: (true, false) });
    }
    if !cut.0 && low < *key {
        gaps.insert(at, Gap { low, high: Some(key.clone()), since, cut: (false, true) });
    }
}

/// Adds a gap. Gaps that touch become one, which holds since the latest of their commands.
fn add(gaps: &mut Vec<Gap>, mut new: Gap) {
    let from = gaps.partition_point(|gap| gap.high.as_ref().is_some_and(|high| *high < new.low));
    let to = gaps.partition_point(|gap| new.high.as_ref().is_none_or(|high| gap.low <= *high));
    for gap in gaps.drain(from..to.max(from)) {
        new.since = new.since.max(gap.since);
        if gap.low < new.low {
            (new.low, new.cut.0) = (gap.low, gap.cut.0);
        }
        let is_longer = new.high.as_ref().is_some_and(|new| gap.high.as_ref().is_none_or(|high| high > new));
        if is_longer {
            (new.high, new.cut.1) = (gap.high, gap.cut.1);
        }
    }
    gaps.insert(from, new);
    if gaps.len() > GAPS_MAX {
        let oldest = (0..gaps.len()).min_by_key(|&at| gaps[at].since).expect("there are some");
        gaps.remove(oldest);
    }
}

/// Follows a store's commands, so that its gaps are known.
#[derive(Default)]
pub(super) struct Deletions {
    gaps: Arc<Gaps>,
    lookout: Arc<Lookout>,
    /// The last command that changed something.
    at: Index,
    /// Ranges that this command has deleted so far.
    ranges: usize,
    /// Number of deleted rows; it wraps around.
    count: u32,
    /// Whether a row was put since the last view was taken. Only the core uses it.
    has_put: AtomicBool,
    to_look_around: Option<StoredKey>,
}

impl Deletions {
    /// Command `at` begins to change rows.
    pub(super) fn begin(&mut self, at: Index) {
        (self.at, self.ranges) = (at, 0);
    }

    /// Each change of the gaps copies their list. So a command with very many ranges leaves no gaps: then neither its
    /// further ranges nor the puts between them change any.
    pub(super) fn on_delete_range(&mut self, range: Range) {
        match self.ranges {
            ..GAPS_MAX => self.gaps.on_delete_range(self.at, range),
            GAPS_MAX => self.gaps.forget(),
            _ => {}
        }
        self.ranges += 1;
    }

    /// Prefetches what a put looks at.
    pub(super) fn prefetch(&self) {
        floe_raft::prefetch(&*self.gaps);
    }

    /// The command sets these keys to values, or deletes them.
    #[inline]
    pub(super) fn on_rows<'a>(&mut self, rows: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + Clone) {
        let put = rows.clone().filter(|(_, value)| value.is_some());
        if put.clone().next().is_some() {
            let keys = put.map(|(key, _)| key);
            match std::mem::replace(self.has_put.get_mut(), true) {
                true => self.gaps.on_further_put(self.at, keys),
                false => self.gaps.on_put(self.at, keys),
            }
        }
        for (key, _) in rows.filter(|(_, value)| value.is_none()) {
            self.count = self.count.wrapping_add(1);
            if self.count.is_multiple_of(DELETED_PER_LOOK) {
                self.to_look_around = Some(StoredKey::new(key));
            }
        }
    }

    /// For a view: the last command that the state contains, and the gaps.
    pub(super) fn known(&self) -> (Index, Arc<Gaps>) {
        self.has_put.store(false, Ordering::Relaxed);
        (self.at, self.gaps.clone())
    }

    /// A deleted row around which to look for a gap, if one is due.
    pub(super) fn take_to_look_around(&mut self) -> Option<StoredKey> {
        self.to_look_around.take()
    }

    pub(super) fn lookout(&self) -> &Arc<Lookout> {
        &self.lookout
    }
}

/// Deleted rows around which a thread is to look for gaps. It gets the newest state, and each of the last few rows.
#[derive(Default)]
pub(super) struct Lookout(Mutex<Option<Box<Task>>>);

struct Task {
    view: LsmView,
    rows: Vec<StoredKey>,
    /// Has puts noted from the first row's command on.
    _search: Option<Search>,
}

impl Lookout {
    /// This row was deleted by the last command in `view`. Returns whether a thread is to call [`Lookout::look`] for
    /// it.
    pub(super) fn add(&self, view: LsmView, row: StoredKey) -> bool {
        let mut task = self.0.lock();
        if let Some(task) = &mut *task {
            task.view = view;
            if task.rows.len() == ROWS_MAX {
                task.rows.remove(0);
            }
            task.rows.push(row);
            return false;
        }
        let _search = view.gaps.search(view.at);
        *task = Some(Box::new(Task { view, rows: vec![row], _search }));
        true
    }

    /// Looks around what was added.
    pub(super) fn look(&self) -> Result<(), String> {
        let Some(task) = self.0.lock().take() else { return Ok(()) };
        task.rows.iter().rev().try_for_each(|row| task.view.look_around(row))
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
        gaps.of(at, &all()).iter().map(|(low, high)| (text(low), high.as_ref().map(text))).collect()
    }

    /// The stretch around a row that holds none, if it isn't there.
    fn stretch(rows: &BTreeSet<u64>, row: u64) -> Option<Range> {
        let below = rows.range(..row).next_back().map_or(StoredKey::new(b""), |&row| successor(&key(row)));
        let above = rows.range(row..).next().map(|&row| key(row));
        (!rows.contains(&row)).then_some((below, above))
    }

    #[test]
    fn no_row_is_ever_in_a_gap_whatever_is_put_while_others_search() {
        let mut random = Random::new(3);
        let (gaps, mut rows) = (Arc::new(Gaps::default()), BTreeSet::new());
        let (mut searches, mut found, mut states) = (Vec::new(), 0, Vec::new());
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
                stretch.into_iter().for_each(|stretch| search.found(stretch));
            }
            let holds = |rows: &BTreeSet<u64>, at| {
                let known = gaps.of(at, &all());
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
    fn what_is_put_leaves_the_parts_of_a_gap_around_all_puts() {
        let gaps = Gaps::default();
        gaps.on_delete_range(1, (key(100), Some(key(900))));
        for row in [300, 301, 302, 500, 400] {
            gaps.on_put(row, [&key(row).to_bytes()[..]].into_iter());
        }
        let around = |low: &str, high: &str| (low.to_owned(), Some(high.to_owned()));
        assert_eq!(gaps_of(&gaps, 999), [around("0100", "0300"), around("0500\0", "0900")]);
        gaps.on_delete_range(1000, (key(300), Some(key(600))));
        assert_eq!(gaps_of(&gaps, 999), [], "it holds since the last of its parts does");
        assert_eq!(gaps_of(&gaps, 1000), [around("0100", "0900")]);
    }

    #[test]
    fn gaps_and_notes_are_bounded() {
        let gaps = Arc::new(Gaps::default());
        for row in 0..400 {
            gaps.on_delete_range(row + 1, (key(2 * row), Some(key(2 * row + 1))));
        }
        assert_eq!(gaps.of(999, &all()).len(), GAPS_MAX);
        let search = gaps.search(999).expect("nothing was put");
        let many = vec![key(1); NOTED_MAX + 1];
        let many = Vec::from_iter(many.iter().map(StoredKey::to_bytes));
        gaps.on_put(1000, many.iter().map(|key| &key[..]));
        assert_eq!(gaps.notes.lock().puts.len(), 0);
        search.found(all());
        assert_eq!(gaps.of(1001, &all()).len(), GAPS_MAX, "it is too late for what the search found");
        assert!(gaps.search(999).is_none());
        drop(search);
        assert!(gaps.search(1000).is_some());
    }

    #[test]
    fn no_view_is_searched_after_a_put_that_nobody_noted() {
        let (mut deletions, mut views) = (Deletions::default(), Vec::new());
        for at in 1..=9 {
            deletions.begin(at);
            deletions.on_rows([(&b"k"[..], Some(&b"v"[..]))].into_iter());
            assert!(views.iter().all(|&view| deletions.gaps.search(view).is_none()), "after put {at}");
            if at % 3 == 0 {
                views.push(deletions.known().0);
                assert!(deletions.gaps.search(at).is_some());
            }
        }
    }
}
