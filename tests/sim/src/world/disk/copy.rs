//! Copies a whole disk and restores the copy, for the fault in `older_copy.rs`.

use super::{
    BTreeMap, BTreeSet, Bytes, DirChange, Disk, DiskPath, File, FrameLog, Inode, MachineFiles, StoreFiles,
};

/// A copy of a disk, including the data that was not yet durable.
#[derive(Debug)]
pub struct DiskCopy {
    names: BTreeMap<DiskPath, Inode>,
    durable_names: BTreeMap<DiskPath, Inode>,
    dirs: BTreeSet<DiskPath>,
    changes: BTreeMap<u64, DirChange>,
    change_next: u64,
    files: BTreeMap<Inode, File>,
    inode_next: Inode,
    corrupted_inodes: BTreeSet<Inode>,
    has_lost_files: bool,
    store_files: StoreFiles,
    machine_files: MachineFiles,
    serialized: BTreeMap<DiskPath, Bytes>,
}

impl Disk {
    /// Returns a file's live contents.
    pub fn content(&self, path: &str) -> Option<Bytes> {
        let file = self.files.get(self.names.get(path)?)?;
        Some(file.live.read(0, file.live.len as usize))
    }

    /// Returns a snapshot by the name of its file, even if it has no file because it is stored in a WAL.
    pub(crate) fn snapshot(&self, path: &str) -> Option<Bytes> {
        self.content(path).or_else(|| self.serialized.get(path).cloned())
    }

    /// Gives every file a new birth time, as if the directory had been copied file by file.
    pub fn recreate_files(&mut self) {
        for file in self.files.values_mut() {
            file.born_at += 1;
        }
    }

    /// Copies the disk, without the effects of any calls in flight.
    pub fn copy(&self) -> DiskCopy {
        DiskCopy {
            names: self.names.clone(),
            durable_names: self.durable_names.clone(),
            dirs: self.dirs.clone(),
            changes: self.changes.clone(),
            change_next: self.change_next,
            files: self.files.clone(),
            inode_next: self.inode_next,
            corrupted_inodes: self.corrupted_inodes.clone(),
            has_lost_files: self.has_lost_files,
            store_files: self.store_files.copy(),
            machine_files: self.machine_files.copy(),
            serialized: self.serialized.clone(),
        }
    }

    /// Replaces the disk's contents with a copy. No process may be running on it.
    pub fn restore_copy(&mut self, copy: DiskCopy) {
        assert!(self.in_flight.is_empty(), "a disk cannot be replaced while calls are in flight");
        let DiskCopy {
            names,
            durable_names,
            dirs,
            changes,
            files,
            corrupted_inodes,
            has_lost_files,
            store_files,
            machine_files,
            serialized,
            change_next,
            inode_next,
        } = copy;
        self.names = names;
        self.durable_names = durable_names;
        self.dirs = dirs;
        self.changes = changes;
        self.files = files;
        self.corrupted_inodes = corrupted_inodes;
        self.has_lost_files = has_lost_files;
        self.store_files = store_files;
        self.machine_files = machine_files;
        self.serialized = serialized;
        self.frames = FrameLog::default();
        self.older_store_files = None;

        // The copy may come from an earlier disk of this node, whose numbers must not be assigned again.
        self.change_next = self.change_next.max(change_next);
        self.inode_next = self.inode_next.max(inode_next);
    }
}
