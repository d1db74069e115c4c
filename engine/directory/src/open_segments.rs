//! [`OpenSegments`]: the WAL files that a core keeps open for its direct writes.

use floe_raft::if_planted;
use floe_wal::disk::{DiskCall, DiskPath};
use std::collections::BTreeMap;

/// The number of files that are kept open. The newest are kept, because full segments are no longer written. An evicted
/// file stays open until its last write completes.
const OPEN_MAX: usize = 8;

/// Open files by their paths. `F` is a driver's shared handle to a file.
#[derive(Debug)]
pub struct OpenSegments<F>(BTreeMap<DiskPath, F>);

impl<F> Default for OpenSegments<F> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<F: Clone> OpenSegments<F> {
    pub fn get(&self, path: &str) -> Option<F> {
        self.0.get(path).cloned()
    }

    pub fn insert(&mut self, path: DiskPath, file: F) {
        if self.0.len() >= OPEN_MAX {
            self.0.pop_first();
        }
        self.0.insert(path, file);
    }

    /// Closes the files whose names a call is about to change.
    ///
    /// The cache must not follow a rename, because that may fail. A file that is removed has to be closed first,
    /// because closing it afterwards would block the core until its space is freed.
    pub fn close_affected(&mut self, call: &DiskCall) {
        match call {
            DiskCall::Remove { path } => drop(self.0.remove(path)),
            DiskCall::Rename { from, to } => {
                self.0.remove(to);
                if_planted!(Bug::FailedRenameFollowed => return planted::follow_rename(self, from, to));
                self.0.remove(from);
            }
            _ => {}
        }
    }

    /// Empties the cache, for a driver that has to close its files explicitly.
    pub fn take_all(&mut self) -> BTreeMap<DiskPath, F> {
        std::mem::take(&mut self.0)
    }
}

/// The deliberately faulty logic of a planted bug.
mod planted {
    use super::{DiskPath, OpenSegments};

    /// Keeps a file open under its new name, although the rename may still fail.
    pub(super) fn follow_rename<F>(segments: &mut OpenSegments<F>, from: &DiskPath, to: &DiskPath) {
        if let Some(file) = segments.0.remove(from) {
            segments.0.insert(to.clone(), file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A rename can fail. If the cache had followed it, writes to a later file of that name would go to the old file.
    #[test]
    fn rename_closes_the_files_under_both_names() {
        let mut segments = OpenSegments::default();
        for (file, path) in ["old", "new", "other"].into_iter().enumerate() {
            segments.insert(path.into(), file);
        }
        segments.close_affected(&DiskCall::Rename { from: "old".into(), to: "new".into() });
        assert_eq!(["old", "new", "other"].map(|path| segments.get(path)), [None, None, Some(2)]);
    }
}
