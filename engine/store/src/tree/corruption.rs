//! Detects and records corruption in an open tree. The shard's core then has the replica repaired from a snapshot
//! (`shard/src/multi_raft/repair.rs`).
//!
//! A block's checksum does not say which SSTable the block belongs to, so it cannot detect a file that was replaced
//! by another valid SSTable. Every file read therefore also checks the file's *stamp*, a hash of its inode number,
//! length and modification time. If the stamp has changed, the identity in the file's metadata is verified again.
//!
//! A corrupt tree still serves reads and accepts flushes, but it is never compacted.

use floe_os::vfs::{File, Stat};
use std::sync::atomic::Ordering::{Relaxed, Release};

use super::folder::TreeFolder;
use super::table::Table;
use super::verify;
use super::{ReadTier, Tables, list};
use crate::error::{StoreError, is_corruption};
use crate::format::FileSpan;
use crate::format::metadata::Metadata;

pub(super) fn stamp_of(file: &Stat) -> u64 {
    let (seconds, nanoseconds) = file.modified;
    let parts = [file.inode, file.len, seconds as u64, nanoseconds.into()];
    parts.into_iter().fold(0, |stamp: u64, part| (stamp ^ part).wrapping_mul(0x9E37_79B9_7F4A_7C15))
}

impl TreeFolder {
    /// Records corruption or an I/O error.
    pub(super) fn record_error(&self, error: &StoreError) {
        if error.is_corruption() {
            self.record_corruption(error.clone());
        }
        self.files.record_io_error(&self.path, None, error);
    }

    pub(super) fn record_corruption(&self, error: StoreError) {
        if self.corruption.set(error).is_ok() {
            self.files.health_changes.fetch_add(1, Release);
        }
    }

    /// Verifies the tree's table list on disk, and records any error.
    pub(super) fn verify_list(&self) {
        let _list_files_guard = self.list_files_lock.lock();
        if let Err(error) = list::verify_and_repair(&self.path) {
            self.record_error(&error);
        }
    }
}

impl Table {
    /// Records a failed read. Corruption is also recorded in every tree that shares the file through a hard link,
    /// as after a split or a backup.
    pub(super) fn record_error(&self, error: &StoreError) {
        self.folder.files.record_io_error(&self.folder.path, Some(self.path()), error);
        let inode = |table: &Self| table.path().stat().ok().map(|stat| stat.inode);
        if error.is_corruption() && self.folder.corruption.get().is_none() {
            let trees = self.folder.files.trees();
            let copies =
                trees.iter().flat_map(|tree| &tree.files).filter(|table| table.checksum == self.checksum);
            for link in copies.filter(|copy| inode(copy) == inode(self)) {
                link.folder.record_error(error);
            }
            self.folder.record_error(error);
        }
    }

    /// Whether `file` still contains this SSTable.
    pub(super) fn is_same(&self, file: &File, metadata: FileSpan, tier: ReadTier) -> std::io::Result<bool> {
        let stamp = stamp_of(&file.stat()?);
        if stamp != self.stamp.load(Relaxed) {
            match self.folder.files.read(file, metadata, tier).and_then(|bytes| Metadata::decode(&bytes)) {
                Ok(found) if found.summary.identity == self.summary.identity => {
                    self.stamp.store(stamp, Relaxed)
                }
                Err(error) if !is_corruption(&error) => return Err(error),
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Checks that this SSTable still exists under its name. Reads the file only if its stamp has changed.
    pub(super) fn check_identity(&self) -> Result<(), StoreError> {
        let path = self.path();
        let stat = path.stat().ok();
        if let Some(stat) = &stat {
            self.file_bytes.store(stat.len, Relaxed);
        }
        let stamp = stat.as_ref().map(stamp_of);
        if stamp != Some(self.stamp.load(Relaxed)) {
            if verify::identity(&path)? != self.summary.identity {
                return Err(StoreError::foreign_table(&path));
            }
            self.stamp.store(stamp.unwrap_or(0), Relaxed);
        }
        Ok(())
    }
}

impl Tables {
    /// Returns the first corruption that was found in the tree.
    pub(crate) fn corruption(&self) -> Option<&StoreError> {
        self.folder.corruption.get()
    }

    pub(super) fn check_identities(&self) -> Result<(), StoreError> {
        self.check_each(Table::check_identity)
    }

    /// Reads all SSTables in full and verifies their checksums.
    pub(super) fn check_contents(&self) -> Result<(), StoreError> {
        self.check_each(|table| verify::check_file_checksum(&table.path(), table.checksum))
    }

    /// Reads and verifies one SSTable, if this version contains it.
    pub(crate) fn check_table(&self, number: u64) -> Result<(), StoreError> {
        self.check_each(|table| {
            if table.number != number {
                return Ok(());
            }
            verify::check_file_checksum(&table.path(), table.checksum)
        })
    }

    fn check_each(&self, check: impl Fn(&Table) -> Result<(), StoreError>) -> Result<(), StoreError> {
        for table in &self.files {
            check(table).inspect_err(|error| table.record_error(error))?;
        }
        Ok(())
    }
}
