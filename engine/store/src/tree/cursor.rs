//! A scan of the tables: a [`Cursor`] goes through the blocks of one table, and lsm-tree merges the cursors' rows.
//!
//! As with a get (`lookup.rs`), Floe finds the blocks itself, so that a scan can stop where it would have to wait.

use super::files::{Reach, read_ahead};
use super::{META_KEY, TableRow, Tables, failure, stored, users};
use lsm_tree::merge::{BoxedIterator, Merger};
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::block::BlockType;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::data_block::DataBlockParsedItem;
use lsm_tree::table::{BlockHandle, DataBlock, IndexBlock};
use lsm_tree::{InternalValue, SeqNo, Slice, Table};
use std::collections::VecDeque;
use std::fs::File;
use std::ops::Range;

/// A scan that has gone through fewer bytes of a table reads only the block that it needs.
const READ_AHEAD_FROM: u64 = 8 << 10;
/// Beyond that it reads twice as much ahead as it has gone through, up to this many bytes.
const READ_AHEAD_MAX: u64 = 512 << 10;
/// Entries of an index that are decoded at first.
const LISTED_MIN: usize = 4;

impl Tables {
    /// The keys from `low`, inclusive, to `high`, exclusive (`None` = all), in order or in reverse; deleted ones, too.
    /// May wait for the disk.
    pub(crate) fn rows(
        &self,
        low: &[u8],
        high: Option<&[u8]>,
        reverse: bool,
    ) -> Box<dyn Iterator<Item = TableRow> + '_> {
        self.rows_within(low, high, reverse, Reach::Disk)
    }

    /// [`Tables::rows`], with an error in place of a row that is out of reach.
    pub(crate) fn rows_within(
        &self,
        low: &[u8],
        high: Option<&[u8]>,
        reverse: bool,
        reach: Reach,
    ) -> Box<dyn Iterator<Item = TableRow> + '_> {
        let high = high.map_or(Slice::from(&META_KEY), |high| Slice::from(&*stored(high)));
        let keys = Slice::from(&*stored(low))..high;
        let runs = self.runs.iter().map(|run| {
            let from = run.partition_point(|table| *table.metadata.key_range.max() < keys.start);
            let to = run.partition_point(|table| *table.metadata.key_range.min() < keys.end);
            let keys = keys.clone();
            let cursor = move |table| Cursor::new(self, table, keys.clone(), reach);
            Box::new(run[from..to.max(from)].iter().flat_map(cursor)) as BoxedIterator<'_>
        });
        let mut newest = MvccStream::new(Merger::new(runs.collect()));
        let next = std::iter::from_fn(move || if reverse { newest.next_back() } else { newest.next() });
        Box::new(next.map(|item| self.row(item)))
    }

    fn row(&self, item: lsm_tree::Result<InternalValue>) -> TableRow {
        let item = item.map_err(|error| failure(self.dir(), &error))?;
        let value = (!item.is_tombstone()).then_some(item.value);
        Ok((users(&item.key.user_key), value))
    }
}

/// The rows of one table within a range of stored keys. It is read from either end, but never from both.
struct Cursor<'a> {
    tables: &'a Tables,
    table: &'a Table,
    keys: Range<Slice>,
    reach: Reach,
    /// The index's top level, and below it the partition that is being read.
    levels: Vec<Listing>,
    has_begun: bool,
    /// The block that is being read, and its rows that are left, ascending.
    block: Option<(DataBlock, VecDeque<DataBlockParsedItem>)>,
    /// Bytes of the blocks of rows so far.
    bytes_passed: u64,
    /// The part of the file that was last read ahead.
    ahead: Range<u64>,
}

impl<'a> Cursor<'a> {
    fn new(tables: &'a Tables, table: &'a Table, keys: Range<Slice>, reach: Reach) -> Self {
        let levels = Vec::new();
        Self {
            tables,
            table,
            keys,
            reach,
            levels,
            has_begun: false,
            block: None,
            bytes_passed: 0,
            ahead: 0..0,
        }
    }

    fn step(&mut self, reverse: bool) -> lsm_tree::Result<Option<InternalValue>> {
        loop {
            if let Some((block, rows)) = &mut self.block
                && let Some(row) = if reverse { rows.pop_back() } else { rows.pop_front() }
            {
                let mut row = row.materialize(block.as_slice());
                row.key.seqno += self.table.global_seqno();
                return Ok(Some(row));
            }
            let Some(place) = self.next_place(reverse)? else { return Ok(None) };
            self.enter(place, reverse)?;
        }
    }

    /// The place of the next block of rows.
    fn next_place(&mut self, reverse: bool) -> lsm_tree::Result<Option<BlockHandle>> {
        if !std::mem::replace(&mut self.has_begun, true) {
            self.levels.push(Listing::new(self.tables.top_index(self.table, self.reach)?.into_owned()));
        }
        let depth = 1 + usize::from(self.table.regions.index.is_some());
        while let Some(level) = self.levels.last_mut() {
            match level.next(&self.keys, reverse) {
                None => drop(self.levels.pop()),
                Some(place) if self.levels.len() == depth => return Ok(Some(place)),
                Some(place) => {
                    let partition =
                        self.tables.block(self.table, place, BlockType::Index, self.reach, |_| {})?;
                    self.levels.push(Listing::new(IndexBlock::new(partition)));
                }
            }
        }
        Ok(None)
    }

    /// Makes a block of rows the one that is being read.
    fn enter(&mut self, place: BlockHandle, reverse: bool) -> lsm_tree::Result<()> {
        let (start, len) = (*place.offset(), u64::from(place.size()));
        let is_long = self.reach == Reach::Disk && self.bytes_passed >= READ_AHEAD_FROM;
        let more = READ_AHEAD_MAX.min(2 * self.bytes_passed);
        let ahead = &mut self.ahead;
        let before_read = |file: &File| {
            if is_long && (start < ahead.start || ahead.end < start + len) {
                *ahead =
                    if reverse { start.saturating_sub(more)..start + len } else { start..start + len + more };
                read_ahead(file, ahead);
            }
        };
        let block =
            DataBlock::new(self.tables.block(self.table, place, BlockType::Data, self.reach, before_read)?);
        self.bytes_passed += len;
        let mut rows = self.block.take().map(|(_, rows)| rows).unwrap_or_default();
        let mut all = block.iter();
        // It says whether it has found that very key. Either way it stands at the first row that isn't below it.
        all.seek(&self.keys.start);
        rows.extend(all);
        while rows.pop_back_if(|row| row.compare_key(&self.keys.end, block.as_slice()).is_ge()).is_some() {}
        self.block = Some((block, rows));
        Ok(())
    }
}

impl Iterator for Cursor<'_> {
    type Item = lsm_tree::Result<InternalValue>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step(false).transpose()
    }
}

impl DoubleEndedIterator for Cursor<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.step(true).transpose()
    }
}

/// The places that one block of an index lists for a range of keys. The library's iterator borrows the block, so it
/// can't be kept beside it. It is made anew for twice as many places each time, because most scans need only a few.
struct Listing {
    index: IndexBlock,
    decoded: usize,
    ready: VecDeque<BlockHandle>,
}

impl Listing {
    fn new(index: IndexBlock) -> Self {
        Self { index, decoded: 0, ready: VecDeque::new() }
    }

    fn next(&mut self, keys: &Range<Slice>, reverse: bool) -> Option<BlockHandle> {
        if self.ready.is_empty() {
            let mut listed = self.index.iter();
            if !listed.seek(&keys.start, SeqNo::MAX) || !listed.seek_upper(&keys.end, SeqNo::MAX) {
                return None;
            }
            let next = std::iter::from_fn(|| if reverse { listed.next_back() } else { listed.next() });
            let next = next.skip(self.decoded).take(self.decoded.max(LISTED_MIN));
            self.ready.extend(next.map(|block| BlockHandle::new(block.offset, block.size)));
            self.decoded += self.ready.len();
        }
        self.ready.pop_front()
    }
}
