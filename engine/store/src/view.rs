//! A shard's state at one moment, read on any thread: memtables from new to old, then the tables that were published at
//! that moment. A view never changes, so it stays right through every later flush and compaction.
//!
//! A scan merges these layers. It jumps over ranges that are deleted or known to hold no rows (`gaps.rs`). It walks
//! through other deleted rows one by one; after [`DELETED_MAX`] of them it ends its page, which says where the scan
//! goes on.

use super::gaps::{Gaps, Search};
use super::memtable::{Entry, HashedRows, Memtable, Range, Sealed, covering, successor};
use super::ranges::Ranges;
use super::stores::Home;
use super::tree::{Reach, TableRow, TableValue, Tables};
use bytes::Bytes;
use floe_raft::Index;
use floe_shard::{KeyRange, Query, QueryResult, Row, RowTree, StoredKey, Versioned, View};
use std::collections::VecDeque;
use std::iter::Peekable;
use std::sync::{Arc, Weak};

/// Rows that a scan takes out of a memtable at a time.
const STEP_ROWS: usize = 64;
/// Deleted rows after which a page of a scan ends: some milliseconds.
const DELETED_MAX: u64 = 1 << 13;
/// When a thread looks for the gap around a deleted row, it walks at most this many pages in each direction: some
/// tenths of a second.
const PAGES_PER_LOOK: usize = 16;
/// Shortest run of deleted rows that is remembered as a gap.
const GAP_MIN: u32 = if cfg!(test) { 3 } else { 64 };
/// Rows below a deleted range that are walked through before the rest is jumped over.
const STEPS_BEFORE_JUMP: u64 = 8;

/// A shard's state at one moment.
#[derive(Clone, Default)]
pub(super) struct LsmView {
    pub(super) active: Memtable,
    /// From new to old.
    pub(super) sealed: Vec<Arc<Sealed>>,
    pub(super) tables: Option<Arc<Tables>>,
    /// Where newer tables are published.
    pub(super) home: Weak<Home>,
    /// The last command that the state contains.
    pub(super) at: Index,
    pub(super) gaps: Arc<Gaps>,
}

/// How a walk through a state went.
#[derive(Default)]
pub(super) struct Walk {
    /// Keys that were looked at, those of deleted rows included.
    pub(super) looked_at: u64,
    /// The last key that was looked at, if the walk ended because there were too many deleted rows.
    pub(super) stopped_at: Option<StoredKey>,
}

impl LsmView {
    fn memtables(&self) -> impl Iterator<Item = &Memtable> {
        std::iter::once(&self.active).chain(self.sealed.iter().map(|sealed| &sealed.memtable))
    }

    /// Shows keys with the bytes that they take on disk, or will: see [`floe_shard::Rows`].
    pub(super) fn sample(&self, see: &mut dyn FnMut(&[u8], u64)) -> Result<(), String> {
        for memtable in self.memtables() {
            memtable.visit(&KeyRange::all(), &mut |key, entry| {
                entry.iter().for_each(|row| see(&key.to_bytes(), (key.len() + row.value.len()) as u64));
                true
            });
        }
        self.tables.as_ref().map_or(Ok(()), |tables| tables.sample(see))
    }

    /// Whether a scan needn't sort many hashed rows first, which takes milliseconds.
    pub(super) fn is_quick_to_scan(&self) -> bool {
        self.memtables().all(Memtable::is_quick_to_scan)
    }

    /// The memtables' entry for a key; `None` = they have none, and the tables must be asked.
    pub(super) fn get_in_memory(&self, key: &[u8]) -> Option<Entry> {
        let said = self.memtables().find_map(|memtable| memtable.get(key));
        // Without tables there is nothing below.
        said.or_else(|| self.tables.is_none().then_some(None))
    }

    /// Shows the rows of `low..high` (`None` = to the end) in order, or in reverse, until `see` says false or
    /// `deleted_max` deleted rows were walked through. May wait for the disk.
    pub(super) fn visit(
        &self,
        bounds: (&[u8], Option<&[u8]>),
        reverse: bool,
        deleted_max: u64,
        see: &mut dyn FnMut(Bytes, Versioned) -> bool,
    ) -> Result<Walk, String> {
        self.visit_within(Reach::Disk, bounds, reverse, deleted_max, see)
    }

    /// [`LsmView::visit`], which fails at a block that is out of reach.
    fn visit_within(
        &self,
        reach: Reach,
        (low, high): (&[u8], Option<&[u8]>),
        reverse: bool,
        deleted_max: u64,
        see: &mut dyn FnMut(Bytes, Versioned) -> bool,
    ) -> Result<Walk, String> {
        let bounds = (StoredKey::new(low), high.map(StoredKey::new));
        let known = self.gaps.of(self.at, &bounds);
        let mut layers = self.layers(&known, &bounds, reverse, reach);
        let (mut walk, mut deleted) = (Walk::default(), Deleted::new(self, bounds, reverse));
        while let Some(key) = next_key(&mut layers, reverse)? {
            let found = take(&mut layers, &key, &mut walk.looked_at)?;
            match found {
                Some(value) => {
                    deleted.end(Some((&key, true)));
                    if !see(key.to_bytes(), self.versioned(value)?) {
                        return Ok(walk);
                    }
                }
                None if deleted.add() == deleted_max => {
                    deleted.end(Some((&key, false)));
                    walk.stopped_at = Some(key);
                    return Ok(walk);
                }
                None => {}
            }
        }
        deleted.end(None);
        Ok(walk)
    }

    /// The layers of the state, from new to old. The gaps come first: they are true of the state as a whole, and so
    /// overrule each of its parts.
    fn layers<'a>(
        &'a self,
        known: &'a [Range],
        bounds: &Range,
        reverse: bool,
        reach: Reach,
    ) -> Vec<Layer<'a>> {
        let of_memtable = |memtable: &'a Memtable| {
            let tree = (Empty::Deleted(memtable.ranges()), Source::Memtable(memtable.rows()));
            let hashed = memtable.hashed().map(|hashed| (Empty::Gaps(&[]), Source::Hashed(hashed)));
            std::iter::once(tree).chain(hashed)
        };
        let memtables = self.memtables().filter(|memtable| !memtable.is_empty()).flat_map(of_memtable);
        let tables = self.tables.as_deref().map(|tables| (Empty::Gaps(&[]), Source::Tables(tables, reach)));
        let all = std::iter::once((Empty::Gaps(known), Source::Nothing)).chain(memtables).chain(tables);
        all.map(|(ranges, source)| Layer::new(ranges, source, bounds.clone(), reverse)).collect()
    }

    fn versioned(&self, value: Value) -> Result<Versioned, String> {
        match (value, &self.tables) {
            (Value::InMemory(versioned), _) => Ok(versioned),
            (Value::InTable(bytes), Some(tables)) => tables.versioned(&bytes),
            (Value::InTable(_), None) => unreachable!("it came out of the tables"),
        }
    }

    /// A page of a scan. A get finds nothing here.
    fn page(&self, query: &Query, range: &KeyRange, reach: Reach) -> Result<QueryResult, String> {
        let Query::Scan { start, end, limit, bytes_max, reverse, .. } = query else {
            return Ok(QueryResult::Value(None));
        };
        let Some(bounds) = range.clip(start, end) else {
            return Ok(QueryResult::Rows(Vec::new(), false));
        };
        let limit = if *limit == 0 { usize::MAX } else { *limit as usize };
        let (mut rows, mut bytes, mut more) = (Vec::new(), 0, false);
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
            if query.takes_places() && rows.len() < limit {
                rows.push(Row::place(stopped_at.to_bytes()));
            }
            if !rows.is_empty() {
                break;
            }
            // A client that knows no places goes on behind the last row of a page, so each page needs a row.
            (more, place) = (false, Some(stopped_at.to_bytes()));
        }
        Ok(QueryResult::Rows(rows, more))
    }

    /// Finds the stretch without rows around a deleted row, and has it remembered as a gap.
    pub(super) fn look_around(&self, deleted: &StoredKey) -> Result<(), String> {
        let (mut low, mut high) = (deleted.to_bytes(), successor(deleted).to_bytes());
        // What an earlier look found is jumped over; what was deleted between two looks is walked through here.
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
            (None, Some(tables)) => tables.get(key),
            (None, None) => Ok(None),
        }
    }

    fn read(&self, query: &Query, range: &KeyRange) -> Result<QueryResult, String> {
        match query {
            Query::Get { key } if range.contains(key) => self.get(key).map(QueryResult::Value),
            _ => self.page(query, range, Reach::Disk),
        }
    }

    fn get_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        match (self.get_in_memory(key), &self.tables) {
            (Some(entry), _) => Some(entry),
            (None, Some(tables)) => tables.get_now(key),
            (None, None) => Some(None),
        }
    }

    /// A page that meets a block on the disk is given up. Its blocks so far are in the cache when it is read again.
    fn read_now(&self, query: &Query, range: &KeyRange) -> Option<QueryResult> {
        match query {
            Query::Get { key } if range.contains(key) => self.get_now(key).map(QueryResult::Value),
            Query::Scan { .. } if !self.is_quick_to_scan() => None,
            _ => self.page(query, range, Reach::Memory).ok(),
        }
    }

    fn is_damaged(&self) -> bool {
        self.tables.as_ref().is_some_and(|tables| tables.damage().is_some())
    }

    /// A view is outdated after each flush and each merge of tables.
    fn is_outdated(&self) -> bool {
        let newest = self.home.upgrade().and_then(|home| home.tables());
        newest.as_ref().map(Arc::as_ptr) != self.tables.as_ref().map(Arc::as_ptr)
    }
}

/// A run of deleted rows that a walk has just come through.
struct Deleted<'a> {
    view: &'a LsmView,
    bounds: Range,
    reverse: bool,
    /// The row before the run, if there was one.
    before: Option<StoredKey>,
    /// Deleted rows of the run.
    count: u32,
    /// Deleted rows of the whole walk.
    all: u64,
    search: Option<Search>,
}

impl<'a> Deleted<'a> {
    fn new(view: &'a LsmView, bounds: Range, reverse: bool) -> Self {
        Self { view, bounds, reverse, before: None, count: 0, all: 0, search: None }
    }

    /// Counts one more deleted row. Returns how many the whole walk has met.
    fn add(&mut self) -> u64 {
        self.count += 1;
        self.all += 1;
        if self.count == GAP_MIN {
            self.search = self.view.gaps.search(self.view.at);
        }
        self.all
    }

    /// The run ends at a row (`true`), or because the walk does: at a deleted row (`false`) or at its bound (`None`).
    fn end(&mut self, at: Option<(&StoredKey, bool)>) {
        if let Some(search) = self.search.take() {
            let (low, high) = self.bounds.clone();
            let behind =
                |(key, is_row): (&StoredKey, bool)| if is_row { successor(key) } else { key.clone() };
            let ahead = |(key, is_row): (&StoredKey, bool)| if is_row { key.clone() } else { successor(key) };
            search.found(match self.reverse {
                true => (at.map_or(low, behind), self.before.clone().or(high)),
                false => (self.before.as_ref().map_or(low, successor), at.map(ahead).or(high)),
            });
        }
        self.count = 0;
        self.before = at.map(|(key, _)| key.clone());
    }
}

/// A value, as far as it was read.
enum Value {
    InMemory(Versioned),
    InTable(TableValue),
}

/// Keys of one layer in the order of a scan, with their values; `None` = deleted.
type Entries<'a> = Box<dyn Iterator<Item = Result<(StoredKey, Option<Value>), String>> + 'a>;

/// Where the rows of a layer are.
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
    fn covering(&self, key: &StoredKey) -> Option<Range> {
        match self {
            Self::Gaps(gaps) => covering(gaps, key).cloned(),
            Self::Deleted(ranges) => ranges.covering(key),
        }
    }
}

/// Rows, and ranges that are deleted in all older layers.
struct Layer<'a> {
    ranges: Empty<'a>,
    source: Source<'a>,
    bounds: Range,
    reverse: bool,
    rows: Peekable<Entries<'a>>,
}

impl<'a> Layer<'a> {
    fn new(ranges: Empty<'a>, source: Source<'a>, bounds: Range, reverse: bool) -> Self {
        let rows = source.entries(&bounds, reverse).peekable();
        Self { ranges, source, bounds, reverse, rows }
    }

    fn peek(&mut self) -> Result<Option<&StoredKey>, String> {
        match self.rows.peek() {
            Some(Ok((key, _))) => Ok(Some(key)),
            Some(Err(error)) => Err(error.clone()),
            None => Ok(None),
        }
    }

    /// The layer's entry for this key, if that is its next key.
    fn take(&mut self, key: &StoredKey) -> Result<Option<Option<Value>>, String> {
        if self.peek()? != Some(key) {
            return Ok(None);
        }
        self.rows.next().map(|row| row.map(|(_, value)| value)).transpose()
    }

    /// Moves the layer past a range that a newer layer has deleted. Returns how many rows were looked at for that.
    fn pass(&mut self, range: &Range) -> Result<u64, String> {
        for steps in 0..STEPS_BEFORE_JUMP {
            if self.peek()?.is_none_or(|key| covering(std::slice::from_ref(range), key).is_none()) {
                return Ok(steps);
            }
            self.rows.next();
        }
        match (self.reverse, range) {
            (true, (low, _)) => self.bounds.1 = Some(low.clone()),
            (false, (_, Some(high))) => self.bounds.0 = high.clone(),
            (false, (_, None)) => self.source = Source::Nothing,
        }
        self.rows = self.source.entries(&self.bounds, self.reverse).peekable();
        Ok(STEPS_BEFORE_JUMP)
    }
}

impl<'a> Source<'a> {
    fn entries(self, (low, high): &Range, reverse: bool) -> Entries<'a> {
        if high.as_ref().is_some_and(|high| high <= low) {
            return Box::new(std::iter::empty());
        }
        match self {
            Self::Nothing => Box::new(std::iter::empty()),
            Self::Hashed(rows) => {
                let rows = rows.scan(&(low.clone(), high.clone()));
                let rows = rows.map(|(key, entry)| Ok((key, entry.map(Value::InMemory))));
                if reverse { Box::new(rows.rev()) } else { Box::new(rows) }
            }
            Self::Memtable(rows) => {
                let (low, high) = (low.clone(), high.clone());
                let steps = Steps { rows, low, high, reverse, ready: VecDeque::new(), done: false };
                Box::new(steps.map(|(key, entry)| Ok((key, entry.map(Value::InMemory)))))
            }
            Self::Tables(tables, reach) => {
                let high = high.as_ref().map(StoredKey::to_bytes);
                let entry = |row: TableRow| row.map(|(key, value)| (key, value.map(Value::InTable)));
                Box::new(tables.rows_within(&low.to_bytes(), high.as_deref(), reverse, reach).map(entry))
            }
        }
    }
}

/// The next key of any layer.
fn next_key(layers: &mut [Layer<'_>], reverse: bool) -> Result<Option<StoredKey>, String> {
    let mut best: Option<StoredKey> = None;
    for layer in layers {
        if let Some(key) = layer.peek()?
            && best.as_ref().is_none_or(|best| if reverse { key > best } else { key < best })
        {
            best = Some(key.clone());
        }
    }
    Ok(best)
}

/// The value of a key in the newest layer that knows it. All layers move past the key; if a layer has deleted a range
/// around it, those below move past the whole range.
fn take(layers: &mut [Layer<'_>], key: &StoredKey, looked_at: &mut u64) -> Result<Option<Value>, String> {
    *looked_at += 1;
    let (mut newest, mut range) = (None, None);
    for layer in layers {
        let own = layer.take(key)?;
        if let Some(range) = &range {
            *looked_at += layer.pass(range)?;
        } else if newest.is_none() {
            newest = own;
            range = if newest.is_none() { layer.ranges.covering(key) } else { None };
        }
    }
    Ok(newest.flatten())
}

/// The rows of a memtable, some at a time.
struct Steps<'a> {
    rows: &'a RowTree<Entry>,
    /// The rows from here to `high` are left.
    low: StoredKey,
    high: Option<StoredKey>,
    reverse: bool,
    ready: VecDeque<(StoredKey, Entry)>,
    done: bool,
}

impl Steps<'_> {
    fn step(&mut self) {
        self.rows.visit(&self.low, self.high.as_ref(), self.reverse, &mut |key, entry| {
            self.ready.push_back((key.clone(), entry.clone()));
            self.ready.len() < STEP_ROWS
        });
        self.done = self.ready.len() < STEP_ROWS;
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
