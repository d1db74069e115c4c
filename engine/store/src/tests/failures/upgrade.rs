//! Converts the table lists of trees that releases 0.1 to 0.3 have written. `tests/tests/it/releases` checks that their
//! rows are the ones that were acknowledged.

use super::*;
use crate::memtable::WriteBuffer;
use crate::tree::{ReadOptions, Tree, TreeResources};
use std::path::PathBuf;
use std::process::Command;

/// A tree's last flushed index, and its rows.
type Contents = (u64, Vec<(Vec<u8>, Option<Vec<u8>>)>);

/// Unpacks a node of each release into `dir`, and returns its tree with the most SSTables.
fn old_trees(dir: &Path) -> [PathBuf; 3] {
    ["0.1", "0.2", "0.3"].map(|release| {
        let archive = format!("{}/../../tests/released/killed-{release}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        let to = dir.join(release);
        fs::create_dir(&to).unwrap();
        assert!(Command::new("tar").args(["-xzf", &archive, "-C"]).arg(&to).status().unwrap().success());
        let trees = fs::read_dir(to.join("1/store")).unwrap().map(|entry| entry.unwrap().path());
        let old = trees.filter(|tree| tree.join("current").exists());
        old.max_by_key(|tree| (tables_of_tree(tree).unwrap().len(), tree.clone())).unwrap()
    })
}

fn open(dir: &DataPath) -> Result<Tree, String> {
    let shared = TreeResources::new(&LsmSettings::default(), &WriteBuffer::new(1 << 20));
    Tree::open(dir, &shared).map_err(|error| error.to_string())
}

fn contents(dir: &DataPath) -> Contents {
    let tables = open(dir).unwrap().tables();
    let mut cursor = tables.rows(b"", None, ReadOptions::FORWARD).unwrap();
    let mut rows = Vec::new();
    while let Some(key) = cursor.key() {
        rows.push((key.into_owned(), cursor.value().map(|value| value.to_vec())));
        cursor.step().unwrap();
    }
    (tables.flushed.as_ref().unwrap().index, rows)
}

/// Opens a tree twice, because the files that the first time leaves behind must be complete too.
#[track_caller]
fn assert_converts(tree: &Path, expected: &Contents, when: &str) {
    for _ in 0..2 {
        assert!(contents(&data_path(tree)) == *expected, "{when}");
        assert!(tree.join("list.0").exists() && !tree.join("current").exists(), "{when}");
    }
    fs::remove_dir_all(tree).unwrap();
}

#[test]
fn conversion_survives_error_and_crash_at_any_file_call() {
    let dir = tempfile::tempdir().unwrap();
    let [tree, image] = ["tree", "image"].map(|name| dir.path().join(name));
    for old in old_trees(dir.path()) {
        let expected = contents(&data_path(&old).read_only());
        assert!(expected.1.len() > 100 && !old.join("list.0").exists(), "{old:?}");

        copy(&old, &tree);
        let path = data_path(&tree);
        let mut durable = synced(&tree);
        let mut calls = 0;
        let crash = |call: &Call| {
            calls = call.number;
            if call.is_change {
                copy(&tree, &image);
                assert_converts(&image, &expected, &format!("{old:?}, killed at call {calls}"));
            }
            durable.copy(&tree, &image);
            assert_converts(&image, &expected, &format!("{old:?}, without power at call {calls}"));
            if let Some(path) = &call.synced {
                durable.sync(path);
            }
            None
        };
        let Some(outcome) = watch(|| open(&path).map(drop), crash) else { return };
        assert_eq!(outcome, Ok(()));
        assert_converts(&tree, &expected, "without a fault");

        for fails_at in 1..=calls {
            copy(&old, &tree);
            watch(|| open(&path).map(drop), |call| (call.number == fails_at).then_some(libc::EIO));
            assert_converts(&tree, &expected, &format!("{old:?}, after an error at call {fails_at}"));
        }
    }
}

#[test]
fn corrupt_old_list_is_rejected_and_not_converted() {
    let dir = tempfile::tempdir().unwrap();
    let [.., tree] = old_trees(dir.path());
    let number = u64::from_le_bytes(*fs::read(tree.join("current")).unwrap().first_chunk().unwrap());
    for path in [tree.join("current"), tree.join(format!("v{number}"))] {
        let intact = fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut corrupted = intact.clone();
            corrupted[at] ^= 4;
            fs::write(&path, &corrupted).unwrap();
            assert!(open(&data_path(&tree)).is_err(), "byte {at} of {path:?}");
        }
        fs::write(&path, &intact).unwrap();
    }
    assert!(!tree.join("list.0").exists());
}
