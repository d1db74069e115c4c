//! The rows that the core reads itself, from the memtables, the block cache and the page cache.
//!
//! Handing a read to a background thread takes far longer than finding the row in a cache, and a shard applies nothing
//! while one of its commands waits. The core therefore tries the caches first. Such a read fails rather than wait for
//! the disk, and also if it finds corruption. The caller then repeats it in a job.
//!
//! Invariant: what is cached decides only *who* reads a row. The core and the job read the same state, and check
//! the conditions in the same order. Replicas with different caches therefore reach the same result.

use std::sync::atomic::Ordering::Relaxed;

use floe_os::environment;
use floe_raft::Mark;
use floe_shard::{Batch, CommandResult, RowPart, Sums, Versioned};

use super::LsmStore;
use crate::memtable::Entry;
use crate::tree::{ReadTier, Tables};

/// A command is left to a job once the core has read this many blocks for it.
const COMMAND_BLOCKS_MAX: u64 = if cfg!(test) { 1 } else { 256 };
/// A long value counts as one more block for each this many bytes.
const BLOCK_BYTES: usize = 4 << 10;

impl LsmStore {
    /// Returns a key's row, or `None` if that needs the disk.
    pub(super) fn cached_row(&self, key: &[u8]) -> Option<Entry> {
        let in_tables =
            || self.published_tables().map_or(Some(None), |tables| self.row_in_tables(&tables, key));
        self.row_in_memtables(key).or_else(in_tables)
    }

    /// Like [`LsmStore::cached_row`], but does not read a long value.
    pub(super) fn cached_version(&self, key: &[u8]) -> Option<Option<u64>> {
        let in_tables =
            || self.published_tables().map_or(Some(None), |tables| self.version_in_tables(&tables, key));
        self.version_in_memtables(key).or_else(in_tables)
    }

    /// Evaluates a batch's conditions and additions. The error is `Pending` if a job has to do that.
    pub(super) fn evaluate_conditions(&mut self, at: Mark, batch: &Batch<'_>) -> Result<Sums, CommandResult> {
        let blocks_before = self.blocks_read.load(Relaxed);
        let mut fetched = std::mem::take(&mut self.fetched);
        let judged = fetched.judge(at, batch, |key, part| {
            let blocks = self.blocks_read.load(Relaxed).wrapping_sub(blocks_before);
            self.cached_part(key, part, u64::from(blocks) < environment::limit(COMMAND_BLOCKS_MAX))
        });
        self.fetched = fetched;
        judged
    }

    /// Returns what a condition needs of a row, or `None` if that needs the disk, or a block that may not be read.
    fn cached_part(&self, key: &[u8], part: RowPart, may_read_block: bool) -> Option<Entry> {
        let as_row = |version: Option<u64>| version.map(Versioned::without_value);
        let in_memtables = match part {
            RowPart::Version => self.version_in_memtables(key).map(as_row),
            RowPart::Value => self.row_in_memtables(key),
        };
        if in_memtables.is_some() {
            return in_memtables;
        }
        let Some(tables) = self.published_tables().filter(|tables| !tables.filters_rule_out(key)) else {
            return Some(None);
        };
        match part {
            _ if !may_read_block => None,
            RowPart::Version => self.version_in_tables(&tables, key).map(as_row),
            RowPart::Value => self.row_in_tables(&tables, key),
        }
    }

    fn version_in_memtables(&self, key: &[u8]) -> Option<Option<u64>> {
        let active = self.active.lock().drained().version(key);
        active.or_else(|| self.sealed.iter().find_map(|sealed| sealed.memtable.version(key)))
    }

    fn version_in_tables(&self, tables: &Tables, key: &[u8]) -> Option<Option<u64>> {
        self.blocks_read.fetch_add(1, Relaxed);
        tables.version(key, ReadTier::PageCache).ok()
    }

    fn row_in_memtables(&self, key: &[u8]) -> Option<Entry> {
        let active = self.active.lock().drained().get(key);
        active.or_else(|| self.sealed.iter().find_map(|sealed| sealed.memtable.get(key)))
    }

    fn row_in_tables(&self, tables: &Tables, key: &[u8]) -> Option<Entry> {
        let found = tables.get_now(key);
        let value_bytes = if let Some(Some(row)) = &found { row.value.len() } else { 0 };
        self.blocks_read.fetch_add(1 + (value_bytes / BLOCK_BYTES) as u32, Relaxed);
        found
    }
}
