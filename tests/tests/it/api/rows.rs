//! Tests scans whose bounds are given as Rust ranges.

use super::{clients, fill, fill_numbered, numbered};
use crate::fixture::{block_on, start_cluster};
use floe::{Bytes, KEY_BYTES_MAX, KeyRange, ReadError, Row, Scan, ScanOptions};
use std::assert_matches;
use std::collections::BTreeSet;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::RangeBounds;

fn keys(scan: Scan) -> Vec<Bytes> {
    scan.into_iter().map(|row| row.unwrap().key).collect()
}

fn streamed<T: Send>(scan: Scan<T>) -> Vec<Result<T, ReadError>> {
    block_on(async {
        let mut stream = scan.stream();
        let mut items = Vec::new();
        while let Some(item) = stream.next().await {
            items.push(item);
        }
        assert!(stream.next().await.is_none(), "a stream that has ended must yield nothing more");
        items
    })
}

#[test]
fn scan_range_matches_rust_range_semantics_for_all_bounds() {
    let cluster = start_cluster(1, |node| node.boundaries(["b", "c"]));
    let longest = vec![b'b'; KEY_BYTES_MAX];
    let highest = vec![0xFF; KEY_BYTES_MAX];
    let stored = BTreeSet::from([&b"\0"[..], b"a", b"b", b"b\0", &longest, b"c", &highest]);
    fill(&cluster.client(1), &stored);
    let too_long = vec![b'b'; KEY_BYTES_MAX + 9];
    let too_high = vec![0xFF; KEY_BYTES_MAX + 1];
    let edges = stored.iter().copied().chain([&b""[..], &too_long, &too_high]);
    let bounds: Vec<Bound<&[u8]>> =
        edges.flat_map(|key| [Included(key), Excluded(key)]).chain([Unbounded]).collect();
    for client in clients(&cluster) {
        for (at, range) in
            bounds.iter().flat_map(|&start| bounds.iter().map(move |&end| (start, end))).enumerate()
        {
            let is_inside = |key: &&[u8]| RangeBounds::<&[u8]>::contains(&range, key);
            let mut expected = Vec::from_iter(stored.iter().copied().filter(is_inside));
            // With minimal pages, the longest keys also become page boundaries.
            let scan = client.scan_range(range).page_bytes(0);
            assert!(keys(scan.clone()) == expected, "pair {at}");
            expected.reverse();
            assert!(keys(scan.reverse()) == expected, "pair {at}, reversed");
        }
    }
}

#[test]
fn scan_accepts_range_syntax_prefixes_and_limits() {
    let cluster = start_cluster(1, |node| node.boundaries(["b/2"]));
    fill(&cluster.client(1), ["a", "b/1", "b/2", "b0", "c"]);
    for client in clients(&cluster) {
        assert_eq!(keys(client.scan_range("b/1".."b0")), ["b/1", "b/2"]);
        assert_eq!(keys(client.scan_range(b"b/2"..=b"b0\0")), ["b/2", "b0"]);
        assert_eq!(keys(client.scan_range(String::from("b0")..)), ["b0", "c"]);
        assert_eq!(keys(client.scan_range(.."b/1")), ["a"]);
        assert_eq!(keys(client.scan_range(..=Bytes::from("b/1"))), ["a", "b/1"]);
        assert_eq!(keys(client.scan_range(KeyRange::all())).len(), 5);
        assert_eq!(keys(client.scan_prefix("b/")), ["b/1", "b/2"]);
        assert_eq!(keys(client.scan_prefix("")).len(), 5);
        assert_eq!(keys(client.scan_range(..).limit(3)), ["a", "b/1", "b/2"]);
        assert_eq!(keys(client.scan_range(..).reverse().limit(2)), ["c", "b0"]);
        assert_eq!(keys(client.scan_range(..).limit(usize::MAX).page_bytes(usize::MAX)).len(), 5);
        for empty in [client.scan_range(..).limit(0), client.scan_range("a"..""), client.scan_range("c".."a")]
        {
            assert!(keys(empty.clone()).is_empty() && streamed(empty).is_empty());
        }
        let shown = format!("{:?}", client.pages(ScanOptions::prefix("b/")));
        assert!(shown.starts_with("Pages {") && shown.contains("b0"), "{shown}");
    }
}

#[test]
fn scan_iterator_and_stream_yield_all_rows_across_pages() {
    const ROWS: usize = 50_000;
    let cluster = start_cluster(1, |node| node.boundaries([numbered(7000), numbered(30_000)]));
    fill_numbered(&cluster.client(1), ROWS);
    let expected = Vec::from_iter((0..ROWS).map(numbered));
    for client in clients(&cluster) {
        let scan = client.scan_range(..).page_bytes(8 << 10);
        let rows: Vec<Row> = scan.clone().into_iter().collect::<Result<_, _>>().unwrap();
        assert!(
            rows.iter().map(|row| &row.key).eq(&expected)
                && rows.iter().all(|row| row.value.value == row.key)
        );
        assert!(streamed(scan.clone()).into_iter().map(Result::unwrap).eq(rows));
        let last = streamed(scan.keys_only().reverse().limit(25_000)).into_iter().map(Result::unwrap);
        assert!(last.eq(expected.iter().rev().take(25_000).cloned()));
    }
}

#[test]
fn paged_scan_reads_one_view_and_ends_after_an_error() {
    let mut cluster = start_cluster(1, |node| node);
    let [embedded, remote] = clients(&cluster);
    for client in [&embedded, &remote] {
        fill_numbered(client, 1000);
        let mut rows = client.scan_range(..).page_bytes(256).into_iter();
        rows.next().unwrap().unwrap();
        client.delete_range_blocking(..).unwrap();
        assert_eq!(rows.map(Result::unwrap).count(), 999);
    }
    fill_numbered(&embedded, 1000);
    let mut rows = remote.scan_range(..).page_bytes(1200).into_iter();
    rows.next().unwrap().unwrap();
    cluster.restart(1).unwrap();
    let rest = Vec::from_iter(rows);
    assert!((60..100).contains(&rest.len()), "a page has up to 100 rows of 12 bytes, not {}", rest.len());
    assert_eq!(rest.last(), Some(&Err(ReadError::SnapshotGone)));
    assert_matches!(streamed(embedded.scan_range(..))[..], [Err(ReadError::Stopped)]);
}

#[test]
fn keys_only_scan_sends_no_values_between_nodes() {
    const VALUE_BYTES: u64 = 100 << 10;
    for store in ["lsm", "memory"] {
        // Only node 1 has the shard, so node 2 forwards.
        let cluster = start_cluster(2, |node| node.set("replication", 1).set("store.kind", store));
        for at in 0..30 {
            _ = cluster.client(1).put_blocking(numbered(at), [7; VALUE_BYTES as usize]).unwrap()
        }
        let scan = cluster.client(2).scan_range(..);
        let sent = || cluster.engine(1).metrics().bytes_sent;
        let before = sent();
        assert!(scan.clone().keys_only().into_iter().map(Result::unwrap).eq((0..30).map(numbered)));
        assert!(sent() - before < VALUE_BYTES, "{store}: {} bytes", sent() - before);
        assert_eq!(keys(scan).len(), 30);
        assert!(sent() - before > 10 * VALUE_BYTES, "{store}: the metric counts a scan's values");
    }
}
