//! Finds the key ranges that a corrupt tree cannot read, and rewrites the tree without them.
//!
//! A corrupt block may hold the newest value of any key in its range, or a tombstone for it. The rows of *older*
//! runs in that range are therefore dropped too, because keeping them could resurrect an overwritten value. Rows of
//! newer runs are kept.
//!
//! ```text
//! run 0, newest    a . . . . k . . . . z     kept
//! run 1            a . . [ g - m ] . . z     the block from g to m is corrupt
//! run 2, oldest    a . . x x x x x . . z     x: dropped
//! ```
//!
//! The remaining rows are compacted into one new run, and the table list is replaced atomically. After a crash the
//! tree is therefore either unchanged or salvaged, and a salvaged tree never refers to a corrupt file.

use std::sync::Arc;

use bytes::Bytes;
use floe_shard::KeyRange;

use super::cache::CacheHint;
use super::compaction::CompactionJob;
use super::extent::{Extent, Run, intersection, tables_of};
use super::opening::unused_stray_name;
use super::table::Table;
use super::{END, ReadTier, RunWriter, Tree, user_key, verify};
use crate::error::{ErrorKind, StoreError};
use crate::format::Keys;
use crate::format::block::BlockKind;
use crate::format::rows::RowBlock;
use crate::limiter::WriteReason;

/// The corruption that was found in a shard's SSTables.
#[derive(Debug, Default)]
pub struct Corruption {
    /// One message per corrupt SSTable.
    pub errors: Vec<String>,
    /// The key ranges in which rows are lost, in ascending order. Empty if only filters or unused rows are corrupt.
    pub lost_ranges: Vec<KeyRange>,
}

impl Tree {
    /// Verifies all SSTables. If `drops_rows` is set and any is corrupt, also rewrites the tree without the lost
    /// ranges.
    pub(crate) fn salvage(&self, drops_rows: bool) -> Result<Corruption, StoreError> {
        let runs = self.tables().runs.clone();
        let mut errors = Vec::new();
        let mut corrupt = Vec::new();
        for table in tables_of(&runs) {
            match verify::check_file_checksum(&table.path(), table.checksum) {
                Ok(()) => continue,
                Err(error) if is_unreadable(&error) => errors.push(error.to_string()),
                Err(error) => return Err(error),
            }
            corrupt.push(table);
        }

        // Go from the newest run to the oldest, so that each run loses the ranges that are unreadable in newer
        // runs.
        let mut lost: Vec<Keys> = Vec::new();
        let mut remaining = Vec::new();
        for run in &runs {
            let lost_in_newer_runs = lost.len();
            let mut kept = Run::new();
            for extent in run {
                if !corrupt.iter().any(|table| Arc::ptr_eq(table, &extent.table)) {
                    kept.push(extent.clone());
                } else if drops_rows {
                    kept.extend(self.copy_readable_rows(extent, &mut lost)?);
                } else {
                    read_blocks(extent, &mut lost, |_| Ok(()))?;
                }
            }
            for keys in &lost[..lost_in_newer_runs] {
                kept = without_keys(&kept, keys);
            }
            remaining.push(kept);
        }

        if drops_rows && !corrupt.is_empty() {
            self.replace_runs(remaining, &corrupt)?;
        }
        Ok(Corruption { errors, lost_ranges: user_ranges(lost) })
    }

    fn copy_readable_rows(&self, extent: &Extent, lost: &mut Vec<Keys>) -> Result<Run, StoreError> {
        let mut rows = RunWriter::new(self, WriteReason::Flush);
        read_blocks(extent, lost, |block| {
            for row in block.rows_from(None) {
                let key = block.key(&row);
                let value = row.value.map(|value| &block.0[value]);
                if extent.keys.contains(&key) {
                    rows.add(&key, value.as_ref().map(std::slice::from_ref))?;
                }
            }
            Ok(())
        })?;
        rows.finish()
    }

    fn replace_runs(&self, runs: Vec<Run>, corrupt: &[Arc<Table>]) -> Result<(), StoreError> {
        let compacted = CompactionJob::new(runs, true, true).write_all(self)?;
        // The corrupt files are kept under other names, in case an expert can get more out of them.
        for table in corrupt.iter().filter(|table| table.path().is_file()) {
            let aside = unused_stray_name(&self.folder.path, table.number.to_string().as_ref());
            if let Err(error) = table.path().hard_link(&aside) {
                tracing::warn!(path = %aside, %error, "cannot keep a corrupt table");
            }
        }
        self.commit(&mut self.list.lock(), vec![compacted], None)
    }
}

fn is_unreadable(error: &StoreError) -> bool {
    matches!(error.kind(), ErrorKind::Corruption | ErrorKind::ReadFailed)
}

/// Returns `None` if the data is unreadable. Any other error aborts the salvage, because it must not cause rows to
/// be dropped.
fn if_readable<T>(read: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
    match read {
        Err(error) if is_unreadable(&error) => Ok(None),
        read => read.map(Some),
    }
}

/// Visits the readable blocks of an extent in order, and adds the keys of all others to `lost`.
fn read_blocks(
    extent: &Extent,
    lost: &mut Vec<Keys>,
    mut visit: impl FnMut(&RowBlock) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let table = &*extent.table;
    let index = table.layout(ReadTier::Disk).map(|layout| &layout.index);
    let listed = index.and_then(|index| Ok((index, index.top_level(table, ReadTier::Disk)?)));
    let Some((index, partitions)) = if_readable(listed)? else {
        lost.push(extent.keys.clone());
        return Ok(());
    };
    // The index has only an upper bound for each block, so a block covers all keys after the previous one.
    let mut start = extent.keys.start.clone();
    let mut keys_up_to = |last_key: &[u8]| {
        let end = [last_key, &[0]].concat();
        let previous_end = std::mem::replace(&mut start, end.clone());
        intersection(&extent.keys, &(previous_end..end))
    };
    for at in partitions.blocks_for(&extent.keys) {
        let Some(partition) = if_readable(index.get(table, at, ReadTier::Disk, CacheHint::Once))? else {
            lost.push(keys_up_to(partitions.last_key(at)));
            continue;
        };
        let blocks = partition.index_block();
        for at in blocks.blocks_for(&extent.keys) {
            let keys = keys_up_to(blocks.last_key(at));
            match if_readable(table.load(blocks.block_span(at), BlockKind::Rows, ReadTier::Disk))? {
                Some(block) => visit(block.rows())?,
                None => lost.push(keys),
            }
        }
    }
    Ok(())
}

fn without_keys(run: &Run, keys: &Keys) -> Run {
    let mut left = Run::new();
    for extent in run {
        if intersection(&extent.keys, keys).is_empty() {
            left.push(extent.clone());
        } else {
            left.extend(extent.with_keys(extent.keys.start.clone()..keys.start.clone()));
            left.extend(extent.with_keys(keys.end.clone()..extent.keys.end.clone()));
        }
    }
    left
}

/// Sorts ranges of stored keys, joins those that touch, and converts them to user keys.
fn user_ranges(mut ranges: Vec<Keys>) -> Vec<KeyRange> {
    ranges.retain(|keys| !keys.is_empty());
    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    let mut joined: Vec<Keys> = Vec::new();
    for keys in ranges {
        match joined.last_mut() {
            Some(last) if keys.start <= last.end => last.end = keys.end.max(last.end.clone()),
            _ => joined.push(keys),
        }
    }
    let bound =
        |key: &[u8]| if *key < END[..] { Bytes::from(user_key(key).into_owned()) } else { Bytes::new() };
    joined.iter().map(|keys| KeyRange { start: bound(&keys.start), end: bound(&keys.end) }).collect()
}
