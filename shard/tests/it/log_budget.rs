//! The Raft logs of a core share one memory budget. When it runs out, the entries kept for lagging followers are
//! dropped first, and only then are writes rejected. No request waits forever.

use std::assert_matches;

use crate::cluster::{Cluster, MS, write};
use crate::others;
use floe_shard::*;

const BUDGET: usize = 256 << 10;
/// How far one turn may exceed the budget before its entries are counted: the commands of a few shards.
const SLACK: usize = 32 << 10;

fn cluster(shards: u32) -> Cluster {
    let config = ShardConfig {
        flush_log_bytes: 16 << 10,
        log_bytes_max: 4 << 20,
        core_log_bytes_max: BUDGET,
        snapshot_chunk_bytes: 16 << 10,
        ..ShardConfig::default()
    };
    let mut cluster = Cluster::new(config, shards);
    for descriptor in cluster.map.clone().iter() {
        cluster.await_leader(descriptor.shard);
    }
    cluster
}

fn shards(cluster: &Cluster) -> Vec<ShardId> {
    cluster.map.iter().map(|descriptor| descriptor.shard).collect()
}

fn key(cluster: &Cluster, shard: ShardId, put: usize) -> Vec<u8> {
    [&cluster.map.get(shard).expect("it is in the map").range.start[..], format!("\0{}", put % 10).as_bytes()]
        .concat()
}

/// Puts 1 KiB through the shard's leader. It retries during a leadership transfer, because leaders are rebalanced while
/// one node has more than another.
fn put(cluster: &mut Cluster, shard: ShardId, put: usize) -> ShardResponse {
    let key = key(cluster, shard, put);
    loop {
        let leader = cluster.await_leader(shard);
        match cluster.put(leader, shard, &key, &[put as u8; 1024]) {
            ShardResponse::Rejected(Rejection::Busy(BusyReason::Transfer)) => cluster.turn(),
            answer => return answer,
        }
    }
}

fn put_all(cluster: &mut Cluster, shards: &[ShardId], puts: usize) {
    for number in 0..puts {
        for &shard in shards {
            let answer = put(cluster, shard, number);
            assert_matches!(answer, ShardResponse::Written { .. });
            for node in &cluster.nodes {
                let bytes = node.multi.log_bytes();
                assert!(bytes < BUDGET, "{}: {bytes} bytes of log, put {number} of {shard}", node.addr);
            }
        }
    }
}

fn first(cluster: &Cluster, node: usize, shard: ShardId) -> u64 {
    cluster.nodes[node].multi.status(shard).expect("a replica is there").first
}

#[test]
fn log_kept_for_silent_node_is_dropped_before_writes_are_rejected() {
    let mut cluster = cluster(8);
    cluster.isolated.insert(2);
    cluster.run(1000);
    let shards = shards(&cluster);
    // This writes 1 MiB, which is four times the budget.
    put_all(&mut cluster, &shards, 128);
    cluster.isolated.clear();
    // The node receives only a few snapshots at a time.
    cluster.run(9000);
    for shard in shards {
        cluster.assert_equal_states(shard);
    }
    let installs = cluster.nodes[2].multi.outbox().stats().installs;
    assert!(installs > 0, "the silent node should have needed snapshots");
}

#[test]
fn log_budget_drops_log_of_slowest_follower_first() {
    let mut cluster = cluster(6);
    cluster.isolated.insert(2);
    cluster.run(1000);
    let led: Vec<_> = shards(&cluster).into_iter().filter(|&shard| cluster.leads(0, shard)).collect();
    let [slow, nearly] = [led[0], led[1]];
    put_all(&mut cluster, &[nearly], 20);
    put_all(&mut cluster, &[slow], 150);
    cluster.run(100);
    assert!(first(&cluster, 0, slow) > 10, "its follower gets a snapshot");
    assert_eq!(first(&cluster, 0, nearly), 2, "its follower gets the log");
}

#[test]
fn writes_get_busy_while_snapshots_hang_and_succeed_afterwards() {
    let mut cluster = cluster(4);
    let shards = shards(&cluster);
    for node in cluster.nodes.iter_mut() {
        node.snapshots_stuck = true;
    }
    let mut written = 0;
    let busy = ShardResponse::Rejected(Rejection::Busy(BusyReason::LogMemory));
    loop {
        let answer = put(&mut cluster, shards[written % 4], written);
        if answer == busy {
            break;
        }
        assert_matches!(answer, ShardResponse::Written { .. });
        written += 1;
        assert!(written < 1000, "writes are never rejected");
    }
    assert!(written * 1024 > BUDGET / 2, "writes were rejected after only {written} KiB");
    for node in &cluster.nodes {
        let bytes = node.multi.log_bytes();
        assert!(bytes < BUDGET + SLACK, "{}: {bytes} bytes", node.addr);
    }
    for node in cluster.nodes.iter_mut() {
        node.snapshots_stuck = false;
    }
    cluster.run(1000);
    put_all(&mut cluster, &shards, 50);
    cluster.run(1000);
    for shard in shards {
        cluster.assert_equal_states(shard);
    }
}

#[test]
fn follower_with_hanging_snapshots_stays_within_budget_while_writes_continue() {
    let mut cluster = cluster(1);
    let shard = shards(&cluster)[0];
    let leader = cluster.leader_of(shard).unwrap();
    let [stuck, _] = others(leader);
    cluster.nodes[stuck].snapshots_stuck = true;
    for number in 0..1000 {
        let answer = put(&mut cluster, shard, number);
        assert_matches!(answer, ShardResponse::Written { .. });
        let bytes = cluster.nodes[stuck].multi.log_bytes();
        assert!(bytes < BUDGET + SLACK, "{bytes} bytes of log on the follower, put {number}");
    }
    cluster.nodes[stuck].snapshots_stuck = false;
    cluster.run(3000);
    cluster.assert_equal_states(shard);
}

/// The third node is down, so each of the two leaders needs the other to commit. Both fill their budgets with
/// uncommitted entries, and must not deadlock by rejecting each other's appends.
#[test]
fn two_leaders_full_of_uncommitted_entries_do_not_deadlock() {
    let mut cluster = cluster(3);
    let shards = shards(&cluster);
    cluster.isolated.insert(2);
    cluster.run(1000);
    let mut led = [0, 1].map(|node| shards.iter().copied().find(|&shard| cluster.leads(node, shard)));
    let [Some(one), Some(other)] = &mut led else { panic!("both nodes should lead a shard: {led:?}") };
    cluster.cut_both_ways(0, 1);
    let mut requests = Vec::new();
    for number in 0..BUDGET >> 10 {
        for (node, shard) in [(0, *one), (1, *other)] {
            let key = key(&cluster, shard, number);
            requests.push((node, cluster.submit(node, write(shard, &key, &[1; 1024]))));
        }
        if number % 8 == 7 {
            cluster.turn();
        }
    }
    let full = cluster.nodes[..2].iter().all(|node| node.multi.log_bytes() > BUDGET / 4 * 3);
    assert!(full, "{:?}", [0, 1].map(|node| cluster.nodes[node].multi.log_bytes()));
    cluster.cut.clear();
    let started_at = cluster.now;
    cluster.run_until("answered", |cluster| {
        requests.iter().all(|(node, id)| cluster.nodes[*node].answers.contains_key(id))
    });
    assert!(cluster.now - started_at < 1000 * MS, "{} ns", cluster.now - started_at);
    let written = |(node, id): &(usize, RequestId)| {
        matches!(cluster.nodes[*node].answers[id], ShardResponse::Written { .. })
    };
    let count = requests.iter().filter(|requests| written(requests)).count();
    assert!(count * 1024 > BUDGET, "{count} of {} written", requests.len());
}

/// One of three nodes is down, and the remaining follower needs a snapshot that takes longer than a heartbeat interval.
/// Uncommitted entries fill the leader's budget in the meantime. It must not abort the transfer, which would free none
/// of them.
#[test]
fn leader_full_of_uncommitted_entries_does_not_abort_snapshot_they_wait_for() {
    let mut cluster = cluster(1);
    let shard = shards(&cluster)[0];
    let leader = cluster.leader_of(shard).unwrap();
    let [behind, gone] = others(leader);
    cluster.isolated.insert(behind);
    cluster.run(1000);
    for number in 0..1000 {
        let key = format!("{number:04}");
        let answer = cluster.put(leader, shard, key.as_bytes(), &[number as u8; 1024]);
        assert_matches!(answer, ShardResponse::Written { .. });
    }
    cluster.isolated = [gone].into();
    let requests: Vec<_> = (0..BUDGET >> 10)
        .map(|number| cluster.submit(leader, write(shard, &key(&cluster, shard, number), &[1; 1024])))
        .collect();
    let started_at = cluster.now;
    cluster.run_until("answered", |cluster| {
        requests.iter().all(|id| cluster.nodes[leader].answers.contains_key(id))
    });
    assert!(
        cluster.now - started_at > 100 * MS,
        "{} ns: the snapshot came within a heartbeat or two",
        cluster.now - started_at
    );
    let first = &cluster.nodes[leader].answers[&requests[0]];
    assert_matches!(first, ShardResponse::Written { .. });
    assert_eq!(cluster.nodes[behind].multi.outbox().stats().installs, 1, "the transfer was restarted");
}
