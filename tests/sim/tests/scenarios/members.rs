//! Scenarios of membership changes. Most end with the final checks of every simulator run.

use crate::scenarios::{heal_and_check, load, on_plans, on_seeds};
use floe_core::placement::Change;
use floe_shard::{MemberChange, NodeId, Seat, ShardId};
use floe_sim::checker::Violation;
use floe_sim::cluster::Cluster;
use floe_sim::plan::{MetaShardMode, RunPlan};
use floe_sim::world::clock::{MS, SEC};
use floe_sim::world::disk::Crash;

/// The shard that the scenarios use. It is bootstrapped on the first three nodes.
pub(crate) fn shard(cluster: &Cluster) -> ShardId {
    cluster.world.shards[0].shard
}

/// Asks the shard's leader for one membership change, and returns whether it was carried out.
fn try_change(cluster: &mut Cluster, node: u64, to: Seat, force: bool) -> Result<bool, Violation> {
    try_change_in(cluster, shard(cluster), node, to, force)
}

fn try_change_in(
    cluster: &mut Cluster,
    shard_id: ShardId,
    node: u64,
    to: Seat,
    force: bool,
) -> Result<bool, Violation> {
    let leader = cluster.world.leader(shard_id).expect("a leader");
    let member_change = MemberChange { node: NodeId(node), to };
    let client = cluster.request_membership_change(leader, shard_id, vec![member_change], force);
    cluster.run_until(5 * SEC, |cluster| cluster.outcome(client).is_some())?;
    Ok(cluster.outcome(client) == Some(true))
}

/// Retries [`try_change`] until it succeeds.
pub(crate) fn set_seat(cluster: &mut Cluster, node: u64, to: Seat) -> Result<(), Violation> {
    set_seat_in(cluster, shard(cluster), node, to)
}

pub(crate) fn set_seat_in(
    cluster: &mut Cluster,
    shard_id: ShardId,
    node: u64,
    to: Seat,
) -> Result<(), Violation> {
    for _ in 0..50 {
        if try_change_in(cluster, shard_id, node, to, false)? {
            return Ok(());
        }
        cluster.run_for(50 * MS)?;
    }
    panic!("node {node} doesn't become {to:?}");
}

#[test]
fn learner_that_was_never_reached_is_not_promoted() {
    on_seeds(4, |cluster| {
        load(cluster, 100)?;
        // The meta shard is bootstrapped only while all founders are up.
        cluster.run_for(3 * SEC)?;
        let founders = cluster.world.descriptor(shard(cluster));
        let absent = (1..=4).find(|node| founders.replica_on(NodeId(*node)).is_none());
        let absent = absent.expect("one of four is no founder");
        cluster.crash_node(absent as usize - 1, Crash::Process, 60 * SEC);
        set_seat(cluster, absent, Seat::Learner)?;
        for force in [false, true] {
            assert!(
                !try_change(cluster, absent, Seat::Voter, force)?,
                "an unreachable learner was promoted; force: {force}"
            );
        }
        heal_and_check(cluster)?;
        set_seat(cluster, absent, Seat::Voter)?;
        heal_and_check(cluster).map(|_| ())
    });
}

/// The shard has moved from nodes 1, 2 and 3 to nodes 4, 5 and 6. Nodes 1 and 2 then lose their directories, while
/// node 3 is down and cannot tell them that they were removed. They must not bootstrap the shard again.
#[test]
fn removed_founders_with_wiped_directories_do_not_bootstrap_again() {
    for others_know_them in [false, true] {
        on_plans(
            |seed| RunPlan { shards: 1, ..RunPlan::quiet(seed, 6) },
            |cluster| {
                load(cluster, 100)?;
                for (from, to) in [(1, 4), (2, 5), (3, 6)] {
                    set_seat(cluster, to, Seat::Learner)?;
                    set_seat(cluster, to, Seat::Voter)?;
                    set_seat(cluster, from, Seat::Vacant)?;
                }
                cluster.run_for(SEC)?;
                cluster.crash_node(2, Crash::Process, 3 * SEC);
                for node in [0, 1] {
                    if !others_know_them {
                        cluster.forget_directory(node);
                    }
                    cluster.wipe(node, 10 * MS);
                }
                cluster.run_for(2 * SEC)?;
                let operations = cluster.workload.clients.counts.begun;
                load(cluster, operations + 200)?;
                heal_and_check(cluster).map(|_| ())
            },
        );
    }
}

/// The registry has no directory id for this node, and the node may never have created its replica of the meta shard.
#[test]
fn founder_that_never_reported_can_be_drained() -> Result<(), Violation> {
    let mut cluster = Cluster::new(RunPlan { meta: MetaShardMode::Elastic, ..RunPlan::quiet(1, 3) });
    cluster.run_until(5 * SEC, |cluster| cluster.world.leader(shard(cluster)).is_some())?;
    cluster.crash_node(2, Crash::Process, 6 * SEC);
    cluster.run_for(2 * SEC)?;
    for _ in 0..8 {
        cluster.world.request_change(Change::Drain(3));
    }
    cluster.join();
    cluster.run_for(5 * SEC)?;
    cluster.require_settled()?;
    assert_eq!((cluster.world.rare_events.joins, cluster.world.rare_events.drains), (1, 1));
    Ok(())
}

/// The message that creates a learner already reflects the split, but the snapshot that the learner receives predates
/// it.
#[test]
fn replicas_created_from_a_pre_split_snapshot_can_campaign() {
    let plan = |seed: u64| {
        // With these seeds, shards only split on request.
        let mut plan = RunPlan { shards: 1, replication: 1, ..RunPlan::quiet(seed * 60 - 1, 3) };
        plan.meta = MetaShardMode::Idle;
        plan.splits = true;
        plan
    };
    on_plans(plan, |cluster| {
        let parent = shard(cluster);
        load(cluster, 100)?;
        // A node that has just started does not create replicas yet, so the first change could time out.
        cluster.run_for(SEC)?;
        // The snapshot that is made for this learner is reused for the later ones.
        set_seat(cluster, 2, Seat::Learner)?;
        cluster.run_for(SEC)?;
        set_seat(cluster, 2, Seat::Vacant)?;
        cluster.split_at(&[cluster.workload.clients.keys() / 2]);
        assert!(cluster.run_until(5 * SEC, |cluster| cluster.world.shards.len() > 1)?, "nothing was split");
        for seat in [Seat::Learner, Seat::Voter] {
            set_seat(cluster, 2, seat)?;
            set_seat(cluster, 3, seat)?;
        }
        cluster.crash_node(0, Crash::Process, 60 * SEC);
        assert!(
            cluster.run_until(3 * SEC, |cluster| cluster.world.leader(parent).is_some())?,
            "no leader was elected"
        );
        heal_and_check(cluster).map(|_| ())
    });
}

/// A learner never campaigns, so nothing makes it forget its leader. If it stayed, its node could not be drained.
#[test]
fn learner_that_missed_its_removal_is_destroyed() -> Result<(), Violation> {
    let cluster = &mut Cluster::new(RunPlan { shards: 1, meta: MetaShardMode::Idle, ..RunPlan::quiet(1, 4) });
    let shard_id = shard(cluster);
    cluster.run_for(2 * SEC)?;
    set_seat(cluster, 4, Seat::Learner)?;
    cluster.run_for(SEC)?;
    cluster.world.isolate(3, 4 * SEC);
    set_seat(cluster, 4, Seat::Vacant)?;
    // Restart the voters, so that the next leader does not know that the learner still has to be notified.
    cluster.run_for(SEC)?;
    for node in 0..3 {
        cluster.crash_node(node, Crash::Process, MS);
    }
    let is_gone = |cluster: &mut Cluster| {
        cluster.world.multi_rafts().filter(|(_, multi)| multi.replicas().raft(shard_id).is_some()).count()
            == 3
    };
    cluster.run_for(4 * SEC)?;
    assert!(cluster.run_until(10 * SEC, is_gone)?, "the learner is still there");
    Ok(())
}

/// The removed voter's campaigns reach no replica that knows of its removal. Without a placement driver it remains,
/// which is harmless.
#[test]
fn placement_driver_notifies_a_removed_voter_whose_peers_have_all_left() -> Result<(), Violation> {
    for (meta, replicas_at_last) in [(MetaShardMode::Idle, 2), (MetaShardMode::Absent, 3)] {
        let cluster = &mut Cluster::new(RunPlan { shards: 1, meta, ..RunPlan::quiet(1, 5) });
        let shard_id = shard(cluster);
        cluster.run_for(2 * SEC)?;
        cluster.crash_node(0, Crash::Process, 60 * SEC);
        cluster.run_for(SEC)?;
        // Members that are added after the removal do not notify the removed voter.
        set_seat(cluster, 1, Seat::Vacant)?;
        for (from, to) in [(2, 4), (3, 5)] {
            set_seat(cluster, to, Seat::Learner)?;
            set_seat(cluster, to, Seat::Voter)?;
            set_seat(cluster, from, Seat::Vacant)?;
            cluster.run_for(SEC)?;
        }
        heal_and_check(cluster)?;
        let replicas =
            cluster.world.multi_rafts().filter(|(_, multi)| multi.replicas().raft(shard_id).is_some());
        assert_eq!(replicas.count(), replicas_at_last, "{meta:?}");
    }
    Ok(())
}

/// Nothing else would ever promote or remove that learner, and its leader would keep retaining log entries for it.
#[test]
fn move_overtaken_by_other_changes_leaves_no_learner_behind() {
    on_plans(
        |seed| RunPlan { shards: 1, meta: MetaShardMode::Idle, ..RunPlan::quiet(seed, 5) },
        |cluster| {
            let shard_id = shard(cluster);
            let has_learner =
                |cluster: &mut Cluster| cluster.world.descriptor(shard_id).replica_on(NodeId(4)).is_some();
            cluster.run_for(3 * SEC)?;
            let epoch = cluster.world.descriptor(shard_id).epoch.membership;
            cluster.world.request_change(Change::Move { shard: shard_id.0, epoch, from: 1, to: 4 });
            assert!(cluster.run_until(5 * SEC, has_learner)?, "the move doesn't begin");
            cluster.world.isolate(3, 200 * MS);
            set_seat(cluster, 5, Seat::Learner)?;
            set_seat(cluster, 5, Seat::Vacant)?;
            assert!(has_learner(cluster), "the move took a step between the two changes");
            assert!(cluster.run_until(10 * SEC, |cluster| !has_learner(cluster))?, "the learner stays");
            heal_and_check(cluster).map(|_| ())
        },
    );
}
