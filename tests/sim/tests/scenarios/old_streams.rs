//! Scenarios in which replicas are created and destroyed while a node still has the WAL streams of an earlier core
//! count. Most end with the final checks of every simulator run.

use crate::members::{set_seat, shard};
use crate::scenarios::{heal_and_check, load, on_plans};
use floe_shard::Seat;
use floe_sim::checker::Violation;
use floe_sim::cluster::Cluster;
use floe_sim::plan::{Load, RunPlan};
use floe_sim::world::clock::{MS, SEC};
use floe_sim::world::disk::Crash;
use std::collections::BTreeSet;

/// A plan with four nodes and few clients, because these scenarios mostly wait.
fn light_plan(seed: u64) -> RunPlan {
    let plan = RunPlan::quiet(seed, 4);
    RunPlan { load: Load { clients: 5, think_ns: 20 * MS, ..plan.load }, ..plan }
}

/// Restarts a node with a different core count. Its disk is filled just when it would remove the old streams, so they
/// remain until it tries again, ten seconds later.
fn restart_keeping_old_streams(cluster: &mut Cluster, node: usize, cores: u16) -> Result<(), Violation> {
    let old = streams(cluster, node);
    cluster.world.set_cores(node, cores);
    cluster.crash_node(node, Crash::Power, 10 * MS);
    assert!(!cluster.world.node(node).is_started(), "it is down");
    assert!(
        cluster.run_until(10 * SEC, |cluster| cluster.world.node(node).is_started())?,
        "node {node} doesn't start"
    );
    cluster.world.fail_next_save(node, "node.floe.new");
    cluster.run_for(2 * SEC)?;
    let now = streams(cluster, node);
    assert!(
        old.is_subset(&now) && old.len() < now.len(),
        "the old streams were removed: {old:?}, then {now:?}"
    );
    Ok(())
}

/// The WAL streams that have files on a node's disk.
fn streams(cluster: &Cluster, node: usize) -> BTreeSet<String> {
    let files = cluster.world.node(node).disk.listing().into_iter().map(|(path, _)| path);
    files.filter_map(|path| Some(path.strip_prefix("wal/")?.split('/').next()?.to_string())).collect()
}

/// The id of the node's replica of the test shard, if it has one.
fn replica_id_on(cluster: &Cluster, node: usize) -> Option<u64> {
    let cores = cluster.world.node(node).process.iter().flat_map(|process| &process.cores);
    let mut multi_rafts = cores.filter_map(|core| core.worker.multi());
    multi_rafts.find_map(|multi| multi.replicas().raft(shard(cluster))).map(|raft| raft.id().get())
}

/// Returns the node index and the node id of one of the shard's followers.
fn follower(cluster: &Cluster) -> (usize, u64) {
    let leader = cluster.world.leader(shard(cluster)).expect("a leader") as u64 + 1;
    let descriptor = cluster.world.descriptor(shard(cluster));
    let mut places = descriptor.replicas.iter().map(|place| place.node.0);
    let id = places.find(|id| *id != leader).expect("three voters");
    (id as usize - 1, id)
}

/// Restarts a node that has one core, and still has its old streams.
fn restart(cluster: &mut Cluster, node: usize) -> Result<(), Violation> {
    assert!(streams(cluster, node).len() > 1, "the old streams were removed");
    cluster.crash_node(node, Crash::Power, 10 * MS);
    cluster.run_for(3 * SEC)
}

/// Writes some rows, runs a scenario with the node index and node id of a follower, and then runs the final checks.
fn on_a_follower(scenario: impl Fn(&mut Cluster, usize, u64) -> Result<(), Violation>) {
    on_plans(light_plan, |cluster| {
        load(cluster, 50)?;
        let (node, id) = follower(cluster);
        scenario(cluster, node, id)?;
        heal_and_check(cluster).map(|_| ())
    });
}

/// Changes a node's role in the shard, which creates or removes its replica. Returns the id of the replica that the
/// node has a second later.
fn reseat(cluster: &mut Cluster, node: usize, id: u64, seat: Seat) -> Result<Option<u64>, Violation> {
    set_seat(cluster, id, seat)?;
    cluster.run_for(SEC)?;
    Ok(replica_id_on(cluster, node))
}

/// Until the boot record drops the old streams, a start would not notice that a new one is lost.
#[test]
fn old_streams_are_removed_without_a_restart_once_the_disk_has_space() {
    on_a_follower(|cluster, node, _| {
        restart_keeping_old_streams(cluster, node, 1)?;
        let is_removed = cluster.run_until(15 * SEC, |cluster| streams(cluster, node).len() == 1)?;
        assert!(is_removed, "{:?}", streams(cluster, node));
        Ok(())
    });
}

/// An old stream that cannot be removed yet still contains the replicas that were destroyed after it was written.
#[test]
fn destroyed_replica_does_not_return_from_an_old_stream() {
    on_a_follower(|cluster, node, id| {
        restart_keeping_old_streams(cluster, node, 1)?;
        assert_eq!(reseat(cluster, node, id, Seat::Vacant)?, None, "the replica was destroyed");
        restart(cluster, node)?;
        assert_eq!(replica_id_on(cluster, node), None);
        // Nor does it come back after another change of the core count.
        restart_keeping_old_streams(cluster, node, 3)?;
        assert_eq!(replica_id_on(cluster, node), None);
        Ok(())
    });
}

#[test]
fn new_replica_survives_although_an_old_stream_holds_its_predecessor() {
    on_a_follower(|cluster, node, id| {
        let founder = replica_id_on(cluster, node);
        restart_keeping_old_streams(cluster, node, 1)?;
        reseat(cluster, node, id, Seat::Vacant)?;
        let successor = reseat(cluster, node, id, Seat::Learner)?;
        assert!(successor > founder, "{successor:?} came after {founder:?}");
        restart(cluster, node)?;
        assert_eq!(replica_id_on(cluster, node), successor);
        restart_keeping_old_streams(cluster, node, 3)?;
        assert_eq!(replica_id_on(cluster, node), successor);
        Ok(())
    });
}

#[test]
fn tombstone_in_an_old_stream_does_not_destroy_the_new_replica() {
    on_a_follower(|cluster, node, id| {
        assert_eq!(reseat(cluster, node, id, Seat::Vacant)?, None, "the replica was destroyed");
        restart_keeping_old_streams(cluster, node, 1)?;
        let successor = reseat(cluster, node, id, Seat::Learner)?;
        assert!(successor.is_some(), "it was created");
        restart(cluster, node)?;
        assert_eq!(replica_id_on(cluster, node), successor);
        Ok(())
    });
}

/// With this many replicas, a core needs several turns to write all of them into its new stream.
#[test]
fn old_streams_are_removed_only_after_every_replica_is_in_a_new_one() {
    let plan = |seed| {
        let plan = RunPlan::quiet(seed, 1);
        RunPlan { shards: 2_000, replication: 1, load: Load { clients: 0, ..plan.load }, ..plan }
    };
    on_plans(plan, |cluster| {
        let is_started = |cluster: &mut Cluster| cluster.world.node(0).is_started();
        assert!(cluster.run_until(10 * SEC, is_started)?);
        cluster.run_for(SEC)?;
        let old = streams(cluster, 0);
        cluster.world.set_cores(0, 1);
        cluster.crash_node(0, Crash::Power, 10 * MS);
        let is_removing_old_streams = |cluster: &mut Cluster| !old.is_subset(&streams(cluster, 0));
        assert!(cluster.run_until(10 * SEC, is_removing_old_streams)?, "the old streams stay");
        cluster.crash_node(0, Crash::Power, 10 * MS);
        assert!(cluster.run_until(10 * SEC, is_started)?, "the node does not start with all its replicas");
        Ok(())
    });
}
