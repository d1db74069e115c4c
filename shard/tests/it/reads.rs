//! Follower reads, both linearizable and with bounded staleness.

use crate::cluster::{Cluster, MS, get, value_of, write};
use crate::{S1, fill, one_shard, others};
use floe_shard::testing::Request;
use floe_shard::*;
use std::assert_matches;
use std::time::Duration;

const LOCAL: Consistency = Consistency::LinearizableLocal;

#[test]
fn follower_and_learner_reads_see_all_acknowledged_writes() {
    let mut cluster = Cluster::with_spares(ShardConfig::default(), 1, 1);
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"0");
    let learner = MemberChange { node: cluster.nodes[3].addr.node, to: Seat::Learner };
    let change = Request::ChangeMembers { shard: S1, changes: vec![learner], force: false };
    assert_eq!(cluster.request(leader, change), ShardResponse::Done);
    cluster.run_until("a learner", |cluster| cluster.nodes[3].multi.replicas().raft(S1).is_some());
    cluster.run(100);
    let others = [others(leader)[0], others(leader)[1], 3];
    for round in 0..20_u8 {
        cluster.put(leader, S1, b"a", &[round]);
        for node in others {
            let answer = cluster.request(node, get(S1, b"a", LOCAL));
            assert_eq!(value_of(&answer), Some(&[round][..]), "node {node}");
        }
    }
    assert_eq!(cluster.leader_of(S1), Some(leader));
}

#[test]
fn follower_reads_of_one_turn_share_one_read_index_request() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    cluster.run(100);
    let follower = others(leader)[0];
    let node = &mut cluster.nodes[follower];
    node.messages_per_turn = 0;
    let before = node.multi.outbox().stats();
    let ids: Vec<_> = (0..50).map(|_| cluster.submit(follower, get(S1, b"a", LOCAL))).collect();
    let done = |cluster: &Cluster| ids.iter().all(|id| cluster.nodes[follower].answers.contains_key(id));
    cluster.run_until("reads", done);
    let node = &cluster.nodes[follower];
    let after = cluster.nodes[follower].multi.outbox().stats();
    assert_eq!((after.reads - before.reads, after.read_rounds - before.read_rounds), (50, 1));
    assert_eq!(node.messages_per_turn, 1, "all reads should share one ReadIndex request");
}

#[test]
fn lagging_follower_serves_read_only_after_catching_up() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"old");
    cluster.run(100);
    let lagging = others(leader)[0];
    cluster.isolated.insert(lagging);
    cluster.put(leader, S1, b"a", b"new");
    fill(&mut cluster, leader, 5);
    let id = cluster.submit(lagging, get(S1, b"a", LOCAL));
    cluster.run(20);
    assert!(!cluster.nodes[lagging].answers.contains_key(&id), "the read must wait for a read index");
    cluster.isolated.clear();
    // The first ReadIndex request was lost in the partition, but a new one gets through.
    let value = cluster.request(lagging, get(S1, b"a", LOCAL));
    assert_eq!(value_of(&value), Some(&b"new"[..]));
}

#[test]
fn partitioned_follower_rejects_read_within_election_timeout() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    cluster.run(100);
    let alone = others(leader)[0];
    cluster.isolated.insert(alone);
    let began = cluster.now;
    let answer = cluster.request(alone, get(S1, b"a", LOCAL));
    assert_matches!(answer, ShardResponse::Rejected(Rejection::NotLeader { .. }));
    let waited = (cluster.now - began) / MS;
    assert!(waited <= 301, "{waited} ms, an election timeout has 300");
}

#[test]
fn follower_read_waits_until_read_index_is_applied() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"old");
    cluster.run(100);
    let slow = others(leader)[0];
    cluster.slow_disks.insert(slow, 40 * MS);
    let began = cluster.now;
    cluster.put(leader, S1, b"a", b"new");
    let value = cluster.request(slow, get(S1, b"a", LOCAL));
    assert_eq!(value_of(&value), Some(&b"new"[..]));
    assert!(cluster.now - began >= 40 * MS, "the entry was applied before it was locally durable");
}

/// No timer of the group has fired since it became idle, but the leader's state must age all the same.
#[test]
fn deposed_idle_leader_rejects_stale_read_beyond_its_bound() {
    let mut cluster = one_shard();
    let old = cluster.await_leader(S1);
    cluster.put(old, S1, b"a", b"old");
    cluster.run_until("idle", |cluster| cluster.nodes[old].multi.idle_replicas() == 1);
    cluster.isolated.insert(old);
    let new = cluster.await_leader(S1);
    cluster.put(new, S1, b"a", b"new");
    cluster.run(400);
    let max = Duration::from_millis(300);
    let answer = cluster.request(old, get(S1, b"a", Consistency::Stale { max }));
    assert_matches!(answer, ShardResponse::Rejected(Rejection::TooStale { .. }));
}

/// The follower sends its ReadIndex request to a deposed leader, which it still believes to be the leader.
#[test]
fn deposed_leader_gives_no_read_index_to_remaining_follower() {
    let mut cluster = Cluster::of_five();
    let old = cluster.await_leader(S1);
    cluster.put(old, S1, b"a", b"old");
    cluster.run(100);
    let follower = (old + 1) % 5;
    for one in [old, follower] {
        for two in (0..5).filter(|&two| two != old && two != follower) {
            cluster.cut_both_ways(one, two);
        }
    }
    let rest = |cluster: &Cluster| (2..5).map(|step| (old + step) % 5).find(|&node| cluster.leads(node, S1));
    cluster.run_until("a new leader", |cluster| rest(cluster).is_some());
    let new = rest(&cluster).unwrap();
    cluster.put(new, S1, b"a", b"new");
    assert!(cluster.leads(old, S1), "the old leader should not know yet that it was deposed");
    let answer = cluster.request(follower, get(S1, b"a", LOCAL));
    assert_matches!(answer, ShardResponse::Rejected(Rejection::NotLeader { .. }));
}

#[test]
fn follower_read_wakes_idle_group_without_election() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    let is_idle = |cluster: &Cluster| cluster.nodes.iter().all(|node| node.multi.idle_replicas() == 1);
    cluster.run_until("idle", is_idle);
    let term = cluster.nodes[leader].multi.status(S1).unwrap().term;
    let began = cluster.now;
    let answer = cluster.request(others(leader)[0], get(S1, b"a", LOCAL));
    assert_eq!(value_of(&answer), Some(&b"1"[..]));
    assert!(cluster.now - began <= 10 * MS, "{} ns for two rounds", cluster.now - began);
    cluster.run_until("idle again", is_idle);
    assert_eq!(cluster.nodes[leader].multi.status(S1).unwrap().term, term);
}

fn stale(ms: u64) -> Consistency {
    Consistency::Stale { max: Duration::from_millis(ms) }
}

#[test]
fn fresh_replica_serves_stale_read_immediately_without_read_index() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    // Followers learn from the appends how fresh they are.
    for _ in 0..3 {
        cluster.put(leader, S1, b"a", b"1");
    }
    for node in 0..3 {
        for _ in 0..200 {
            cluster.put(leader, S1, b"a", b"1");
            let id = cluster.submit(node, get(S1, b"a", stale(100)));
            let answer = cluster.nodes[node].answers.remove(&id);
            assert_eq!(
                value_of(&answer.expect("the read is answered immediately")),
                Some(&b"1"[..]),
                "node {node}"
            );
        }
        assert_eq!(cluster.nodes[node].multi.outbox().stats().read_rounds, 0);
    }
}

#[test]
fn stale_read_sees_all_writes_older_than_its_bound() {
    const BOUND_MS: u64 = 40;
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    let lagging = others(leader)[0];
    cluster.slow_disks.insert(lagging, 90 * MS);
    let mut acknowledged = Vec::new();
    for round in 0..60_u8 {
        cluster.put(leader, S1, b"a", &[round]);
        acknowledged.push(cluster.now);
        let read_at = cluster.now;
        let answer = cluster.request(lagging, get(S1, b"a", stale(BOUND_MS)));
        let due = acknowledged.iter().filter(|at| **at < read_at - BOUND_MS * MS).count();
        let seen = value_of(&answer).map_or(0, |value| usize::from(value[0]) + 1);
        assert!(seen >= due, "write {due} was acknowledged {BOUND_MS} ms before, {seen} is seen");
    }
}

/// The followers commit an entry before it is on the leader's slow disk. They must not expose it while the leader still
/// serves the older value.
#[test]
fn follower_read_is_never_ahead_of_leaders_applied_state() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"old");
    cluster.run(100);
    let follower = others(leader)[0];
    cluster.slow_disks.insert(leader, 60 * MS);
    let put = cluster.submit(leader, write(S1, b"a", b"new"));
    let commit = cluster.nodes[leader].multi.replicas().raft(S1).unwrap().last_mark().index;
    let began = cluster.now;
    let mut was_ahead = false;
    while !cluster.nodes[leader].answers.contains_key(&put) {
        assert!(cluster.now - began < 200 * MS, "{:?}", cluster.nodes[leader].multi.status(S1));
        let answer = cluster.request(follower, get(S1, b"a", stale(100)));
        let raft = cluster.nodes[leader].multi.replicas().raft(S1).unwrap();
        was_ahead |= raft.commit() == commit && raft.status().applied < commit;
        let is_applied = raft.status().applied == commit;
        assert!(is_applied || value_of(&answer) == Some(&b"old"[..]), "the follower is ahead of the leader");
        cluster.turn();
    }
    assert!(was_ahead, "the entry should commit before the leader applies it");
}

#[test]
fn partitioned_follower_rejects_stale_read_and_reports_its_age() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    cluster.run(200);
    let alone = others(leader)[0];
    assert_matches!(cluster.request(alone, get(S1, b"a", stale(10))), ShardResponse::Value(Some(_)));
    cluster.isolated.insert(alone);
    let began = cluster.now;
    assert_matches!(cluster.request(alone, get(S1, b"a", stale(200))), ShardResponse::Value(Some(_)));
    assert_eq!(cluster.now, began, "a fresh follower should respond immediately");
    cluster.run(210);
    let answer = cluster.request(alone, get(S1, b"a", stale(200)));
    let ShardResponse::Rejected(Rejection::TooStale { age: Some(age) }) = answer else {
        panic!("{answer:?}")
    };
    let since_cut = Duration::from_nanos(cluster.now - began);
    let most = since_cut + Duration::from_millis(100);
    assert!(since_cut <= age && age <= most, "{age:?} old, cut off for {since_cut:?}");
    assert_matches!(
        cluster.request(alone, get(S1, b"a", Consistency::ANY_AGE)),
        ShardResponse::Value(Some(_))
    );
}

#[test]
fn idle_follower_requests_read_index_for_stale_read() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    let is_idle = |cluster: &Cluster| cluster.nodes.iter().all(|node| node.multi.idle_replicas() == 1);
    cluster.run_until("idle", is_idle);
    cluster.run(1000);
    let began = cluster.now;
    let answer = cluster.request(others(leader)[0], get(S1, b"a", stale(50)));
    assert_eq!(value_of(&answer), Some(&b"1"[..]));
    let took = (cluster.now - began) / MS;
    assert!((2..=10).contains(&took), "{took} ms to ask the leader");
}

/// A quiesced leader's core continues to send heartbeats. They prove nothing about freshness, because that core cannot
/// know whether another leader has been elected.
#[test]
fn core_heartbeats_of_idle_leader_do_not_prove_freshness() {
    let mut cluster = Cluster::of_five();
    let old = cluster.await_leader(S1);
    cluster.put(old, S1, b"a", b"old");
    let is_idle = |cluster: &Cluster| cluster.nodes.iter().all(|node| node.multi.idle_replicas() == 1);
    cluster.run_until("idle", is_idle);
    let follower = (old + 1) % 5;
    for one in [old, follower] {
        for two in (0..5).filter(|&two| two != old && two != follower) {
            cluster.cut_both_ways(one, two);
        }
    }
    let rest = |cluster: &Cluster| (2..5).map(|step| (old + step) % 5).find(|&node| cluster.leads(node, S1));
    cluster.run_until("a new leader", |cluster| rest(cluster).is_some());
    cluster.put(rest(&cluster).unwrap(), S1, b"a", b"new");
    cluster.run(200);
    assert_eq!(
        cluster.nodes[follower].multi.idle_replicas(),
        1,
        "core heartbeats should keep the follower idle"
    );
    let answer = cluster.request(follower, get(S1, b"a", stale(100)));
    assert_matches!(answer, ShardResponse::Rejected(Rejection::TooStale { .. }));
}
