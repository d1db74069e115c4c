//! What a fault can do to the files of a store while no process uses them. All changes are durable.

use super::StoreFiles;
use super::inodes::{Directory, Inode};
use floe_checker::random::Random;
use std::collections::BTreeSet;
use std::path::Path;

impl StoreFiles {
    /// Returns the paths of all files and directories.
    pub(crate) fn paths(&self) -> BTreeSet<String> {
        let inodes = &mut self.lock().inodes;
        let mut paths = BTreeSet::new();
        let top = inodes.names_in(Path::new(".")).expect("the top directory exists");
        let mut pending = Vec::from_iter(top.iter().map(|name| name.display().to_string()));
        while let Some(path) = pending.pop() {
            let names = inodes.names_in(Path::new(&path)).unwrap_or_default();
            pending.extend(names.iter().map(|name| format!("{path}/{}", name.display())));
            paths.insert(path);
        }
        paths
    }

    /// Durably deletes `top`, if it exists. If `is_emptied`, only truncates each file there instead.
    pub(crate) fn lose_files(&self, top: &str, is_emptied: bool) {
        let paths = self.paths();
        let inodes = &mut self.lock().inodes;
        for path in paths.iter().rev().map(Path::new).filter(|path| path.starts_with(top)) {
            if !is_emptied && inodes.unlink(path).is_ok() {
                inodes.parent(path).expect("the parent directory exists").0.sync();
            } else if let Ok(file) = inodes.resolve(path).and_then(|inode| inodes.file(inode)) {
                file.set_len(0);
                file.sync();
            }
        }
    }

    /// Replaces `top` with what `older` has there.
    pub(crate) fn restore_copy(&self, top: &str, older: &Self) {
        self.lose_files(top, false);
        let paths = older.paths();
        let inodes = &mut self.lock().inodes;
        let older = &mut older.lock().inodes;
        for path in paths.iter().map(Path::new).filter(|path| path.starts_with(top)) {
            let copy = match older.resolve(path).and_then(|inode| older.file(inode)) {
                Ok(file) => Inode::File(file.synced_copy()),
                Err(_) => Inode::Directory(Directory::default()),
            };
            inodes.create(path, copy).expect("parents come first");
            inodes.parent(path).expect("the parent directory exists").0.sync();
        }
    }

    /// Flips a bit in the file at `path`. Does nothing to a directory.
    pub(crate) fn flip_bit(&self, path: &str, random: &mut Random) {
        let inodes = &mut self.lock().inodes;
        let Ok(file) = inodes.resolve(Path::new(path)).and_then(|inode| inodes.file(inode)) else { return };
        let offset = random.index(file.len().max(1));
        let mut byte = [0];
        if file.read(&mut byte, offset) == 1 {
            file.write(&[byte[0] ^ 1 << random.below(8)], offset);
            file.sync();
        }
    }
}
