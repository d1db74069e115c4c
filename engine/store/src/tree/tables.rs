//! [`Tables`]: an immutable version of a tree, and the queries that it can answer without reading rows. Holding a
//! version keeps its SSTable files on disk.

use floe_os::vfs::DataPath;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::extent::{Extent, Run, intersection, overlapping, tables_of};
use super::folder::TreeFolder;
use super::list::FlushPosition;
use super::table::Table;
use super::{RUNS_MAX, user_key};
use crate::error::StoreError;
use crate::format::Keys;
use crate::format::metadata::Size;

/// The run limit for flushes into a corrupt tree, which rejects new writes from [`RUNS_MAX`] runs on. The old list
/// format has room for 256 runs.
const CORRUPT_RUNS_MAX: usize = 200;

pub(crate) struct Tables {
    /// The runs, newest first. None is empty.
    pub(super) runs: Vec<Run>,
    pub(crate) size: Size,
    /// The SSTables that the runs refer to, oldest first. They may contain rows outside of any extent.
    pub(super) files: Vec<Arc<Table>>,
    pub(crate) size_of_files: Size,
    /// The length of those files, including their indexes and filters.
    pub(crate) file_bytes: u64,
    pub(super) folder: Arc<TreeFolder>,
    /// `None` before the first flush.
    pub(crate) flushed: Option<FlushPosition>,
}

/// The last holder of a replaced SSTable is usually a core or a caller's thread. Neither may block while the file
/// is deleted, so that is handed to the remover thread.
impl Drop for Tables {
    fn drop(&mut self) {
        if !self.files.iter().all(|table| table.is_listed()) {
            let held = self.take_files();
            // If no thread is available, the SSTables are dropped here.
            let _ = self.folder.files.remover.run(move || drop(held));
        }
    }
}

impl Tables {
    pub(super) fn new(folder: &Arc<TreeFolder>, mut runs: Vec<Run>, flushed: Option<FlushPosition>) -> Self {
        runs.retain(|run| !run.is_empty());
        let size = runs.iter().flatten().map(|extent| extent.size).sum();
        let files = tables_of(&runs);
        let size_of_files = files.iter().map(|table| table.summary.size).sum();
        let file_bytes = files.iter().map(|table| table.file_bytes.load(Relaxed)).sum();
        Self { runs, size, files, size_of_files, file_bytes, folder: folder.clone(), flushed }
    }

    pub(super) fn take_files(&mut self) -> Vec<Arc<Table>> {
        self.runs.clear();
        std::mem::take(&mut self.files)
    }

    /// Returns the runs with `newer` added on top. If its first extent has at least `bytes_min` bytes and starts
    /// after the end of the newest run, it extends that run instead, so sequential inserts create no additional
    /// runs.
    pub(super) fn with_newer_run(&self, newer: Run, bytes_min: u64) -> Vec<Run> {
        let mut runs = self.runs.clone();
        let first = newer.first().filter(|extent| extent.size.bytes >= bytes_min);
        let is_continued =
            |run: &&mut Run| run.last().zip(first).is_some_and(|(old, new)| old.keys.end <= new.keys.start);
        match runs.first_mut().filter(is_continued) {
            Some(newest) => newest.extend(newer),
            None => runs.insert(0, newer),
        }
        runs
    }

    pub(super) fn extents(&self) -> impl Iterator<Item = &Arc<Extent>> {
        self.runs.iter().flatten()
    }

    pub(crate) fn path_of(&self, table: u64) -> DataPath {
        self.folder.path_of(table)
    }

    /// Whether another flush may add a run. A corrupt tree has a higher limit, because it is never compacted but
    /// must still flush so that the WAL can be truncated.
    pub(crate) fn accepts_flushes(&self) -> bool {
        !self.has_too_many_runs() || self.corruption().is_some() && self.runs() < CORRUPT_RUNS_MAX
    }

    /// Whether too many runs are waiting for compaction.
    pub(crate) fn has_too_many_runs(&self) -> bool {
        self.runs() >= RUNS_MAX
    }

    pub(crate) fn runs(&self) -> usize {
        self.runs.len()
    }

    /// Returns the file numbers of the SSTables.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = u64> + '_ {
        self.files.iter().map(|table| table.number)
    }

    /// Estimates the size of a key range from the indexes. Blocks on disk I/O.
    pub(crate) fn size_of(&self, keys: &Keys) -> Result<Size, StoreError> {
        let extents = self.runs.iter().flat_map(|run| overlapping(run, keys));
        extents.map(|extent| extent.table.size_of(&intersection(&extent.keys, keys))).sum()
    }

    /// Calls `visitor` with one key per block and the number of bytes that it represents. Blocks on disk I/O.
    pub(crate) fn sample(&self, visitor: &mut dyn FnMut(&[u8], u64)) -> Result<(), StoreError> {
        for Extent { table, keys, .. } in self.extents().map(Arc::as_ref) {
            table.visit_blocks(keys, |key, bytes| {
                visitor(&user_key(key), table.summary.size.part(bytes).bytes)
            })?;
        }
        Ok(())
    }

    /// Splits a stored value into its version and the user's bytes.
    pub(crate) fn split_version<'a>(&self, value: &'a [u8]) -> Result<(u64, &'a [u8]), StoreError> {
        let Some((version, value)) = value.split_first_chunk() else {
            let dir = &self.folder.path;
            let error =
                StoreError::corruption(format!("{dir}: a value of {} bytes has no version", value.len()));
            self.folder.record_error(&error);
            return Err(error);
        };
        Ok((u64::from_le_bytes(*version), value))
    }
}
