//! Tests snapshots and backups of a cluster whose list of shards does not fit in a frame.

use super::{all_rows, pairs};
use crate::api::clients;
use crate::fixture::{GUARD, await_that, start_cluster, temp_dir};
use floe::backup::{self, Options};
use floe::{Bytes, Client, KeyRange, ScanOptions};

/// With boundaries of 16 KiB, the ranges of this many shards have 25 MiB.
const SHARDS: u16 = 800;

fn boundary(number: u16) -> Vec<u8> {
    let mut key = vec![b'k'; 16 << 10];
    key[..2].copy_from_slice(&number.to_be_bytes());
    key
}

fn ranges(client: &Client) -> Vec<KeyRange> {
    client.admin().shards().into_iter().map(|(_, range)| range).collect()
}

#[test]
#[ignore = "the splits take minutes: cargo test --workspace --test it long_shard_lists:: -- --ignored"]
fn cluster_with_more_ranges_than_fit_in_a_frame_has_snapshots_and_backups() {
    let [source, target] = [(); 2].map(|()| start_cluster(1, |builder| builder.set("shards", 1)));
    let remote = source.connect().unwrap().with_timeout(GUARD);
    // Only a few such boundaries may be pending at once.
    for keys in Vec::from_iter((1..SHARDS).map(boundary)).chunks(8) {
        remote.admin().split_all_blocking(keys).unwrap();
    }
    let rows =
        Vec::from_iter((0..SHARDS).step_by(47).map(|at| (boundary(at).into(), Bytes::from(at.to_string()))));
    for (key, value) in &rows {
        remote.put_blocking(key, value).unwrap();
    }

    for client in clients(&source).map(|client| client.with_timeout(GUARD)) {
        // The gap divides a shard, which therefore belongs to both ranges.
        let below = KeyRange { start: Bytes::new(), end: "\x01\x01x".into() };
        let above = KeyRange { start: "\x01\x01y".into(), end: Bytes::new() };
        let snapshot = client.snapshot_blocking(&[below.clone(), above.clone()]).unwrap();
        client.put_blocking([0xFF], "later").unwrap();
        let scan =
            |range: KeyRange| snapshot.scan_blocking(ScanOptions::range(range.start, range.end)).unwrap();
        assert!(pairs([scan(below), scan(above)].concat()) == rows);
        client.delete_blocking([0xFF]).unwrap();
    }
    await_that("the snapshots are released", || source.engine(1).metrics().snapshots_held == 0);

    let dir = temp_dir();
    let saved = backup::create(&remote, &dir, &Options::default(), |_| {}).unwrap();
    assert_eq!((saved.files, saved.rows), (SHARDS.into(), rows.len() as u64));
    let restored = target.connect().unwrap().with_timeout(GUARD);
    backup::restore(&restored, &dir, &Options::default(), |_| {}).unwrap();
    assert!(all_rows(&restored) == rows);
    assert!(ranges(&restored) == ranges(&remote));
}
