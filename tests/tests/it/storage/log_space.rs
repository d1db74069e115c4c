//! Checks that the WAL's size on disk is bounded, even while nothing can be flushed.

use crate::fixture::{GUARD, await_cluster, temp_dir, wal_snapshots};
use floe::{BusyReason, ClusterVersion, Config, Engine, Store, WriteError};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

const SEGMENT_BYTES: u64 = 1 << 20;
const LOG_BYTES_MAX: u64 = 4 * SEGMENT_BYTES;
#[test]
fn full_wal_rejects_writes_until_it_can_be_truncated() {
    let base = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let dir = tempfile::tempdir_in(base).unwrap();
    let mut config = Config::embedded(dir.path().join("node"));
    config.wal.segment_bytes_min = SEGMENT_BYTES;
    config.wal.segment_bytes_max = SEGMENT_BYTES;
    config.wal.bytes_max = LOG_BYTES_MAX;
    config.store = Store::Memory;
    let engine = Engine::open(config).unwrap();
    let client = engine.client().with_timeout(GUARD);
    client.put_blocking("first", "value").unwrap();
    // Put a file in place of the snapshot directory, so that no snapshot can be saved.
    let snapshots = dir.path().join("node/dump");
    fs::write(&snapshots, "in the way").unwrap();
    let put = |at: u32| client.put_blocking(at.to_be_bytes(), vec![1; 16 << 10]);
    let refused = (0..4_000).find_map(|at| put(at).err());
    assert_eq!(refused, Some(WriteError::Busy(BusyReason::LogSpace)));
    assert!(engine.metrics().writes_slowed > 0, "writers are throttled before they are rejected");
    let taken = engine.metrics().wal_disk_bytes;
    // The bound allows for the segments in use, one frame beyond the limit, spare segments, and another core's WAL.
    let most = 4 * LOG_BYTES_MAX + 12 * SEGMENT_BYTES;
    assert!((4 * LOG_BYTES_MAX..=most).contains(&taken), "{taken} bytes of log");
    assert_eq!(client.get_blocking("first").unwrap().as_deref(), Some(&b"value"[..]));
    fs::remove_file(&snapshots).unwrap();
    let until = Instant::now() + GUARD;
    while let Err(error) = put(0) {
        assert!(matches!(error, WriteError::Busy(_)) && Instant::now() < until, "{error}");
        std::thread::sleep(Duration::from_millis(50));
    }
    engine.shutdown();
}

/// Configures a node with one core, a small WAL, and shards that divide the first byte of the keys evenly.
fn small_wal(dir: &Path, shards: u32) -> Config {
    let mut config = Config::embedded(dir);
    config.wal.segment_bytes_min = SEGMENT_BYTES;
    config.wal.segment_bytes_max = SEGMENT_BYTES;
    config.wal.bytes_max = LOG_BYTES_MAX;
    config.shards = shards;
    config.cores = 1;
    config
}

/// Opens a new node, and waits until it may store snapshots in its WAL.
fn open_at_newest_version(config: &Config) -> Engine {
    let engine = Engine::open(config.clone()).unwrap();
    await_cluster(&engine.client(), |status| status.version == ClusterVersion::NEWEST);
    engine
}

/// Overwrites each one-byte key with `len` copies of the round's number, once per round.
fn overwrite(engine: &Engine, keys: &[u8], len: usize, rounds: u8) {
    let client = engine.client().with_timeout(GUARD);
    for round in 1..=rounds {
        let until = Instant::now() + GUARD;
        loop {
            let puts = Vec::from_iter(keys.iter().map(|&key| client.put([key], vec![round; len])));
            let errors = Vec::from_iter(puts.into_iter().filter_map(|put| put.wait().err()));
            if errors.is_empty() {
                break;
            }
            let are_busy = errors.iter().all(|error| matches!(error, WriteError::Busy(_)));
            assert!(are_busy && Instant::now() < until, "{errors:?}");
        }
    }
}

fn assert_rows(engine: &Engine, keys: &[u8], len: usize, round: u8) {
    let client = engine.client().with_timeout(GUARD);
    for &key in keys {
        assert!(client.get_blocking([key]).unwrap().as_deref() == Some(&vec![round; len][..]), "key {key}");
    }
}

fn files_in(dir: &Path, name: &str) -> usize {
    fs::read_dir(dir.join(name)).map_or(0, Iterator::count)
}

#[test]
fn small_shards_keep_snapshots_in_wal_while_idle_and_across_core_changes() {
    let dir = temp_dir();
    let mut config = small_wal(dir.path(), 64);
    let keys = Vec::from_iter((0..64).map(|shard| 4 * shard + 1));
    let engine = open_at_newest_version(&config);
    // Write so much that a WAL that was never truncated would reject writes: first to all shards, then only to one.
    overwrite(&engine, &keys, 2 << 10, 160);
    assert_eq!(files_in(dir.path(), "store"), 0, "trees were made");
    overwrite(&engine, &[2], 100 << 10, 200);
    engine.shutdown();
    assert!(files_in(dir.path(), "store") <= 1, "only the busy shard may have flushed");
    assert!(files_in(dir.path(), "dump") <= 2, "only the meta shard and the busy shard may have a file");
    assert!(wal_snapshots(dir.path()).len() >= 63);

    config.wal.bytes_max = 3 * LOG_BYTES_MAX;
    for cores in [3, 2, 2] {
        let engine = Engine::open(Config { cores, ..config.clone() }).unwrap();
        assert_rows(&engine, &keys, 2 << 10, 160);
        assert_rows(&engine, &[2], 100 << 10, 200);
        engine.shutdown();
    }
}

#[test]
fn snapshots_that_would_fill_the_wal_are_saved_as_files() {
    // A quarter of the WAL has room for about 16 of the 64 snapshots. Those that are saved together all see the same
    // free space, so they can overshoot it, and then all go into files in the next lap. A run may end at that moment.
    let has_both_kinds = || {
        let dir = temp_dir();
        let config = small_wal(dir.path(), 64);
        let keys = Vec::from_iter((0..64).map(|shard| 4 * shard + 1));
        let engine = open_at_newest_version(&config);
        overwrite(&engine, &keys, 60 << 10, 8);
        engine.shutdown();
        let in_wal = wal_snapshots(dir.path()).len();
        let in_files = files_in(dir.path(), "dump");
        assert!(in_files >= 16, "{in_wal} snapshots in the WAL, {in_files} in files");
        assert_rows(&Engine::open(config).unwrap(), &keys, 60 << 10, 8);
        in_wal > 0
    };
    assert!((0..8).any(|_| has_both_kinds()), "no run left a snapshot in the WAL");
}

#[test]
fn wal_stays_well_below_limit_under_overwrites() {
    let dir = temp_dir();
    let mut config = small_wal(dir.path(), 1);
    config.wal.bytes_max = 30 * SEGMENT_BYTES;
    let engine = Engine::open(config.clone()).unwrap();
    overwrite(&engine, &[1], 50 << 10, 200);
    // The core reconsiders the size of its WAL every five seconds.
    std::thread::sleep(Duration::from_secs(6));
    overwrite(&engine, &[1], 50 << 10, 250);
    // Segments are freed only once a snapshot is saved, which a busy disk delays. The small writes keep the WAL from
    // shrinking just because it is idle.
    let until = Instant::now() + GUARD;
    while engine.metrics().wal_disk_bytes >= 16 * SEGMENT_BYTES && Instant::now() < until {
        overwrite(&engine, &[2], 1, 1);
        std::thread::sleep(Duration::from_millis(200));
    }
    // This WAL is too small to be trimmed at the shutdown.
    engine.shutdown();
    let replayed = Engine::open(config).unwrap().start_report().bytes;
    assert!(replayed < 16 * SEGMENT_BYTES, "{replayed} of the 25 MB that were written are left");
}

#[test]
fn clean_shutdown_leaves_almost_no_wal_to_replay() {
    const ROUNDS: u8 = 200;
    for store in [Store::default(), Store::Memory] {
        let dir = temp_dir();
        let mut config = Config::embedded(dir.path());
        config.cores = 1;
        config.shards = 8;
        config.store = store;
        let engine = Engine::open(config.clone()).unwrap();
        let client = engine.client().with_timeout(GUARD);
        for round in 1..=ROUNDS {
            for put in Vec::from_iter((0..=u8::MAX).map(|key| client.put([key], vec![round; 1 << 10]))) {
                put.wait().unwrap();
            }
        }
        assert!(engine.metrics().wal_disk_bytes > 50 << 20);
        engine.shutdown();

        let streams = fs::read_dir(dir.path().join("wal")).unwrap();
        let segments = streams.flat_map(|stream| fs::read_dir(stream.unwrap().path()).unwrap());
        let bytes: u64 = segments.map(|segment| segment.unwrap().metadata().unwrap().len()).sum();
        assert!(bytes <= 6 * config.wal.segment_bytes_min, "{bytes} bytes of WAL remain");

        let engine = Engine::open(config).unwrap();
        let client = engine.client().with_timeout(GUARD);
        for key in 0..=u8::MAX {
            assert_eq!(client.get_blocking([key]).unwrap().as_deref(), Some(&[ROUNDS; 1 << 10][..]));
        }
        engine.shutdown();
    }
}
