//! Leaders carry out replica moves, and the first shard creates the meta shard.

use crate::cluster::{Cluster, addr, get, write};
use crate::members::{SPARE, change, descriptor, four_nodes, has_replica, seat};
use crate::{S1, others};
use floe_shard::testing::Request;
use floe_shard::*;

fn order(cluster: &Cluster, from: usize, to: usize) -> Move {
    let epoch = descriptor(cluster, from).epoch.membership;
    Move { shard: S1, epoch, from: Some(addr(from).node), to: Some(addr(to).node), is_given_up: false }
}

/// Repeats the order on all nodes for two seconds while a client writes. No write may end with an unknown outcome.
fn carry_out(cluster: &mut Cluster, order: Move) {
    for _ in 0..2000 {
        for node in cluster.nodes.iter_mut() {
            node.multi.order_move(cluster.now, order);
        }
        if let Some(leader) = cluster.leader_of(S1) {
            cluster.submit(leader, write(S1, b"k", b"v"));
        }
        cluster.turn();
    }
    let mut answers = cluster.nodes.iter().flat_map(|node| node.answers.values());
    assert_eq!(answers.find(|answer| matches!(answer, ShardResponse::Unknown(_))), None);
}

#[test]
fn leader_replica_moves_even_as_sole_voter_and_stale_order_is_ignored() {
    for voters in [3, 1] {
        let (mut cluster, leader) = four_nodes();
        for other in others(leader).into_iter().take(3 - voters) {
            assert_eq!(change(&mut cluster, &[seat(other, Seat::Vacant)]), ShardResponse::Done);
        }
        let there = order(&cluster, leader, SPARE);
        carry_out(&mut cluster, there);
        assert!(!has_replica(&cluster, leader) && there.is_over(descriptor(&cluster, SPARE)));
        let back = order(&cluster, SPARE, leader);
        carry_out(&mut cluster, back);
        carry_out(&mut cluster, there);
        assert!(!has_replica(&cluster, SPARE));
        assert_eq!(descriptor(&cluster, leader).membership().voters.len(), voters);
    }
}

#[test]
fn new_replica_without_state_is_not_promoted_and_serves_no_reads() {
    let (mut cluster, leader) = four_nodes();
    let from = others(leader)[0];
    cluster.nodes[SPARE].snapshots_stuck = true;
    let stuck = order(&cluster, from, SPARE);
    carry_out(&mut cluster, stuck);
    assert!(has_replica(&cluster, SPARE) && has_replica(&cluster, from));
    let read = cluster.request(SPARE, get(S1, b"k7", Consistency::ANY_AGE));
    assert_eq!(read, ShardResponse::Rejected(Rejection::AskAnother { shard: S1 }));
    let manual_change = change(&mut cluster, &[seat(SPARE, Seat::Voter), seat(from, Seat::Vacant)]);
    assert!(format!("{manual_change:?}").contains("has not caught up"), "{manual_change:?}");
    carry_out(&mut cluster, Move { is_given_up: true, ..stuck });
    assert!(!has_replica(&cluster, SPARE) && stuck.is_over(descriptor(&cluster, from)));
}

#[test]
fn first_shard_defers_membership_changes_until_meta_shard_is_alive() {
    let (mut cluster, leader) = four_nodes();
    cluster.nodes[leader].multi.maybe_propose_meta(cluster.now);
    let changes = vec![seat(SPARE, Seat::Learner)];
    let id = cluster.submit(leader, Request::ChangeMembers { shard: S1, changes, force: false });
    cluster.run(500);
    assert!((0..3).all(|node| cluster.nodes[node].multi.meta_founders().is_some()));
    cluster.nodes[leader].multi.placement_mut().record_meta_alive();
    cluster.run(500);
    assert_eq!(cluster.nodes[leader].answers[&id], ShardResponse::Done);
    cluster.nodes[leader].multi.maybe_propose_meta(cluster.now);
    cluster.run(500);
    assert!(
        cluster.nodes.iter().all(|node| node.multi.meta_founders().is_none()),
        "the meta shard must be bootstrapped only once"
    );
}

#[test]
fn replica_stops_at_entry_from_later_release() {
    let (mut cluster, leader) = four_nodes();
    let follower = others(leader)[0];
    cluster.run(50);
    let entry = &mut cluster.nodes[follower].disk.get_mut(&S1).unwrap().entries[5];
    entry.version = floe_shard::CommandHead::VERSION_MAX + 1;
    let index = entry.mark.index;
    cluster.restart(follower, false);
    cluster.run(500);
    let status = cluster.nodes[follower].multi.status(S1).unwrap();
    assert!(status.applied.index == index - 1 && status.fault.unwrap().contains("upgrade this node"));
}

#[test]
fn move_order_wakes_quiescent_leader_and_completes() {
    let (mut cluster, leader) = four_nodes();
    let order = order(&cluster, others(leader)[0], SPARE);
    assert_eq!(change(&mut cluster, &[seat(SPARE, Seat::Learner)]), ShardResponse::Done);
    cluster.run(3000);
    cluster.nodes[leader].multi.order_move(cluster.now, order);
    cluster.run_until("the move ends", |cluster| order.is_over(descriptor(cluster, leader)));
}

#[test]
fn moved_leader_with_slow_disk_leaves_no_write_with_unknown_outcome() {
    let (mut cluster, leader) = four_nodes();
    let order = order(&cluster, leader, SPARE);
    cluster.slow_disks.insert(leader, 200 * crate::cluster::MS);
    carry_out(&mut cluster, order);
    assert!(!has_replica(&cluster, leader));
}

/// Cancels a move after 0 to 195 ms, alternating between moving the leader's replica and a follower's. Each move must
/// either complete or be rolled back.
#[test]
fn move_cancelled_at_any_time_leaves_three_voters_and_no_learner() {
    let mut outcomes = std::collections::BTreeSet::new();
    for (ms, is_own) in (0..200).step_by(5).zip([true, false].into_iter().cycle()) {
        let (mut cluster, leader) = four_nodes();
        let from = if is_own { leader } else { others(leader)[0] };
        let stays = others(leader)[1];
        let order = order(&cluster, from, SPARE);
        for at in 0..1000 {
            let order = Move { is_given_up: at >= ms, ..order };
            for node in cluster.nodes.iter_mut() {
                node.multi.order_move(cluster.now, order);
            }
            cluster.turn();
        }
        let roles = Vec::from_iter(descriptor(&cluster, stays).replicas.iter().map(|place| place.role));
        assert_eq!(roles, [ReplicaRole::Voter; 3], "after {ms} ms");
        assert_ne!(has_replica(&cluster, SPARE), has_replica(&cluster, from), "after {ms} ms");
        outcomes.insert(has_replica(&cluster, SPARE));
    }
    assert_eq!(outcomes.len(), 2, "some moves should be rolled back, and some completed");
}
