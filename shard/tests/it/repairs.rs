//! A corrupt replica is repaired in place.

#![allow(clippy::unwrap_used, reason = "what fails in a helper is a failed test")]

use crate::cluster::{Cluster, addr, get, value_of, write};
use crate::members::{has_replica, seat};
use crate::{S1, fill, one_shard, others, small_logs};
use floe_shard::testing::Request;
use floe_shard::*;

/// Runs the cluster, and also delivers repair messages.
fn run(cluster: &mut Cluster, ms: u64) {
    for _ in 0..ms {
        cluster.turn();
        for node in 0..cluster.nodes.len() {
            for event in cluster.nodes[node].multi.tick_repairs(cluster.now) {
                if let RepairEvent::Send(to, message) = event {
                    cluster.nodes[to.node.0 as usize - 1].multi.receive_repair(
                        cluster.now,
                        addr(node),
                        message,
                    );
                }
            }
        }
    }
}

fn assert_repaired(cluster: &mut Cluster, node: usize) {
    run(cluster, 3000);
    let multi = &cluster.nodes[node].multi;
    assert_eq!((multi.status(S1).unwrap().fault, multi.outbox().stats().installs), (None, 1));
    cluster.assert_equal_states(S1);
}

#[test]
fn corrupt_leader_serves_no_reads_and_is_repaired() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    fill(&mut cluster, leader, 5);
    cluster.nodes[leader].multi.record_corruption(S1, "its rows differ".into());
    assert!(cluster.nodes[leader].multi.status(S1).unwrap().fault.unwrap().contains("its rows differ"));
    let answer = cluster.request(leader, get(S1, b"k0", Consistency::ANY_AGE));
    assert_eq!(answer, ShardResponse::Rejected(Rejection::AskAnother { shard: S1 }));
    assert_repaired(&mut cluster, leader);
}

#[test]
fn corrupt_follower_counts_toward_quorum_and_keeps_term_vote_and_log() {
    let mut cluster = Cluster::with_members(3, 1);
    let leader = cluster.await_leader(S1);
    let [corrupted, other] = others(leader);
    cluster.nodes[corrupted].multi.record_corruption(S1, "its rows differ".into());
    cluster.held.insert((leader, other));
    fill(&mut cluster, leader, 5);
    cluster.held.clear();
    cluster.run(1000);
    let kept = |cluster: &Cluster| {
        cluster.nodes[corrupted]
            .multi
            .replicas()
            .raft(S1)
            .map(|raft| (raft.id(), raft.durable_ballot(), raft.last_mark()))
    };
    let before = kept(&cluster);
    assert_repaired(&mut cluster, corrupted);
    cluster.restart(corrupted, false);
    assert_eq!(kept(&cluster), before);
}

#[test]
fn replica_awaiting_repair_holds_bounded_log() {
    let mut cluster = Cluster::new(ShardConfig { core_log_bytes_max: 8 << 20, ..ShardConfig::default() }, 1);
    let leader = cluster.await_leader(S1);
    let [corrupted, _] = others(leader);
    cluster.nodes[corrupted].multi.record_corruption(S1, "its rows differ".into());
    fill(&mut cluster, leader, 1500);
    assert!(cluster.nodes[corrupted].multi.log_bytes() < 1100 << 10);
    assert_repaired(&mut cluster, corrupted);
}

#[test]
fn leader_with_corrupt_snapshot_saves_a_new_one() {
    let mut cluster = small_logs();
    let leader = cluster.await_leader(S1);
    let [laggard, _] = others(leader);
    cluster.isolated.insert(laggard);
    fill(&mut cluster, leader, 400);
    cluster.run(100);
    for snapshot in cluster.nodes[leader].snapshots.values_mut() {
        let mut bytes = snapshot.to_vec();
        bytes[20_000] ^= 1;
        *snapshot = bytes.into();
    }
    cluster.isolated.clear();
    cluster
        .run_until("it has caught up", |cluster| cluster.nodes[laggard].multi.outbox().stats().installs > 0);
    assert!(cluster.nodes[laggard].multi.outbox().stats().bad_snapshots > 0);
}

#[test]
fn follower_is_reported_only_if_it_lost_acknowledged_entries() {
    for has_lost in [false, true] {
        let mut cluster = one_shard();
        let leader = cluster.await_leader(S1);
        let follower = (leader + 1) % 3;
        cluster.run(20);
        let earlier = cluster.nodes[follower].disk.clone();
        fill(&mut cluster, leader, 5);
        cluster.run(20);
        if has_lost {
            cluster.nodes[follower].disk = earlier;
        }
        cluster.restart(follower, false);
        fill(&mut cluster, leader, 5);
        cluster.run(1000);
        cluster.assert_equal_states(S1);
        assert_eq!(
            cluster.nodes[leader].followers_with_lost_entries,
            Vec::from_iter(has_lost.then(|| addr(follower)))
        );
    }
}

#[test]
fn last_healthy_voters_are_removed_only_after_repair() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    let [corrupted, other] = others(leader);
    cluster.put(leader, S1, b"key", b"value");
    cluster.nodes[corrupted].multi.record_corruption(S1, "its rows differ".into());
    let changes = vec![seat(leader, Seat::Vacant), seat(other, Seat::Vacant)];
    cluster.submit(leader, Request::ChangeMembers { shard: S1, changes, force: false });
    // `Cluster::run` delivers no repair messages, so the leader does not learn of the corruption yet.
    cluster.run(2000);
    assert!(has_replica(&cluster, leader) && has_replica(&cluster, other));
    run(&mut cluster, 5000);
    assert!(!has_replica(&cluster, leader) && !has_replica(&cluster, other));
    assert_eq!(value_of(&cluster.get(corrupted, S1, b"key")), Some(&b"value"[..]));
}

#[test]
fn change_leaving_only_corrupt_voter_is_rejected_until_repair() {
    let mut cluster = Cluster::with_members(3, 1);
    let leader = cluster.await_leader(S1);
    let [corrupted, other] = others(leader);
    cluster.put(leader, S1, b"key", b"value");
    cluster.nodes[corrupted].multi.record_corruption(S1, "its rows differ".into());
    // The leader gets the request for a repair, but the snapshot doesn't get through.
    cluster.held.insert((leader, corrupted));
    run(&mut cluster, 10);
    let changes = vec![seat(leader, Seat::Vacant), seat(other, Seat::Vacant)];
    let change = Request::ChangeMembers { shard: S1, changes, force: true };
    let answer = cluster.request(leader, change.clone());
    let ShardResponse::Rejected(Rejection::BadChange { reason }) = &answer else { panic!("{answer:?}") };
    assert!(reason.contains("only damaged voters would remain"), "{reason}");
    cluster.put(leader, S1, b"key", b"later");

    cluster.held.clear();
    run(&mut cluster, 5000);
    let leader = cluster.await_leader(S1);
    cluster.submit(leader, change);
    run(&mut cluster, 3000);
    assert!(!has_replica(&cluster, other));
    assert_eq!(value_of(&cluster.get(corrupted, S1, b"key")), Some(&b"later"[..]));
}

/// Combined seed 1798858843806 found this. The replica stayed forever, and kept other shards with its keys off its
/// node.
#[test]
fn corrupt_former_leader_is_destroyed_despite_unapplied_proposals() {
    let mut cluster = one_shard();
    let corrupted = cluster.await_leader(S1);
    fill(&mut cluster, corrupted, 5);
    let pending = cluster.submit(corrupted, write(S1, b"key", b"value"));
    // The followers get the entry, so the next leader commits it.
    cluster.turn();
    cluster.nodes[corrupted].multi.record_corruption(S1, "its rows differ".into());
    // `Cluster::run` delivers no repair messages, so the removal comes before the repair.
    cluster.run(2000);
    assert!(!cluster.nodes[corrupted].answers.contains_key(&pending));

    let leader = cluster.await_leader(S1);
    let changes = vec![seat(corrupted, Seat::Vacant)];
    cluster.submit(leader, Request::ChangeMembers { shard: S1, changes, force: false });
    cluster.run_until("it has left", |cluster| !has_replica(cluster, corrupted));
    assert_eq!(
        cluster.nodes[corrupted].answers[&pending],
        ShardResponse::Unknown(UnknownReason::LeadershipLost)
    );
    assert_eq!(value_of(&cluster.get(leader, S1, b"key")), Some(&b"value"[..]));
}
