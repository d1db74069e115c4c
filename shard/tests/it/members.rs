//! Adding, promoting and removing the members of a shard.

use floe_shard::testing::Request;
use std::assert_matches;

use crate::cluster::{Cluster, MS, addr, get, value_of};
use crate::{S1, fill};
use floe_raft::{Mark, ReplicaId};
use floe_shard::*;

/// The node that has no replica at first.
pub const SPARE: usize = 3;

pub fn four_nodes() -> (Cluster, usize) {
    let mut cluster = Cluster::with_spares(ShardConfig::default(), 1, 1);
    let leader = cluster.await_leader(S1);
    fill(&mut cluster, leader, 20);
    (cluster, leader)
}

pub fn seat(node: usize, to: Seat) -> MemberChange {
    MemberChange { node: addr(node).node, to }
}

/// Submits a membership change to the current leader, and retries while an earlier change is in progress.
pub fn change(cluster: &mut Cluster, changes: &[MemberChange]) -> ShardResponse {
    for _ in 0..100 {
        let leader = cluster.await_leader(S1);
        let request = Request::ChangeMembers { shard: S1, changes: changes.to_vec(), force: false };
        match cluster.request(leader, request) {
            ShardResponse::Rejected(
                Rejection::Busy(BusyReason::MemberChange) | Rejection::NotLeader { .. },
            ) => {
                cluster.run(20);
            }
            answer => return answer,
        }
    }
    panic!("the previous membership change never completes");
}

pub fn descriptor(cluster: &Cluster, node: usize) -> &Descriptor {
    cluster.nodes[node].multi.replicas().descriptor(S1).expect("a replica is there")
}

pub fn has_replica(cluster: &Cluster, node: usize) -> bool {
    cluster.nodes[node].multi.replicas().descriptor(S1).is_some()
}

/// Runs until the replica on `node` has the same state as the leader.
fn await_caught_up(cluster: &mut Cluster, node: usize) {
    let leader = cluster.await_leader(S1);
    cluster.run_until("it catches up", |cluster| {
        let state = |node: usize| cluster.nodes[node].multi.replicas().state_hash(S1);
        state(node).is_some() && state(node) == state(leader)
    });
}

fn add_spare(cluster: &mut Cluster) -> ReplicaId {
    assert_eq!(change(cluster, &[seat(SPARE, Seat::Learner)]), ShardResponse::Done);
    await_caught_up(cluster, SPARE);
    descriptor(cluster, SPARE)
        .replica_on(addr(SPARE).node)
        .expect("the replica is in its own descriptor")
        .replica
}

#[test]
fn learner_gets_snapshot_and_is_promoted() {
    let (mut cluster, leader) = four_nodes();
    let before = descriptor(&cluster, leader).epoch;
    let id = add_spare(&mut cluster);
    assert_eq!(id.get(), 4, "the next id of the descriptor");
    cluster.run(50);
    assert!(cluster.nodes[SPARE].multi.outbox().stats().installs == 1, "its first state is a snapshot");
    let stale = cluster.request(SPARE, get(S1, b"k7", Consistency::ANY_AGE));
    assert!(value_of(&stale).is_some());
    assert_eq!(change(&mut cluster, &[seat(SPARE, Seat::Voter)]), ShardResponse::Done);
    await_caught_up(&mut cluster, SPARE);
    let after = descriptor(&cluster, SPARE);
    assert_eq!((after.epoch.range, after.epoch.membership), (before.range, before.membership + 2));
    assert_eq!((after.membership().voters.len(), after.next_replica_id), (4, 5));
    // With one voter partitioned, the majority of three out of four has to include the new one.
    cluster.isolated.insert(crate::others(leader)[0]);
    fill(&mut cluster, leader, 5);
}

#[test]
fn learner_does_not_count_toward_quorum() {
    let (mut cluster, leader) = four_nodes();
    add_spare(&mut cluster);
    for node in crate::others(leader) {
        cluster.isolated.insert(node);
    }
    let put = cluster.submit(leader, crate::write(S1, b"x", b"1"));
    cluster.run(2000);
    let answer = cluster.nodes[leader].answers.get(&put);
    assert!(answer.is_none(), "the leader and a learner are no majority: {answer:?}");
    assert_eq!(cluster.leader_of(S1), None);
}

#[test]
fn replacing_a_voter_enters_and_leaves_joint_configuration() {
    let (mut cluster, leader) = four_nodes();
    add_spare(&mut cluster);
    let removed = crate::others(leader)[1];
    let changes = [seat(SPARE, Seat::Voter), seat(removed, Seat::Vacant)];
    assert_eq!(change(&mut cluster, &changes), ShardResponse::Done);
    cluster.run_until("the removed replica is destroyed", |cluster| !has_replica(cluster, removed));
    await_caught_up(&mut cluster, SPARE);
    let after = descriptor(&cluster, SPARE);
    assert!(after.replicas.iter().all(|place| place.role == ReplicaRole::Voter), "{after:?}");
    let nodes: Vec<_> = after.replicas.iter().map(|place| place.node).collect();
    assert!(nodes.len() == 3 && !nodes.contains(&addr(removed).node), "{nodes:?}");
    fill(&mut cluster, leader, 5);
    assert!(!cluster.nodes[removed].disk.contains_key(&S1) && cluster.nodes[removed].snapshots.is_empty());
}

#[test]
fn removed_leader_is_succeeded_and_destroyed() {
    let (mut cluster, old) = four_nodes();
    assert_eq!(change(&mut cluster, &[seat(old, Seat::Vacant)]), ShardResponse::Done);
    cluster.run_until("it is destroyed", |cluster| !has_replica(cluster, old));
    let new = cluster.await_leader(S1);
    assert_ne!(new, old);
    fill(&mut cluster, new, 5);
    let tombstone = cluster.nodes[old].tombstones.get(&S1).copied();
    assert!(tombstone.is_some_and(|lowest| lowest > 1), "{tombstone:?}");
}

#[test]
fn replica_being_destroyed_reports_no_fault() {
    let (mut cluster, leader) = four_nodes();
    let removed = (leader + 1) % 3;
    cluster.slow_disks.insert(removed, 50 * MS);
    assert_eq!(change(&mut cluster, &[seat(removed, Seat::Vacant)]), ShardResponse::Done);
    cluster.run_until("it is destroyed", |cluster| {
        cluster.nodes[removed].multi.status(S1).inspect(|status| assert_eq!(status.fault, None)).is_none()
    });
}

/// A learner is added and removed again. A late `Placement` message must not recreate it, even after a restart,
/// although a replica with a new id can still be added on its node.
#[test]
fn destroyed_replica_is_not_recreated_by_late_order_even_after_restart() {
    let (mut cluster, leader) = four_nodes();
    let first = add_spare(&mut cluster);
    let old = descriptor(&cluster, leader).clone();
    assert_eq!(change(&mut cluster, &[seat(SPARE, Seat::Vacant)]), ShardResponse::Done);
    cluster.run_until("it is destroyed", |cluster| !has_replica(cluster, SPARE));
    let from = old.replica_on(addr(leader).node).expect("the node is the leader").replica;
    let order = |to, descriptor: &Descriptor| PeerBatch {
        messages: vec![PeerMessage::Placement {
            shard: S1,
            from,
            to,
            descriptor: Box::new(descriptor.clone()),
        }],
        ..PeerBatch::default()
    };
    for restart in [false, true] {
        if restart {
            cluster.restart(SPARE, false);
        }
        let now = cluster.now;
        cluster.nodes[SPARE].multi.receive(now, addr(leader), &mut order(first, &old));
        cluster.run(500);
        assert!(!has_replica(&cluster, SPARE), "{first} was recreated (after a restart: {restart})");
    }
    let second = add_spare(&mut cluster);
    assert!(second > first, "{second} after {first}");
    // Nor does a `Placement` message that is older than the new replica destroy it.
    let now = cluster.now;
    cluster.nodes[SPARE].multi.receive(now, addr(leader), &mut order(second, &old));
    cluster.run(500);
    assert!(has_replica(&cluster, SPARE));
}

#[test]
fn raft_message_or_order_for_voter_creates_no_replica() {
    let (mut cluster, leader) = four_nodes();
    let mut wrong = descriptor(&cluster, leader).clone();
    let replica = ReplicaId::new(9).expect("not 0");
    let from = wrong.replicas[0].replica;
    let unknown_voter = ReplicaPlace { replica, node: addr(SPARE).node, role: ReplicaRole::Voter };
    wrong.replicas = [&*wrong.replicas, &[unknown_voter]].concat().into();
    let order = PeerMessage::Placement { shard: S1, from, to: replica, descriptor: Box::new(wrong) };
    let last = Mark::new(9, 9);
    let body = floe_raft::Body::PreVote { last };
    let message = floe_raft::Message { from, to: replica, term: 9, body };
    let epoch = Epoch { range: 1, membership: 1 };
    let mut batch = PeerBatch {
        messages: vec![PeerMessage::Raft { shard: S1, epoch, message }, order],
        ..PeerBatch::default()
    };
    let now = cluster.now;
    cluster.nodes[SPARE].multi.receive(now, addr(leader), &mut batch);
    cluster.run(200);
    assert!(!has_replica(&cluster, SPARE));
}

/// The removed replica trusts its former leader's core, and does not campaign while that core sends heartbeats. It
/// would therefore not discover its removal unless it is told.
#[test]
fn removed_replica_is_notified_before_group_quiesces() {
    let mut cluster = Cluster::with_spares(ShardConfig { quiet_after_ns: 0, ..ShardConfig::default() }, 1, 1);
    let leader = cluster.await_leader(S1);
    fill(&mut cluster, leader, 5);
    cluster.run(100);
    let removed = crate::others(leader)[0];
    assert_eq!(change(&mut cluster, &[seat(removed, Seat::Vacant)]), ShardResponse::Done);
    cluster.run_until("it is destroyed", |cluster| !has_replica(cluster, removed));
    cluster.run(2000);
    let quiet: usize = cluster.nodes.iter().map(|node| node.multi.idle_replicas()).sum();
    assert_eq!(quiet, 2, "the remaining replicas should be idle after the removal");
}

#[test]
fn replica_that_missed_its_removal_learns_of_it_when_campaigning() {
    let (mut cluster, leader) = four_nodes();
    let removed = crate::others(leader)[0];
    cluster.isolated.insert(removed);
    cluster.run(400);
    assert_eq!(change(&mut cluster, &[seat(removed, Seat::Vacant)]), ShardResponse::Done);
    cluster.run(3000);
    assert!(has_replica(&cluster, removed), "the partitioned replica cannot know of its removal");
    let term = cluster.nodes[leader].multi.replicas().raft(S1).expect("the node is the leader").term();
    cluster.isolated.clear();
    cluster.run_until("it is destroyed", |cluster| !has_replica(cluster, removed));
    let raft = cluster.nodes[leader].multi.replicas().raft(S1).expect("the node is the leader");
    assert!(raft.is_leader() && raft.term() == term, "the removed replica caused an election");
}

/// A partitioned leader appends a change that never commits, and is then removed by the others. When it returns, it
/// contacts only the voters of its own, uncommitted membership, and must still discover its removal.
#[test]
fn removed_replica_with_uncommitted_membership_learns_of_its_removal() {
    let mut cluster = Cluster::new(ShardConfig::default(), 1);
    let old = cluster.await_leader(S1);
    cluster.put(old, S1, b"a", b"1");
    cluster.run(100);
    let [new, third] = crate::others(old);
    cluster.isolated.insert(old);
    let changes = vec![seat(new, Seat::Vacant)];
    cluster.submit(old, Request::ChangeMembers { shard: S1, changes, force: false });
    cluster.run(1000);
    // The replica that this change would have removed becomes the leader, and then the only member.
    let leader = cluster.await_leader(S1);
    if leader != new {
        let to = addr(new).node;
        assert_eq!(
            cluster.request(leader, Request::TransferLeadership { shard: S1, to }),
            ShardResponse::Done
        );
    }
    assert_eq!(change(&mut cluster, &[seat(old, Seat::Vacant)]), ShardResponse::Done);
    assert_eq!(change(&mut cluster, &[seat(third, Seat::Vacant)]), ShardResponse::Done);
    // Wait until the leader has stopped repeating its removal notices.
    cluster.run(5000);
    let voters = cluster.nodes[old].multi.replicas().raft(S1).unwrap().membership().voters.clone();
    assert!(!has_replica(&cluster, third) && voters.len() == 2, "{voters:?}");
    cluster.isolated.clear();
    cluster.run(3000);
    assert!(!has_replica(&cluster, old));
}

/// A learner never campaigns. Instead, it asks whether it is still a member when it starts, and when it gets a request.
#[test]
fn learner_that_missed_its_removal_learns_of_it_on_restart_or_request() {
    for restarts in [true, false] {
        let (mut cluster, leader) = four_nodes();
        add_spare(&mut cluster);
        cluster.isolated.insert(SPARE);
        assert_eq!(change(&mut cluster, &[seat(SPARE, Seat::Vacant)]), ShardResponse::Done);
        cluster.run(3000);
        assert!(has_replica(&cluster, SPARE), "the partitioned replica cannot know of its removal");
        cluster.restart(SPARE, false);
        if restarts {
            cluster.isolated.clear();
        } else {
            // It keeps asking for a while, but is still partitioned.
            cluster.run(5000);
            cluster.isolated.clear();
            cluster.run(1000);
            assert!(has_replica(&cluster, SPARE), "the learner should have stopped querying its membership");
            let refused = cluster.request(SPARE, crate::write(S1, b"x", b"1"));
            assert_eq!(refused, ShardResponse::Rejected(Rejection::NotLeader { leader: None }));
        }
        cluster.run_until("it is destroyed", |cluster| !has_replica(cluster, SPARE));
        assert!(cluster.leads(leader, S1), "restarts: {restarts}");
    }
}

/// A learner never campaigns, so nobody tells it of its removal until the leader places a new replica on its node.
#[test]
fn learner_that_missed_its_removal_is_replaced_by_new_replica_on_its_node() {
    let (mut cluster, leader) = four_nodes();
    let first = add_spare(&mut cluster);
    cluster.isolated.insert(SPARE);
    assert_eq!(change(&mut cluster, &[seat(SPARE, Seat::Vacant)]), ShardResponse::Done);
    // Stay partitioned until the leader stops repeating its removal notices, and write so that the shard does not
    // quiesce.
    for puts in 0..30 {
        if puts == 20 {
            cluster.isolated.clear();
        }
        fill(&mut cluster, leader, 1);
        cluster.run(100);
    }
    assert!(has_replica(&cluster, SPARE), "the leader should have stopped its removal notices");
    assert_eq!(change(&mut cluster, &[seat(SPARE, Seat::Learner)]), ShardResponse::Done);
    cluster.run_until("the new replica is created", |cluster| {
        let here = cluster.nodes[SPARE].multi.replicas().raft(S1).map(|raft| raft.id());
        here.is_some_and(|here| here > first)
    });
    await_caught_up(&mut cluster, SPARE);
    assert_eq!(change(&mut cluster, &[seat(SPARE, Seat::Voter)]), ShardResponse::Done);
}

#[test]
fn invalid_membership_changes_are_rejected_with_reason() {
    let (mut cluster, _) = four_nodes();
    let voter = |node| seat(node, Seat::Voter);
    let nothing: [MemberChange; 0] = [];
    for (changes, part) in [
        (&nothing[..], "0 changes"),
        (&[voter(0), seat(0, Seat::Vacant)][..], "twice at once"),
        (&[voter(0)][..], "voter already"),
        (&[seat(SPARE, Seat::Learner), seat(7, Seat::Learner)][..], "one at a time"),
        (&[seat(0, Seat::Vacant), seat(1, Seat::Vacant), seat(2, Seat::Vacant)][..], "nobody would be left"),
    ] {
        match change(&mut cluster, changes) {
            ShardResponse::Rejected(Rejection::BadCommand { reason }) => {
                assert!(reason.contains(part), "{reason}")
            }
            answer => panic!("{changes:?}: {answer:?}"),
        }
    }
    match change(&mut cluster, &[voter(SPARE)]) {
        ShardResponse::Rejected(Rejection::BadChange { reason }) => {
            assert!(reason.contains("join as a learner first"))
        }
        answer => panic!("expected `BadChange`, because a retry may succeed: {answer:?}"),
    }
    let refused = change(&mut cluster, &[seat(SPARE, Seat::Vacant)]);
    assert_eq!(refused, ShardResponse::Rejected(Rejection::NotAMember { node: addr(SPARE).node }));
    let leader = cluster.await_leader(S1);
    cluster.isolated.insert(crate::others(leader)[0]);
    cluster.run(400);
    match change(&mut cluster, &[seat(crate::others(leader)[1], Seat::Vacant)]) {
        ShardResponse::Rejected(Rejection::BadChange { reason }) => {
            assert!(reason.contains("too few"), "{reason}")
        }
        answer => panic!("{answer:?}"),
    }
}

#[test]
fn idle_leader_checks_voter_liveness_before_membership_change() {
    let mut cluster = Cluster::new(ShardConfig::default(), 1);
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    let [dead, alive] = crate::others(leader);
    cluster.run(3000);
    assert_eq!(cluster.nodes[leader].multi.idle_replicas(), 1);
    cluster.isolated.insert(dead);
    cluster.run(3000);
    assert_eq!(cluster.nodes[leader].multi.idle_replicas(), 1, "a dead node does not keep the leader busy");
    let refused = change(&mut cluster, &[seat(alive, Seat::Vacant)]);
    let ShardResponse::Rejected(Rejection::BadChange { reason }) = refused else { panic!("{refused:?}") };
    assert!(reason.contains("too few of the voters"), "{reason}");
    // A change that leaves a live quorum is accepted on the first attempt.
    cluster.run(3000);
    assert_eq!(change(&mut cluster, &[seat(dead, Seat::Vacant)]), ShardResponse::Done);
    assert_matches!(cluster.put(leader, S1, b"a", b"2"), ShardResponse::Written { .. });
}

#[test]
fn membership_survives_restart_of_all_nodes() {
    let (mut cluster, leader) = four_nodes();
    add_spare(&mut cluster);
    let changes = [seat(SPARE, Seat::Voter), seat(crate::others(leader)[0], Seat::Learner)];
    assert_eq!(change(&mut cluster, &changes), ShardResponse::Done);
    cluster.run(300);
    let before = descriptor(&cluster, leader).clone();
    assert_eq!(before.membership().learners.len(), 1, "{before:?}");
    for node in 0..4 {
        cluster.restart(node, false);
    }
    // The learner may not know that its demotion has committed. If it is elected, it transfers the leadership.
    cluster.await_leader(S1);
    cluster.run(300);
    let leader = cluster.await_leader(S1);
    fill(&mut cluster, leader, 5);
    cluster.run(300);
    for node in 0..4 {
        assert_eq!(descriptor(&cluster, node), &before, "on node {node}");
    }
    cluster.assert_equal_states(S1);
}

/// The restarted voter needs the vote of a replica that its stored descriptor does not list yet. It has to find that
/// replica's node in its log.
#[test]
fn restarted_voter_reaches_member_listed_only_in_its_log() {
    let (mut cluster, leader) = four_nodes();
    for removed in crate::others(leader) {
        assert_eq!(change(&mut cluster, &[seat(removed, Seat::Vacant)]), ShardResponse::Done);
    }
    assert_eq!(change(&mut cluster, &[seat(SPARE, Seat::Learner)]), ShardResponse::Done);
    // Promote the learner as soon as it responds, before a snapshot is ready for it, and then partition it. The change
    // is now in the log of the only voter, and nowhere else.
    let promotion =
        Request::ChangeMembers { shard: S1, changes: vec![seat(SPARE, Seat::Voter)], force: true };
    loop {
        let id = cluster.submit(leader, promotion.clone());
        if !cluster.nodes[leader].answers.contains_key(&id) {
            break;
        }
        cluster.turn();
    }
    cluster.cut_both_ways(leader, SPARE);
    cluster.run(5);
    cluster.restart(leader, false);
    let listed = descriptor(&cluster, leader).replica_on(addr(SPARE).node);
    assert_eq!(listed, None, "the stored descriptor should predate the learner");
    cluster.cut.clear();
    let leader = cluster.await_leader(S1);
    fill(&mut cluster, leader, 5);
    assert_eq!(descriptor(&cluster, leader).membership().voters.len(), 2);
}

/// A voter would wake the leader by campaigning, but a learner does not campaign.
#[test]
fn restarted_learner_of_quiescent_group_finds_leader() {
    let (mut cluster, leader) = four_nodes();
    add_spare(&mut cluster);
    cluster.run(3000);
    // The learner is inactive until its state has been rewritten to the WAL. By then the leader has quiesced again.
    cluster.slow_disks.insert(SPARE, 100 * crate::cluster::MS);
    cluster.restart(SPARE, true);
    cluster.run(1000);
    let status = cluster.nodes[SPARE].multi.status(S1).expect("it has a replica");
    assert_eq!(status.leader_node, Some(addr(leader).node));
}
