//! Scenarios that need access to the simulator's internals. Most of them check that the simulator stays within its
//! own limits on faults, or that a checker misses nothing.

use crate::checker::Violation;
use crate::clock::SEC;
use crate::cluster::{Cluster, Traffic};
use crate::disk::Crash;
use crate::elastic::OPERATOR;
use crate::machine::Machine;
use crate::plan::{Meta, Plan};
use floe_core::placement::{Balance, Change, MetaRequest};
use floe_raft::FeedState;
use floe_shard::{MemberChange, MemoryStore, NodeId, Seat, ShardId};

const S1: ShardId = ShardId(1);

/// If the change counted as finished earlier, the simulator could wipe a directory that the new membership depends
/// on.
#[test]
fn members_are_changing_until_a_committed_change_is_applied() -> Result<(), Violation> {
    let mut cluster = Cluster::new(Plan { shards: 1, replication: 1, ..Plan::quiet(1, 3) });
    cluster.wait_until_started()?;
    cluster.demand_fresh_writes()?;
    cluster.ask_for_members(0, S1, vec![MemberChange { node: NodeId(2), to: Seat::Learner }], false);
    let is_open = |cluster: &mut Cluster| {
        cluster.multis().filter_map(|(_, it)| it.raft(S1)).any(|it| it.membership_index() > it.commit())
    };
    assert!(cluster.run_until(SEC, is_open)?);
    cluster.put_off_turn(0, S1, 60 * SEC);
    assert!(cluster.run_until(30 * SEC, |cluster| !cluster.operators_wait() && !is_open(cluster))?);
    assert!(cluster.descriptor(S1).replicas.len() == 1 && cluster.is_changing());
    Ok(())
}

#[test]
fn members_are_changing_while_a_change_waits_that_its_asker_has_given_up() -> Result<(), Violation> {
    let mut cluster = Cluster::new(Plan { shards: 1, ..Plan::quiet(1, 5) });
    let seat = |node, to| MemberChange { node: NodeId(node), to };
    cluster.wait_until_started()?;
    cluster.demand_fresh_writes()?;
    cluster.ask_for_members(0, S1, vec![seat(4, Seat::Learner)], false);
    cluster.run_for(SEC)?;
    cluster.isolate(3, false, false, 60 * SEC);
    cluster.start_clients();
    cluster.run_for(2 * SEC)?;
    cluster.ask_for_members(4, S1, vec![seat(4, Seat::Voter), seat(3, Seat::Vacant)], false);
    assert!(cluster.run_until(SEC, |cluster| cluster.multis().any(|(_, it)| it.has_waiting_change(S1)))?);
    cluster.end_node(4, Crash::Process);
    assert!(cluster.run_until(SEC, |cluster| !cluster.operators_wait())?);
    assert!(cluster.is_changing());
    Ok(())
}

/// The checker must see these commits immediately, because a sole voter may apply and discard the entries in its next
/// turn.
#[test]
fn a_commit_is_seen_while_its_replica_waits_for_a_turn() -> Result<(), Violation> {
    let mut plan =
        Plan { cores: vec![1], replication: 1, splits: true, meta: Meta::Idle, ..Plan::quiet(1, 1) };
    plan.shard.turn_apply_bytes_max = 1;
    plan.wal.frames_in_flight = 1;
    plan.load.think_ns = 1000;
    let mut cluster = Cluster::new(plan);
    cluster.wait_until_started()?;
    cluster.demand_fresh_writes()?;
    cluster.start_clients();
    let is_done = cluster.run_until(60 * SEC, |cluster| {
        let commit = cluster.multis().find_map(|(_, it)| it.raft(S1)).unwrap().commit();
        assert!(cluster.safety.committed(S1, commit).is_some(), "entry {commit} is missed");
        cluster.clients.counts.begun > 1000
    })?;
    assert!(is_done);
    Ok(())
}

#[test]
fn repair_begins_once_the_lost_nodes_are_no_more_than_a_third() -> Result<(), Violation> {
    let mut cluster = Cluster::new(Plan { shards: 1, meta: Meta::Elastic, ..Plan::quiet(1, 5) });
    cluster.demand_rest()?;
    let has_replica = |node: usize| cluster.descriptor(S1).replica_on(cluster.nodes[node].id).is_some();
    for node in [true, false].map(|has| (0..5).find(|&node| has_replica(node) == has).unwrap()) {
        cluster.condemn(node, "its machine is lost".into());
    }
    cluster.demand_rest()?;
    assert!(cluster.found.joins > 0);
    Ok(())
}

#[test]
fn a_node_that_joins_just_before_a_loss_is_lost_too() -> Result<(), Violation> {
    // In some seeds the joining node crashes before it has saved its id, and the loss then ends its attempts.
    for seed in 1..=8 {
        let mut plan = Plan::quiet(seed, 3);
        plan.make_transacting();
        plan.add_merges();
        let mut cluster = Cluster::new(Plan { faults_only: Some([].into()), ..plan });
        cluster.demand_rest()?;
        let newcomer = cluster.nodes.len();
        cluster.join();
        cluster.lose_and_recover()?;
        if let Some(node) = cluster.nodes.get(newcomer) {
            assert!(node.is_condemned, "seed {seed}");
            return Ok(());
        }
    }
    panic!("no node has joined in any seed");
}

#[test]
fn a_node_that_joins_after_a_loss_is_surveyed_or_gives_up() -> Result<(), Violation> {
    for (lost, nodes_after) in [(&[0][..], 4), (&[0, 1], 3)] {
        let mut plan =
            Plan { shards: 1, meta: Meta::Elastic, splits: true, merges: true, ..Plan::quiet(1, 3) };
        plan.load.transacts = true;
        plan.machine = Machine::Shelf;
        let mut cluster = Cluster::new(plan);
        cluster.demand_rest()?;
        for &node in lost {
            cluster.condemn(node, "it is lost".into());
            cluster.end_node(node, Crash::Power);
        }
        cluster.join();
        cluster.run_for(10 * SEC)?;
        cluster.disaster.has_begun = true;
        cluster.recover_and_check(lost)?;
        cluster.run_for(10 * SEC)?;
        assert_eq!(cluster.nodes.len(), nodes_after);
        assert!(cluster.nodes[lost.len()..].iter().all(|it| it.papers.recovery.is_some()));
    }
    Ok(())
}

/// The survivor has not yet applied a split when the other two nodes are lost, and it then creates an empty replica
/// of the child. The recovery must copy the child's rows from the parent instead of leaving the child empty.
#[test]
fn a_recovery_salvages_the_half_of_a_child_whose_voter_was_created_empty() -> Result<(), Violation> {
    let mut plan = Plan { shards: 1, meta: Meta::Elastic, splits: true, merges: true, ..Plan::quiet(1, 3) };
    plan.load.transacts = true;
    plan.machine = Machine::Shelf;
    plan.cores = vec![1; 3];
    let mut cluster = Cluster::new(plan);
    let key = [243, b'r'];
    cluster.demand_rest()?;
    cluster.disaster.has_begun = true;
    cluster.put_last_row(key);
    cluster.run_for(SEC)?;
    let survivor = (cluster.leader(S1).unwrap() + 1) % 3;
    cluster.put_off_turn(survivor, S1, 3 * SEC);
    cluster.ask_placement_driver(OPERATOR, MetaRequest::Split(vec!["g".into()]));
    cluster.run_for(2 * SEC)?;
    let child = cluster.shards[1].clone();
    let lost = [(survivor + 1) % 3, (survivor + 2) % 3];
    for node in lost {
        cluster.condemn(node, "it is lost".into());
        cluster.end_node(node, Crash::Power);
    }
    cluster.meddle(survivor, |multi| multi.create_missed(0, child.clone(), Box::new(MemoryStore::new())));
    cluster.run_for(5 * SEC)?;
    cluster.recover_and_check(&lost)?;
    assert!(!cluster.disaster.has_founded_empty);
    Ok(())
}

/// The unreachable peer stops announcing its address once one of its cores is connected, and that may not be the core
/// that handles reports.
#[test]
fn a_founder_asks_the_other_members_for_a_peer_that_it_cannot_reach() -> Result<(), Violation> {
    let mut cluster = Cluster::new(Plan { shards: 1, meta: Meta::Elastic, ..Plan::quiet(1, 3) });
    cluster.demand_rest()?;
    cluster.join();
    cluster.demand_rest()?;
    cluster.end_node(3, Crash::Process);
    cluster.run_for(SEC)?;
    let state = cluster.nodes[0].cluster_state().unwrap();
    let mut asked = (0..4).flat_map(|round| state.whom_to_ask(round, None::<fn() -> Vec<String>>));
    assert!(asked.any(|address| address == cluster.nodes[1].address));
    Ok(())
}

/// The merge and the split together leave the number of shards unchanged, so the count does not reveal them.
#[test]
fn a_node_without_replicas_learns_of_a_merge_and_a_split_that_it_has_missed() -> Result<(), Violation> {
    let mut plan = Plan { shards: 1, meta: Meta::Elastic, splits: true, merges: true, ..Plan::quiet(1, 7) };
    plan.load.transacts = true;
    plan.machine = Machine::Shelf;
    let mut cluster = Cluster::new(plan);
    let reshape = |cluster: &mut Cluster, request: MetaRequest, shards: usize| {
        for _ in 0..100 {
            cluster.ask_placement_driver(OPERATOR, request.clone());
            if cluster.run_until(SEC / 10, |cluster| cluster.shards.len() == shards)? {
                return Ok(());
            }
        }
        Err(Violation::new("liveness", format!("{request:?} isn't carried out")))
    };
    cluster.demand_rest()?;
    let mut policy = cluster.elastic.registry.as_ref().unwrap().policy.clone();
    policy.balance = Balance::Off;
    policy.balance_after_split = false;
    policy.split_bytes = 0;
    policy.split_load = 0;
    policy.merge_after_seconds = 0;
    cluster.ask_for(Change::Policy(policy));
    cluster.run_for(SEC)?;
    reshape(&mut cluster, MetaRequest::Split(vec!["g".into()]), 2)?;
    cluster.demand_end_of_splits()?;
    let is_empty = |node: &usize| {
        cluster.multis().all(|(at, multi)| at.id != cluster.nodes[*node].id || multi.replica_count() == 0)
    };
    let bystander = (0..7).find(is_empty).unwrap();
    let right = cluster.shards[1].shard;
    cluster.isolate(bystander, false, false, 20 * SEC);
    reshape(&mut cluster, MetaRequest::Merge(Some(right.0), "g".into()), 1)?;
    reshape(&mut cluster, MetaRequest::Split(vec!["m".into()]), 2)?;
    cluster.run_for(20 * SEC)?;
    cluster.demand_end_of_splits()
}

/// A peer forgets the address that the node's previous process announced as soon as one pair of their cores is
/// connected.
#[test]
fn a_node_shows_its_address_to_connected_peers_until_the_registry_has_it() -> Result<(), Violation> {
    let mut cluster = Cluster::new(Plan { shards: 1, meta: Meta::Elastic, ..Plan::quiet(1, 3) });
    cluster.demand_rest()?;
    cluster.join();
    cluster.demand_rest()?;
    let state = cluster.nodes[3].cluster_state().unwrap();
    assert_eq!(state.whom_to_ask(0, Some(Vec::new)).len(), 0);
    let mut registry = (*state.registry().unwrap()).clone();
    registry.version += 1;
    registry.nodes[3].node_info.address = "former".into();
    state.offer(registry);
    assert_eq!(state.whom_to_ask(0, Some(Vec::new)).len(), 3);
    Ok(())
}

/// Returns a cluster whose leader was sending a snapshot to a learner on node 4, when that node was isolated.
fn with_interrupted_transfer() -> Result<Cluster, Violation> {
    let mut plan = Plan { shards: 1, machine: Machine::Shelf, ..Plan::quiet(1, 4) };
    plan.load.clients = 1;
    let mut cluster = Cluster::new(plan);
    cluster.wait_until_started()?;

    cluster.start_clients();
    // Right after a flush, a new learner needs a snapshot, and the leader retains the log entries that follow it.
    let has_flushed = |cluster: &mut Cluster| {
        cluster.multis().filter_map(|(_, it)| it.status(S1)).any(|it| it.is_leader && it.flushed.index > 10)
    };
    assert!(cluster.run_until(60 * SEC, has_flushed)?);
    cluster.traffic = Traffic::None;
    cluster.run_for(SEC)?;
    cluster.ask_for_members(0, S1, vec![MemberChange { node: NodeId(4), to: Seat::Learner }], false);
    let is_sending = |cluster: &mut Cluster| {
        let mut peers = cluster.multis().filter_map(|(_, it)| it.raft(S1)).flat_map(|it| it.status().peers);
        peers.any(|it| it.state == FeedState::Snapshot)
    };
    assert!(cluster.run_until(SEC, is_sending)?);
    cluster.isolate(3, false, false, 2 * SEC);
    cluster.run_for(SEC / 10)?;
    Ok(cluster)
}

/// Otherwise the export would pin the shard's SSTables, and delay its compactions, for ten minutes.
#[test]
fn an_export_goes_with_the_learner_that_it_was_kept_for() -> Result<(), Violation> {
    let mut cluster = with_interrupted_transfer()?;
    cluster.ask_for_members(0, S1, vec![MemberChange { node: NodeId(4), to: Seat::Vacant }], false);
    cluster.run_for(4 * SEC)?;
    cluster.demand_no_leaks()
}

#[test]
fn an_export_expires_if_its_learner_never_returns() -> Result<(), Violation> {
    let mut cluster = with_interrupted_transfer()?;
    cluster.condemn(3, "its disk has failed".into());
    cluster.demand_no_leaks()?;
    assert!(cluster.now() > 600 * SEC, "the export was not kept");
    Ok(())
}

#[test]
fn a_node_that_was_readmitted_while_connected_is_rejected_with_another_directory() -> Result<(), Violation> {
    let mut cluster = Cluster::new(Plan { shards: 1, ..Plan::quiet(1, 3) });
    cluster.wait_until_started()?;
    cluster.start_clients();
    cluster.run_for(SEC)?;
    // Without a meta shard, the operator only acts while faults are on.
    cluster.faults_on = true;
    cluster.bring_back(2);
    cluster.demand_returns()?;
    assert_eq!(cluster.descriptor(S1).replicas.len(), 3);

    cluster.wipe(2, SEC / 100);
    cluster.run_for(2 * SEC)?;
    assert!(cluster.raft_on(2, S1).is_none());
    Ok(())
}
