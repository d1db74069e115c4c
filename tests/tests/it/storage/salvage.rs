//! `floe salvage` changes only what it is asked to, and gets a node started in spite of a corrupt snapshot in its WAL.

use crate::fixture::{GUARD, await_cluster, eventually, floe, holds, small, temp_dir, wal_snapshots};
use floe::testing::Cluster;
use floe::{ClusterVersion, Config, Engine, ShardId};
use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

fn salvage(dir: &Path, options: &[&str]) -> (Option<i32>, String) {
    let output = floe().arg("salvage").arg(dir).args(options).output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Returns all paths below `dir`, each with its contents if it is a file.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path()) {
        all.extend(contents(&path));
        all.insert(path.clone(), fs::read(path).unwrap_or_default());
    }
    all
}

fn flip_bit(path: &Path, offset: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Leaves a stopped node with a corrupt SSTable, whose path it returns.
fn with_corrupt_table(dir: &Path) -> PathBuf {
    let config = Config { flush_log_bytes: 256 << 10, ..small(Config::embedded(dir)) };
    let engine = Engine::open(config).unwrap();
    await_cluster(&engine.client(), |status| status.version == ClusterVersion::NEWEST);
    for row in 0..40_u8 {
        engine.client().put_blocking([row], vec![row; 10_000]).unwrap();
    }
    eventually(|| holds(engine.metrics().store_disk_bytes, |bytes| *bytes > 0));
    engine.shutdown();
    let is_table = |path: &PathBuf| path.parent().unwrap().ends_with("tables");
    let table = contents(dir).into_keys().find(is_table).unwrap();
    flip_bit(&table, 100);
    table
}

#[test]
fn salvage_without_drop_changes_no_file() {
    let dir = temp_dir();
    let table = with_corrupt_table(dir.path());
    // A start would move the first aside, delete the second, and rewrite the third.
    fs::copy(&table, table.with_extension("copy")).unwrap();
    fs::copy(&table, table.with_file_name("999")).unwrap();
    flip_bit(&table.parent().unwrap().with_file_name("list.1"), 20);
    let before = contents(dir.path());
    let (status, output) = salvage(dir.path(), &[]);
    assert!(status == Some(1) && output.contains("--drop 1"), "{output}");
    assert!(contents(dir.path()) == before);
}

#[test]
fn salvage_as_root_preserves_file_ownership() {
    const NOBODY: u32 = 65534;
    let dir = temp_dir();
    with_corrupt_table(dir.path());
    let mut paths = contents(dir.path()).into_keys().chain([dir.path().into()]);
    if let Err(error) = paths.try_for_each(|path| chown(path, Some(NOBODY), Some(NOBODY))) {
        assert!(std::env::var("CI").as_deref() != Ok("true"), "CI must be able to change owners: {error}");
        _ = writeln!(std::io::stderr(), "skipped: changing a file's owner needs root");
        return;
    }
    let (status, output) = salvage(dir.path(), &["--drop", "1"]);
    assert!(status == Some(0) && output.contains("rewritten"), "{output}");
    for path in contents(dir.path()).into_keys() {
        assert_eq!(fs::metadata(&path).unwrap().uid(), NOBODY, "{path:?}");
    }
}

/// Splits a cluster into shard 1 and a new one, whose first snapshot is in the WAL. Then stops node 1, and corrupts
/// that snapshot. Returns the new shard.
fn with_corrupt_wal_snapshot(cluster: &mut Cluster) -> String {
    let client = cluster.client(1).with_timeout(GUARD);
    client.put_blocking("z", "lost").unwrap();
    client.admin().split_blocking("m").unwrap();
    let dir = cluster.dir(1);
    let shard =
        eventually(|| wal_snapshots(&dir).into_iter().find(|shard| *shard > ShardId(1)).ok_or("no snapshot"));
    client.put_blocking("a", "kept").unwrap();
    cluster.stop(1);

    let snapshot = &floe::offline::survey_directory(&dir).unwrap().streams[0].snapshots[&shard];
    // Freed segments may hold earlier copies.
    for (path, bytes) in contents(&dir.join("wal")) {
        // The parity of a small frame is a copy of its only other block, and would make up for one flip.
        let copies = bytes.windows(snapshot.len()).enumerate().filter(|(_, window)| window == snapshot);
        for (offset, _) in copies {
            flip_bit(&path, offset + snapshot.len() / 2);
        }
    }
    assert!(cluster.restart(1).is_err());
    shard.0.to_string()
}

#[test]
fn salvage_of_corrupt_wal_snapshot_loses_only_that_shard() {
    let mut cluster = Cluster::start_with(1, |_, builder| builder.set("shards", 1).set("cores", 1)).unwrap();
    let shard = with_corrupt_wal_snapshot(&mut cluster);
    let before = contents(&cluster.dir(1));
    let (status, output) = salvage(&cluster.dir(1), &[]);
    assert!(status == Some(1) && output.contains(&format!("--drop {shard}")), "{output}");
    assert!(contents(&cluster.dir(1)) == before);

    let (status, output) = salvage(&cluster.dir(1), &["--drop", &shard]);
    assert!(status == Some(0) && output.contains("rows are lost"), "{output}");
    for _ in 0..2 {
        cluster.restart(1).unwrap();
        let client = cluster.client(1);
        assert_eq!(client.get_blocking("a").unwrap().unwrap(), "kept");
        client.put_blocking("b", "new").unwrap();
        assert!(client.with_timeout(GUARD / 30).get_blocking("z").is_err());
    }
}

/// Leaves a stopped node whose last write is in its WAL, and returns that segment and the value's offset.
fn with_last_write(dir: &Path) -> (PathBuf, usize) {
    let engine = Engine::builder(dir).open().unwrap();
    engine.client().put_blocking("balance", "old").unwrap();
    engine.client().put_blocking("balance", "acknowledged").unwrap();
    engine.shutdown();
    let find = |(path, bytes): (_, Vec<u8>)| {
        Some((path, bytes.windows(12).position(|text| text == b"acknowledged")?))
    };
    contents(&dir.join("wal")).into_iter().find_map(find).unwrap()
}

fn balance(dir: &Path) -> bytes::Bytes {
    Engine::builder(dir).open().unwrap().client().get_blocking("balance").unwrap().unwrap()
}

#[test]
fn flipped_bit_in_the_wal_needs_no_salvage() {
    let dir = temp_dir();
    let (segment, offset) = with_last_write(dir.path());
    flip_bit(&segment, offset);
    assert!(floe::offline::survey_directory(dir.path()).unwrap().is_sound());
    assert_eq!(balance(dir.path()), "acknowledged");
}

#[test]
fn node_whose_wal_has_lost_its_end_starts_only_after_a_salvage() {
    let dir = temp_dir();
    let (segment, offset) = with_last_write(dir.path());
    assert_eq!(salvage(dir.path(), &["--truncate-wal"]), (Some(0), "the WAL is complete\n".into()));
    let mut bytes = fs::read(&segment).unwrap();
    bytes[offset - offset % 4096..].fill(0);
    fs::write(segment, bytes).unwrap();

    assert!(!floe::offline::survey_directory(dir.path()).unwrap().is_sound());
    for _ in 0..2 {
        let error = Engine::builder(dir.path()).open().unwrap_err().to_string();
        assert!(error.contains("has lost its end") && error.contains("--truncate-wal"), "{error}");
    }
    assert_eq!(salvage(dir.path(), &["--truncate-wal"]).0, Some(0));
    assert_eq!(balance(dir.path()), "old");
}

#[test]
fn salvage_keeps_corrupt_wal_snapshot_of_replicated_shard() {
    let mut cluster = Cluster::start_with(3, |_, builder| builder.set("shards", 1).set("cores", 1)).unwrap();
    let shard = with_corrupt_wal_snapshot(&mut cluster);
    let (status, output) = salvage(&cluster.dir(1), &["--drop", &shard]);
    assert!(status == Some(2) && output.contains("has other replicas"), "{output}");
}
