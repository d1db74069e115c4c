//! The files and directories of a store, each with the live state that calls see and the durable state that survives a
//! power failure.
//!
//! The rules are the weakest that POSIX and Linux allow:
//!
//! - A file's contents and length are durable after it is synced. Until then, any subset of the changed 512-byte
//!   sectors may survive, with the old length, the new one, or one in between.
//! - A sync that fails marks the changed sectors as clean. Reads still see them, and a second sync succeeds without
//!   writing them.
//! - A change to a directory is durable after that directory is synced. Syncing the file does not count. Until then,
//!   any subset of the changes may survive. A rename within one directory is atomic.

use crate::world::content::SECTOR;
use floe_checker::random::Random;
use floe_raft::Nanos;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::path::{Component, Path};

pub(super) type InodeNumber = u64;
pub(super) const ROOT: InodeNumber = 0;

#[derive(Clone, Debug, Default)]
pub(super) struct File {
    live: Vec<u8>,
    durable: Vec<u8>,
    /// The sectors that the next sync writes.
    dirty: BTreeSet<usize>,
    pub(super) modified: Nanos,
}

impl File {
    pub(super) fn len(&self) -> usize {
        self.live.len()
    }

    pub(super) fn read(&self, buffer: &mut [u8], offset: usize) -> usize {
        let rest = self.live.get(offset..).unwrap_or_default();
        let len = rest.len().min(buffer.len());
        buffer[..len].copy_from_slice(&rest[..len]);
        len
    }

    pub(super) fn write(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        self.set_len(self.len().max(end));
        self.live[offset..end].copy_from_slice(bytes);
        self.dirty.extend(offset / SECTOR..end.div_ceil(SECTOR));
    }

    pub(super) fn set_len(&mut self, len: usize) {
        if len > self.len() {
            self.dirty.extend(self.len() / SECTOR..len.div_ceil(SECTOR));
        }
        self.live.resize(len, 0);
    }

    pub(super) fn sync(&mut self) {
        self.write_back(self.len(), || true);
    }

    pub(super) fn synced_copy(&self) -> Self {
        Self { live: self.live.clone(), durable: self.live.clone(), dirty: BTreeSet::new(), ..*self }
    }

    /// Writes some of the dirty sectors, and forgets the others.
    pub(super) fn fail_to_sync(&mut self, random: &mut Random) {
        self.write_back(self.durable.len(), || random.percent(50));
    }

    fn lose_power(&mut self, random: &mut Random) {
        if self.dirty.is_empty() && self.live.len() == self.durable.len() {
            return self.live.clone_from(&self.durable);
        }
        let [old, new] = [self.durable.len() as u64, self.len() as u64];
        let between = random.between(old.min(new), old.max(new));
        let percent = *random.pick(&[0, 50, 90, 100]);
        self.write_back(*random.pick(&[old, new, new, between]) as usize, || random.percent(percent));
        self.live.clone_from(&self.durable);
    }

    fn write_back(&mut self, len: usize, mut lands: impl FnMut() -> bool) {
        self.durable.resize(len, 0);
        for sector in std::mem::take(&mut self.dirty) {
            let bytes = sector * SECTOR..((sector + 1) * SECTOR).min(len).min(self.live.len());
            if !bytes.is_empty() && lands() {
                self.durable[bytes.clone()].copy_from_slice(&self.live[bytes]);
            }
        }
    }
}

type Entries = BTreeMap<OsString, InodeNumber>;
/// The names that one atomic change sets or removes.
type EntryChange = Vec<(OsString, Option<InodeNumber>)>;

#[derive(Clone, Debug, Default)]
pub(super) struct Directory {
    live: Entries,
    durable: Entries,
    unsynced: Vec<EntryChange>,
}

impl Directory {
    fn get(&self, name: &OsStr) -> Option<InodeNumber> {
        self.live.get(name).copied()
    }

    fn change(&mut self, change: &[(&OsStr, Option<InodeNumber>)]) {
        let change = EntryChange::from_iter(change.iter().map(|&(name, inode)| (name.to_owned(), inode)));
        apply(&change, &mut self.live);
        self.unsynced.push(change);
    }

    pub(super) fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            apply(&change, &mut self.durable);
        }
    }

    fn lose_power(&mut self, random: &mut Random) {
        let percent = *random.pick(&[0, 50, 100]);
        for change in std::mem::take(&mut self.unsynced) {
            if random.percent(percent) {
                self.unsynced.push(change);
            }
        }
        self.sync();
        self.live.clone_from(&self.durable);
    }

    /// Returns the inodes that it contains now, or might contain after a power failure.
    fn children(&self) -> impl Iterator<Item = InodeNumber> {
        let unsynced = self.unsynced.iter().flatten().filter_map(|(_, inode)| *inode);
        self.durable.values().copied().chain(unsynced)
    }
}

fn apply(change: &EntryChange, entries: &mut Entries) {
    for (name, inode) in change {
        match inode {
            Some(inode) => entries.insert(name.clone(), *inode),
            None => entries.remove(name),
        };
    }
}

#[derive(Clone, Debug)]
pub(super) enum Inode {
    File(File),
    Directory(Directory),
}

/// All inodes of one file system. Their numbers are never reused.
#[derive(Clone, Debug)]
pub(super) struct Inodes {
    inodes: BTreeMap<InodeNumber, Inode>,
    next: InodeNumber,
}

impl Default for Inodes {
    fn default() -> Self {
        Self { inodes: [(ROOT, Inode::Directory(Directory::default()))].into(), next: ROOT + 1 }
    }
}

impl Inodes {
    pub(super) fn count(&self) -> usize {
        self.inodes.len()
    }

    pub(super) fn get(&mut self, number: InodeNumber) -> &mut Inode {
        self.inodes.get_mut(&number).expect("an inode is kept while it has a name or is open")
    }

    pub(super) fn file(&mut self, number: InodeNumber) -> io::Result<&mut File> {
        let Inode::File(file) = self.get(number) else { return Err(ErrorKind::IsADirectory.into()) };
        Ok(file)
    }

    fn directory(&mut self, number: InodeNumber) -> io::Result<&mut Directory> {
        let Inode::Directory(dir) = self.get(number) else { return Err(ErrorKind::NotADirectory.into()) };
        Ok(dir)
    }

    pub(super) fn resolve(&mut self, path: &Path) -> io::Result<InodeNumber> {
        path.components().filter(|part| *part != Component::CurDir).try_fold(ROOT, |dir, name| {
            self.directory(dir)?.get(name.as_os_str()).ok_or_else(|| ErrorKind::NotFound.into())
        })
    }

    pub(super) fn names_in(&mut self, dir: &Path) -> io::Result<Vec<OsString>> {
        let dir = self.resolve(dir)?;
        Ok(self.directory(dir)?.live.keys().cloned().collect())
    }

    /// Returns the directory that `path` is in, and its name there.
    pub(super) fn parent<'a>(&mut self, path: &'a Path) -> io::Result<(&mut Directory, &'a OsStr)> {
        let (dir, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::InvalidInput)?;
        let dir = self.resolve(dir)?;
        Ok((self.directory(dir)?, name))
    }

    /// Gives an inode a name that is not taken yet.
    pub(super) fn link(&mut self, path: &Path, number: InodeNumber) -> io::Result<()> {
        let (dir, name) = self.parent(path)?;
        if dir.get(name).is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        dir.change(&[(name, Some(number))]);
        Ok(())
    }

    pub(super) fn unlink(&mut self, path: &Path) -> io::Result<()> {
        self.parent(path).map(|(dir, name)| dir.change(&[(name, None)]))
    }

    pub(super) fn create(&mut self, path: &Path, inode: Inode) -> io::Result<InodeNumber> {
        let number = self.next;
        self.link(path, number)?;
        self.next += 1;
        self.inodes.insert(number, inode);
        Ok(number)
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let number = self.resolve(from)?;
        let (dir, name) = self.parent(to)?;
        if from.parent() == to.parent() {
            dir.change(&[(from.file_name().unwrap_or_default(), None), (name, Some(number))]);
            return Ok(());
        }
        dir.change(&[(name, Some(number))]);
        self.unlink(from)
    }

    pub(super) fn lose_power(&mut self, random: &mut Random) {
        for inode in self.inodes.values_mut() {
            match inode {
                Inode::File(file) => file.lose_power(random),
                Inode::Directory(dir) => dir.lose_power(random),
            }
        }
    }

    /// Frees the inodes that are not open, and that no name refers to or could refer to after a power failure.
    pub(super) fn collect_garbage(&mut self, open: impl Iterator<Item = InodeNumber>) {
        let mut pending = Vec::from_iter(open.chain([ROOT]));
        let mut reachable = BTreeSet::new();
        while let Some(number) = pending.pop() {
            if reachable.insert(number)
                && let Inode::Directory(dir) = &self.inodes[&number]
            {
                pending.extend(dir.children());
            }
        }
        self.inodes.retain(|number, _| reachable.contains(number));
    }
}
