//! Tests a work queue, in which rows are appended at the end and deleted from the front. Its cost must depend on the
//! rows that remain, not on the deleted ones.

use crate::fixture::{GUARD, address, temp_dir};
use floe::{Client, Config, Consistency, Engine, Member, NodeId, ScanOptions, WriteBatch};
use std::path::Path;
use std::time::{Duration, Instant};

const ROWS: u32 = 20_000;
const LEFT: u32 = 10;
const VALUE_BYTES: usize = 400;

fn key(row: u32) -> String {
    format!("job/{row:08}")
}

/// Returns the total size of the files below a directory, ignoring any that are deleted concurrently.
fn bytes_below(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_below(&entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    });
    sizes.sum()
}

/// Returns an incompressible value.
fn value(row: u32) -> Vec<u8> {
    let mut random = u64::from(row) + 1;
    let next = || {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random as u8
    };
    std::iter::repeat_with(next).take(VALUE_BYTES).collect()
}

fn write(client: &Client, change: impl Fn(&mut WriteBatch, u32), rows: std::ops::Range<u32>) {
    for from in rows.clone().step_by(500) {
        let mut batch = WriteBatch::new();
        for row in from..(from + 500).min(rows.end) {
            change(&mut batch, row);
        }
        while let Err(error) = client.write_blocking(&batch) {
            assert!(error.is_surely_not_done(), "{error}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

#[test]
fn space_of_deleted_rows_is_reclaimed_without_further_writes() {
    let dir = temp_dir();
    let address = address();
    let members = vec![Member { node: NodeId(1), address: address.clone() }];
    let mut config = Config::member(dir.path().join("node"), NodeId(1), members);
    config.cores = 1;
    config.flush_log_bytes = 1 << 20;
    let engine = Engine::open(config).unwrap();
    let embedded = engine.client().with_timeout(GUARD);
    let remote = Client::connect(&[&address]).unwrap();
    let put = |batch: &mut WriteBatch, row| {
        batch.put(key(row), value(row));
    };
    let delete = |batch: &mut WriteBatch, row| {
        batch.delete(key(row));
    };
    write(&embedded, put, 0..ROWS);
    let tables = dir.path().join("node/store");
    let until = Instant::now() + GUARD;
    while bytes_below(&tables) < 1 << 20 {
        assert!(Instant::now() < until, "nothing was flushed");
        std::thread::sleep(Duration::from_millis(10));
    }
    write(&embedded, delete, 0..ROWS - LEFT);
    // The three clients read on this thread, on the core, and over a connection.
    let by_core = embedded.with_consistency(Consistency::LinearizableLocal);
    for client in [&embedded, &by_core, &remote] {
        let rows = client.scan_blocking(ScanOptions::prefix("job/")).unwrap();
        assert_eq!((rows.len() as u32, &rows[0].key[..]), (LEFT, key(ROWS - LEFT).as_bytes()));
        let last = client.scan_blocking(ScanOptions::prefix("job/").reverse().limit(1)).unwrap();
        assert_eq!(last[0].key, key(ROWS - 1));
    }
    let until = Instant::now() + GUARD;
    while bytes_below(&tables) > 100 << 10 {
        assert!(Instant::now() < until, "{} bytes of tables for {LEFT} rows", bytes_below(&tables));
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(embedded.scan_blocking(ScanOptions::prefix("job/")).unwrap().len() as u32, LEFT);
    engine.shutdown();
}
