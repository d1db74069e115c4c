//! The rows that the core reads itself, from the memtables, the block cache and the page cache.
//!
//! Handing a read to a background thread takes far longer than finding the row in a cache, and a shard applies nothing
//! while one of its commands waits. The core therefore tries the caches first. Such a read fails rather than wait for
//! the disk, and also if it finds corruption. The caller then repeats it in a job.
//!
//! Invariant: what is cached decides only *who* reads a row. The core and the job read the same state, and conditions
//! are evaluated only when all their rows are known. Replicas with different caches therefore reach the same result.

use std::sync::atomic::Ordering::Relaxed;

use floe_os::environment;
use floe_shard::{Batch, CommandResult, Sums};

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
        let active = self.active.lock().drained().version(key);
        let sealed = || self.sealed.iter().find_map(|sealed| sealed.memtable.version(key));
        active.or_else(sealed).or_else(|| {
            let Some(tables) = self.published_tables() else { return Some(None) };
            self.blocks_read.fetch_add(1, Relaxed);
            tables.version(key, ReadTier::PageCache).ok()
        })
    }

    /// Evaluates a batch's conditions and additions. The error is `Pending` if a job has to read their rows first.
    pub(super) fn evaluate_conditions(&mut self, batch: &Batch<'_>) -> Result<Sums, CommandResult> {
        let blocks_before = self.blocks_read.load(Relaxed);
        // The job reads all keys of the command, so the caches are of no use after it, or once one key needs it.
        let mut may_read_blocks = !self.fetched.has_rows();
        let mut in_tables = |key: &[u8]| {
            let Some(tables) = self.published_tables() else { return Some(None) };
            if tables.filters_rule_out(key) {
                return Some(None);
            }
            let blocks = self.blocks_read.load(Relaxed).wrapping_sub(blocks_before);
            if !may_read_blocks || u64::from(blocks) >= environment::limit(COMMAND_BLOCKS_MAX) {
                return None;
            }
            let row = self.row_in_tables(&tables, key);
            may_read_blocks = row.is_some();
            row
        };

        let known = Vec::from_iter(
            batch.keys_read().map(|key| self.row_in_memtables(key).or_else(|| in_tables(key))),
        );
        self.fetched.judge_known(batch, known)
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
