//! [`RunCursor`] iterates over one run, and [`BlockReader`] reads its blocks.

use super::{ScanSpec, UnreadValue};
use crate::error::StoreError;
use crate::format::block::BlockKind;
use crate::format::builder::ROW_BLOCK_OVERHEAD_BYTES;
use crate::format::index_block::IndexBlock;
use crate::format::rows::RowPosition;
use crate::format::{FileSpan, Keys};
use crate::tree::cache::{CacheHint, CacheShare, DecodedBlock};
use crate::tree::extent::{Extent, intersection};
use crate::tree::files::{QUICK_BYTES_MAX, ReadTier, read_ahead};
use crate::tree::table::Table;
use crate::tree::table::hold_block;
use floe_os::vfs::File;
use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

/// Until a scan has passed this many bytes of a run, it reads one block at a time. After that, each read is as
/// large as the distance covered so far, and the kernel is asked to read ahead twice that distance.
const READ_AHEAD_FROM: u64 = 8 << 10;
/// Larger reads would evict each other from the CPU cache.
const READ_BYTES_MAX: u64 = 64 << 10;
const READ_AHEAD_MAX: u64 = 2 * QUICK_BYTES_MAX;
/// A block of this size counts against the block cache while a cursor holds it.
const COUNTED_BYTES_MIN: u64 = 256 << 10;

/// Iterates over one run, descending from extents to index partitions, blocks and rows. For each level it stores
/// the current item and the range of items that remain.
#[derive(Default)]
pub(super) struct RunCursor<'a> {
    extents: std::slice::Iter<'a, Arc<Extent>>,
    extent: Option<&'a Arc<Extent>>,
    /// The scan's key range intersected with the current extent, if that extent is only part of its SSTable.
    narrowed: Option<Keys>,
    partitions: Range<usize>,
    partition: Option<Cow<'a, Arc<DecodedBlock>>>,
    blocks: Range<usize>,
    /// The current block's position in `partition`.
    block_at: usize,
    /// Whether the cursor has left the first block that it entered in this extent.
    is_past_first_block: bool,
    block: Option<Arc<DecodedBlock>>,
    block_share: Option<CacheShare<'a>>,
    rows: Range<usize>,
    row_positions: Vec<RowPosition>,
    /// Whether the current row is the first that was visited in its block.
    has_entered_block: bool,
    pub(super) key: Vec<u8>,
    /// The first 16 bytes of `key`, padded with zeros. They decide most comparisons.
    key_front: u128,
    value: Value,
    reader: BlockReader,
}

/// The value of the current row.
#[derive(Default)]
enum Value {
    #[default]
    Deleted,
    InBlock(Range<usize>),
    Unread(UnreadValue),
}

impl<'a> RunCursor<'a> {
    pub(super) fn new(extents: &'a [Arc<Extent>]) -> Self {
        Self { extents: extents.iter(), ..Self::default() }
    }

    #[inline]
    pub(super) fn compare(&self, other: &Self) -> Ordering {
        self.key_front.cmp(&other.key_front).then_with(|| self.key.cmp(&other.key))
    }

    #[inline]
    pub(super) fn unread_value(&self) -> Option<UnreadValue> {
        if let Value::Unread(unread) = self.value { Some(unread) } else { None }
    }

    #[inline]
    pub(super) fn value(&self) -> Option<&[u8]> {
        match &self.value {
            Value::Deleted => None,
            Value::InBlock(span) => Some(&self.block.as_ref()?.rows().0[span.clone()]),
            Value::Unread(_) => panic!("a long value is used before it is loaded"),
        }
    }

    #[inline]
    pub(super) fn load_value(&mut self, spec: &ScanSpec) -> Result<(), StoreError> {
        if self.unread_value().is_some() {
            let block = self.load_block(spec)?;
            let value = block.rows().rows_from(None).next().and_then(|row| row.value);
            self.value = value.map_or(Value::Deleted, Value::InBlock);
            self.block = Some(block);
        }
        Ok(())
    }

    /// Returns the current extent and the index key of the current block, if the cursor has just entered that.
    #[inline]
    pub(super) fn entered_block(&self) -> Option<(&'a Arc<Extent>, &[u8])> {
        if !self.has_entered_block {
            return None;
        }
        Some((self.extent?, self.partition.as_ref()?.index_block().last_key(self.block_at)))
    }

    /// Advances to the next row. Returns false at the end of the run.
    pub(super) fn step(&mut self, spec: &ScanSpec) -> Result<bool, StoreError> {
        self.has_entered_block = false;
        loop {
            if let Some((block, row)) = self.block.as_ref().zip(spec.next(&mut self.rows)) {
                let bytes: &[u8] = &block.rows().0;
                let RowPosition { key, value } = &self.row_positions[row];
                self.key.clear();
                for part in key.iter() {
                    self.key.extend_from_slice(&bytes[part.clone()]);
                }
                self.key_front = front_of(bytes, &key[0])
                    | front_of(bytes, &key[1]).unbounded_shr(8 * key[0].len() as u32);
                self.value = value.clone().map_or(Value::Deleted, Value::InBlock);
                return Ok(true);
            }

            self.block = None;
            self.block_share = None;
            let Some(long_row) = self.find_next_block(spec)? else { return Ok(false) };
            self.has_entered_block = true;
            let is_first = !std::mem::replace(&mut self.is_past_first_block, true);
            match long_row {
                Some(version) if self.enter_long_row(version, spec) => return Ok(true),
                Some(_) => {}
                None => self.enter_block(is_first, spec)?,
            }
        }
    }

    /// Moves to the next block, and on to the next index partition or extent when the current one is exhausted. Returns
    /// `None` at the end of the run, and otherwise the version of the block's long row if it has one.
    fn find_next_block(&mut self, spec: &ScanSpec) -> Result<Option<Option<u64>>, StoreError> {
        let tier = spec.options.tier;
        loop {
            if let Some((partition, at)) = self.partition.as_ref().zip(spec.next(&mut self.blocks)) {
                self.block_at = at;
                return Ok(Some(partition.index_block().long_row(at)));
            } else if let Some((extent, at)) = self.extent.zip(spec.next(&mut self.partitions)) {
                let table = &*extent.table;
                let partition = table.layout(tier)?.index.get(table, at, tier, spec.hint)?;
                self.blocks = partition.index_block().blocks_for(self.keys(spec));
                self.partition = Some(partition);
            } else {
                let Some(extent) = spec.next(&mut self.extents) else { return Ok(None) };
                let table = &*extent.table;
                if spec.hint != CacheHint::Once && table.rules_out_range(&spec.keys, tier)? {
                    continue;
                }
                self.narrowed = (!extent.is_whole()).then(|| intersection(&extent.keys, &spec.keys));
                self.partitions =
                    table.layout(tier)?.index.top_level(table, tier)?.blocks_for(self.keys(spec));
                self.extent = Some(extent);
                self.is_past_first_block = false;
                self.reader =
                    BlockReader { bytes_passed: self.reader.bytes_passed, ..BlockReader::default() };
            }
        }
    }

    fn keys<'k>(&'k self, spec: &'k ScanSpec) -> &'k Keys {
        self.narrowed.as_ref().unwrap_or(&spec.keys)
    }

    /// Positions the cursor at the current block's long row, if that is within the bounds.
    fn enter_long_row(&mut self, version: u64, spec: &ScanSpec) -> bool {
        let index_block = self.partition.as_ref().expect("the cursor is at a block").index_block();
        self.key.clear();
        self.key.extend_from_slice(index_block.last_key(self.block_at));
        self.key_front =
            u128::from_be_bytes(std::array::from_fn(|at| self.key.get(at).copied().unwrap_or(0)));
        let block_len = index_block.block_span(self.block_at).len as usize;
        let len_min = block_len.saturating_sub(self.key.len() + ROW_BLOCK_OVERHEAD_BYTES);
        self.value = Value::Unread(UnreadValue { version, len_min });
        if spec.options.is_keys_only {
            // The scan is not sequential, so reading ahead would fetch the values that it skips.
            self.reader.bytes_passed = 0;
        }
        self.keys(spec).contains(&self.key)
    }

    fn load_block(&mut self, spec: &ScanSpec) -> Result<Arc<DecodedBlock>, StoreError> {
        let (Some(extent), Some(partition)) = (self.extent, &self.partition) else {
            unreachable!("the cursor is at a block");
        };
        let table = &*extent.table;
        let index_block = partition.index_block();
        let span = index_block.block_span(self.block_at);
        let mut load = || self.reader.load(table, index_block, self.block_at, self.blocks.clone(), spec);
        let block = match spec.hint {
            CacheHint::Once => load()?,
            _ => table.cache().get_or_load((table.id, span.offset), load)?,
        };
        self.reader.bytes_passed += span.len;
        self.block_share = (block.bytes() >= COUNTED_BYTES_MIN).then(|| table.cache().share(block.bytes()));
        Ok(block)
    }

    fn enter_block(&mut self, is_first: bool, spec: &ScanSpec) -> Result<(), StoreError> {
        let block = self.load_block(spec)?;
        // Only the first and last blocks can contain keys outside the bounds.
        let is_last = self.blocks.is_empty();
        let is_lowest = if spec.options.reverse { is_last } else { is_first };
        let is_highest = if spec.options.reverse { is_first } else { is_last };
        let rows = block.rows();
        let keys = self.narrowed.as_ref().unwrap_or(&spec.keys);
        self.row_positions.clear();
        self.row_positions.reserve(rows.len());
        self.row_positions.extend(rows.rows_from(is_lowest.then_some(&keys.start)));
        if is_highest {
            self.row_positions
                .truncate(self.row_positions.partition_point(|row| rows.compare(row, &keys.end).is_lt()));
        }
        self.rows = 0..self.row_positions.len();
        self.block = Some(block);
        Ok(())
    }
}

/// Returns the first 16 bytes of `block[part]` as a big-endian number, padded with zeros.
#[inline]
fn front_of(block: &[u8], part: &Range<usize>) -> u128 {
    let bytes = block[part.start..].first_chunk().expect("a block's trailer has more than 16 bytes");
    u128::from_be_bytes(*bytes) & !u128::MAX.unbounded_shr(8 * part.len() as u32)
}

/// Reads the blocks of one SSTable. During a long scan it reads several at a time.
#[derive(Default)]
struct BlockReader {
    bytes_passed: u64,
    /// The bytes of the last read of several blocks, which started at `offset`.
    bytes: Vec<u8>,
    offset: u64,
    /// The range of the last readahead request.
    ahead: FileSpan,
}

impl BlockReader {
    /// Loads block `at` of `index_block`. `following` are the blocks that the scan will visit after it.
    fn load(
        &mut self,
        table: &Table,
        index_block: &IndexBlock,
        at: usize,
        following: Range<usize>,
        spec: &ScanSpec,
    ) -> Result<Arc<DecodedBlock>, StoreError> {
        let tier = spec.options.tier;
        let span = index_block.block_span(at);
        if !(FileSpan { offset: self.offset, len: self.bytes.len() as u64 }).covers(span) {
            if self.bytes_passed < READ_AHEAD_FROM {
                return table.load(span, BlockKind::Rows, tier);
            }
            let wanted = self.widen(span, index_block, following, spec);
            hold_block(BlockKind::Rows, span.len as usize);
            let bytes = table.read(wanted, tier, |file| self.maybe_read_ahead(file, wanted, table, spec))?;
            if wanted.len == span.len {
                return table.decode(bytes.into(), span, BlockKind::Rows, tier);
            }
            self.bytes = bytes;
            self.offset = wanted.offset;
        }
        table.decode(self.bytes[(span.offset - self.offset) as usize..].into(), span, BlockKind::Rows, tier)
    }

    /// Extends a read by whole blocks that the scan will need next.
    fn widen(
        &self,
        span: FileSpan,
        index_block: &IndexBlock,
        mut following: Range<usize>,
        spec: &ScanSpec,
    ) -> FileSpan {
        let len_max =
            if span.len < READ_BYTES_MAX { span.len + self.bytes_passed.min(READ_BYTES_MAX) } else { 0 };
        let mut wanted = span;
        while let Some(at) = spec.next(&mut following) {
            let next = index_block.block_span(at);
            if wanted.len + next.len > len_max
                || spec.options.is_keys_only && index_block.long_row(at).is_some()
            {
                break;
            }
            wanted = FileSpan { offset: wanted.offset.min(next.offset), len: wanted.len + next.len };
        }
        wanted
    }

    fn maybe_read_ahead(&mut self, file: &File, wanted: FileSpan, table: &Table, spec: &ScanSpec) {
        if spec.options.tier != ReadTier::Disk || self.ahead.covers(wanted) {
            return;
        }
        let more = READ_AHEAD_MAX.min(2 * self.bytes_passed);
        self.ahead = if spec.options.reverse {
            FileSpan { offset: wanted.offset.saturating_sub(more), len: wanted.len + more.min(wanted.offset) }
        } else {
            let left = table.summary.size.disk_bytes.saturating_sub(wanted.end());
            FileSpan { len: wanted.len + more.min(left), ..wanted }
        };
        read_ahead(file, self.ahead);
    }
}
