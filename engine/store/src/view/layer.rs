//! The inputs of a scan's merge. Each [`Layer`] iterates over the tree or the hashed rows of one memtable, or over all
//! SSTables.

use crate::error::StoreError;
use crate::memtable::{Entry, HashedRows, Range, covering, successor};
use crate::ranges::RangeTombstones;
use crate::tree::{Cursor, ReadOptions, Tables};
use bytes::{Bytes, BytesMut};
use floe_os::large_reads;
use floe_shard::{Row, RowTree, StoredKey, Versioned};
use std::cmp::Ordering;
use std::collections::VecDeque;

/// The initial and the maximum number of rows that a scan copies out of a memtable at once. Most scans need only a
/// few.
const STEP_ROWS: [usize; 2] = [4, 64];
/// How many rows hidden by a deleted range are stepped over before the scan seeks past the rest.
const STEPS_BEFORE_JUMP: u64 = 8;
/// The rows of a page share buffers, whose size grows from the first value to the second. A caller that keeps one
/// row keeps its whole buffer alive.
const SHARED_BYTES: [usize; 2] = [2 << 10, 16 << 10];

/// A live row at which a walk has arrived. Nothing has been copied yet, and a long value has not been read.
pub(super) struct FoundRow<'r, 'a> {
    pub(super) key: &'r [u8],
    pub(super) layer: &'r mut Layer<'a>,
    pub(super) buffer: &'r mut PageBuffer,
}

impl FoundRow<'_, '_> {
    /// Returns a lower bound on the size of the row that [`FoundRow::take`] returns.
    #[inline]
    pub(super) fn bytes_min(&self) -> usize {
        let unread = match &self.layer.rows {
            LayerRows::InTables(_, cursor) if !self.layer.options.is_keys_only => cursor.unread_value(),
            _ => None,
        };
        self.key.len() + unread.map_or(0, |value| value.len_min)
    }

    /// Returns the row. Its value is empty if the scan is for keys only.
    #[inline]
    pub(super) fn take(self) -> Result<Row, StoreError> {
        let value = self.layer.take_value(self.buffer)?;
        Ok(Row { key: self.buffer.copy(self.key), value })
    }
}

/// The shared buffer into which a walk copies keys and values.
#[derive(Default)]
pub(super) struct PageBuffer {
    spare: BytesMut,
    copied: usize,
}

impl PageBuffer {
    #[inline]
    fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if bytes.len() >= SHARED_BYTES[0] {
            large_reads::hold(bytes.len());
            return Bytes::copy_from_slice(bytes);
        }
        if self.spare.capacity() < bytes.len() {
            let capacity = self.copied.clamp(SHARED_BYTES[0], SHARED_BYTES[1]);
            large_reads::hold(capacity);
            self.spare = BytesMut::with_capacity(capacity);
        }
        self.copied += bytes.len();
        self.spare.extend_from_slice(bytes);
        self.spare.split().freeze()
    }
}

/// The remaining rows of one layer.
enum LayerRows<'a> {
    None,
    /// The entry of the next row, and an iterator over the rows after it.
    InMemory(Entry, Box<dyn Iterator<Item = (StoredKey, Entry)> + 'a>),
    InTables(&'a Tables, Cursor<'a>),
}

/// Where a layer's rows are stored.
#[derive(Clone, Copy)]
pub(super) enum LayerSource<'a> {
    Nothing,
    Memtable(&'a RowTree<Entry>),
    Hashed(&'a HashedRows),
    Tables(&'a Tables),
}

/// The ranges in which a layer hides all older ones.
pub(super) enum HidingRanges<'a> {
    Gaps(&'a [Range]),
    Deleted(&'a RangeTombstones),
}

impl HidingRanges<'_> {
    fn covering(&self, key: &[u8]) -> Option<Range> {
        match self {
            Self::Gaps(gaps) if !gaps.is_empty() => covering(gaps, &StoredKey::new(key)).cloned(),
            Self::Deleted(ranges) if !ranges.is_empty() => ranges.covering(&StoredKey::new(key)),
            _ => None,
        }
    }
}

/// One input of a scan's merge: rows, and ranges that hide the rows of all older layers.
pub(super) struct Layer<'a> {
    ranges: HidingRanges<'a>,
    source: LayerSource<'a>,
    bounds: Range,
    options: ReadOptions,
    rows: LayerRows<'a>,
    /// How often the layer has been reopened behind a deleted range.
    seeks: u32,
    /// The key of the next row.
    pub(super) key: Vec<u8>,
    /// Whether this layer is positioned at the scan's next key.
    is_next: bool,
}

impl<'a> Layer<'a> {
    pub(super) fn new(
        ranges: HidingRanges<'a>,
        source: LayerSource<'a>,
        bounds: Range,
        options: ReadOptions,
    ) -> Result<Self, StoreError> {
        let rows = source.rows(&bounds, options, 0)?;
        let mut layer =
            Self { ranges, source, bounds, options, rows, seeks: 0, key: Vec::new(), is_next: false };
        layer.load_next_row();
        Ok(layer)
    }

    fn peek(&self) -> Option<&[u8]> {
        (!matches!(self.rows, LayerRows::None)).then_some(&self.key)
    }

    /// Whether the next row is a tombstone.
    pub(super) fn is_deleted(&self) -> bool {
        match &self.rows {
            LayerRows::None => true,
            LayerRows::InMemory(entry, _) => entry.is_none(),
            LayerRows::InTables(_, cursor) => cursor.is_deleted(),
        }
    }

    /// Takes the value of the next row, which is not a tombstone.
    fn take_value(&mut self, buffer: &mut PageBuffer) -> Result<Versioned, StoreError> {
        let is_keys_only = self.options.is_keys_only;
        match &mut self.rows {
            LayerRows::None => unreachable!("an exhausted layer has no row"),
            LayerRows::InMemory(entry, _) => {
                let row = entry.take().expect("the row is not a tombstone");
                Ok(if is_keys_only { Versioned::without_value(row.version) } else { row })
            }
            LayerRows::InTables(tables, cursor) => {
                if is_keys_only && let Some(unread) = cursor.unread_value() {
                    return Ok(Versioned::without_value(unread.version));
                }
                cursor.load_value()?;
                let (version, value) = tables.split_version(cursor.value().unwrap_or_default())?;
                Ok(if is_keys_only {
                    Versioned::without_value(version)
                } else {
                    Versioned { version, value: buffer.copy(value) }
                })
            }
        }
    }

    fn step(&mut self) -> Result<(), StoreError> {
        if let LayerRows::InTables(_, cursor) = &mut self.rows {
            cursor.step()?;
        }
        self.load_next_row();
        Ok(())
    }

    fn load_next_row(&mut self) {
        self.key.clear();
        match &mut self.rows {
            LayerRows::None => {}
            LayerRows::InMemory(entry, rest) => {
                if let Some((key, next)) = rest.next() {
                    key.write_to(|part| self.key.extend_from_slice(part));
                    *entry = next;
                    return;
                }
            }
            LayerRows::InTables(_, cursor) => {
                if let Some(key) = cursor.key() {
                    self.key.extend_from_slice(&key);
                    return;
                }
            }
        }
        self.rows = LayerRows::None;
    }

    /// Advances the layer past a range that a newer layer has deleted. Returns the number of rows examined.
    fn skip_range(&mut self, range: &Range) -> Result<u64, StoreError> {
        // Try a few steps first, which is cheaper than a seek if the range hides only a few rows.
        for steps in 0..STEPS_BEFORE_JUMP {
            let is_covered = |key| covering(std::slice::from_ref(range), &StoredKey::new(key)).is_some();
            if !self.peek().is_some_and(is_covered) {
                return Ok(steps);
            }
            self.step()?;
        }

        // Seek by narrowing the bounds and reopening the layer.
        let (low, high) = range;
        if self.options.reverse {
            self.bounds.1 = Some(low.clone());
        } else if let Some(high) = high {
            self.bounds.0 = high.clone();
        } else {
            self.source = LayerSource::Nothing;
        }
        self.seeks += 1;
        self.rows = self.source.rows(&self.bounds, self.options, self.seeks)?;
        self.load_next_row();
        Ok(STEPS_BEFORE_JUMP)
    }
}

impl<'a> LayerSource<'a> {
    fn rows(
        self,
        bounds @ (low, high): &Range,
        options: ReadOptions,
        seeks: u32,
    ) -> Result<LayerRows<'a>, StoreError> {
        let reverse = options.reverse;
        if high.as_ref().is_some_and(|high| high <= low) {
            return Ok(LayerRows::None);
        }
        Ok(match self {
            Self::Nothing => LayerRows::None,
            Self::Hashed(rows) => LayerRows::InMemory(None, rows.scan(bounds, reverse, seeks)),
            Self::Memtable(rows) => {
                let (low, high) = bounds.clone();
                let ready = VecDeque::new();
                let iterator =
                    TreeRowIter { rows, low, high, reverse, ready, step_rows: STEP_ROWS[0], done: false };
                LayerRows::InMemory(None, Box::new(iterator))
            }
            Self::Tables(tables) => {
                let high = high.as_ref().map(StoredKey::to_bytes);
                LayerRows::InTables(tables, tables.rows(&low.to_bytes(), high.as_deref(), options)?)
            }
        })
    }
}

/// Marks the layers that are positioned at the scan's next key, and returns the newest of them.
pub(super) fn mark_next(layers: &mut [Layer<'_>], reverse: bool) -> Option<usize> {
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

/// Finds the newest layer whose deleted ranges hide `key`. `newest` is the newest layer with a row for the key, which
/// only the ranges of newer layers can hide.
#[inline]
pub(super) fn hiding_range(layers: &[Layer<'_>], newest: usize, key: &[u8]) -> Option<(usize, Range)> {
    layers[..newest].iter().enumerate().find_map(|(at, layer)| Some((at, layer.ranges.covering(key)?)))
}

/// Advances all layers past the scan's next key. If a layer has deleted a range around that key, all older layers
/// advance past the whole range. Returns the number of further rows that this has examined.
#[inline]
pub(super) fn advance(layers: &mut [Layer<'_>], hiding: Option<(usize, Range)>) -> Result<u64, StoreError> {
    for layer in layers.iter_mut().filter(|layer| layer.is_next) {
        layer.step()?;
    }
    let Some((at, range)) = hiding else { return Ok(0) };
    layers[at + 1..].iter_mut().map(|layer| layer.skip_range(&range)).sum()
}

/// An iterator over a memtable's tree, which copies out a few rows at a time.
struct TreeRowIter<'a> {
    rows: &'a RowTree<Entry>,
    /// The rows from `low` to `high` have not been copied yet.
    low: StoredKey,
    high: Option<StoredKey>,
    reverse: bool,
    ready: VecDeque<(StoredKey, Entry)>,
    step_rows: usize,
    done: bool,
}

impl TreeRowIter<'_> {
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

impl Iterator for TreeRowIter<'_> {
    type Item = (StoredKey, Entry);

    fn next(&mut self) -> Option<Self::Item> {
        if self.ready.is_empty() && !self.done {
            self.step();
        }
        self.ready.pop_front()
    }
}
