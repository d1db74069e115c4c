//! [`Cursor`]: a merging iterator over several sorted runs, used by scans and compactions.
//!
//! For each key it yields the row from the newest run, which may be a tombstone. Rows are borrowed from their
//! blocks, so iterating does not allocate per row. There are few runs, so the cursor keeps them in a sorted vector
//! instead of a heap.

use super::cache::{Decoded, Use};
use super::extent::{Extent, Run, common, overlapping};
use super::files::{QUICK_BYTES_MAX, Reach, read_ahead};
use super::table::Table;
use super::{Tables, keys_from, users};
use crate::error::StoreError;
use crate::format::block::Kind;
use crate::format::rows::RowPlace;
use crate::format::{FileSpan, Keys};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Until a scan has passed this many bytes of a run, it reads one block at a time. After that, each read is as
/// large as the distance covered so far, and the kernel is asked to read ahead twice that distance.
const READ_AHEAD_FROM: u64 = 8 << 10;
/// Larger reads would evict each other from the CPU cache.
const READ_BYTES_MAX: u64 = 64 << 10;
const READ_AHEAD_MAX: u64 = 2 * QUICK_BYTES_MAX;

impl Tables {
    /// Returns a cursor over the keys from `low` (inclusive) to `high` (exclusive, or unbounded if `None`),
    /// including tombstones.
    pub(crate) fn rows(
        &self,
        low: &[u8],
        high: Option<&[u8]>,
        reverse: bool,
        reach: Reach,
    ) -> Result<Cursor<'_>, StoreError> {
        let keys = keys_from(low, high);
        let cursor = Cursor::new(&self.runs, ScanSpec { keys, reverse, reach, used: Use::Sometimes })?;
        // Count the scans that have to merge several runs, because enough of them trigger a compaction.
        if cursor.order.len() > 1 {
            self.folder.scans.fetch_add(1, Relaxed);
        }
        Ok(cursor)
    }
}

/// The specification of a scan: which stored keys it reads, in which direction, and how it uses the disk and the
/// cache.
pub(super) struct ScanSpec {
    pub(super) keys: Keys,
    pub(super) reverse: bool,
    pub(super) reach: Reach,
    pub(super) used: Use,
}

impl ScanSpec {
    fn next<I: DoubleEndedIterator>(&self, left: &mut I) -> Option<I::Item> {
        if self.reverse { left.next_back() } else { left.next() }
    }
}

/// An iterator that is positioned at the newest row of a key. It must not be used after an error.
pub(crate) struct Cursor<'a> {
    spec: ScanSpec,
    /// One cursor per run, newest first.
    runs: Vec<RunCursor<'a>>,
    /// The indexes of the runs that still have rows, sorted by their current key and then from newest to oldest.
    order: Vec<usize>,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(runs: &'a [Run], spec: ScanSpec) -> Result<Self, StoreError> {
        let runs =
            Vec::from_iter(runs.iter().map(|run| RunCursor {
                extents: overlapping(run, &spec.keys).iter(),
                ..RunCursor::default()
            }));
        let mut cursor = Self { spec, order: (0..runs.len()).collect(), runs };
        // This is an insertion sort: going backwards, each run is positioned and moved into the sorted tail.
        (0..cursor.order.len()).rev().try_for_each(|at| cursor.step_at(at))?;
        Ok(cursor)
    }

    /// Returns the current user key, or `None` at the end.
    pub(crate) fn key(&self) -> Option<Cow<'_, [u8]>> {
        self.stored_key().map(users)
    }

    pub(super) fn stored_key(&self) -> Option<&[u8]> {
        self.order.first().map(|&run| &self.runs[run].key[..])
    }

    /// Returns the current value in its stored form, or `None` for a tombstone.
    pub(crate) fn value(&self) -> Option<&[u8]> {
        let run = &self.runs[*self.order.first()?];
        Some(&run.block.as_ref()?.rows().0[run.value.clone()?])
    }

    /// Advances to the next key.
    pub(crate) fn step(&mut self) -> Result<(), StoreError> {
        // Skip the older rows of the current key first, while the newest run still has the key to compare with.
        while let [first, second, ..] = self.order[..]
            && self.runs[first].compare(&self.runs[second]).is_eq()
        {
            self.step_at(1)?;
        }
        self.step_at(0)
    }

    /// Advances the run at position `at` of `order`, and moves it back to its sorted position.
    fn step_at(&mut self, mut at: usize) -> Result<(), StoreError> {
        let Some(&run) = self.order.get(at) else { return Ok(()) };
        if !self.runs[run].step(&self.spec)? {
            self.order.remove(at);
            return Ok(());
        }
        while let Some(&next) = self.order.get(at + 1) {
            let by_key = self.runs[next].compare(&self.runs[run]);
            if if self.spec.reverse { by_key.reverse() } else { by_key }.then(next.cmp(&run))
                != Ordering::Less
            {
                break;
            }
            self.order.swap(at, at + 1);
            at += 1;
        }
        Ok(())
    }
}

/// Iterates over one run, descending from extents to index partitions, blocks and rows. For each level it stores
/// the current item and the range of items that remain.
#[derive(Default)]
struct RunCursor<'a> {
    extents: std::slice::Iter<'a, Arc<Extent>>,
    table: Option<&'a Table>,
    /// The scan's key range intersected with the current extent, if that extent is only part of its SSTable.
    narrowed: Option<Keys>,
    partitions: Range<usize>,
    partition: Option<Cow<'a, Arc<Decoded>>>,
    blocks: Range<usize>,
    block: Option<Arc<Decoded>>,
    rows: Range<usize>,
    row_places: Vec<RowPlace>,
    key: Vec<u8>,
    /// The first 16 bytes of `key`, padded with zeros. They decide most comparisons.
    key_front: u128,
    value: Option<Range<usize>>,
    reader: Reader,
}

impl RunCursor<'_> {
    #[inline]
    fn compare(&self, other: &Self) -> Ordering {
        self.key_front.cmp(&other.key_front).then_with(|| self.key.cmp(&other.key))
    }

    /// Advances to the next row. Returns false at the end of the run.
    fn step(&mut self, spec: &ScanSpec) -> Result<bool, StoreError> {
        loop {
            if let Some((block, row)) = self.block.as_ref().zip(spec.next(&mut self.rows)) {
                let bytes: &[u8] = &block.rows().0;
                let RowPlace { key, value } = &self.row_places[row];
                self.key.clear();
                for part in key.iter() {
                    self.key.extend_from_slice(&bytes[part.clone()]);
                }
                self.key_front = front_of(bytes, &key[0])
                    | front_of(bytes, &key[1]).unbounded_shr(8 * key[0].len() as u32);
                self.value.clone_from(value);
                return Ok(true);
            }
            let Some(block) = self.next_block(spec)? else { return Ok(false) };
            self.enter(block, spec);
        }
    }

    /// Returns the next block, moving on to the next index partition or extent when the current one is exhausted.
    fn next_block(&mut self, spec: &ScanSpec) -> Result<Option<Arc<Decoded>>, StoreError> {
        loop {
            if let (Some(table), Some(partition), Some(at)) =
                (self.table, &self.partition, spec.next(&mut self.blocks))
            {
                let place = partition.listing().place(at);
                self.reader.bytes_passed += place.len;
                let mut load = || self.reader.load(table, place, spec);
                return match spec.used {
                    Use::Once => load().map(Some),
                    _ => table.cache().get_or_load((table.id, place.offset), load).map(Some),
                };
            } else if let Some((table, at)) = self.table.zip(spec.next(&mut self.partitions)) {
                let partition = table.layout(spec.reach)?.index.get(table, at, spec.reach, spec.used)?;
                self.blocks = partition.listing().span(self.keys(spec));
                self.partition = Some(partition);
            } else {
                let Some(extent) = spec.next(&mut self.extents) else { return Ok(None) };
                let table = &*extent.table;
                self.narrowed = (!extent.is_whole()).then(|| common(&extent.keys, &spec.keys));
                self.partitions =
                    table.layout(spec.reach)?.index.listing(table, spec.reach)?.span(self.keys(spec));
                self.table = Some(table);
                self.block = None;
                self.reader = Reader { bytes_passed: self.reader.bytes_passed, ..Reader::default() };
            }
        }
    }

    fn keys<'a>(&'a self, spec: &'a ScanSpec) -> &'a Keys {
        self.narrowed.as_ref().unwrap_or(&spec.keys)
    }

    fn enter(&mut self, block: Arc<Decoded>, ScanSpec { keys, reverse, .. }: &ScanSpec) {
        // Only the first and last blocks can contain keys outside the bounds.
        let ends = [self.block.is_none(), self.blocks.is_empty()];
        let is_lowest = ends[usize::from(*reverse)];
        let is_highest = ends[usize::from(!reverse)];
        let rows = block.rows();
        let keys = self.narrowed.as_ref().unwrap_or(keys);
        self.row_places.clear();
        self.row_places.reserve(rows.len());
        self.row_places.extend(rows.rows_from(is_lowest.then_some(&keys.start)));
        if is_highest {
            self.row_places
                .truncate(self.row_places.partition_point(|row| rows.compare(row, &keys.end).is_lt()));
        }
        self.rows = 0..self.row_places.len();
        self.block = Some(block);
    }
}

/// Returns the first 16 bytes of `block[part]` as a big-endian number, padded with zeros.
#[inline]
fn front_of(block: &[u8], part: &Range<usize>) -> u128 {
    let bytes = block[part.start..].first_chunk().expect("a block's trailer is longer");
    u128::from_be_bytes(*bytes) & !u128::MAX.unbounded_shr(8 * part.len() as u32)
}

/// Reads the blocks of one SSTable. During a long scan it reads several at a time.
#[derive(Default)]
struct Reader {
    bytes_passed: u64,
    /// The bytes of the last read, which started at `offset`.
    bytes: Vec<u8>,
    offset: u64,
    /// The range of the last readahead request.
    ahead: FileSpan,
}

impl Reader {
    fn load(&mut self, table: &Table, place: FileSpan, spec: &ScanSpec) -> Result<Arc<Decoded>, StoreError> {
        let passed = self.bytes_passed - place.len;
        if passed < READ_AHEAD_FROM {
            return table.load(place, Kind::Rows, spec.reach);
        } else if !(FileSpan { offset: self.offset, len: self.bytes.len() as u64 }).covers(place) {
            let widened = |more: u64| match spec.reverse {
                true => FileSpan {
                    offset: place.offset.saturating_sub(more),
                    len: place.len + more.min(place.offset),
                },
                false => FileSpan {
                    len: place.len + more.min(table.summary.size.disk_bytes.saturating_sub(place.end())),
                    ..place
                },
            };
            let wanted = widened(if place.len < READ_BYTES_MAX { passed.min(READ_BYTES_MAX) } else { 0 });
            self.bytes = table.read(wanted, spec.reach, |file| {
                if spec.reach == Reach::Disk && !self.ahead.covers(wanted) {
                    self.ahead = widened(READ_AHEAD_MAX.min(2 * passed));
                    read_ahead(file, self.ahead);
                }
            })?;
            self.offset = wanted.offset;
        }
        table.decode(&self.bytes[(place.offset - self.offset) as usize..], place, Kind::Rows, spec.reach)
    }
}
