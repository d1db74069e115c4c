//! Staging, in which a follower writes a leader's snapshot to SSTables before installing it.

use super::*;

/// Applies three commands to the leader's store, and returns a full snapshot of it.
fn leaders_snapshot(leader: &mut LsmStore) -> Bytes {
    put(leader, 1, "a", "1");
    put(leader, 2, "b", "2");
    saved(leader.flush(&head(2)).unwrap());
    put(leader, 3, "c", "3");
    saved(leader.dump())
}

fn await_removal(path: &Path) {
    let started_at = Instant::now();
    while path.exists() {
        assert!(started_at.elapsed() < Duration::from_secs(20), "{} was not removed", path.display());
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// A follower with its own tree stages a snapshot and installs it. The old tree must remain until the installation is
/// durable, and a restart must find the new one.
#[test]
fn staged_snapshot_installs_without_disk_access_and_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (first, background) = stores(dir.path());
    let mut leader = LsmStore::new(shard(), &first);
    let rows = leaders_snapshot(&mut leader);
    let mut follower = LsmStore::new(shard(), &first);
    put(&mut follower, 1, "z", "gone");
    saved(follower.flush(&head(1)).unwrap());
    let body = staged(follower.stage_in_batches_of(1), &head(3), &rows, 50).unwrap();
    assert_eq!(all_rows(&*follower.view().unwrap()).len(), 1, "staged rows are not visible yet");
    // The restore runs on the core and must not touch the disk. Move the tree away to prove that it does not.
    let tree = dir.path().join("store/t3");
    let away = dir.path().join("away");
    std::fs::rename(&tree, &away).unwrap();
    follower.restore(&body).unwrap();
    std::fs::rename(&away, &tree).unwrap();
    let before = dir.path().join("store/t2");
    assert!(before.exists(), "the WAL still refers to the old tree");
    follower.installed();
    await_removal(&before);
    assert_eq!(all_rows(&*follower.view().unwrap()), all_rows(&*leader.view().unwrap()));
    assert_eq!((follower.state_hash(), follower.newer()), (leader.state_hash(), None));
    assert_eq!(follower.unflushed_bytes(), 0);
    let hash = follower.state_hash();
    drop((leader, follower, first, background));

    let (second, background) = stores(dir.path());
    let mut follower = LsmStore::new(shard(), &second);
    follower.restore(&body).unwrap();
    background.remove_strays();
    assert_eq!((follower.newer().unwrap(), follower.state_hash()), (head(3), hash));
    assert_eq!(all_rows(&*follower.view().unwrap()).len(), 3);
    await_removal(&dir.path().join("store/t1"));
    assert!(tree.exists());
}

#[test]
fn uninstalled_staged_tree_is_removed_after_unstage_destroy_or_crash() {
    let dir = tempfile::tempdir().unwrap();
    let (first, background) = stores(dir.path());
    let rows = leaders_snapshot(&mut LsmStore::new(shard(), &first));
    let mut follower = LsmStore::new(shard(), &first);
    let tree = |number: u64| dir.path().join(format!("store/t{number}"));

    let stage = |follower: &mut LsmStore| {
        staged(follower.stage_in_batches_of(1), &head(3), &rows, 50).unwrap();
    };
    stage(&mut follower);
    assert!(tree(3).exists());
    follower.unstage();
    await_removal(&tree(3));

    // The replica is destroyed while a background thread is still writing the staged tree.
    let mut into_files = follower.stage_in_batches_of(1);
    follower.destroy();
    into_files.take(rows.clone())().unwrap();
    assert!(tree(4).exists());
    drop(into_files);
    await_removal(&tree(4));

    // The process crashes before any snapshot refers to the staged tree.
    let mut follower = LsmStore::new(shard(), &first);
    stage(&mut follower);
    let staged_tree = dir.path().join("store").join("t7");
    assert!(staged_tree.exists());
    std::mem::forget(follower);
    drop((first, background));
    let (_second, background) = stores(dir.path());
    assert!(staged_tree.exists());
    background.remove_strays();
    await_removal(&staged_tree);
}

#[test]
fn staging_rejects_empty_truncated_or_tree_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let rows = leaders_snapshot(&mut LsmStore::new(shard(), &stores));
    let mut follower = LsmStore::new(shard(), &stores);
    let cut = rows.slice(..rows.len() - 1);
    let of_a_tree = Bytes::copy_from_slice(&snapshot_format::encode_tree_reference(1, 1));
    for (number, bytes) in [Bytes::new(), cut, of_a_tree].into_iter().enumerate() {
        let rejected = staged(follower.stage_in_batches_of(1), &head(3), &bytes, 50);
        assert!(rejected.is_err(), "{number}: {rejected:?}");
    }
    staged(follower.stage_in_batches_of(1), &head(3), &rows, 50).unwrap();
}

#[test]
fn staged_snapshot_batches_form_one_run() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let mut leader = LsmStore::new(shard(), &stores);
    for index in 1..200 {
        put(&mut leader, index, &format!("k{index:05}"), &"v".repeat(100));
    }
    let mut follower = LsmStore::new(shard(), &stores);
    let rows = saved(leader.dump());
    let body = staged(follower.stage_in_batches_of(2_000), &head(199), &rows, 500).unwrap();
    follower.restore(&body).unwrap();
    assert_eq!(follower.table_runs(), 1);
    assert_eq!(all_rows(&*follower.view().unwrap()), all_rows(&*leader.view().unwrap()));
}
