//! A point-in-time view of a shard's state, which any thread can read.
//!
//! A view consists of the memtables, newest first, and the version of the tree that was current when it was taken.
//! It never changes, so later flushes and compactions do not affect it.
//!
//! A get stops at the first layer that knows the key. A scan merges all layers. It seeks past deleted ranges and
//! known gaps (`gaps.rs`), but has to step through other tombstones one at a time. To bound the work per
//! request, a page ends after [`DELETED_MAX`] tombstones and tells the client where to resume.

mod layer;

use self::layer::{FoundRow, HidingRanges, Layer, LayerSource, PageBuffer, advance, hiding_range, mark_next};
use super::error::StoreError;
use super::gaps::{GapSearch, Gaps};
use super::memtable::{Entry, Memtable, Range, SealedMemtable, successor};
use super::stores::TreeHandle;
use super::tree::{ReadOptions, ReadTier, Tables};
use bytes::Bytes;
use floe_os::environment;
use floe_raft::Index;
use floe_shard::{KeyRange, Query, QueryResult, Row, StoredKey, Versioned, View};
use std::sync::{Arc, Weak};

/// The initial capacity of a page, in rows.
const ROWS_EXPECTED: usize = 128;
/// The number of tombstones after which a page ends. Passing them takes a few milliseconds.
const DELETED_MAX: u64 = 1 << 13;
/// A background search for the gap around a deleted key walks at most this many pages in each direction, which
/// takes a few tenths of a second.
const PAGES_PER_SEARCH: usize = 16;
/// The minimum number of consecutive tombstones that is remembered as a gap.
const GAP_MIN: u32 = if cfg!(test) { 3 } else { 64 };

/// A point-in-time view of a shard's state.
#[derive(Clone, Default)]
pub(super) struct LsmView {
    pub(super) active: Memtable,
    /// The immutable memtables, newest first.
    pub(super) sealed: Vec<Arc<SealedMemtable>>,
    pub(super) tables: Option<Arc<Tables>>,
    /// The live tree, which is used to detect that this view is outdated.
    pub(super) tree_handle: Weak<TreeHandle>,
    /// The index of the last command that the view contains.
    pub(super) at: Index,
    pub(super) gaps: Arc<Gaps>,
}

/// The result of a walk through a view.
#[derive(Default)]
pub(super) struct WalkResult {
    /// The number of keys examined, including deleted ones.
    pub(super) keys_examined: u64,
    /// The last key examined, if the walk stopped because it met too many tombstones.
    pub(super) stopped_at: Option<StoredKey>,
}

impl LsmView {
    pub(super) fn memtables(&self) -> impl Iterator<Item = &Memtable> {
        std::iter::once(&self.active).chain(self.sealed.iter().map(|sealed| &sealed.memtable))
    }

    /// Calls `visitor` with a sample of keys and the bytes that they take, or will take, on disk. See
    /// [`floe_shard::Rows`].
    pub(super) fn sample(&self, visitor: &mut dyn FnMut(&[u8], u64)) -> Result<(), StoreError> {
        for memtable in self.memtables() {
            memtable.visit(&KeyRange::all(), &mut |key, entry| {
                if let Some((_, value)) = entry.as_ref() {
                    visitor(key, (key.len() + value.len()) as u64);
                }
                true
            });
        }
        self.tables.as_ref().map_or(Ok(()), |tables| tables.sample(visitor))
    }

    /// Whether a scan can start without sorting many hashed rows, which would take milliseconds.
    pub(super) fn is_quick_to_scan(&self) -> bool {
        self.memtables().all(Memtable::is_quick_to_scan)
    }

    /// Looks up a key in the memtables. Returns `None` if the SSTables have to be consulted.
    pub(super) fn get_in_memory(&self, key: &[u8]) -> Option<Entry> {
        let entry = self.memtables().find_map(|memtable| memtable.get(key));
        // If there are no SSTables, the key does not exist.
        entry.or_else(|| self.tables.is_none().then_some(None))
    }

    /// Calls `visitor` with the live rows within `bounds`, in ascending or descending order, until it returns false or
    /// `deleted_max` tombstones have been passed. An upper bound of `None` is unbounded. May block on disk I/O.
    pub(super) fn visit(
        &self,
        bounds: (&[u8], Option<&[u8]>),
        reverse: bool,
        deleted_max: u64,
        visitor: &mut dyn FnMut(Bytes, Versioned) -> bool,
    ) -> Result<WalkResult, StoreError> {
        self.walk(ReadOptions { reverse, ..ReadOptions::FORWARD }, bounds, deleted_max, &mut |found| {
            found.take().map(|row| visitor(row.key, row.value))
        })
    }

    /// Like [`LsmView::visit`], but leaves it to `visitor` whether to read each row. It fails at a block that is
    /// not in the read tier of `options`.
    fn walk(
        &self,
        options: ReadOptions,
        (low, high): (&[u8], Option<&[u8]>),
        deleted_max: u64,
        visitor: &mut dyn FnMut(FoundRow<'_, '_>) -> Result<bool, StoreError>,
    ) -> Result<WalkResult, StoreError> {
        let bounds = (StoredKey::new(low), high.map(StoredKey::new));
        let known_gaps = self.gaps.overlapping(self.at, &bounds);
        let mut layers = self.layers(&known_gaps, &bounds, options)?;
        let mut key = Vec::new();
        let mut buffer = PageBuffer::default();
        let mut walk = WalkResult::default();
        let mut deleted = TombstoneStreak::new(self, bounds, options.reverse);

        while let Some(next) = mark_next(&mut layers, options.reverse) {
            // Take the key out of that layer instead of copying it, because the layer is about to advance.
            std::mem::swap(&mut key, &mut layers[next].key);
            walk.keys_examined += 1;
            let hiding = hiding_range(&layers, next, &key);
            if hiding.is_none() && !layers[next].is_deleted() {
                deleted.end(StreakEnd::LiveRow(&key));
                if !visitor(FoundRow { key: &key, layer: &mut layers[next], buffer: &mut buffer })? {
                    return Ok(walk);
                }
            } else if deleted.add() == deleted_max {
                deleted.end(StreakEnd::LastTombstone(&key));
                walk.stopped_at = Some(StoredKey::new(&key));
                return Ok(walk);
            }
            walk.keys_examined += advance(&mut layers, hiding)?;
        }
        deleted.end(StreakEnd::Bound);
        Ok(walk)
    }

    /// Returns the layers of the view, newest first. The gaps come first, because they describe the state as a
    /// whole and therefore override every other layer.
    fn layers<'a>(
        &'a self,
        known_gaps: &'a [Range],
        bounds: &Range,
        options: ReadOptions,
    ) -> Result<Vec<Layer<'a>>, StoreError> {
        let of_memtable = |memtable: &'a Memtable| {
            let tree = (HidingRanges::Deleted(memtable.ranges()), LayerSource::Memtable(memtable.rows()));
            let hashed =
                memtable.hashed().map(|hashed| (HidingRanges::Gaps(&[]), LayerSource::Hashed(hashed)));
            std::iter::once(tree).chain(hashed)
        };
        let memtables = self.memtables().filter(|memtable| !memtable.is_empty()).flat_map(of_memtable);
        let tables =
            self.tables.as_deref().map(|tables| (HidingRanges::Gaps(&[]), LayerSource::Tables(tables)));
        let gaps = (!known_gaps.is_empty()).then_some((HidingRanges::Gaps(known_gaps), LayerSource::Nothing));
        let all = gaps.into_iter().chain(memtables).chain(tables);
        all.map(|(ranges, source)| Layer::new(ranges, source, bounds.clone(), options)).collect()
    }

    /// Reads one page of a scan. For a get, which only arrives here if its key is out of range, it returns no
    /// value.
    fn page(&self, query: &Query, range: &KeyRange, tier: ReadTier) -> Result<QueryResult, StoreError> {
        let Query::Scan { start, end, limit, bytes_max, reverse, .. } = query else {
            return Ok(QueryResult::Value(None));
        };
        let Some(bounds) = range.clip(start, end) else {
            return Ok(QueryResult::Rows(Vec::new(), false));
        };
        let limit = if *limit == 0 { usize::MAX } else { *limit as usize };
        let options = ReadOptions { reverse: *reverse, tier, is_keys_only: query.is_keys_only() };
        let mut rows = Vec::with_capacity(limit.min(ROWS_EXPECTED));
        let mut bytes = 0;
        let mut more = false;
        let mut resume_key: Option<Bytes> = None;
        loop {
            let bounds = match &resume_key {
                Some(key) if *reverse => (bounds.0, Some(&key[..])),
                Some(key) => (&key[..], bounds.1),
                None => bounds,
            };
            let walk = self.walk(options, bounds, DELETED_MAX, &mut |found| {
                // The first row that does not fit only shows that there are more, so avoid reading its value.
                let is_over = |bytes: usize| bytes > *bytes_max as usize && !rows.is_empty();
                more = rows.len() >= limit || is_over(bytes + found.bytes_min());
                if !more {
                    let row = found.take()?;
                    bytes += row.key.len() + row.value.value.len();
                    more = is_over(bytes);
                    if !more {
                        rows.push(row);
                    }
                }
                Ok(!more)
            })?;

            let Some(stopped_at) = walk.stopped_at else { break };
            more = true;
            // The walk met too many tombstones. If the client supports it, add a marker that tells it where to
            // resume.
            if query.takes_places() && rows.len() < limit {
                rows.push(Row::place(stopped_at.to_bytes()));
            }
            if !rows.is_empty() {
                break;
            }
            // A client that does not support resume markers continues after the last row of a page, so the walk
            // must continue until the page has a row.
            more = false;
            resume_key = Some(stopped_at.to_bytes());
        }
        self.maybe_sort_later();
        Ok(QueryResult::Rows(rows, more))
    }

    /// Has the hashed rows sorted in the background if scans keep needing that.
    fn maybe_sort_later(&self) {
        for task in self.memtables().filter_map(Memtable::sorting_task) {
            if let Some(tree_handle) = self.tree_handle.upgrade() {
                tree_handle.run_later(task);
            }
        }
    }

    /// Finds the empty range around a deleted key. The walks record it as a gap.
    pub(super) fn search_gap_around(&self, deleted: &StoredKey) -> Result<(), StoreError> {
        let mut low = deleted.to_bytes();
        let mut high = successor(deleted).to_bytes();
        let forward = ReadOptions { is_keys_only: true, ..ReadOptions::FORWARD };
        let backward = ReadOptions { reverse: true, ..forward };
        // The walks skip the gaps that earlier searches found, and step only through what was deleted since.
        for _ in 0..PAGES_PER_SEARCH {
            match self.walk(forward, (&low, None), DELETED_MAX, &mut |_| Ok(false))?.stopped_at {
                Some(key) => low = key.to_bytes(),
                None => break,
            }
        }
        for _ in 0..PAGES_PER_SEARCH {
            match self.walk(backward, (b"", Some(&high)), DELETED_MAX, &mut |_| Ok(false))?.stopped_at {
                Some(key) => high = successor(&key).to_bytes(),
                None => break,
            }
        }
        Ok(())
    }
}

impl View for LsmView {
    fn get(&self, key: &[u8]) -> Result<Option<Versioned>, String> {
        match (self.get_in_memory(key), &self.tables) {
            (Some(entry), _) => Ok(entry),
            (None, Some(tables)) => Ok(tables.get(key)?),
            (None, None) => Ok(None),
        }
    }

    fn read(&self, query: &Query, range: &KeyRange) -> Result<QueryResult, String> {
        match query {
            Query::Get { key } if range.contains(key) => self.get(key).map(QueryResult::Value),
            _ => Ok(self.page(query, range, ReadTier::Disk)?),
        }
    }

    fn get_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        match (self.get_in_memory(key), &self.tables) {
            (Some(entry), _) => Some(entry),
            (None, Some(tables)) => tables.get_now(key),
            (None, None) => Some(None),
        }
    }

    /// Gives up on a page that needs a block from disk. The blocks read so far are cached when the page is read
    /// again.
    fn read_now(&self, query: &Query, range: &KeyRange) -> Option<QueryResult> {
        match query {
            Query::Get { key } if range.contains(key) => self.get_now(key).map(QueryResult::Value),
            Query::Scan { .. } if !self.is_quick_to_scan() => None,
            _ => self.page(query, range, ReadTier::PageCache).ok(),
        }
    }

    fn version(&self, key: &[u8]) -> Result<Option<u64>, String> {
        match (self.memtables().find_map(|memtable| memtable.version(key)), &self.tables) {
            (None, Some(tables)) => Ok(tables.version(key, ReadTier::Disk)?),
            (version, _) => Ok(version.flatten()),
        }
    }

    fn append_now(&self, key: &[u8], out: &mut Vec<u8>) -> Option<u64> {
        self.active.append_hashed(key, out)
    }

    fn prefetch(&self, key: &[u8], depth: u8) {
        if let Some(hashed) = self.active.hashed() {
            hashed.prefetch(key, depth);
        }
    }

    fn buffered_bytes(&self) -> u64 {
        self.memtables().map(Memtable::bytes).sum()
    }

    fn uncharged(&self) -> Option<Arc<dyn View>> {
        Some(Arc::new(Self {
            sealed: self.sealed.iter().map(|sealed| sealed.uncharged()).collect(),
            ..self.clone()
        }))
    }

    fn is_corrupt(&self) -> bool {
        self.tables.as_ref().is_some_and(|tables| tables.corruption().is_some())
    }

    /// Every flush and every compaction makes a view outdated.
    fn is_outdated(&self) -> bool {
        let newest = self.tree_handle.upgrade().and_then(|tree_handle| tree_handle.tables());
        newest.as_ref().map(Arc::as_ptr) != self.tables.as_ref().map(Arc::as_ptr)
    }
}

/// What ends a sequence of consecutive tombstones.
#[derive(Clone, Copy)]
enum StreakEnd<'a> {
    LiveRow(&'a [u8]),
    /// The walk stops at this tombstone, because it has passed too many.
    LastTombstone(&'a [u8]),
    /// The walk has reached its bound.
    Bound,
}

/// Tracks the consecutive tombstones that a walk has just passed, in order to record them as a gap.
struct TombstoneStreak<'a> {
    view: &'a LsmView,
    bounds: Range,
    reverse: bool,
    /// The live key before these tombstones, if there was one.
    before: Option<Vec<u8>>,
    /// The number of consecutive tombstones.
    count: u32,
    /// The number of tombstones in the whole walk.
    total: u64,
    search: Option<GapSearch>,
}

impl<'a> TombstoneStreak<'a> {
    fn new(view: &'a LsmView, bounds: Range, reverse: bool) -> Self {
        Self { view, bounds, reverse, before: None, count: 0, total: 0, search: None }
    }

    /// Counts one more tombstone, and returns the total for the whole walk.
    fn add(&mut self) -> u64 {
        self.count += 1;
        self.total += 1;
        if u64::from(self.count) == environment::limit(GAP_MIN.into()) {
            self.search = self.view.gaps.search(self.view.at);
        }
        self.total
    }

    /// Ends the current sequence of tombstones, and records it as a gap if it was long enough.
    fn end(&mut self, end: StreakEnd<'_>) {
        if let Some(search) = self.search.take() {
            let (low, high) = self.bounds.clone();
            let before = self.before.as_deref().map(StoredKey::new);
            // The gap excludes a live row but includes a final tombstone. Its start is inclusive and its end
            // exclusive, so the boundary is the key's successor in two of the four cases.
            let boundary = match end {
                StreakEnd::LiveRow(key) if self.reverse => Some(successor(&StoredKey::new(key))),
                StreakEnd::LastTombstone(key) if !self.reverse => Some(successor(&StoredKey::new(key))),
                StreakEnd::LiveRow(key) | StreakEnd::LastTombstone(key) => Some(StoredKey::new(key)),
                StreakEnd::Bound => None,
            };
            let gap = if self.reverse {
                (boundary.unwrap_or(low), before.or(high))
            } else {
                (before.as_ref().map_or(low, successor), boundary.or(high))
            };
            search.record_gap(gap);
        }
        self.count = 0;
        if let StreakEnd::LiveRow(key) | StreakEnd::LastTombstone(key) = end {
            key.clone_into(self.before.get_or_insert_default());
        }
    }
}
