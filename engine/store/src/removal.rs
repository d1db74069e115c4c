//! Deletes a tree gradually, by truncating its files in small steps.
//!
//! A file system that discards freed blocks delays WAL writes while it does so. For example, deleting a 40 MB
//! SSTable at once delays them by about 25 ms.
//!
//! Invariant: a file is truncated only if it has no links left and nobody else has it open, because the other half
//! of a split, a backup or a view may share it.

use super::tree::TABLES;
use floe_os::environment;
use floe_os::throttled;
use floe_os::vfs::{DataPath, OpenOptions, if_found};
use std::io;

const STEP_BYTES: u64 = 1 << 20;
/// The pause after a step is this many times as long as the step.
const PAUSE_FACTOR: u32 = 2;
/// With less than `1 / FREE_PART_MIN` of the disk free, space matters more than latency.
const FREE_DIVISOR: u64 = 8;

/// Whether the disk has enough free space that a tree can be deleted slowly.
pub(super) fn can_remove_slowly(dir: &DataPath) -> bool {
    dir.disk_bytes().is_ok_and(|(free, total)| free >= total / FREE_DIVISOR)
}

/// Deletes a tree's directory. Once `has_time` returns false, the rest is deleted without pauses.
pub(super) fn remove_tree(dir: &DataPath, mut has_time: impl FnMut() -> bool) {
    for table in dir.join(TABLES).list().unwrap_or_default() {
        // A file that fails here is deleted with the directory below.
        let _ = remove_table(&table, &mut has_time);
    }
    remove_immediately(dir);
}

pub(super) fn remove_immediately(dir: &DataPath) {
    if let Err(error) = if_found(dir.remove_all()) {
        throttled!(WARN, "unreferenced tables could not be removed", path = %dir, %error);
    }
}

fn remove_table(path: &DataPath, mut has_time: impl FnMut() -> bool) -> io::Result<()> {
    let file = path.open_with(OpenOptions { follows_link: false, ..OpenOptions::WRITE })?;
    path.remove_file()?;
    let unnamed = file.stat()?;
    if unnamed.links == 0 && file.is_only_opener() {
        for steps_left in (1..unnamed.len.div_ceil(STEP_BYTES)).rev() {
            if !has_time() {
                break;
            }
            let started_at = environment::now();
            file.set_len(steps_left * STEP_BYTES)?;
            environment::sleep(PAUSE_FACTOR * environment::since(started_at));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, File};

    #[test]
    fn removal_truncates_only_tables_without_other_links_or_readers() {
        let dir = tempfile::tempdir().unwrap();
        let tree = dir.path().join("tree");
        let link = dir.path().join("link");
        let len = 4 * STEP_BYTES;
        fs::create_dir_all(tree.join(TABLES)).unwrap();
        let [linked, read, _] = ["1", "2", "3"].map(|name| {
            let path = tree.join(TABLES).join(name);
            File::create(&path).unwrap().set_len(len).unwrap();
            path
        });
        fs::hard_link(linked, &link).unwrap();
        let reader = File::open(read).unwrap();
        let mut steps = 0;
        remove_tree(&DataPath::open_root(dir.path()).unwrap().join("tree"), || {
            steps += 1;
            true
        });
        assert_eq!((steps, tree.exists()), (3, false));
        assert_eq!([fs::metadata(link).unwrap().len(), reader.metadata().unwrap().len()], [len; 2]);
    }
}
