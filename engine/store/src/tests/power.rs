//! Models the worst state in which a power cut can leave a directory. New names that were not synced are lost, removed
//! files stay removed, and every file that has changed since its last sync contains garbage.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The directory entries and file contents as of their last sync, by inode.
#[derive(Default)]
pub(super) struct Durable {
    names: BTreeMap<u64, Vec<(PathBuf, u64)>>,
    contents: BTreeMap<u64, Vec<u8>>,
    /// Keeps the synced files open, so that their inodes are not reused.
    held: Vec<File>,
}

fn inode(path: &Path) -> u64 {
    path.metadata().unwrap().ino()
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path())
}

impl Durable {
    pub(super) fn sync_all(&mut self, path: &Path) {
        self.sync(path);
        for entry in entries(path) {
            self.sync_all(&entry);
        }
    }

    pub(super) fn sync(&mut self, path: &Path) {
        self.held.push(File::open(path).unwrap());
        match fs::read(path) {
            Ok(content) => _ = self.contents.insert(inode(path), content),
            Err(_) => {
                let names = entries(path).map(|entry| (entry.clone(), inode(&entry))).collect();
                self.names.insert(inode(path), names);
            }
        }
    }

    pub(super) fn copy(&self, from: &Path, to: &Path) {
        fs::create_dir(to).unwrap();
        for (path, synced) in
            self.names.get(&inode(from)).into_iter().flatten().filter(|(path, _)| path.exists())
        {
            let to = to.join(path.file_name().unwrap());
            let is_whole =
                |content: &&Vec<u8>| inode(path) != *synced || fs::read(path).unwrap() == **content;
            if path.is_dir() {
                self.copy(path, &to);
            } else {
                fs::write(to, self.contents.get(synced).filter(is_whole).unwrap_or(&vec![7; 99])).unwrap();
            }
        }
    }
}
