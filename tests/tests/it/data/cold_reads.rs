//! Checks that a future never waits for the disk on the thread that polls it, using the kernel's per-thread I/O
//! counters.

use crate::fixture::{GUARD, block_on, temp_dir};
use floe::{Client, Engine, ScanOptions, WriteBatch};
use std::fs::{self, File};
use std::path::Path;
use std::thread::{self};
use std::time::Duration;

const ROWS: u32 = 20_000;

fn key(row: u32) -> String {
    format!("row/{row:08}")
}

fn value(row: u32) -> String {
    key(row).repeat(30)
}

/// Drops all files below a directory from the page cache.
fn evict(path: &Path) {
    if let Ok(entries) = fs::read_dir(path) {
        for entry in entries.flatten() {
            evict(&entry.path());
        }
    } else if let Ok(file) = File::open(path) {
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    }
}

/// Returns the number of bytes that this thread has caused to be read from the disk.
fn read_bytes() -> u64 {
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
}

fn load(client: &Client) {
    for from in (0..ROWS).step_by(500) {
        let mut batch = WriteBatch::new();
        for row in from..from + 500 {
            batch.put(key(row), value(row));
        }
        while let Err(error) = client.write_blocking(&batch) {
            assert!(error.is_surely_not_done(), "{error}");
            thread::sleep(Duration::from_millis(10));
        }
    }
}

#[test]
fn async_reads_do_no_disk_io_on_polling_thread() {
    // This is in the build directory, because the system's temporary directory may not be on a disk.
    let dir = temp_dir();
    // The high threshold keeps compactions from reading or writing SSTables during the test.
    let open = || {
        let builder = Engine::builder(dir.path()).set("cores", 1).set("store.compact_after_tables", 16);
        builder
            .set("store.cache_bytes", "1MiB")
            .configure(|config| config.flush_log_bytes = 1 << 20)
            .open()
            .unwrap()
    };
    load(&open().client().with_timeout(GUARD));
    let engine = open();
    let client = engine.client().with_timeout(GUARD);

    let rows = || (0..ROWS).step_by(40);
    let values = || Vec::from_iter(rows().map(|row| Some(value(row).into())));
    let cold = |read: &dyn Fn()| {
        // A first, unmeasured pass gets the shard's view published and the test binary's own code paged in.
        evict(&dir.path().join("store"));
        read();
        client.scan_blocking(ScanOptions::default()).unwrap();
        evict(&dir.path().join("store"));
        // For half a millisecond after a streak of page cache hits, a node expects another hit. Wait until that ends.
        thread::sleep(Duration::from_millis(1));
        let before = read_bytes();
        read();
        read_bytes() - before
    };
    let blocking = cold(&|| {
        for row in rows() {
            assert!(client.get_blocking(key(row)).unwrap().is_some());
        }
    });
    assert!(blocking > 0, "the rows are on the disk");

    let gets = cold(&|| {
        let gets = Vec::from_iter(rows().map(|row| client.get(key(row))));
        assert_eq!(Vec::from_iter(gets.into_iter().map(|get| block_on(get).unwrap())), values());
    });
    let get_many = cold(&|| assert_eq!(block_on(client.get_many(rows().map(key))).unwrap(), values()));
    let scans = [ScanOptions::default(), ScanOptions::default().reverse()].map(|options| {
        cold(&|| {
            let mut found = block_on(client.scan(options.clone())).unwrap();
            if options.reverse {
                found.reverse();
            }
            assert!(
                found.iter().map(|row| &row.value.value[..]).eq((0..ROWS).map(|row| value(row).into_bytes()))
            );
        })
    });
    assert_eq!((gets, get_many, scans), (0, 0, [0, 0]), "bytes that the polling thread has read");
}
