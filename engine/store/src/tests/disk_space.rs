//! Removing a tree frees its disk space, because none of its files stays open.

use super::*;

/// Returns the files under `dir` that this process has open, including deleted ones.
fn open_below(dir: &Path) -> Vec<std::path::PathBuf> {
    let targets = std::fs::read_dir("/proc/self/fd").unwrap().flatten().map(|fd| fd.path().read_link());
    targets.flatten().filter(|file| file.starts_with(dir)).collect()
}

/// Returns a store with two SSTables of one row each, both of which are open for reading. `tree` is its directory,
/// which must be that of the node's first tree.
fn with_open_tables(stores: &Arc<Stores>, tree: &Path) -> LsmStore {
    let mut store = LsmStore::new(shard(), stores);
    for (index, key) in [(1, "a"), (2, "b")] {
        put(&mut store, index, key, "old");
        saved(store.flush(&head(index)).unwrap());
        store.flush_ended();
    }
    assert_eq!(all_rows(&*store.view().unwrap()).len(), 2);
    assert_eq!(open_below(tree).len(), 2);
    store
}

/// Opens stores without background threads, and returns them with the path of the first tree. No other thread holds a
/// tree, and whatever those threads would have dropped is dropped immediately.
fn stores_without_threads(dir: &Path) -> (Arc<Stores>, std::path::PathBuf) {
    (stores(dir).0, dir.canonicalize().unwrap().join("store/t1"))
}

#[test]
fn destroyed_store_keeps_files_open_only_while_view_exists() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, tree) = stores_without_threads(dir.path());
    let mut store = with_open_tables(&stores, &tree);
    let view = store.view().unwrap();
    put(&mut store, 3, "c", "new");
    saved(store.flush(&head(3)).unwrap());
    assert_eq!(all_rows(&*store.view().unwrap()).len(), 3);
    store.destroy();
    assert_eq!(open_below(&tree).len(), 2, "only the view's files stay open");
    drop(view);
    assert_eq!(open_below(&tree), [""; 0].map(Path::new));
}

#[test]
fn tree_replaced_by_snapshot_keeps_no_file_open() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, tree) = stores_without_threads(dir.path());
    let mut store = with_open_tables(&stores, &tree);
    let rows = saved(store.dump());
    let staging = store.stage_in_batches_of(1);
    store.restore(&staged(staging, &head(2), &rows, 50).unwrap()).unwrap();
    store.installed();
    assert_eq!(all_rows(&*store.view().unwrap()).len(), 2);
    assert_eq!(open_below(&tree), [""; 0].map(Path::new));
}

#[test]
fn unflushed_split_child_releases_parent_tree_when_it_installs_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, tree) = stores_without_threads(dir.path());
    let mut parent = with_open_tables(&stores, &tree);
    let mut child = parent.split(shard(), &KeyRange::all()).unwrap();
    let mut stage = child.stage();
    let rows = saved(parent.dump());
    stage.take(rows)().unwrap();
    let Ok(JobDone::Staged(body)) = stage.finish(&head(2))() else { panic!("the snapshot was not staged") };
    child.restore(&body).unwrap();
    parent.destroy();
    assert_eq!(open_below(&tree), [""; 0].map(Path::new));
}
