//! Scenarios in which a founder with a new data directory is asked for a voter that it does not have. It must create
//! the voter if that has never existed, but not if it may have been in the lost directory.

use crate::members::{set_seat_in, shard};
use crate::scenarios::{heal_and_check, load, on_plans};
use floe_core::placement::{Change, MemberState};
use floe_core::protocol::codec::Batch;
use floe_shard::PeerBatch;
use floe_shard::{NodeId, PeerMessage, Seat, ShardId};
use floe_sim::checker::Violation;
use floe_sim::cluster::Cluster;
use floe_sim::plan::{MetaShardMode, RunPlan};
use floe_sim::world::clock::{MS, SEC};
use floe_sim::world::disk::Crash;

const CHILD: ShardId = ShardId(2);

/// With these seeds, shards only split on request.
fn plan(seed: u64) -> RunPlan {
    let mut plan =
        RunPlan { shards: 1, meta: MetaShardMode::Idle, splits: true, ..RunPlan::quiet(seed * 60 - 1, 3) };
    plan.shard.flush_log_bytes = 4 << 10;
    plan.shard.log_bytes_max = 8 << 10;
    plan.load.think_ns = 10 * MS;
    plan
}

fn split(cluster: &mut Cluster) -> Result<(), Violation> {
    for _ in 0..10 {
        cluster.split_at(&[cluster.workload.clients.keys() / 2]);
        if cluster.run_until(SEC, |cluster| cluster.world.leader(CHILD).is_some())? {
            return cluster.run_for(SEC);
        }
    }
    panic!("nothing was split");
}

fn third_node_has(cluster: &Cluster, shard: ShardId) -> bool {
    cluster
        .world
        .multi_rafts()
        .any(|(node, multi)| node.id == NodeId(3) && multi.replicas().raft(shard).is_some())
}

/// Repeats a change until node 3 has this member state in the registry.
fn change_until(cluster: &mut Cluster, change: &Change, standing: MemberState) -> Result<(), Violation> {
    for _ in 0..20 {
        cluster.world.request_change(change.clone());
        cluster.run_for(SEC)?;
        let record = cluster
            .world
            .node(0)
            .cluster_state()
            .and_then(|cluster_state| cluster_state.record_of(NodeId(3)));
        if record.is_some_and(|record| record.state == standing) {
            return Ok(());
        }
    }
    panic!("node 3 isn't {standing:?}");
}

/// Wipes node 3's directory, evicts the node, and admits it again. Then waits until it has a replica of the meta
/// shard.
fn replace_third_node(cluster: &mut Cluster) -> Result<(), Violation> {
    cluster.wipe(2, 10 * MS);
    cluster.run_for(2 * SEC)?;
    for known in cluster.world.shards.clone().iter() {
        set_seat_in(cluster, known.shard, 3, Seat::Vacant)?;
    }
    change_until(cluster, &Change::Evict(3), MemberState::Evicted)?;
    assert!(cluster.run_until(5 * SEC, |cluster| cluster.forget_directory(2))?);
    change_until(cluster, &Change::Admit(3), MemberState::Active)?;
    assert!(cluster.run_until(10 * SEC, |cluster| third_node_has(cluster, ShardId::META))?);
    cluster.run_for(2 * SEC)
}

#[test]
fn voter_lost_with_its_directory_is_not_recreated() {
    on_plans(plan, |cluster| {
        cluster.run_for(2 * SEC)?;
        split(cluster)?;
        let old = cluster.world.descriptor(CHILD);
        replace_third_node(cluster)?;
        // Forge the message that a replica would send if it had not heard of the eviction.
        let sender = old.replica_on(NodeId(1)).unwrap().replica;
        for _ in 0..30 {
            let descriptor = Box::new(old.clone());
            let message = PeerMessage::Placement { shard: CHILD, from: sender, to: sender, descriptor };
            cluster.world.forge(
                2,
                0,
                CHILD,
                &Batch {
                    replicas: PeerBatch { messages: vec![message], ..PeerBatch::default() },
                    envelopes: Vec::new(),
                },
            );
            let is_back = cluster.run_until(100 * MS, |cluster| third_node_has(cluster, CHILD))?;
            assert!(!is_back, "the voter is back without its votes");
        }
        Ok(())
    });
}

#[test]
fn new_directory_creates_a_missing_voter_of_a_later_shard() {
    on_plans(plan, |cluster| {
        cluster.run_for(2 * SEC)?;
        replace_third_node(cluster)?;
        for seat in [Seat::Learner, Seat::Voter] {
            set_seat_in(cluster, shard(cluster), 3, seat)?;
        }
        cluster.crash_node(2, Crash::Process, 600 * SEC);
        split(cluster)?;
        // Write until the parent's log is compacted, so that node 3 skips the split entry by installing a snapshot.
        load(cluster, cluster.workload.clients.counts.begun + 2000)?;
        cluster.crash_node(0, Crash::Process, 600 * SEC);
        cluster.run_for(2 * SEC)?;
        cluster.start_node(2);
        assert!(
            cluster.run_until(20 * SEC, |cluster| cluster.world.leader(CHILD).is_some())?,
            "no leader was elected"
        );
        heal_and_check(cluster).map(|_| ())
    });
}
