//! Scenarios that need access to the simulator's internals. Most of them check that the simulator stays within its
//! own limits on faults, or that a checker misses nothing.

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::fault::support::starve_replica;
use crate::fault::wipe::is_membership_changing;
use crate::operator::elastic::OPERATOR;
use crate::plan::{MetaShardMode, RunPlan};
use crate::workload::Traffic;
use crate::world::clock::SEC;
use crate::world::disk::Crash;
use crate::world::machine::Machine;
use floe_core::placement::{Balance, Change, MetaRequest};
use floe_raft::FeedState;
use floe_shard::{MemberChange, MemoryStore, NodeId, Seat, ShardId};

const S1: ShardId = ShardId(1);

/// If the change counted as finished earlier, the simulator could wipe a directory that the new membership depends
/// on.
#[test]
fn membership_counts_as_changing_until_a_committed_change_is_applied() -> Result<(), Violation> {
    let mut cluster = Cluster::new(RunPlan { shards: 1, replication: 1, ..RunPlan::quiet(1, 3) });
    cluster.wait_until_started()?;
    cluster.require_new_writes()?;
    cluster.request_membership_change(
        0,
        S1,
        vec![MemberChange { node: NodeId(2), to: Seat::Learner }],
        false,
    );
    let is_open = |cluster: &mut Cluster| {
        cluster
            .world
            .multi_rafts()
            .filter_map(|(_, multi)| multi.replicas().raft(S1))
            .any(|raft| raft.membership_index() > raft.commit())
    };
    assert!(cluster.run_until(SEC, is_open)?);
    starve_replica(&mut cluster.world, 0, S1, 60 * SEC);
    assert!(cluster.run_until(30 * SEC, |cluster| !cluster.workload.has_operator_requests_in_flight()
        && !is_open(cluster))?);
    assert!(
        cluster.world.descriptor(S1).replicas.len() == 1
            && is_membership_changing(&cluster.world, &cluster.workload,)
    );
    Ok(())
}

#[test]
fn membership_counts_as_changing_while_an_abandoned_change_waits() -> Result<(), Violation> {
    let mut cluster = Cluster::new(RunPlan { shards: 1, ..RunPlan::quiet(1, 5) });
    let seat = |node, to| MemberChange { node: NodeId(node), to };
    cluster.wait_until_started()?;
    cluster.require_new_writes()?;
    cluster.request_membership_change(0, S1, vec![seat(4, Seat::Learner)], false);
    cluster.run_for(SEC)?;
    cluster.world.isolate(3, 60 * SEC);
    cluster.start_clients();
    cluster.run_for(2 * SEC)?;
    cluster.request_membership_change(4, S1, vec![seat(4, Seat::Voter), seat(3, Seat::Vacant)], false);
    assert!(cluster.run_until(SEC, |cluster| {
        cluster.world.multi_rafts().any(|(_, multi)| multi.replicas().has_waiting_change(S1))
    })?);
    cluster.world.end_node(&mut cluster.checkers, 4, Crash::Process);
    assert!(cluster.run_until(SEC, |cluster| !cluster.workload.has_operator_requests_in_flight())?);
    assert!(is_membership_changing(&cluster.world, &cluster.workload,));
    Ok(())
}

/// The checker must see these commits immediately, because a sole voter may apply and discard the entries in its next
/// turn.
#[test]
fn checker_sees_a_commit_while_its_replica_waits_for_a_turn() -> Result<(), Violation> {
    let mut plan = RunPlan {
        cores: vec![1],
        replication: 1,
        splits: true,
        meta: MetaShardMode::Idle,
        ..RunPlan::quiet(1, 1)
    };
    plan.shard.turn_apply_bytes_max = 1;
    plan.wal.frames_in_flight = 1;
    plan.load.think_ns = 1000;
    let mut cluster = Cluster::new(plan);
    cluster.wait_until_started()?;
    cluster.require_new_writes()?;
    cluster.start_clients();
    let is_done = cluster.run_until(60 * SEC, |cluster| {
        let commit =
            cluster.world.multi_rafts().find_map(|(_, multi)| multi.replicas().raft(S1)).unwrap().commit();
        assert!(cluster.checkers.safety.committed(S1, commit).is_some(), "entry {commit} is missed");
        cluster.workload.clients.counts.begun > 1000
    })?;
    assert!(is_done);
    Ok(())
}

#[test]
fn repair_begins_once_at_most_a_third_of_the_nodes_are_lost() -> Result<(), Violation> {
    let mut cluster =
        Cluster::new(RunPlan { shards: 1, meta: MetaShardMode::Elastic, ..RunPlan::quiet(1, 5) });
    cluster.require_settled()?;
    let has_replica =
        |node: usize| cluster.world.descriptor(S1).replica_on(cluster.world.nodes[node].id).is_some();
    for node in [true, false].map(|has| (0..5).find(|&node| has_replica(node) == has).unwrap()) {
        cluster.world.retire_node(node, "its machine is lost".into());
    }
    cluster.require_settled()?;
    assert!(cluster.world.rare_events.joins > 0);
    Ok(())
}

#[test]
fn node_that_joins_just_before_a_loss_is_lost_too() -> Result<(), Violation> {
    // In some seeds the joining node crashes before it has saved its id, and the loss then ends its attempts.
    for seed in 1..=8 {
        let mut plan = RunPlan::quiet(seed, 3);
        plan.add_transactions();
        plan.add_merges();
        let mut cluster = Cluster::new(RunPlan { faults_only: Some([].into()), ..plan });
        cluster.require_settled()?;
        let newcomer = cluster.world.nodes.len();
        cluster.join();
        cluster.lose_and_recover()?;
        if let Some(node) = cluster.world.nodes.get(newcomer) {
            assert!(node.is_retired, "seed {seed}");
            return Ok(());
        }
    }
    panic!("no node has joined in any seed");
}

#[test]
fn node_that_joins_after_a_loss_is_surveyed_or_abandons_its_join() -> Result<(), Violation> {
    for (lost, nodes_after) in [(&[0][..], 4), (&[0, 1], 3)] {
        let mut plan = RunPlan {
            shards: 1,
            meta: MetaShardMode::Elastic,
            splits: true,
            merges: true,
            ..RunPlan::quiet(1, 3)
        };
        plan.load.has_transactions = true;
        plan.machine = Machine::ModelStore;
        let mut cluster = Cluster::new(plan);
        cluster.require_settled()?;
        for &node in lost {
            cluster.world.retire_node(node, "it is lost".into());
            cluster.world.end_node(&mut cluster.checkers, node, Crash::Power);
        }
        cluster.join();
        cluster.run_for(10 * SEC)?;
        cluster.world.disaster_phase.has_begun = true;
        cluster.recover_and_check(lost)?;
        cluster.run_for(10 * SEC)?;
        assert_eq!(cluster.world.nodes.len(), nodes_after);
        assert!(cluster.world.nodes[lost.len()..].iter().all(|node| node.identity.recovery.is_some()));
    }
    Ok(())
}

/// The survivor has not yet applied a split when the other two nodes are lost, and it then creates an empty replica
/// of the child. The recovery must copy the child's rows from the parent instead of leaving the child empty.
#[test]
fn recovery_fills_an_empty_split_child_from_its_parent() -> Result<(), Violation> {
    let mut plan = RunPlan {
        shards: 1,
        meta: MetaShardMode::Elastic,
        splits: true,
        merges: true,
        ..RunPlan::quiet(1, 3)
    };
    plan.load.has_transactions = true;
    plan.machine = Machine::ModelStore;
    plan.cores = vec![1; 3];
    let mut cluster = Cluster::new(plan);
    let key = [243, b'r'];
    cluster.require_settled()?;
    cluster.world.disaster_phase.has_begun = true;
    cluster.put_disaster_row(key);
    cluster.run_for(SEC)?;
    let survivor = (cluster.world.leader(S1).unwrap() + 1) % 3;
    starve_replica(&mut cluster.world, survivor, S1, 3 * SEC);
    cluster.world.request_splits_at(vec!["g".into()]);
    cluster.run_for(2 * SEC)?;
    let child = cluster.world.shards[1].clone();
    let lost = [(survivor + 1) % 3, (survivor + 2) % 3];
    for node in lost {
        cluster.world.retire_node(node, "it is lost".into());
        cluster.world.end_node(&mut cluster.checkers, node, Crash::Power);
    }
    cluster.world.for_each_multi_raft(survivor, |multi| {
        multi.create_missed(0, child.clone(), Box::new(MemoryStore::new()))
    });
    cluster.run_for(5 * SEC)?;
    cluster.recover_and_check(&lost)?;
    assert!(!cluster.disaster.has_recreated_empty_range);
    Ok(())
}

/// A voter of a split's child counts even if it does not exist yet, because its node creates it on demand. A node that
/// has lost its directory never does.
#[test]
fn recovery_does_not_count_an_emptied_node_as_a_voter() -> Result<(), Violation> {
    let mut plan = RunPlan {
        shards: 1,
        meta: MetaShardMode::Elastic,
        splits: true,
        merges: true,
        ..RunPlan::quiet(1, 3)
    };
    plan.load.has_transactions = true;
    plan.machine = Machine::ModelStore;
    let mut cluster = Cluster::new(plan);
    cluster.require_settled()?;
    cluster.world.disaster_phase.has_begun = true;
    cluster.world.request_splits_at(vec!["g".into()]);
    cluster.run_for(2 * SEC)?;
    assert_eq!(cluster.world.shards.len(), 2);
    cluster.world.retire_node(1, "it is lost".into());
    cluster.world.end_node(&mut cluster.checkers, 1, Crash::Power);
    cluster.empty_node(2);
    cluster.run_for(5 * SEC)?;
    cluster.recover_and_check(&[1])
}

/// The unreachable peer stops announcing its address once one of its cores is connected, and that may not be the core
/// that handles reports.
#[test]
fn founder_requests_an_unreachable_peers_address_from_other_members() -> Result<(), Violation> {
    let mut cluster =
        Cluster::new(RunPlan { shards: 1, meta: MetaShardMode::Elastic, ..RunPlan::quiet(1, 3) });
    cluster.require_settled()?;
    cluster.join();
    cluster.require_settled()?;
    cluster.world.end_node(&mut cluster.checkers, 3, Crash::Process);
    cluster.run_for(SEC)?;
    let state = cluster.world.nodes[0].cluster_state().unwrap();
    let mut asked = (0..4).flat_map(|pass| state.gossip_targets(pass, None::<fn() -> Vec<String>>));
    assert!(asked.any(|address| address == cluster.world.nodes[1].address));
    Ok(())
}

/// The merge and the split together leave the number of shards unchanged, so the count does not reveal them.
#[test]
fn node_without_replicas_learns_of_a_missed_merge_and_split() -> Result<(), Violation> {
    let mut plan = RunPlan {
        shards: 1,
        meta: MetaShardMode::Elastic,
        splits: true,
        merges: true,
        ..RunPlan::quiet(1, 7)
    };
    plan.load.has_transactions = true;
    plan.machine = Machine::ModelStore;
    let mut cluster = Cluster::new(plan);
    let reshape = |cluster: &mut Cluster, request: &dyn Fn(&mut crate::world::World), shards: usize| {
        for _ in 0..100 {
            request(&mut cluster.world);
            if cluster.run_until(SEC / 10, |cluster| cluster.world.shards.len() == shards)? {
                return Ok(());
            }
        }
        Err(Violation::new("liveness", format!("the cluster never had {shards} shards")))
    };
    cluster.require_settled()?;
    let mut policy = cluster.world.registry.as_ref().unwrap().policy.clone();
    policy.balance = Balance::Off;
    policy.balance_after_split = false;
    policy.split_bytes = 0;
    policy.split_load = 0;
    policy.merge_after_seconds = 0;
    cluster.world.request_change(Change::Policy(policy));
    cluster.run_for(SEC)?;
    reshape(&mut cluster, &|world| world.request_splits_at(vec!["g".into()]), 2)?;
    cluster.require_splits_finished()?;
    let is_empty = |node: &usize| {
        cluster
            .world
            .multi_rafts()
            .all(|(at, multi)| at.id != cluster.world.nodes[*node].id || multi.replicas().len() == 0)
    };
    let bystander = (0..7).find(is_empty).unwrap();
    let right = cluster.world.shards[1].shard;
    cluster.world.isolate(bystander, 20 * SEC);
    let merge = MetaRequest::Merge(Some(right.0), "g".into());
    reshape(&mut cluster, &|world| world.send_to_placement_driver(OPERATOR, merge.clone()), 1)?;
    reshape(&mut cluster, &|world| world.request_splits_at(vec!["m".into()]), 2)?;
    cluster.run_for(20 * SEC)?;
    cluster.require_splits_finished()
}

/// A peer forgets the address that the node's previous process announced as soon as one pair of their cores is
/// connected.
#[test]
fn node_announces_its_address_until_the_registry_has_it() -> Result<(), Violation> {
    let mut cluster =
        Cluster::new(RunPlan { shards: 1, meta: MetaShardMode::Elastic, ..RunPlan::quiet(1, 3) });
    cluster.require_settled()?;
    cluster.join();
    cluster.require_settled()?;
    let state = cluster.world.nodes[3].cluster_state().unwrap();
    assert_eq!(state.gossip_targets(0, Some(Vec::new)).len(), 0);
    let mut registry = (*state.registry().unwrap()).clone();
    registry.version += 1;
    registry.nodes[3].node_info.address = "former".into();
    state.offer_registry(registry);
    assert_eq!(state.gossip_targets(0, Some(Vec::new)).len(), 3);
    Ok(())
}

/// Returns a cluster whose leader was sending a snapshot to a learner on node 4, when that node was isolated.
fn with_interrupted_transfer() -> Result<Cluster, Violation> {
    let mut plan = RunPlan { shards: 1, machine: Machine::ModelStore, ..RunPlan::quiet(1, 4) };
    plan.load.clients = 1;
    let mut cluster = Cluster::new(plan);
    cluster.wait_until_started()?;

    cluster.start_clients();
    // Right after a flush, a new learner needs a snapshot, and the leader retains the log entries that follow it.
    // A flush that fits into the WAL does not count, because it leaves no tree to export.
    let has_flushed = |cluster: &mut Cluster| {
        let world = &cluster.world;
        world.leader(S1).is_some_and(|leader| !world.nodes[leader].disk.machine_files.trees().is_empty())
    };
    assert!(cluster.run_until(60 * SEC, has_flushed)?);
    cluster.workload.traffic = Traffic::None;
    cluster.run_for(SEC)?;
    cluster.request_membership_change(
        0,
        S1,
        vec![MemberChange { node: NodeId(4), to: Seat::Learner }],
        false,
    );
    let is_sending = |cluster: &mut Cluster| {
        let mut peers = cluster
            .world
            .multi_rafts()
            .filter_map(|(_, multi)| multi.replicas().raft(S1))
            .flat_map(|raft| raft.status().peers);
        peers.any(|peer| peer.state == FeedState::Snapshot)
    };
    assert!(cluster.run_until(SEC, is_sending)?);
    cluster.world.isolate(3, 2 * SEC);
    cluster.run_for(SEC / 10)?;
    Ok(cluster)
}

/// Otherwise the export would pin the shard's SSTables, and delay its compactions, for ten minutes.
#[test]
fn export_is_dropped_when_its_learner_is_removed() -> Result<(), Violation> {
    let mut cluster = with_interrupted_transfer()?;
    cluster.request_membership_change(0, S1, vec![MemberChange { node: NodeId(4), to: Seat::Vacant }], false);
    cluster.run_for(4 * SEC)?;
    cluster.require_no_leaks()
}

#[test]
fn export_expires_if_its_learner_never_returns() -> Result<(), Violation> {
    let mut cluster = with_interrupted_transfer()?;
    cluster.world.retire_node(3, "its disk has failed".into());
    cluster.require_no_leaks()?;
    assert!(cluster.now() > 600 * SEC, "the export was not kept");
    Ok(())
}

#[test]
fn node_readmitted_while_connected_is_rejected_after_a_wipe() -> Result<(), Violation> {
    let mut cluster =
        Cluster::new(RunPlan { shards: 1, meta: MetaShardMode::Absent, ..RunPlan::quiet(1, 3) });
    cluster.wait_until_started()?;
    cluster.start_clients();
    cluster.run_for(SEC)?;
    // Without a meta shard, the operator only acts while faults are on.
    cluster.world.faults_enabled = true;
    cluster.wipes.readmit(&mut cluster.world, 2);
    cluster.require_readmissions()?;
    assert_eq!(cluster.world.descriptor(S1).replicas.len(), 3);

    cluster.wipe(2, SEC / 100);
    cluster.run_for(2 * SEC)?;
    assert!(cluster.world.raft_on(2, S1).is_none());
    Ok(())
}
