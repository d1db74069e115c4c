//! Checks that until an upgrade is finished, nodes can be rolled back to the previous release.

use super::{grow_cluster, previous_release};
use crate::data::watches::Mirror;
use crate::fixture::{
    GUARD, Processes, await_cluster, await_settled, await_that, client_at, eventually, floe, holds,
    stdout_of_line, temp_dir,
};
use floe::{Client, ClusterVersion, Mutation, NodeState, WriteBatch};
use floe_core::placement::Registry;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

fn value(row: i64) -> String {
    format!("{row} ").repeat(100)
}

/// Watches and expiry work with any mix of releases.
fn check_watches_and_expiry(cluster: &Processes, mirror: &mut Mirror) {
    let client = cluster.client().exactly_once();
    client.admin().set_ttl_blocking("logs/".."logs0", Some(Duration::from_secs(1))).unwrap();
    client.put_blocking("logs/1", "expires").unwrap();
    await_that("the row expires", || client.get_blocking("logs/1") == Ok(None));
    // The load keeps writing, so the mirror is compared with the rows only at the end.
    mirror.follow(&client, |event| *event == floe::watch::Event::CaughtUp);
}

/// Puts rows into two shards and counts them in a third, until `stop` is closed. Returns the count.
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

/// Under load, upgrades all nodes, rolls them back, upgrades them again, and finishes the upgrade.
#[test]
#[ignore = "needs the previous release: see the header of upgrade.rs"]
fn cluster_under_load_survives_upgrade_rollback_and_finish() {
    let mut mirror = Mirror::default();
    let dir = temp_dir();
    let options = "--set flush_log_bytes=32KiB";
    let mut cluster = grow_cluster(dir.path(), previous_release, "--set boundaries=b,m", options);
    let addresses = cluster.addresses();
    let client = cluster.client().exactly_once();
    await_settled(&client, 3);
    check_watches_and_expiry(&cluster, &mut mirror);
    let (running, stop) = channel();
    let writer = client.clone();
    let writer = std::thread::spawn(move || load(&writer, &stop));
    for (round, release) in [floe as fn() -> Command, previous_release, floe].into_iter().enumerate() {
        for node in 1..=3 {
            cluster[node].signal(if node == round + 1 { "KILL" } else { "TERM" });
            cluster[node].await_exit();
            cluster[node].start_with(release());
            assert_eq!(await_settled(&client, 3).version, ClusterVersion::PREVIOUS);
            if node == 2 {
                check_upgrade_cannot_finish(&client);
                check_mutations(&cluster);
                check_watches_and_expiry(&cluster, &mut mirror);
            }
        }
        // The next round's release has to read the state that these splits and merges leave behind.
        client.admin().split_all_blocking(&["a000050", "z000050"]).unwrap();
        client.admin().merge_blocking("z000050").unwrap();
        let backup = dir.path().join(format!("backup{round}"));
        stdout_of_line(&addresses[0], &format!("backup {}", backup.display()));
        assert!(previous_release().args(["restore", "--verify"]).arg(backup).status().unwrap().success());
    }
    finish_upgrade(&cluster, &mut mirror);
    let joined = cluster.add_joining(options).command(previous_release()).output().unwrap();
    assert!(String::from_utf8_lossy(&joined.stderr).contains("runs release 0.6: upgrade it"), "{joined:?}");
    drop(running);
    let rows = writer.join().unwrap();
    assert!(rows > 50 && client.add_blocking("count", 0).unwrap() == rows, "{rows} rows");
    mirror.catch_up(&client);
    for prefix in ["a", "z"] {
        assert!(
            client
                .scan_prefix(prefix)
                .into_iter()
                .map(|row| row.unwrap().value.value)
                .eq((0..rows).map(value))
        );
    }
    let older_client = || previous_release().args(["status", "--endpoints", &addresses[2]]).output().unwrap();
    eventually(|| holds(older_client(), |output| output.status.success()));
}

/// Raises a cluster whose nodes all run this build to the newest one.
fn finish_upgrade(cluster: &Processes, mirror: &mut Mirror) {
    let addresses = cluster.addresses();
    let status = || floe().args(["status", "--endpoints", &addresses[0]]).output().unwrap();
    let says = |part: &str| {
        eventually(|| holds(status(), |output| String::from_utf8_lossy(&output.stdout).contains(part)))
    };
    says("cluster version: 0.6\n");
    says("nodes on release 0.7: 1, 2, 3\nall nodes run release 0.7: `floe upgrade finish`");
    check_watches_and_expiry(cluster, mirror);
    assert_eq!(stdout_of_line(&addresses[1], "upgrade finish"), "the cluster's version is 0.7\n");
    for node in 1..=3 {
        await_stored_version(&cluster[node].data);
    }
    check_watches_and_expiry(cluster, mirror);
    check_mutations(cluster);
}

/// While releases are mixed, the request is rejected. A placement driver of the previous release reports success
/// instead, because the cluster already has the newest version that it knows.
fn check_upgrade_cannot_finish(client: &Client) {
    if let Err(rejection) = client.with_timeout(GUARD / 6).admin().finish_upgrade().wait() {
        assert!(rejection.to_string().contains(" release"), "{rejection}");
    }
    assert_eq!(await_settled(client, 3).version, ClusterVersion::PREVIOUS);
}

/// All replicas must follow the same rules for mutations and appends, whichever node receives them.
fn check_mutations(cluster: &Processes) {
    let no_op = WriteBatch::new().mutate("mutated", Mutation::Max("a".into())).clone();
    for address in cluster.addresses() {
        let client = client_at(&address).exactly_once();
        let before = client.put_blocking("mutated", "b").unwrap();
        client.write_blocking(&no_op).unwrap().written().unwrap();
        let after = client.get_versioned_blocking("mutated").unwrap().unwrap().version;
        assert_eq!(after, before);

        let append = |tx: floe::Transaction| Ok::<_, floe::TransactError>(tx.append("queue/", "job"));
        let key = client.transact_blocking(append).unwrap().get().unwrap();
        assert_eq!(client.get_blocking(key), Ok(Some("job".into())));
    }
}

/// Waits until a node has saved a copy of the registry that has the newest cluster version.
fn await_stored_version(data: &Path) {
    let stored_version = || {
        let file = std::fs::read(data.join("cluster.floe")).unwrap();
        let (registry, _checksum) = file.split_last_chunk::<4>().unwrap();
        Registry::decode(registry).unwrap().cluster_version()
    };
    eventually(|| holds(stored_version(), |version| *version == ClusterVersion::NEWEST));
}

/// Moves all shards to a node of this build, then to one of the previous release, and to this build again.
/// Each move must transfer SSTable files unchanged.
#[test]
#[ignore = "needs the previous release: see the header of upgrade.rs"]
fn sstables_transfer_unchanged_between_releases() {
    let dir = temp_dir();
    let options = "--set flush_log_bytes=2MiB --set store.compact_after_tables=16 --set cores=1";
    let mut cluster = Processes::new(dir.path());
    cluster.add(&format!("--new --set replication=1 {options}")).start_with(previous_release());
    let mut rows = 0;
    for (from, release) in [(1, floe as fn() -> Command), (2, previous_release), (3, floe)] {
        let address = cluster[from].address.clone();
        let client = client_at(&cluster[from].address);
        for _ in 0..100 {
            let mut batch = WriteBatch::new();
            for row in rows..rows + 100 {
                batch.put(format!("{row:06}"), value(row));
            }
            eventually(|| client.write(&batch).wait()).written().unwrap();
            rows += 100;
        }
        // Split off only a few rows, because a larger split would make both halves rewrite their SSTables.
        client.admin().split_all_blocking(&[format!("{:06}", rows - 100)]).unwrap();
        let sent = tables_in(&cluster[from].data);
        cluster.add(&format!("--join {address} {options}")).start_with(release());
        let client = client_at(&cluster[from + 1].address);
        stdout_of_line(&address, &format!("drain {from}"));
        await_cluster(&client, |status| status.nodes[from - 1].state == NodeState::Gone);
        cluster[from].kill();
        assert!(
            tables_in(&cluster[from + 1].data).iter().any(|table| sent.contains(table)),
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
