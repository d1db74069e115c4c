//! Tests bootstrapping with real processes. A cluster is bootstrapped once, by all its founders. Nodes that have lost
//! their data directories must never bootstrap it again.

use crate::fixture::{Processes, await_that, client_at, temp_dir};
use floe::{MemberChange, NodeId, ScanOptions, Seat, ShardId};
use floe_core::boot_record::BootRecord;
use std::fs;

/// Returns whether `node` has recorded the id of the current data directory of `other`.
fn knows_directory(cluster: &Processes, node: usize, other: usize) -> bool {
    let read = |node: usize, file| fs::read(cluster[node].data.join(file)).unwrap();
    let store = BootRecord::decode(&read(other, "node.floe")).unwrap().store_uuid.to_le_bytes();
    read(node, "peers.floe").windows(store.len()).any(|part| part == store)
}

/// Writes a row, and moves the only shard's replicas from nodes 1 to 3 to nodes 4 to 6.
fn move_shard_off_founders(cluster: &Processes) {
    cluster.client().put_blocking("greeting", "hello").unwrap();
    for (from, to) in [("1", "4"), ("2", "5"), ("3", "6")] {
        cluster.stdout_of(&["evict", from]);
        cluster.stdout_of(&["admit", to]);
    }
}

#[test]
fn evicted_and_wiped_founders_do_not_bootstrap_their_shard_again() {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 6, "shards = 1");
    move_shard_off_founders(&cluster);
    // The peers have forgotten the data directories of the evicted nodes. Restart node 1 so that they record its
    // directory again. Both nodes then lose their directories, of which the peers know only one.
    cluster[1].start();
    await_that("the peers have recorded the directory of node 1", || {
        (4..=6).all(|peer| knows_directory(&cluster, peer, 1))
    });
    for node in 1..=3 {
        cluster[node].kill();
    }
    for node in [1, 2] {
        cluster[node].wipe();
        cluster[node].start();
    }
    for node in [1, 2] {
        let advice = format!("`floe evict {node}`, then `floe admit {node}`");
        cluster[node].await_line(&advice);
        assert!(cluster[node].log().contains(&advice), "node {node}: {}", cluster[node].log());
        let status = cluster.run(&["status"]);
        assert!(format!("{status:?}").contains(&advice), "{status:?}");
        let status = cluster[node].status();
        assert!(status.shards.is_empty(), "node {node} has bootstrapped its shard again: {status:?}");
        let read = client_at(&cluster[node].address).get_blocking("greeting").unwrap();
        assert_eq!(read.as_deref(), Some(&b"hello"[..]), "asked through node {node}");
    }
    // The advice brings node 1 back, although it has been evicted before and its peers know its previous directory.
    cluster[3].start();
    cluster.stdout_of(&["evict", "1"]);
    cluster[1].await_line("creates no shards");
    cluster.stdout_of(&["evict", "4"]);
    cluster.stdout_of(&["admit", "1"]);
    let status = cluster[1].status();
    let mut voters = status.shards[0].voters.clone();
    voters.sort_unstable();
    assert_eq!(voters, [1, 5, 6]);
}

/// Without a new handshake, the peers would otherwise accept this node after it has lost its directory.
#[test]
fn peers_record_directory_of_node_readmitted_without_restart() {
    let dir = temp_dir();
    let cluster = Processes::start(dir.path(), 3, "shards = 1");
    cluster.client().put_blocking("greeting", "hello").unwrap();
    cluster.stdout_of(&["evict", "3"]);
    cluster.stdout_of(&["admit", "3"]);
    assert_eq!([1, 2].map(|peer| knows_directory(&cluster, peer, 3)), [true; 2]);
}

#[test]
fn shard_moved_off_all_founders_is_reachable_through_a_founder() {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 6, "shards = 1");
    move_shard_off_founders(&cluster);
    // The restart makes node 2 forget everything that it learned while it was a member.
    cluster[2].start();
    let client = client_at(&cluster[2].address);
    client.put_blocking("answer", "moin").unwrap();
    assert_eq!(client.get_blocking("greeting").unwrap().as_deref(), Some(&b"hello"[..]));
    assert_eq!(client.scan_blocking(ScanOptions::default()).unwrap().len(), 2);
    let change = MemberChange { node: NodeId(1), to: Seat::Learner };
    client.admin().change_members(ShardId(1), &[change], false).wait().unwrap();
}

#[test]
fn bootstrap_waits_for_all_founders_and_names_the_missing_one() {
    let dir = temp_dir();
    let mut cluster = Processes::prepare(dir.path(), 3, "shards = 4");
    cluster[1].start();
    cluster[3].start();
    let waits = cluster[1].await_line("has not bootstrapped yet");
    assert!(waits.contains("waiting for node 2."), "{waits}");
    // Node 1 has recorded node 3's previous data directory, but nothing depends on that directory yet.
    cluster[3].wipe();
    cluster[3].start();
    cluster[2].start();
    await_that("node 3 can be evicted", || cluster.run(&["evict", "--patience", "1", "3"]).status.success());
    cluster.client().put_blocking("greeting", "hello").unwrap();
    await_that("all nodes are participating", || cluster.run(&["status"]).status.success());
}
