//! Deletes or empties files on a disk that no process is using, for the fault in `fault/lost_files.rs`.

use super::{Content, DirChange, Disk};
use std::path::Path;

impl Disk {
    /// Durably deletes a file or a directory. If `is_emptied`, only truncates each file there to zero bytes instead.
    pub(crate) fn lose_files(&mut self, top: &str, is_emptied: bool) {
        self.store_files.lose_files(top, is_emptied);
        let is_lost = |path: &str| Path::new(path).starts_with(top);
        for path in Vec::from_iter(self.names.keys().filter(|path| is_lost(path)).cloned()) {
            if is_emptied {
                self.replace(&path, Content::default());
            } else {
                self.change(DirChange::Unlink { path });
            }
        }
        // The operating system writes all this out long before the next power failure.
        for dir in self.dirs.clone() {
            self.sync_dir(&dir, self.change_next);
        }
        self.dirs.retain(|dir| is_emptied || !is_lost(dir));
    }
}
