//! Until an upgrade is finished, nodes can go back to release 0.3.0.

use super::grown;
use crate::fixture::{
    GUARD, Processes, await_cluster, await_rest, client_at, earlier_floe, eventually, floe, holds, said,
    temp_dir,
};
use floe::{Client, ClusterVersion, NodeState, WriteBatch};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

fn former() -> Command {
    earlier_floe("FLOE_0_3")
}

fn value(row: i64) -> String {
    format!("{row} ").repeat(100)
}

fn refuses_watches_and_expiry(cluster: &Processes) {
    for command in [&["watch", "--once"][..], &["ttl", "logs/", "1d"]] {
        let said = cluster.fails(command);
        assert!(said.contains("`floe upgrade finish`"), "{said}");
    }
}

/// Puts rows into two shards and counts them in a third, until `stop` is closed. Returns their number.
fn load(client: &Client, stop: &Receiver<()>) -> i64 {
    let mut rows = 0;
    while stop.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
        client.put_blocking(format!("a{rows:06}"), value(rows)).unwrap();
        let mut batch = WriteBatch::new();
        batch.put(format!("z{rows:06}"), value(rows)).add("count", 1);
        client.write_across_blocking(&batch).unwrap().committed().unwrap();
        rows += 1;
        let copy = |tx: floe::Transaction| {
            let found = tx.get_many_blocking(["count", "copy", "a000000"])?;
            assert_eq!(found[1], (rows > 1).then(|| (rows - 1).to_string().into()));
            tx.put("copy", found[0].clone().unwrap());
            Ok::<_, floe::TransactError>(())
        };
        client.transact_blocking(copy).unwrap();
    }
    rows
}

#[test]
#[ignore = "needs release 0.3.0: FLOE_0_3=$(.ci/release b15f867) cargo test --workspace rollback -- --ignored"]
fn under_load_a_cluster_is_upgraded_taken_back_upgraded_and_finished() {
    let (dir, options) = (temp_dir(), "--set flush_log_bytes=32KiB");
    let mut cluster = grown(dir.path(), former, "--set boundaries=b,m", options);
    let (addresses, client) = (cluster.addresses(), cluster.client().exactly_once());
    await_rest(&client, 3);
    refuses_watches_and_expiry(&cluster);
    let ((running, stop), writer) = (channel(), client.clone());
    let writer = std::thread::spawn(move || load(&writer, &stop));
    for (round, release) in [floe as fn() -> Command, former, floe].into_iter().enumerate() {
        for node in 1..=3 {
            cluster[node].signal(if node == round + 1 { "KILL" } else { "TERM" });
            cluster[node].await_end();
            cluster[node].start_with(release());
            assert!(await_rest(&client, 3).version < ClusterVersion::V0_4);
            if node == 2 {
                let refused = client.with_timeout(GUARD / 6).admin().finish_upgrade().wait().unwrap_err();
                assert!(refused.to_string().contains(" release"), "{refused}");
            }
        }
        // The release of the next round has to read what all of this leaves.
        client.admin().split_all_blocking(&["a000050", "z000050"]).unwrap();
        client.admin().merge_blocking("z000050").unwrap();
        let backup = dir.path().join(format!("backup{round}"));
        said(&addresses[0], &format!("backup {}", backup.display()));
        assert!(former().args(["restore", "--verify"]).arg(backup).status().unwrap().success());
    }
    let status = || floe().args(["status", "--endpoints", &addresses[0]]).output().unwrap();
    let says = |part| eventually(|| holds(status(), |it| String::from_utf8_lossy(&it.stdout).contains(part)));
    says("cluster version: 0.3\n");
    says("nodes on release 0.4: 1, 2, 3\nall nodes run release 0.4: `floe upgrade finish`");
    refuses_watches_and_expiry(&cluster);
    assert_eq!(said(&addresses[1], "upgrade finish"), "the cluster's version is 0.4\n");
    eventually(|| {
        holds(std::fs::read(cluster[1].data.join("cluster.floe")).unwrap(), |it| it.starts_with(b"floemet4"))
    });
    ["watch --once", "ttl logs/ 1d"].into_iter().for_each(|line| _ = said(&addresses[0], line));
    let joined = cluster.add_joining(options).command(former()).output().unwrap();
    assert!(String::from_utf8_lossy(&joined.stderr).contains("runs release 0.3: upgrade it"), "{joined:?}");
    drop(running);
    let rows = writer.join().unwrap();
    assert!(rows > 50 && client.add_blocking("count", 0).unwrap() == rows, "{rows} rows");
    for prefix in ["a", "z"] {
        assert!(
            client
                .scan_prefix(prefix)
                .into_iter()
                .map(|row| row.unwrap().value.value)
                .eq((0..rows).map(value))
        );
    }
    let older_client = || former().args(["status", "--endpoints", &addresses[2]]).output().unwrap();
    eventually(|| holds(older_client(), |it| it.status.success()));
}

#[test]
#[ignore = "needs release 0.3.0, as above"]
fn tables_move_from_the_former_release_to_this_one_and_back() {
    let (dir, options) =
        (temp_dir(), "--set flush_log_bytes=2MiB --set store.compact_after_tables=16 --set cores=1");
    let mut cluster = Processes::new(dir.path());
    cluster.add(&format!("--new --set replication=1 {options}")).start_with(former());
    let mut rows = 0;
    for (from, release) in [(1, floe as fn() -> Command), (2, former), (3, floe)] {
        let (address, client) = (cluster[from].address.clone(), client_at(&cluster[from].address));
        for _ in 0..100 {
            let mut batch = WriteBatch::new();
            (rows..rows + 100).for_each(|row| _ = batch.put(format!("{row:06}"), value(row)));
            eventually(|| client.write(&batch).wait());
            rows += 100;
        }
        // A larger cut would have both halves write their tables anew.
        client.admin().split_all_blocking(&[format!("{:06}", rows - 100)]).unwrap();
        let sent = tables_in(&cluster[from].data);
        cluster.add(&format!("--join {address} {options}")).start_with(release());
        let client = client_at(&cluster[from + 1].address);
        said(&address, &format!("drain {from}"));
        await_cluster(&client, |status| status.nodes[from - 1].state == NodeState::Gone);
        cluster[from].kill();
        assert!(
            tables_in(&cluster[from + 1].data).iter().any(|it| sent.contains(it)),
            "only rows left node {from}"
        );
        assert!(
            client.scan_range(..).into_iter().map(|row| row.unwrap().value.value).eq((0..rows).map(value))
        );
    }
}

fn tables_in(data: &Path) -> Vec<Vec<u8>> {
    let entries = |dir| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries(data.join("store"))
        .flat_map(|tree| entries(tree.join("tables")))
        .flat_map(std::fs::read)
        .collect()
}
