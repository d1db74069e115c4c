//! A point-in-time view of a shard's state, which any thread can read.
//!
//! A view consists of the memtables, newest first, and the version of the tree that was current when it was taken.
//! It never changes, so later flushes and compactions do not affect it.
//!
//! A get stops at the first layer that knows the key. A scan merges all layers. It seeks past deleted ranges and
//! known gaps (`empty_ranges.rs`), but has to step through other tombstones one at a time. To bound the work per
//! request, a page ends after [`DELETED_MAX`] tombstones and tells the client where to resume.

use super::empty_ranges::{EmptyRanges, Search};
use super::error::StoreError;
use super::memtable::{Entry, HashedRows, Memtable, Range, Sealed, covering, successor};
use super::ranges::Ranges;
use super::stores::Home;
use super::tree::{Cursor, Reach, Tables};
use bytes::{Bytes, BytesMut};
use floe_raft::Index;
use floe_shard::{KeyRange, Query, QueryResult, Row, RowTree, StoredKey, Versioned, View};
use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

/// The initial and the maximum number of rows that a scan copies out of a memtable at once. Most scans need only a
/// few.
const STEP_ROWS: [usize; 2] = [4, 64];
/// The initial capacity of a page, in rows.
const ROWS_EXPECTED: usize = 128;
/// The number of tombstones after which a page ends. Passing them takes a few milliseconds.
const DELETED_MAX: u64 = 1 << 13;
/// A background search for the gap around a deleted key walks at most this many pages in each direction, which
/// takes a few tenths of a second.
const PAGES_PER_LOOK: usize = 16;
/// The minimum number of consecutive tombstones that is remembered as a gap.
const GAP_MIN: u32 = if cfg!(test) { 3 } else { 64 };
/// How many rows hidden by a deleted range are stepped over before the scan seeks past the rest.
const STEPS_BEFORE_JUMP: u64 = 8;

/// The rows of a page share buffers, whose size grows from the first value to the second. A caller that keeps one
/// row keeps its whole buffer alive.
const SHARED_BYTES: [usize; 2] = [2 << 10, 16 << 10];

/// A point-in-time view of a shard's state.
#[derive(Clone, Default)]
pub(super) struct LsmView {
    pub(super) active: Memtable,
    /// The immutable memtables, newest first.
    pub(super) sealed: Vec<Arc<Sealed>>,
    pub(super) tables: Option<Arc<Tables>>,
    /// The live tree, which is used to detect that this view is outdated.
    pub(super) home: Weak<Home>,
    /// The index of the last command that the view contains.
    pub(super) at: Index,
    pub(super) empty_ranges: Arc<EmptyRanges>,
}

/// The result of a walk through a view.
#[derive(Default)]
pub(super) struct Walk {
    /// The number of keys examined, including deleted ones.
    pub(super) looked_at: u64,
    /// The last key examined, if the walk stopped because it met too many tombstones.
    pub(super) stopped_at: Option<StoredKey>,
}

impl LsmView {
    pub(super) fn memtables(&self) -> impl Iterator<Item = &Memtable> {
        std::iter::once(&self.active).chain(self.sealed.iter().map(|sealed| &sealed.memtable))
    }

    /// Calls `see` with a sample of keys and the bytes that they take, or will take, on disk. See
    /// [`floe_shard::Rows`].
    pub(super) fn sample(&self, see: &mut dyn FnMut(&[u8], u64)) -> Result<(), StoreError> {
        for memtable in self.memtables() {
            memtable.visit(&KeyRange::all(), &mut |key, entry| {
                if let Some((_, value)) = entry.as_ref() {
                    see(key, (key.len() + value.len()) as u64);
                }
                true
            });
        }
        self.tables.as_ref().map_or(Ok(()), |tables| tables.sample(see))
    }

    /// Whether a scan can start without sorting many hashed rows, which would take milliseconds.
    pub(super) fn is_quick_to_scan(&self) -> bool {
        self.memtables().all(Memtable::is_quick_to_scan)
    }

    /// Looks up a key in the memtables. Returns `None` if the SSTables have to be consulted.
    pub(super) fn get_in_memory(&self, key: &[u8]) -> Option<Entry> {
        let said = self.memtables().find_map(|memtable| memtable.get(key));
        // If there are no SSTables, the key does not exist.
        said.or_else(|| self.tables.is_none().then_some(None))
    }

    /// Calls `see` with the live rows within `bounds`, in ascending or descending order, until it returns false or
    /// `deleted_max` tombstones have been passed. An upper bound of `None` is unbounded. May block on disk I/O.
    pub(super) fn visit(
        &self,
        bounds: (&[u8], Option<&[u8]>),
        reverse: bool,
        deleted_max: u64,
        see: &mut dyn FnMut(Bytes, Versioned) -> bool,
    ) -> Result<Walk, StoreError> {
        self.visit_within(Reach::Disk, bounds, reverse, deleted_max, see)
    }

    /// Like [`LsmView::visit`], but fails at a block that `reach` does not allow it to read.
    fn visit_within(
        &self,
        reach: Reach,
        (low, high): (&[u8], Option<&[u8]>),
        reverse: bool,
        deleted_max: u64,
        see: &mut dyn FnMut(Bytes, Versioned) -> bool,
    ) -> Result<Walk, StoreError> {
        let bounds = (StoredKey::new(low), high.map(StoredKey::new));
        let known = self.empty_ranges.of(self.at, &bounds);
        let mut layers = self.layers(&known, &bounds, reverse, reach)?;
        let mut key = Vec::new();
        let mut buffer = Buffer::default();
        let mut walk = Walk::default();
        let mut deleted = Deleted::new(self, bounds, reverse);

        while let Some(next) = mark_next(&mut layers, reverse) {
            // Take the key out of that layer instead of copying it, because the layer is about to advance.
            std::mem::swap(&mut key, &mut layers[next].key);
            match take(&mut layers, &key, &mut buffer, &mut walk.looked_at)? {
                Some(value) => {
                    deleted.end(Some((&key, true)));
                    if !see(buffer.copy(&key), value) {
                        return Ok(walk);
                    }
                }
                None if deleted.add() == deleted_max => {
                    deleted.end(Some((&key, false)));
                    walk.stopped_at = Some(StoredKey::new(&key));
                    return Ok(walk);
                }
                None => {}
            }
        }
        deleted.end(None);
        Ok(walk)
    }

    /// Returns the layers of the view, newest first. The gaps come first, because they describe the state as a
    /// whole and therefore override every other layer.
    fn layers<'a>(
        &'a self,
        known: &'a [Range],
        bounds: &Range,
        reverse: bool,
        reach: Reach,
    ) -> Result<Vec<Layer<'a>>, StoreError> {
        let of_memtable = |memtable: &'a Memtable| {
            let tree = (Empty::Deleted(memtable.ranges()), Source::Memtable(memtable.rows()));
            let hashed = memtable.hashed().map(|hashed| (Empty::Gaps(&[]), Source::Hashed(hashed)));
            std::iter::once(tree).chain(hashed)
        };
        let memtables = self.memtables().filter(|memtable| !memtable.is_empty()).flat_map(of_memtable);
        let tables = self.tables.as_deref().map(|tables| (Empty::Gaps(&[]), Source::Tables(tables, reach)));
        let empty_ranges = (!known.is_empty()).then_some((Empty::Gaps(known), Source::Nothing));
        let all = empty_ranges.into_iter().chain(memtables).chain(tables);
        all.map(|(ranges, source)| Layer::new(ranges, source, bounds.clone(), reverse)).collect()
    }

    /// Reads one page of a scan. For a get, which only arrives here if its key is out of range, it returns no
    /// value.
    fn page(&self, query: &Query, range: &KeyRange, reach: Reach) -> Result<QueryResult, StoreError> {
        let Query::Scan { start, end, limit, bytes_max, reverse, .. } = query else {
            return Ok(QueryResult::Value(None));
        };
        let Some(bounds) = range.clip(start, end) else {
            return Ok(QueryResult::Rows(Vec::new(), false));
        };
        let limit = if *limit == 0 { usize::MAX } else { *limit as usize };
        let mut rows = Vec::with_capacity(limit.min(ROWS_EXPECTED));
        let mut bytes = 0;
        let mut more = false;
        let mut place: Option<Bytes> = None;
        loop {
            let bounds = match &place {
                Some(place) if *reverse => (bounds.0, Some(&place[..])),
                Some(place) => (&place[..], bounds.1),
                None => bounds,
            };
            let walk = self.visit_within(reach, bounds, *reverse, DELETED_MAX, &mut |key, value| {
                bytes += key.len() + value.value.len();
                more = rows.len() >= limit || (bytes > *bytes_max as usize && !rows.is_empty());
                if !more {
                    rows.push(Row { key, value });
                }
                !more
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
            // must go on until the page has a row.
            more = false;
            place = Some(stopped_at.to_bytes());
        }
        Ok(QueryResult::Rows(rows, more))
    }

    /// Finds the empty range around a deleted key. The walks record it as a gap.
    pub(super) fn look_around(&self, deleted: &StoredKey) -> Result<(), StoreError> {
        let mut low = deleted.to_bytes();
        let mut high = successor(deleted).to_bytes();
        // The walks skip the gaps that earlier searches found, and step only through what was deleted since.
        for _ in 0..PAGES_PER_LOOK {
            match self.visit((&low, None), false, DELETED_MAX, &mut |_, _| false)?.stopped_at {
                Some(key) => low = key.to_bytes(),
                None => break,
            }
        }
        for _ in 0..PAGES_PER_LOOK {
            match self.visit((b"", Some(&high)), true, DELETED_MAX, &mut |_, _| false)?.stopped_at {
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
            _ => Ok(self.page(query, range, Reach::Disk)?),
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
            _ => self.page(query, range, Reach::Memory).ok(),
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
        Some(Arc::new(Self { sealed: self.sealed.iter().map(|it| it.uncharged()).collect(), ..self.clone() }))
    }

    fn is_damaged(&self) -> bool {
        self.tables.as_ref().is_some_and(|tables| tables.damage().is_some())
    }

    /// Every flush and every compaction makes a view outdated.
    fn is_outdated(&self) -> bool {
        let newest = self.home.upgrade().and_then(|home| home.tables());
        newest.as_ref().map(Arc::as_ptr) != self.tables.as_ref().map(Arc::as_ptr)
    }
}

/// Tracks the consecutive tombstones that a walk has just passed, in order to record them as a gap.
struct Deleted<'a> {
    view: &'a LsmView,
    bounds: Range,
    reverse: bool,
    /// The live key before these tombstones, if there was one.
    before: Option<Vec<u8>>,
    /// The number of consecutive tombstones.
    count: u32,
    /// The number of tombstones in the whole walk.
    all: u64,
    search: Option<Search>,
}

impl<'a> Deleted<'a> {
    fn new(view: &'a LsmView, bounds: Range, reverse: bool) -> Self {
        Self { view, bounds, reverse, before: None, count: 0, all: 0, search: None }
    }

    /// Counts one more tombstone, and returns the total for the whole walk.
    fn add(&mut self) -> u64 {
        self.count += 1;
        self.all += 1;
        if self.count == GAP_MIN {
            self.search = self.view.empty_ranges.search(self.view.at);
        }
        self.all
    }

    /// Ends the current sequence of tombstones, and records it as a gap if it was long enough. `at` is `Some((key,
    /// true))` at a live row, `Some((key, false))` if the walk stops at a tombstone, and `None` if it reached its
    /// bound.
    fn end(&mut self, at: Option<(&[u8], bool)>) {
        if let Some(search) = self.search.take() {
            let (low, high) = self.bounds.clone();
            let before = self.before.as_deref().map(StoredKey::new);
            // The gap excludes a live row but includes a final tombstone. Its start is inclusive and its end
            // exclusive, so the boundary is the key's successor in two of the four cases.
            let at = at.map(|(key, is_row)| match is_row == self.reverse {
                true => successor(&StoredKey::new(key)),
                false => StoredKey::new(key),
            });
            search.found(match self.reverse {
                true => (at.unwrap_or(low), before.or(high)),
                false => (before.as_ref().map_or(low, successor), at.or(high)),
            });
        }
        self.count = 0;
        if let Some((key, _)) = at {
            key.clone_into(self.before.get_or_insert_default());
        }
    }
}

/// The shared buffer into which a walk copies keys and values.
#[derive(Default)]
struct Buffer {
    room: BytesMut,
    copied: usize,
}

impl Buffer {
    #[inline]
    fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if bytes.len() >= SHARED_BYTES[0] {
            return Bytes::copy_from_slice(bytes);
        } else if self.room.capacity() < bytes.len() {
            self.room = BytesMut::with_capacity(self.copied.clamp(SHARED_BYTES[0], SHARED_BYTES[1]));
        }
        self.copied += bytes.len();
        self.room.extend_from_slice(bytes);
        self.room.split().freeze()
    }
}

/// The remaining rows of one layer.
enum Rows<'a> {
    None,
    /// The entry of the next row, and an iterator over the rows after it.
    InMemory(Entry, Box<dyn Iterator<Item = (StoredKey, Entry)> + 'a>),
    InTables(&'a Tables, Cursor<'a>),
}

/// Where a layer's rows are stored.
#[derive(Clone, Copy)]
enum Source<'a> {
    Nothing,
    Memtable(&'a RowTree<Entry>),
    Hashed(&'a HashedRows),
    Tables(&'a Tables, Reach),
}

/// The ranges in which a layer hides all older ones.
enum Empty<'a> {
    Gaps(&'a [Range]),
    Deleted(&'a Ranges),
}

impl Empty<'_> {
    fn covering(&self, key: &[u8]) -> Option<Range> {
        match self {
            Self::Gaps(empty_ranges) if !empty_ranges.is_empty() => {
                covering(empty_ranges, &StoredKey::new(key)).cloned()
            }
            Self::Deleted(ranges) if !ranges.is_empty() => ranges.covering(&StoredKey::new(key)),
            _ => None,
        }
    }
}

/// One input of a scan's merge: rows, and ranges that hide the rows of all older layers.
struct Layer<'a> {
    ranges: Empty<'a>,
    source: Source<'a>,
    bounds: Range,
    reverse: bool,
    rows: Rows<'a>,
    /// The key of the next row.
    key: Vec<u8>,
    /// Whether this layer is positioned at the scan's next key.
    is_next: bool,
}

impl<'a> Layer<'a> {
    fn new(ranges: Empty<'a>, source: Source<'a>, bounds: Range, reverse: bool) -> Result<Self, StoreError> {
        let rows = source.rows(&bounds, reverse)?;
        let mut layer = Self { ranges, source, bounds, reverse, rows, key: Vec::new(), is_next: false };
        layer.fetch();
        Ok(layer)
    }

    fn peek(&self) -> Option<&[u8]> {
        (!matches!(self.rows, Rows::None)).then_some(&self.key)
    }

    /// Takes the entry of the next row.
    fn take_entry(&mut self, buffer: &mut Buffer) -> Result<Entry, StoreError> {
        Ok(match &mut self.rows {
            Rows::None => None,
            Rows::InMemory(entry, _) => entry.take(),
            Rows::InTables(tables, cursor) => {
                let row = cursor.value().map(|value| tables.split_version(value)).transpose()?;
                row.map(|(version, value)| Versioned { version, value: buffer.copy(value) })
            }
        })
    }

    fn step(&mut self) -> Result<(), StoreError> {
        if let Rows::InTables(_, cursor) = &mut self.rows {
            cursor.step()?;
        }
        self.fetch();
        Ok(())
    }

    fn fetch(&mut self) {
        self.key.clear();
        let fetched = match &mut self.rows {
            Rows::None => None,
            Rows::InMemory(entry, rest) => rest.next().map(|(key, next)| {
                key.write_to(|part| self.key.extend_from_slice(part));
                *entry = next;
            }),
            Rows::InTables(_, cursor) => cursor.key().map(|key| self.key.extend_from_slice(&key)),
        };
        if fetched.is_none() {
            self.rows = Rows::None;
        }
    }

    /// Advances the layer past a range that a newer layer has deleted. Returns the number of rows examined.
    fn pass(&mut self, range: &Range) -> Result<u64, StoreError> {
        // Try a few steps first, which is cheaper than a seek if the range hides only a few rows.
        for steps in 0..STEPS_BEFORE_JUMP {
            if self
                .peek()
                .is_none_or(|key| covering(std::slice::from_ref(range), &StoredKey::new(key)).is_none())
            {
                return Ok(steps);
            }
            self.step()?;
        }

        // Seek by narrowing the bounds and reopening the layer.
        match (self.reverse, range) {
            (true, (low, _)) => self.bounds.1 = Some(low.clone()),
            (false, (_, Some(high))) => self.bounds.0 = high.clone(),
            (false, (_, None)) => self.source = Source::Nothing,
        }
        self.rows = self.source.rows(&self.bounds, self.reverse)?;
        self.fetch();
        Ok(STEPS_BEFORE_JUMP)
    }
}

impl<'a> Source<'a> {
    fn rows(self, bounds @ (low, high): &Range, reverse: bool) -> Result<Rows<'a>, StoreError> {
        Ok(match self {
            _ if high.as_ref().is_some_and(|high| high <= low) => Rows::None,
            Self::Nothing => Rows::None,
            Self::Hashed(rows) if reverse => Rows::InMemory(None, Box::new(rows.scan(bounds).rev())),
            Self::Hashed(rows) => Rows::InMemory(None, Box::new(rows.scan(bounds))),
            Self::Memtable(rows) => {
                let (low, high) = bounds.clone();
                Rows::InMemory(
                    None,
                    Box::new(Steps {
                        rows,
                        low,
                        high,
                        reverse,
                        ready: VecDeque::new(),
                        step_rows: STEP_ROWS[0],
                        done: false,
                    }),
                )
            }
            Self::Tables(tables, reach) => {
                let high = high.as_ref().map(StoredKey::to_bytes);
                Rows::InTables(tables, tables.rows(&low.to_bytes(), high.as_deref(), reverse, reach)?)
            }
        })
    }
}

/// Marks the layers that are positioned at the scan's next key, and returns the newest of them.
fn mark_next(layers: &mut [Layer<'_>], reverse: bool) -> Option<usize> {
    let mut next = None::<usize>;
    let before = if reverse { Ordering::Greater } else { Ordering::Less };
    for at in 0..layers.len() {
        let order = layers[at].peek().map(|key| next.map_or(before, |next| key.cmp(&layers[next].key)));
        if order == Some(before) {
            for layer in layers[..at].iter_mut() {
                layer.is_next = false;
            }
            next = Some(at);
        }
        layers[at].is_next = order.is_some_and(|order| order != before.reverse());
    }
    next
}

/// Returns the entry for `key` from the newest layer that knows it, and advances all layers past the key. If a
/// layer has deleted a range around the key, all older layers advance past that whole range.
fn take(
    layers: &mut [Layer<'_>],
    key: &[u8],
    buffer: &mut Buffer,
    looked_at: &mut u64,
) -> Result<Entry, StoreError> {
    *looked_at += 1;
    let mut newest = None;
    let mut range = None;
    for layer in layers {
        if layer.is_next {
            if newest.is_none() && range.is_none() {
                newest = Some(layer.take_entry(buffer)?);
            }
            layer.step()?;
        }
        if let Some(range) = &range {
            *looked_at += layer.pass(range)?;
        } else if newest.is_none() {
            range = layer.ranges.covering(key);
        }
    }
    Ok(newest.flatten())
}

/// An iterator over a memtable's tree, which copies out a few rows at a time.
struct Steps<'a> {
    rows: &'a RowTree<Entry>,
    /// The rows from `low` to `high` have not been copied yet.
    low: StoredKey,
    high: Option<StoredKey>,
    reverse: bool,
    ready: VecDeque<(StoredKey, Entry)>,
    step_rows: usize,
    done: bool,
}

impl Steps<'_> {
    fn step(&mut self) {
        self.rows.visit(&self.low, self.high.as_ref(), self.reverse, &mut |key, entry| {
            self.ready.push_back((key.clone(), entry.clone()));
            self.ready.len() < self.step_rows
        });
        self.done = self.ready.len() < self.step_rows;
        self.step_rows = STEP_ROWS[1].min(2 * self.step_rows);
        match self.ready.back() {
            Some((last, _)) if self.reverse => self.high = Some(last.clone()),
            Some((last, _)) => self.low = successor(last),
            None => {}
        }
    }
}

impl Iterator for Steps<'_> {
    type Item = (StoredKey, Entry);

    fn next(&mut self) -> Option<Self::Item> {
        if self.ready.is_empty() && !self.done {
            self.step();
        }
        self.ready.pop_front()
    }
}
