//! How an open tree finds and notes damage. The shard's core then has the replica replaced (`shard/src/repair.rs`).
//!
//! A block's checksum doesn't say which table the block is of. So each read of a file also looks at its *stamp*: inode,
//! length and time of change. Where that has changed, the table's identity is checked again.
//!
//! A damaged tree is still read and flushed, but never compacted.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering::{Relaxed, Release};

use rustix::fs::Stat;

use super::folder::Folder;
use super::table::Table;
use super::verify::{self, Flaw};
use super::{Reach, Tables, list};

pub(super) fn stamp_of(file: &Stat) -> u64 {
    let parts: [i128; 4] =
        [file.st_ino.into(), file.st_size.into(), file.st_mtime.into(), file.st_mtime_nsec.into()];
    parts.into_iter().fold(0, |stamp: u64, part| (stamp ^ part as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15))
}

impl Folder {
    pub(super) fn note(&self, flaw: &Flaw) {
        if flaw.is_damage {
            self.note_damage(flaw.to_string());
        }
    }

    pub(super) fn note_damage(&self, text: String) {
        if self.damage.set(text).is_ok() {
            self.files.damage_count.fetch_add(1, Release);
        }
    }

    /// Notes damage of the tree's newest list.
    pub(super) fn examine_list(&self) {
        let _naming = self.naming.lock();
        _ = list::read(&self.path).inspect_err(|flaw| self.note(flaw));
    }
}

impl Table {
    /// Notes a flaw, also in the trees that a split or a backup has linked the table into.
    pub(super) fn note(&self, flaw: &Flaw) {
        let inode = |table: &Self| fs::metadata(table.path()).ok().map(|it| it.ino());
        if flaw.is_damage && self.folder.damage.get().is_none() {
            let trees = self.folder.files.trees();
            let copies = trees.iter().flat_map(|tree| tree.all()).filter(|it| it.checksum == self.checksum);
            copies.filter(|copy| inode(copy) == inode(self)).for_each(|link| link.folder.note(flaw));
            self.folder.note(flaw);
        }
    }

    /// Whether `file` is still this table's.
    pub(super) fn is_same(&self, file: &File, reach: Reach) -> lsm_tree::Result<bool> {
        let stamp = stamp_of(&rustix::fs::fstat(file).map_err(std::io::Error::from)?);
        if stamp != self.stamp.load(Relaxed) {
            let bytes = self.folder.files.read(file, self.metadata, reach).map_err(Into::into);
            match bytes.and_then(|bytes| verify::metadata_in(&bytes)) {
                Ok(it) if verify::identity_in(&it) == Some(self.identity) => self.stamp.store(stamp, Relaxed),
                Err(error) if !verify::is_damage(&error) => return Err(error),
                _ => return Ok(false),
            }
        }
        Ok(true)
    }
}

impl Tables {
    /// The first damage that was found in the tree.
    pub(crate) fn damage(&self) -> Option<&String> {
        self.folder.damage.get()
    }

    /// Checks that each table is there under its name. Reads only files whose stamps have changed.
    pub(super) fn check_names(&self) -> Result<(), Flaw> {
        self.check_each(|table| {
            let path = table.path();
            let is_same = rustix::fs::stat(&path).is_ok_and(|it| stamp_of(&it) == table.stamp.load(Relaxed))
                || verify::identity(&path)? == table.identity;
            is_same.then_some(()).ok_or_else(|| Flaw::foreign(&path))
        })
    }

    /// Reads all tables.
    pub(super) fn check_contents(&self) -> Result<(), Flaw> {
        self.check_each(|table| verify::check_whole(&table.path(), table.checksum))
    }

    /// Reads one table, if the tree still has it.
    pub(crate) fn check_table(&self, number: u64) -> Result<(), Flaw> {
        self.check_each(|table| match table.number == number {
            true => verify::check_whole(&table.path(), table.checksum),
            false => Ok(()),
        })
    }

    fn check_each(&self, check: impl Fn(&Table) -> Result<(), Flaw>) -> Result<(), Flaw> {
        self.all().try_for_each(|table| check(table).inspect_err(|flaw| table.note(flaw)))
    }
}
