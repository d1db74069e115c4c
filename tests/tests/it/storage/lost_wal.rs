//! Tests that a node refuses to start after losing its WAL's segments, and that it deletes nothing in the attempt.

use crate::fixture::{GUARD, await_that, copy_dir, eventually, holds, side_by_side, temp_dir};
use floe::{Engine, OpenError};
use floe_core::boot_record::BootRecord;
use std::fs;
use std::path::{Path, PathBuf};

/// Opens a node with two cores and one shard. Without leases, a core without shards has nothing to write.
fn open(dir: &Path) -> Result<Engine, OpenError> {
    Engine::builder(dir).set("cores", "2").set("leases", "false").set("flush_log_bytes", "64 KiB").open()
}

fn boot_record(dir: &Path) -> BootRecord {
    BootRecord::decode(&fs::read(dir.join("node.floe")).unwrap()).unwrap()
}

/// Creates a node with an SSTable.
fn write_row(dir: &Path) {
    let engine = open(dir).unwrap();
    let client = engine.client().with_timeout(GUARD);
    client.put_blocking("key", "value").unwrap();
    // A small memtable would be saved in the WAL.
    for row in 0..4 {
        client.put_blocking(format!("filler/{row}"), vec![0; 1 << 19]).unwrap();
    }
    client.admin().compact_blocking(.., |_| {}).unwrap();
    await_that("a tree", || files_in(&dir.join("store")).iter().any(|path| path.is_dir()));
    eventually(|| holds(boot_record(dir), |record| record.settled));
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn assert_is_refused(dir: &Path, case: &str) {
    // The second start shows that the first one has not left a new log behind.
    for _ in 0..2 {
        let error = open(dir).expect_err(case).to_string();
        assert!(error.contains("wal/0000000") && error.contains("stay down"), "{case}: {error}");
    }
}

fn assert_has_row(dir: &Path) {
    let engine = open(dir).unwrap();
    assert_eq!(engine.client().with_timeout(GUARD).get_blocking("key"), Ok(Some("value".into())));
}

#[test]
fn node_with_lost_wal_stream_refuses_to_start_until_it_is_restored() {
    const HEADER_BYTES: usize = 8 << 10;
    type Loss = fn(&Path);
    let losses: [(&str, Loss); 4] = [
        ("removed", |file| fs::remove_file(file).unwrap()),
        ("truncated", |file| fs::write(file, "").unwrap()),
        ("only spares are left", |file| {
            if fs::read(file).unwrap().iter().skip(HEADER_BYTES).any(|byte| *byte != 0) {
                fs::remove_file(file).unwrap();
            }
        }),
        ("only the headers are left", |file| {
            let mut bytes = fs::read(file).unwrap();
            for byte in bytes.iter_mut().skip(HEADER_BYTES) {
                *byte = 0;
            }
            fs::write(file, bytes).unwrap();
        }),
    ];
    let original = temp_dir();
    write_row(original.path());
    side_by_side(["wal/00000001", "wal/00000002"], |stream| {
        for (case, lose) in losses {
            let dir = temp_dir();
            copy_dir(original.path(), dir.path());
            for file in files_in(&dir.path().join(stream)).iter() {
                lose(file);
            }
            assert!(!floe::offline::survey_directory(dir.path()).unwrap().is_sound(), "{stream}: {case}");
            assert_is_refused(dir.path(), case);
            copy_dir(&original.path().join(stream), &dir.path().join(stream));
            assert_has_row(dir.path());
        }
    });
}

/// The boot record may be outdated, for example because the disk was full when the node settled.
#[test]
fn lost_wal_is_detected_from_sstables_despite_outdated_boot_record() {
    let dir = temp_dir();
    let aside = temp_dir();
    write_row(dir.path());
    let unsettled = BootRecord { settled: false, ..boot_record(dir.path()) };
    fs::write(dir.path().join("node.floe"), unsettled.encode()).unwrap();
    fs::rename(dir.path().join("wal"), aside.path().join("wal")).unwrap();
    assert_is_refused(dir.path(), "the WAL is gone");
    copy_dir(&aside.path().join("wal"), &dir.path().join("wal"));
    assert_has_row(dir.path());
}
