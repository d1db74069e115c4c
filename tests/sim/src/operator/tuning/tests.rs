//! Tests of live changes of settings, on three nodes with one shard. The checkers run after every step, as in any
//! run.

use super::*;
use crate::cluster::Cluster;
use crate::plan::RunPlan;
use crate::world::disk::Crash;
use floe_raft::{Nanos, Raft};
use floe_shard::ShardId;

const SHARD: ShardId = ShardId(1);

/// Starts a cluster, and returns it with the node indexes of the leader and the followers.
fn start_cluster() -> (Cluster, usize, [usize; 2]) {
    let mut plan =
        RunPlan { cores: vec![1; 3], shards: 1, varies_election_timeout: false, ..RunPlan::quiet(1, 3) };
    // The tests count disk calls and messages, to which a meta shard would add its own.
    plan.meta = crate::plan::MetaShardMode::Absent;
    // So would the change to another segment.
    plan.wal.segment_bytes_min = 1 << 20;
    plan.wal.segment_bytes_max = 1 << 20;
    plan.shard.quiet_after_ns = Nanos::MAX;
    plan.load.clients = 64;
    let mut cluster = Cluster::new(plan);
    cluster.run_for(2 * SEC).unwrap();
    let leader = cluster.world.leader(SHARD).unwrap();
    (cluster, leader, [(leader + 1) % 3, (leader + 2) % 3])
}

fn raise_timeouts(tuning: &mut CoreTuning) {
    let raft = &mut tuning.shard.raft;
    raft.election_timeout_min_ns = 5 * SEC;
    raft.election_timeout_max_ns = 6 * SEC;
}

fn raft(cluster: &Cluster, node: usize) -> &Raft {
    cluster.world.nodes[node].process.as_ref().unwrap().cores[0]
        .worker
        .multi()
        .unwrap()
        .replicas()
        .raft(SHARD)
        .unwrap()
}

fn lease_left(cluster: &Cluster, node: usize) -> Nanos {
    raft(cluster, node).lease().unwrap().until - cluster.world.nodes[node].clock.local(cluster.now())
}

/// The followers grant a 5 s lease, and then lower their timeouts and restart. They must not elect a new leader
/// before that lease has expired.
#[test]
fn lease_promise_survives_lower_timeouts_and_a_restart() {
    let (mut cluster, leader, followers) = start_cluster();
    for node in 0..3 {
        cluster.world.tune(node, raise_timeouts);
    }
    cluster.run_for(SEC).unwrap();
    assert!(lease_left(&cluster, leader) > 4 * SEC);
    cluster.world.isolate(leader, 60 * SEC);
    for node in followers {
        cluster.world.tune(node, |_| {});
    }
    cluster.run_for(SEC).unwrap();
    for node in followers {
        cluster.crash_node(node, Crash::Power, MS);
    }
    cluster.run_for(10 * SEC).unwrap();
    assert!(
        followers.iter().any(|&node| raft(&cluster, node).is_leader()),
        "no follower was elected after the promises expired"
    );
}

#[test]
fn longer_promise_is_given_only_once_it_is_durable() {
    let (mut cluster, leader, followers) = start_cluster();
    for node in followers {
        cluster.world.nodes[node].disk.profile.stuck = true;
        cluster.world.tune(node, raise_timeouts);
    }
    cluster.run_for(SEC).unwrap();
    assert!(lease_left(&cluster, leader) < 150 * MS);
    cluster.heal();
    cluster.run_for(SEC).unwrap();
    assert!(lease_left(&cluster, leader) > 4 * SEC);
}

#[test]
fn changing_timeouts_on_all_nodes_causes_no_election() {
    let (mut cluster, leader, _) = start_cluster();
    let term = raft(&cluster, leader).term();
    for _ in 0..5 {
        for node in 0..3 {
            cluster.world.tune(node, |tuning| {
                raise_timeouts(tuning);
                tuning.shard.raft.heartbeat_interval_ns = 2 * SEC;
            });
        }
        cluster.run_for(9 * SEC).unwrap();
        for node in 0..3 {
            cluster.world.tune(node, |_| {});
        }
        cluster.run_for(7 * SEC).unwrap();
    }
    assert_eq!((cluster.world.leader(SHARD), raft(&cluster, leader).term()), (Some(leader), term));
}

#[test]
fn wal_obeys_a_changed_frame_limit_and_recovers_under_another() {
    for frames in [1, 9] {
        let (mut cluster, leader, _) = start_cluster();
        cluster.world.tune(leader, |tuning| tuning.wal.frames_in_flight = frames);
        // Only frames are written once all progress is recorded, and no node makes more.
        cluster.run_for(3 * SEC).unwrap();
        for node in &mut cluster.world.nodes {
            node.disk.profile.stuck = true;
        }
        cluster.start_clients();
        cluster.run_for(100 * MS).unwrap();
        assert_eq!(cluster.world.nodes[leader].disk.in_flight().len(), frames as usize);
        cluster.power_cut_all(MS);
        cluster.heal();
        cluster.wait_until_started().unwrap();
        cluster.require_new_writes().unwrap();
        cluster.finish().unwrap();
    }
}

#[test]
fn some_seeds_change_settings_while_running() {
    let mut plan = (0..100).map(RunPlan::draw).find(|plan| plan.changes_settings_live).unwrap();
    plan.load.operations = 200;
    let report = crate::run::run(plan);
    assert!(report.failure.is_none() && report.found.tunings > 5, "{report:?}");
}
