//! How an open tree finds and notes damage. The shard's core then has the replica replaced (`shard/src/repair.rs`).
//!
//! A block's checksum doesn't say which table the block is of. So each read of a file also looks at its *stamp*: inode,
//! length and time of change. Where that has changed, the table's identity is checked again.
//!
//! A damaged tree is still read and flushed, but never compacted.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering::{Relaxed, Release};

use lsm_tree::{CompressionType, Table};
use rustix::fs::Stat;

use super::opening::identity_of;
use super::verify::{self, Flaw};
use super::{Reach, Tables};

pub(super) fn stamp_of(file: &Stat) -> u64 {
    let parts: [i128; 4] =
        [file.st_ino.into(), file.st_size.into(), file.st_mtime.into(), file.st_mtime_nsec.into()];
    parts.into_iter().fold(0, |stamp: u64, part| (stamp ^ part as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15))
}

impl Tables {
    /// The first damage that was found in the tree.
    pub(crate) fn damage(&self) -> Option<&String> {
        self.owners.folder.damage.get()
    }

    pub(super) fn note(&self, flaw: &Flaw) {
        if flaw.is_damage {
            self.note_damage(flaw.to_string());
        }
    }

    pub(super) fn note_damage(&self, text: String) {
        if self.owners.folder.damage.set(text).is_ok() {
            self.files().damage_count.fetch_add(1, Release);
        }
    }

    /// Notes a table's flaw, also in the trees that a split or a backup has linked it into.
    pub(super) fn note_in(&self, table: &Table, flaw: &Flaw) {
        let inode = |table: &Table| fs::metadata(&*table.path).ok().map(|it| it.ino());
        if flaw.is_damage && self.damage().is_none() {
            let is_linked =
                |other: &Table| other.checksum() == table.checksum() && inode(other) == inode(table);
            let trees = self.files().trees();
            trees
                .iter()
                .filter(|tree| tree.runs.iter().flatten().any(is_linked))
                .for_each(|tree| tree.note(flaw));
            self.note(flaw);
        }
    }

    /// Whether `file` is still this table's.
    pub(super) fn is_same(&self, table: &Table, file: &File, reach: Reach) -> lsm_tree::Result<bool> {
        let known = &self.owners.tables[&table.id()].stamp;
        let stamp = stamp_of(&rustix::fs::fstat(file).map_err(std::io::Error::from)?);
        if stamp != known.load(Relaxed) {
            match self
                .files()
                .read(file, table.regions.metadata, CompressionType::None, reach)
                .map(verify::identity_in)
            {
                Ok(identity) if identity == Some(identity_of(table)) => known.store(stamp, Relaxed),
                Err(error) if !verify::is_damage(&error) => return Err(error),
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Checks that each table is there under its name. Reads only files whose stamps have changed.
    pub(super) fn check_names(&self) -> Result<(), Flaw> {
        self.check_each(|table| {
            let (path, known) = (&**table.path, self.owners.tables[&table.id()].stamp.load(Relaxed));
            let is_same = rustix::fs::stat(path).is_ok_and(|it| stamp_of(&it) == known)
                || verify::identity(&verify::open(path)?, path)? == identity_of(table);
            is_same.then_some(()).ok_or_else(|| Flaw::foreign(path))
        })
    }

    /// Reads all tables, to find the one that lsm-tree has failed at.
    pub(super) fn check_contents(&self) -> Result<(), Flaw> {
        self.runs.iter().flatten().try_for_each(|table| self.check_table(table.id()))
    }

    /// Reads one table, if the tree still has it.
    pub(crate) fn check_table(&self, number: u64) -> Result<(), Flaw> {
        self.check_each(|table| match table.id() == number {
            true => verify::check_whole(&table.path, table.checksum().into_u128()),
            false => Ok(()),
        })
    }

    fn check_each(&self, check: impl Fn(&Table) -> Result<(), Flaw>) -> Result<(), Flaw> {
        self.runs
            .iter()
            .flatten()
            .try_for_each(|table| check(table).inspect_err(|flaw| self.note_in(table, flaw)))
    }

    /// Reads the tree's newest list. The caller has the turn to change it.
    pub(super) fn read_list(&self) -> Result<(u64, Vec<u8>), Flaw> {
        verify::read_list(self.dir()).inspect_err(|flaw| self.note(flaw))
    }

    /// Notes damage of the tree's newest list.
    pub(super) fn examine_list(&self) {
        let changes = &self.owners.folder.changes;
        if changes.take_turn().is_ok() {
            _ = self.read_list();
            changes.give_turn_back();
        }
    }
}
