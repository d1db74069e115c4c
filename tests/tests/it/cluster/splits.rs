//! Tests shard splits on real nodes: manual, by size and by load.

use crate::fixture::{
    MinimalMachine, address, await_cluster, await_settled, client_of, join, side_by_side, small,
    stdout_of_line, temp_dir,
};
use floe::{Bytes, Client, Config, Engine, RangePin, ScanOptions, Settings, Store, WriteBatch, WriteError};
use floe_shard::MemoryStore;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

fn founder_config(dir: &Path) -> Config {
    small(Config { listen: Some(address()), cores: 2, ..Config::embedded(dir.join("1")) })
}

fn key(number: usize) -> String {
    format!("table/{number:04}")
}

/// Writes `rows` rows with incompressible values of 4,000 bytes.
fn fill(client: &Client, rows: usize) {
    let value = |row: usize| {
        Vec::from_iter(
            (0..500).flat_map(|at| (row * 500 + at).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes()),
        )
    };
    let calls = Vec::from_iter((0..rows).map(|row| client.put(key(row), value(row))));
    for call in calls {
        assert_eq!(call.wait().err(), None);
    }
}

fn assert_all_rows(client: &Client, rows: usize) {
    let keys =
        |options| Vec::from_iter(client.scan_blocking(options).unwrap().into_iter().map(|row| row.key));
    assert_eq!(keys(ScanOptions::default()), Vec::from_iter((0..rows).map(key)));
    assert_eq!(keys(ScanOptions::default().reverse()), Vec::from_iter((0..rows).rev().map(key)));
}

fn starts(client: &Client) -> Vec<Bytes> {
    client.admin().shards().into_iter().map(|(_, range)| range.start).collect()
}

#[test]
fn manual_split_keeps_open_scan_and_survives_core_count_change() {
    side_by_side([Config::embedded("").store, Store::Memory], |store| {
        let dir = temp_dir();
        let open = |cores| {
            Engine::open(small(Config { cores, store: store.clone(), ..Config::embedded(dir.path()) }))
                .unwrap()
        };
        let engine = open(2);
        let client = engine.client();
        fill(&client, 600);
        let before = client.put_blocking(key(599), "old").unwrap();
        let mut pages = client.pages(ScanOptions::default());
        let mut rows = pages.next_blocking().unwrap().unwrap();
        client.admin().split_all_blocking(&[key(400), key(100), key(500), key(100)]).unwrap();
        assert!(client.put_blocking(key(599), "new").unwrap() > before, "versions must keep increasing");
        rows.extend(std::iter::from_fn(|| pages.next_blocking()).flat_map(Result::unwrap));
        assert_eq!(
            (rows.len(), &rows[599].value.value[..]),
            (600, &b"old"[..]),
            "the scan must see one snapshot"
        );
        drop(engine);

        let engine = open(3);
        assert_all_rows(&engine.client(), 600);
        engine.client().split_blocking(key(400)).unwrap();
        assert_eq!(starts(&engine.client()), [String::new(), key(100), key(400), key(500)]);
    });
}

#[test]
fn boundary_of_maximum_key_length_survives_restart() {
    let dir = temp_dir();
    let config = founder_config(dir.path());
    let longest = "m".repeat(floe_shard::KEY_BYTES_MAX);
    for next in ["x", "y"] {
        let engine = Engine::open(config.clone()).unwrap();
        let client = client_of(&engine);
        fill(&client, 3);
        client.admin().split_all_blocking(&[&longest[..], &longest[1..], next]).unwrap();
        client.put_blocking(&longest, "first").unwrap();
        assert_eq!(client.scan_blocking(ScanOptions::default().reverse()).unwrap()[3].key, longest);
        await_settled(&client, 1);
    }
}

#[test]
fn stale_remote_clients_are_rerouted_or_get_spans_shards_error() {
    let dir = temp_dir();
    let engine = Engine::open(founder_config(dir.path())).unwrap();
    fill(&engine.client(), 30);
    let stale = [(); 5].map(|()| client_of(&engine));
    engine.client().admin().split_all_blocking(&[key(10), key(20)]).unwrap();
    stale[0].put_blocking(key(25), "moved").unwrap();
    assert_eq!(stale[1].get_blocking(key(25)).unwrap().unwrap(), "moved");
    let spanning = stale[2].write_blocking(WriteBatch::new().delete(key(15)).delete(key(25)));
    assert_eq!(spanning, Err(WriteError::SpansShards { boundary: key(20).into() }));
    assert_eq!(
        stale[3]
            .exactly_once()
            .write_with_sums(WriteBatch::new().delete(key(15)).add(key(15), 7))
            .wait()
            .unwrap()
            .sums,
        [7]
    );
    assert_all_rows(&stale[4], 30);
}

#[test]
fn growing_shard_splits_and_spreads_over_nodes_and_cores() {
    let dir = temp_dir();
    let first = Engine::open(founder_config(dir.path())).unwrap();
    stdout_of_line(first.address().unwrap(), "balance --replication 1 --split-size 1 --timeout 60");
    let second = join(dir.path(), "2", &first);
    fill(&client_of(&second), 1500);
    let replicas = || [&first, &second].into_iter().flat_map(|node| node.status().shards);
    // Repeatedly halving all rows gives 8 shards. If the first split key is chosen when only two thirds of the rows are
    // written, 6 shards are enough.
    await_cluster(&first.client(), |status| {
        let are_small = replicas().all(|replica| replica.size_bytes < 1 << 20);
        // The planner does not rebalance nodes whose loads differ by less than two shards.
        let least = if status.shards < 8 { 2 } else { 3 };
        status.shards >= 6
            && are_small
            && status.is_settled
            && status.nodes.iter().all(|node| node.replicas >= least)
    });
    assert_eq!(BTreeSet::from_iter(replicas().map(|replica| replica.core)).len(), 2);
    assert_all_rows(&second.client(), 1500);
    assert!(await_settled(&first.client(), 2).shards <= 16, "halves count only their own rows");
}

#[test]
fn busy_shard_splits_by_load_but_single_hot_key_does_not() {
    let dir = temp_dir();
    let node = Engine::open(founder_config(dir.path())).unwrap();
    let client = node.client();
    client.split_blocking("table/").unwrap();
    stdout_of_line(node.address().unwrap(), "balance --split-load 20 --timeout 60");
    await_cluster(&client, |status| {
        let calls = (0..100).flat_map(|row| [client.put("hot", "1"), client.put(key(row * 37 % 100), "1")]);
        for call in Vec::from_iter(calls) {
            assert_eq!(call.wait().err(), None);
        }
        status.shards > 2 && starts(&client).len() > 2
    });
    let starts = starts(&client);
    assert_eq!(starts[..2], ["", "table/"]);
    assert!(starts.iter().any(|start| *start > key(15) && *start < key(85)), "{starts:?}");
}

#[test]
fn voter_that_missed_split_gets_child_replica_whether_or_not_majority_needs_it() {
    side_by_side([false, true], miss_split);
}

/// Stops node 3, splits a shard, and writes until the split has been truncated from the Raft log. When node 3 returns,
/// it must get both shards as snapshots. If `is_needed`, node 2 stops first, so that a majority needs node 3.
fn miss_split(is_needed: bool) {
    let dir = temp_dir();
    let with_short_log = |config| Config {
        flush_log_bytes: 64 << 10,
        log_bytes_max: 64 << 10,
        quiet_after: Duration::from_millis(50),
        ..small(config)
    };
    let first = Engine::open(with_short_log(founder_config(dir.path()))).unwrap();
    let at = first.address().unwrap().to_owned();
    let joining = |name| with_short_log(Config::joining(dir.path().join(name), address(), &[&at]));
    let third_config = joining("3");
    let second = Engine::open(joining("2")).unwrap();
    let third = Engine::open(third_config.clone()).unwrap();
    await_settled(&first.client(), 3);
    drop(third);
    first.client().split_blocking(key(200)).unwrap();
    for _ in 0..4 {
        fill(&first.client(), 300);
    }
    let _second = (!is_needed).then_some(second);
    std::thread::sleep(Duration::from_millis(500));
    let third = Engine::open(third_config).unwrap();
    await_cluster(&first.client(), |_| third.metrics().dumps_installed >= 2);
    third.client().put_blocking(key(299), "needs a majority").unwrap();
    assert_all_rows(&third.client().with_consistency(floe::Consistency::LinearizableLocal), 300);
}

#[test]
fn initial_boundaries_are_enforced_and_split_and_pin_commands_work() {
    let dir = temp_dir();
    let open =
        |keys: &[&str]| Engine::open_tuned(Settings::from(founder_config(dir.path())).with_boundaries(keys));
    drop(open(&["users/", "a, \\b"]).unwrap());
    assert!(open(&["users/", "other"]).err().unwrap().to_string().contains("was founded with"));
    assert!(open(&["a", ""]).err().unwrap().to_string().contains("boundaries: \"\" is not a valid key"));
    let first = open(&["a, \\b", "users/"]).unwrap();
    let second = join(dir.path(), "2", &first);
    assert_eq!(starts(&second.client()), ["", "a, \\b", "users/"]);
    let says = |line| stdout_of_line(second.address().unwrap(), line);
    assert_eq!(says("pin users/ --no-split --timeout 60"), "pinned: \"users/\"..\"users0\" (no split)\n");
    let refused = first.client().split_blocking("users/m").unwrap_err();
    assert!(refused.to_string().contains("is within the pin"), "{refused}");
    assert!(says("split users0 x").ends_with(": \"x\"..\"\"\n"));
    assert!(says("explain 3").contains("within the pin"));
    assert_eq!([says("add x 5"), says("add x -7"), says("get x")], ["5\n", "-2\n", "-2\n"]);
    assert_eq!(says("pin users/ --remove"), "no range is pinned\n");
    assert!(
        first.client().split_blocking("").is_err()
            && first.client().admin().pin(RangePin::range("b", "a")).wait().is_err()
    );
}

#[test]
fn first_release_machine_cannot_split_but_supports_exactly_once_writes() {
    let dir = temp_dir();
    let engine = Engine::open_with(
        founder_config(dir.path()),
        Arc::new(|_| Box::new(MinimalMachine(MemoryStore::new()))),
    )
    .unwrap();
    let refused = engine.client().split_blocking("m").unwrap_err();
    assert!(refused.to_string().contains("does not implement `split`"), "{refused}");
    engine.client().exactly_once().put_blocking("m", "once").unwrap();
}
