//! Commands arrive as slices of larger buffers. An entry that stays in a log must not keep such a buffer alive.

use crate::S1;
use crate::cluster::Cluster;
use crate::support::idle_cluster;
use bytes::Bytes;
use floe_shard::testing::Request;
use floe_shard::*;

/// Submits a put whose command is a prefix of a larger buffer, and returns that buffer.
fn submit_slice(cluster: &mut Cluster, node: usize) -> Bytes {
    let command = encode_put(1, b"a", b"1").expect("the put is short");
    let buffer = Bytes::from([&command[..], &[0; 1024]].concat());
    cluster.submit(node, Request::Write { shard: S1, command: buffer.slice(..command.len()) });
    buffer
}

/// Counts the entries in a node's log that point into the buffer. It compares pointers rather than using the reference
/// count, because the fixture's network and disks also share payloads.
fn entries_in(cluster: &Cluster, node: usize, buffer: &Bytes) -> usize {
    let raft = cluster.nodes[node].multi.replicas().raft(S1).expect("the replica is there");
    let log = raft.slice(raft.first_index()..raft.last_mark().index + 1).expect("the entry is in the log");
    log.filter(|entry| entry.data.as_ptr() == buffer.as_ptr()).count()
}

fn entries_on_all(cluster: &Cluster, buffer: &Bytes) -> [usize; 3] {
    [0, 1, 2].map(|node| entries_in(cluster, node, buffer))
}

#[test]
fn idle_shard_pins_no_shared_buffer() {
    let mut cluster = idle_cluster(3, 1);
    let leader = cluster.await_leader(S1);
    let buffer = submit_slice(&mut cluster, leader);
    cluster.run_until("all have the entry", |cluster| entries_on_all(cluster, &buffer) == [1; 3]);
    cluster.run(200);
    assert_eq!(entries_on_all(&cluster, &buffer), [0; 3]);
}

#[test]
fn busy_shard_with_dead_follower_detaches_old_entries_lazily() {
    let mut cluster = idle_cluster(3, 1);
    let leader = cluster.await_leader(S1);
    cluster.isolated.insert((leader + 1) % 3);
    let mut buffers = Vec::new();
    for _ in 0..200 {
        buffers.push(submit_slice(&mut cluster, leader));
        cluster.run(1);
    }
    for node in [leader, (leader + 2) % 3] {
        let kept = |buffers: &[Bytes]| {
            buffers.iter().map(|buffer| entries_in(&cluster, node, buffer)).sum::<usize>()
        };
        let raft = cluster.nodes[node].multi.replicas().raft(S1).unwrap();
        let unapplied = (raft.last_mark().index - raft.applied_index()) as usize;
        assert_eq!(kept(&buffers[..100]), 0, "node {node}");
        assert!(kept(&buffers) > unapplied, "node {node} copies each entry as it applies it");
    }
}

#[test]
fn leader_that_loses_quorum_pins_no_shared_buffer() {
    let mut cluster = idle_cluster(3, 1);
    let leader = cluster.await_leader(S1);
    cluster.isolated.insert(leader);
    let buffer = submit_slice(&mut cluster, leader);
    assert_eq!(entries_in(&cluster, leader, &buffer), 1);
    cluster.run(1000);
    assert_eq!(entries_in(&cluster, leader, &buffer), 0);
}
