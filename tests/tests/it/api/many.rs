//! Tests `get_many`, cross-shard range deletes, and the size limit of a batch.

use super::{all_keys, clients, fill, fill_numbered, numbered};
use crate::fixture::{block_on, start_cluster};
use crate::tls::Ca;
use floe::{
    BATCH_BYTES_MAX, Client, ClusterError, CommandError, KEY_BYTES_MAX, NodeId, ReadError, WriteBatch,
    WriteError,
};
use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[test]
fn get_many_returns_values_in_request_order() {
    let cluster = start_cluster(1, |node| node.boundaries([numbered(1000), numbered(4000)]));
    fill_numbered(&cluster.client(1), 5000);
    // The keys are out of order, a sixth of them do not exist, and each is requested twice.
    let requested = Vec::from_iter((0..12_000).map(|at| at * 7 % 6000));
    let expected = Vec::from_iter(requested.iter().map(|&at| (at < 5000).then(|| numbered(at).into())));
    for client in clients(&cluster) {
        assert!(client.get_many_blocking(requested.iter().copied().map(numbered)).unwrap() == expected);
        assert!(
            block_on(client.get_many(requested[..600].iter().copied().map(numbered))).unwrap()
                == expected[..600]
        );
        assert_eq!(client.get_many_blocking([""; 0]), Ok(Vec::new()));
        assert_eq!(client.get_many_blocking(["a", ""]), Err(ReadError::Invalid(CommandError::EmptyKey)));
    }
}

#[test]
fn get_many_succeeds_with_more_keys_than_requests_max() {
    // Without leases each get goes through the core's queue.
    let cluster = start_cluster(1, |node| node.set("requests_max", 16).set("leases", false));
    fill_numbered(&cluster.client(1), 1000);
    for client in clients(&cluster) {
        let values = client.get_many_blocking((0..1000).map(numbered)).unwrap();
        assert!(values.into_iter().map(Option::unwrap).eq((0..1000).map(numbered)));
    }
}

#[test]
fn range_delete_spans_shards_and_respects_its_bounds() {
    let cluster = start_cluster(1, |node| node.boundaries(["b", "b/2", "c", "d"]));
    let longest = "e".repeat(KEY_BYTES_MAX);
    let [embedded, remote] = clients(&cluster);
    for client in [embedded.exactly_once(), embedded, remote] {
        fill(&client, ["a", "b", "b/1", "b/2", "b0", "c", "d", &longest, "f"]);
        for empty in ["a".."", "c".."a", "b".."b"] {
            client.delete_range_blocking(empty).unwrap();
        }
        block_on(client.delete_prefix("b/")).unwrap();
        assert_eq!(all_keys(&client), ["a", "b", "b0", "c", "d", &longest, "f"]);
        block_on(client.delete_range("b0".."d")).unwrap();
        client.delete_range_blocking("e"..=&*longest).unwrap();
        assert_eq!(all_keys(&client), ["a", "b", "d", "f"]);
        client.delete_range_blocking("b"..).unwrap();
        assert_eq!(all_keys(&client), ["a"]);
        let rejected = client.delete_prefix_blocking("").unwrap_err();
        client.delete_range_blocking(rejected.remaining).unwrap();
        let to_the_end = client.write_blocking(floe::WriteBatch::new().delete_range("a", ""));
        assert_eq!(to_the_end, Err(floe::WriteError::SpansShards { boundary: "b".into() }));
        assert_eq!(all_keys(&client), ["a"]);
        client.delete_range_blocking(..).unwrap();
        assert!(all_keys(&client).is_empty());
    }
}

#[test]
fn range_delete_misses_no_rows_during_splits() {
    let cluster = start_cluster(1, |node| node);
    let keys = || (0..40).map(numbered);
    // These clients connect before the split, so their routing tables have only one shard.
    let stale = [(); 2].map(|()| cluster.connect().unwrap());
    cluster.split(numbered(20)).unwrap();
    fill(&cluster.client(1), keys());
    stale[0].delete_range_blocking(numbered(10)..numbered(30)).unwrap();
    assert_eq!(all_keys(&cluster.client(1)).len(), 20);
    stale[1].delete_range_blocking(..).unwrap();
    assert!(all_keys(&cluster.client(1)).is_empty());

    let is_splitting = AtomicBool::new(true);
    std::thread::scope(|scope| {
        let splits = scope.spawn(|| {
            let outcome: Result<(), ClusterError> = (21..32).try_for_each(|at| cluster.split(numbered(at)));
            is_splitting.store(false, Ordering::Relaxed);
            outcome
        });
        for client in clients(&cluster).iter().cycle().take_while(|_| is_splitting.load(Ordering::Relaxed)) {
            fill(&cluster.client(1), keys());
            client.delete_range_blocking(numbered(1)..).unwrap();
            assert_eq!(all_keys(client), [numbered(0)]);
        }
        splits.join().unwrap().unwrap();
    });
}

#[test]
fn remote_range_delete_reaches_shards_missing_from_routing_table() {
    // Boundaries this long fill the first page of ranges, so the client's routing table ends with a gap.
    let boundaries = Vec::from_iter((0..24).map(|at| numbered(at) + &"x".repeat(15 << 10)));
    let cluster = start_cluster(1, |node| node);
    cluster.client(1).admin().split_all_blocking(&boundaries[..3]).unwrap();
    for keys in boundaries[3..].chunks(3) {
        cluster.client(1).admin().split_all_blocking(keys).unwrap();
    }
    fill(&cluster.client(1), (0..=24).map(numbered));
    cluster.connect().unwrap().delete_range_blocking(numbered(20)..).unwrap();
    assert_eq!(all_keys(&cluster.client(1)).len(), 20);
    cluster.connect().unwrap().delete_range_blocking(..).unwrap();
    assert!(all_keys(&cluster.client(1)).is_empty());
}

#[test]
fn partial_range_delete_reports_remaining_range() {
    // Node 1 has the first shard, and node 2 the second.
    let mut cluster = start_cluster(2, |node| node.set("replication", 1).boundaries(["m"]));
    fill(&cluster.client(1), ["a", "z"]);
    cluster.stop(2);
    let error = cluster.client(1).with_timeout(Duration::from_secs(2)).delete_range_blocking(..).unwrap_err();
    assert!(error.is_partial && error.remaining.start == "m", "{error:?}");
    assert!(!error.is_retryable() && !floe::Error::from(error.clone()).is_surely_not_done());
    cluster.restart(2).unwrap();
    assert_eq!(all_keys(&cluster.client(2)), ["z"]);
    cluster.client(2).delete_range_blocking(error.remaining).unwrap();
    assert!(all_keys(&cluster.client(2)).is_empty());
}

#[test]
fn scans_get_many_range_deletes_and_tune_enforce_tls_role() {
    let ca = Ca::new();
    let cluster = start_cluster(1, |node| node.tls(ca.node(1)).boundaries(["b/5", "b0"]));
    fill(&cluster.client(1), ["a/1", "b/1", "b/7", "c/1"]);
    let connect = |name, role| Client::connect_with(&cluster.addresses(), &ca.client(name, role)).unwrap();
    let shop = connect("shop", Some("read:a/,write:b/"));
    assert_eq!(shop.scan_prefix("b/").keys_only().into_iter().map(Result::unwrap).count(), 2);
    let scanned = Vec::from_iter(shop.scan_range("b/"..).keys_only());
    assert_matches!(scanned[..], [Err(ReadError::Denied(_))], "{scanned:?}");
    assert_matches!(shop.get_many_blocking(["a/1", "c/1"]), Err(ReadError::Denied(_)));
    let denied = shop.delete_prefix_blocking("a/").unwrap_err();
    assert!(
        matches!(denied.cause, WriteError::Denied(_))
            && denied.is_surely_not_done()
            && !denied.is_retryable()
    );
    shop.delete_prefix_blocking("b/").unwrap();
    assert_eq!(shop.delete_range_blocking("b/"..).unwrap_err().remaining.start, "b0");
    assert_eq!(all_keys(&cluster.client(1)), ["a/1", "c/1"]);

    let tune = |client: Client| client.admin().tune_blocking(NodeId(1), &[("leases", "false")]);
    assert_matches!(tune(shop), Err(ClusterError::Denied(_)));
    assert!(cluster.engine(1).settings().config.leases);
    tune(connect("operator", Some("admin"))).unwrap();
    assert!(!cluster.engine(1).settings().config.leases);
}

#[test]
fn batch_size_bytes_matches_the_enforced_limit() {
    let batch_with = |last: usize| {
        let mut batch = WriteBatch::new();
        batch.if_absent("a").if_equals("b", "b").delete("c").delete_range("d", "e");
        batch.put("f", vec![0; 8 << 20]).put("g", vec![0; last]);
        batch
    };
    let room = BATCH_BYTES_MAX - batch_with(0).size_bytes();
    let cluster = start_cluster(1, |node| node.set("store.kind", "memory"));
    let client = cluster.connect().unwrap().exactly_once();
    fill(&client, ["b"]);
    client.write_blocking(&batch_with(room)).unwrap().written().unwrap();
    let too_large = CommandError::BatchTooLarge(batch_with(room + 1).size_bytes());
    assert_eq!(client.write_blocking(&batch_with(room + 1)), Err(WriteError::Invalid(too_large)));

    let mut sums = WriteBatch::new();
    for at in 0..100 {
        sums.if_version(numbered(at), 1).add(numbered(at), 1);
    }
    let encoded = floe_shard::encode(&sums, 1).unwrap().len();
    assert!((encoded..=encoded + 16).contains(&sums.size_bytes()), "{encoded}, {}", sums.size_bytes());
}

#[test]
fn scans_and_get_many_never_see_half_of_a_transaction() {
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    let cluster = start_cluster(1, |node| node.boundaries(["f", "m"]));
    let [embedded, remote] = clients(&cluster);
    embedded.put_blocking("ann", "100").unwrap();
    embedded.put_blocking("zoe", "0").unwrap();
    let sum = |values: Vec<floe::Bytes>| -> i64 {
        values.iter().filter_map(|value| str::from_utf8(value).unwrap().parse::<i64>().ok()).sum()
    };
    let values = |rows: Vec<floe::Row>| Vec::from_iter(rows.into_iter().map(|row| row.value.value));
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = std::mem::DropGuard::new(&is_over, |is_over| is_over.store(true, Relaxed));
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                _ = embedded.write_across_blocking(floe::WriteBatch::new().add("ann", -1).add("zoe", 1));
            }
        });
        // With the long rows, an iterator needs a snapshot.
        for long_rows in [0, 3] {
            for row in 0..long_rows {
                embedded.put_blocking(format!("long/{row}"), vec![b'x'; 600_000]).unwrap();
            }
            for client in [&embedded, &remote].into_iter().cycle().take(12) {
                let limit = 2 + long_rows;
                let found = [
                    values(client.scan_blocking(floe::ScanOptions::default()).unwrap()),
                    values(block_on(client.scan(floe::ScanOptions::default().limit(limit))).unwrap()),
                    values(client.scan_range(..).into_iter().map(Result::unwrap).collect()),
                    values(
                        client
                            .scan_range(..)
                            .reverse()
                            .limit(limit)
                            .into_iter()
                            .map(Result::unwrap)
                            .collect(),
                    ),
                    client.get_many_blocking(["ann", "zoe"]).unwrap().into_iter().flatten().collect(),
                ];
                assert_eq!(found.map(sum), [100; 5], "{client:?}");
            }
        }
    });
}
