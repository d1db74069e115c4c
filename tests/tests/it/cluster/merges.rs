//! Tests shard merges on real nodes.

use crate::fixture::{GUARD, NamedCounters, await_cluster, stdout_of_line, temp_dir};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use floe::machine::Machines;
use floe::testing::Cluster;
use floe::{Client, Engine, RangePin, ScanOptions, WriteBatch};

fn start(nodes: u64) -> (Cluster, Client) {
    let cluster = Cluster::start_with(nodes, |_, node| node.set("shards", "1").set("cores", "2")).unwrap();
    let client = cluster.connect().unwrap().with_timeout(GUARD);
    (cluster, client)
}

pub fn keys(client: &Client) -> Vec<String> {
    let rows = client.scan_blocking(ScanOptions::default()).unwrap();
    rows.iter().map(|row| String::from_utf8_lossy(&row.key).into()).collect()
}

#[test]
fn merge_keeps_rows_and_versions_across_restart_and_stale_clients_follow() {
    let (mut cluster, client) = start(3);
    // This is enough data to cause a flush before the split, so that row "n" remains in the left shard's SSTables.
    client.put_blocking("n", vec![7; 300 << 10]).unwrap();
    client.put_blocking("a", vec![7; 900 << 10]).unwrap();
    client.split_blocking("m").unwrap();
    client.delete_blocking("n").unwrap();
    let version = (0..50).map(|_| client.put_blocking("x", "right").unwrap()).max().unwrap();
    let [early, late] = [(); 2].map(|()| cluster.connect().unwrap().with_timeout(GUARD));
    assert_eq!([keys(&early), keys(&late)], [["a", "x"]; 2]);

    assert!(stdout_of_line(cluster.address(1), "merge m").contains("shard 2 is merged"));
    assert_eq!(keys(&early), ["a", "x"]);
    await_cluster(&client, |status| {
        status.shards == 1 && cluster.engines().all(|node| node.leaders().len() == 1)
    });
    for node in 1..=3 {
        cluster.stop(node);
    }
    for node in 1..=3 {
        cluster.restart(node).unwrap();
    }
    assert_eq!(keys(&late), ["a", "x"]);
    let batch = WriteBatch::new().if_version("x", version).put("b", "1").put("x", "2").clone();
    assert!(late.write_blocking(&batch).unwrap().written().unwrap() > version);
}

#[test]
fn additions_apply_exactly_once_during_splits_and_merges() {
    let (cluster, client) = start(3);
    let is_running = &AtomicBool::new(true);
    std::thread::scope(|scope| {
        for (key, client) in [("b", client.clone()), ("h", client.exactly_once()), ("t", cluster.client(2))] {
            let client = client.with_timeout(GUARD);
            scope.spawn(move || {
                for count in (1..).take_while(|_| is_running.load(Relaxed)) {
                    assert_eq!(client.add_blocking(key, 1).unwrap(), count);
                    client
                        .write_across_blocking(WriteBatch::new().add("a", 1).add("z", -1))
                        .unwrap()
                        .committed()
                        .unwrap();
                }
            });
        }
        let changed = [["g", "s"], ["s", "g"], ["g", "s"]].iter().try_for_each(|keys| {
            client.admin().split_all_blocking(keys)?;
            keys.iter().try_for_each(|key| client.admin().merge_blocking(key))
        });
        is_running.store(false, Relaxed);
        changed.unwrap();
    });
    assert_eq!(client.add_blocking("a", 0).unwrap(), -client.add_blocking("z", 0).unwrap());
}

#[test]
fn rejected_merge_names_oversized_shard_or_pin() {
    let (_cluster, client) = start(1);
    let rejection = |key| client.admin().merge_blocking(key).unwrap_err().to_string();
    client.admin().split_all_blocking(&["g", "m"]).unwrap();
    client.admin().pin(RangePin::range("x", "y")).wait().unwrap();
    assert!(rejection("x").contains("remove the pin first"));
    for row in 0..3 {
        client.put_blocking(format!("h{row}"), vec![7; 3 << 20]).unwrap();
    }
    assert!(rejection("g").contains("the right side, shard"));
    client.delete_range_blocking("h1".."i").unwrap();
    client.admin().merge_blocking("g").unwrap();

    // A shard with a single row cannot be split, so it stays above the lower split size.
    let mut policy = client.admin().status().wait().unwrap().policy;
    policy.split_bytes = 2 << 20;
    client.admin().set_policy(policy).wait().unwrap();
    assert!(rejection("m").contains("the left side, shard 1, is too large"));
    client.split_blocking("h").unwrap();
    let bytes = |at: usize| client.admin().explain(client.admin().shards()[at].0).wait().unwrap().bytes;
    await_cluster(&client, |_| bytes(0) < 2 << 20 && bytes(1) >= 2 << 20);
    let message = rejection("h");
    assert!(message.contains("the right side") && message.contains("would split again"), "{message}");
    assert_eq!(keys(&client), ["h0"]);
}

#[test]
fn idle_shards_merge_automatically_except_at_manual_boundaries() {
    let (mut cluster, client) = start(1);
    stdout_of_line(cluster.address(1), "balance --split-size 1");
    client.split_blocking("m").unwrap();
    for row in 0..60 {
        client.put_blocking(format!("x{row:02}"), vec![7; 50 << 10]).unwrap();
    }
    await_cluster(&client, |status| status.shards >= 4);
    cluster.restart(1).unwrap();
    assert!(
        stdout_of_line(cluster.address(1), "balance --split-size 512 --merge-after 1")
            .contains("merge after 1 s")
    );
    await_cluster(&client, |status| status.shards <= 2 && status.is_settled);
    assert_eq!(Vec::from_iter(client.admin().shards().iter().map(|(shard, _)| shard.0)), [1, 2]);
    assert_eq!(keys(&client).len(), 60);

    assert!(!stdout_of_line(cluster.address(1), "balance").contains("(auto)"));
    assert!(stdout_of_line(cluster.address(1), "balance --split-size auto").contains("(auto)"));
}

#[test]
fn custom_machine_shards_merge_only_if_it_implements_merge() {
    for has_files in [false, true] {
        let dir = temp_dir();
        let open = |merges: bool| {
            let machines = Machines::new(|_| NamedCounters::default()).with_splits();
            let machines = if merges { machines.with_merges() } else { machines };
            let machines = if has_files { machines.with_files(dir.path().join("tally")) } else { machines };
            let engine =
                Engine::builder(dir.path()).state_machine(machines.build()).set("shards", 1).open().unwrap();
            (engine.client().with_timeout(GUARD), engine)
        };
        for (sum, merges) in [("1", false), ("2", true), ("3", true)] {
            let (client, _engine) = open(merges);
            if !merges {
                client.split_blocking("m").unwrap();
            }
            assert_eq!(["a", "x"].map(|name| client.execute_blocking(name, name).unwrap().reply), [sum; 2]);
            let rejection = client.admin().merge_blocking("m").err().map(|error| error.to_string());
            assert_eq!(
                rejection.as_ref().map(|reason| reason.contains("does not implement `merge`")),
                (!merges).then_some(true),
                "{rejection:?}"
            );
            assert_eq!(client.query_blocking("x", "").unwrap(), sum);
        }
    }
}
