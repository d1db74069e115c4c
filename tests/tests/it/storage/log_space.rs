//! Checks that the WAL's size on disk is bounded, even while nothing can be flushed.

use crate::fixture::{GUARD, temp_dir};
use floe::{BusyReason, Config, Engine, Store, WriteError};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

const SEGMENT_BYTES: u64 = 1 << 20;
const LOG_BYTES_MAX: u64 = 4 * SEGMENT_BYTES;
#[test]
fn a_log_that_can_not_be_cut_refuses_writes_and_takes_them_again_once_it_can() {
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

#[test]
fn many_shards_with_few_rows_let_the_log_go_without_a_table_and_come_back() {
    const SHARDS: u8 = 64;
    let dir = temp_dir();
    let mut config = Config::embedded(dir.path());
    config.wal.segment_bytes_min = SEGMENT_BYTES;
    config.wal.segment_bytes_max = SEGMENT_BYTES;
    config.wal.bytes_max = LOG_BYTES_MAX;
    config.shards = u32::from(SHARDS);
    let engine = Engine::open(config.clone()).unwrap();
    let client = engine.client().with_timeout(GUARD);
    let value = |round: u8| vec![round; 2 << 10];
    // Write so much that a WAL that was never truncated would reject writes.
    for round in 0..160 {
        let until = Instant::now() + GUARD;
        loop {
            let puts = Vec::from_iter((0..SHARDS).map(|shard| client.put([4 * shard + 1], value(round))));
            let errors = Vec::from_iter(puts.into_iter().filter_map(|put| put.wait().err()));
            if errors.is_empty() {
                break;
            }
            let are_busy = errors.iter().all(|error| matches!(error, WriteError::Busy(_)));
            assert!(are_busy && Instant::now() < until, "{errors:?}");
        }
    }
    engine.shutdown();
    assert_eq!(fs::read_dir(dir.path().join("store")).unwrap().count(), 0, "trees were made");
    assert!(fs::read_dir(dir.path().join("dump")).unwrap().count() >= usize::from(SHARDS));
    let engine = Engine::open(config).unwrap();
    let client = engine.client().with_timeout(GUARD);
    for shard in 0..SHARDS {
        assert_eq!(client.get_blocking([4 * shard + 1]).unwrap().as_deref(), Some(&value(159)[..]));
    }
    engine.shutdown();
}

#[test]
fn a_clean_shutdown_leaves_almost_no_wal_to_replay() {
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
