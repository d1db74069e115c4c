//! Partial network partitions (Howard & Abraham 2020): which node becomes the leader, how quickly, and whether its
//! leadership is stable.

use std::assert_matches;

use crate::cluster::{Cluster, MS};
use crate::{S1, one_shard, others};
use floe_raft::Term;
use floe_shard::*;

/// The upper bound of the randomized election timeout.
const ELECTION_TIMEOUT_MS: u64 = 300;

fn terms(cluster: &Cluster) -> Vec<Term> {
    cluster.nodes.iter().map(|node| node.multi.status(S1).expect("every node has the shard").term).collect()
}

fn settled_cluster() -> (Cluster, usize) {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    cluster.run(100);
    (cluster, leader)
}

/// Checks that for ten election timeouts no node raises its term, and writes on `leader` succeed.
fn assert_stable(cluster: &mut Cluster, leader: usize) {
    let before = terms(cluster);
    for _ in 0..20 {
        assert_matches!(cluster.put(leader, S1, b"a", b"2"), ShardResponse::Written { .. });
        cluster.run(ELECTION_TIMEOUT_MS / 2);
    }
    assert_eq!(terms(cluster), before, "a term has increased");
    assert!(cluster.leads(leader, S1));
}

/// Cuts the links either from or to the leader. Within two election timeouts, another node must be the leader and the
/// old one must have stepped down.
fn assert_leader_replaced_after(cut: impl Fn(usize, usize) -> (usize, usize)) {
    let (mut cluster, old) = settled_cluster();
    cluster.cut.extend(others(old).map(|other| cut(old, other)));
    // An idle leader has no timers, and only loses its lease. It steps down once a request is waiting.
    cluster.submit(old, crate::cluster::write(S1, b"a", b"unanswered"));
    let began = cluster.now;
    let next = |cluster: &Cluster| others(old).into_iter().find(|&node| cluster.leads(node, S1));
    cluster.run_until("another leader", |cluster| next(cluster).is_some());
    let took = (cluster.now - began) / MS;
    assert!(took <= 2 * ELECTION_TIMEOUT_MS, "{took} ms");
    let new = next(&cluster).expect("it was just seen");
    cluster.run((2 * ELECTION_TIMEOUT_MS).saturating_sub(took));
    assert!(!cluster.leads(old, S1), "the old leader has not stepped down");
    let new_term = cluster.nodes[new].multi.status(S1).expect("every node has the shard").term;
    assert_stable(&mut cluster, new);
    cluster.cut.clear();
    cluster.run(2 * ELECTION_TIMEOUT_MS);
    assert!(cluster.leads(new, S1), "the old leader's return must not depose the new one");
    assert_eq!(terms(&cluster), [new_term; 3]);
}

#[test]
fn leader_that_cannot_send_is_replaced_within_two_election_timeouts() {
    assert_leader_replaced_after(|leader, other| (leader, other));
}

#[test]
fn leader_that_cannot_receive_is_replaced_within_two_election_timeouts() {
    assert_leader_replaced_after(|leader, other| (other, leader));
}

#[test]
fn leader_cut_off_from_one_follower_keeps_leading_and_writing() {
    let (mut cluster, leader) = settled_cluster();
    let [one, _] = others(leader);
    let before = terms(&cluster);
    cluster.cut_both_ways(leader, one);
    // Without writes, the disconnected follower's log is up to date. The only reason that it is not elected is that the
    // third node still hears from the leader.
    cluster.run(2 * ELECTION_TIMEOUT_MS);
    assert_eq!(terms(&cluster), before, "the third node voted for the disconnected follower");
    assert_stable(&mut cluster, leader);
    assert_eq!(terms(&cluster), before);
}

/// One follower is forced to campaign although it hears from the leader. The leader is the only node that it can reach,
/// and must not vote for it.
#[test]
fn campaign_of_follower_that_reaches_only_the_leader_raises_no_term() {
    let (mut cluster, leader) = settled_cluster();
    let [one, other] = others(leader);
    let before = terms(&cluster);
    cluster.cut_both_ways(one, other);
    assert_stable(&mut cluster, leader);
    let now = cluster.now;
    cluster.nodes[one].multi.campaign(now, S1);
    cluster.run(ELECTION_TIMEOUT_MS);
    assert_eq!(terms(&cluster), before, "the leader has voted against itself");
    assert_stable(&mut cluster, leader);
}

/// No other node can take over, because the followers cannot reach each other either. The leader must still step down
/// once it has lost its quorum. No failed election may raise a term, so after the links are restored, the new leader is
/// elected in the very next term.
#[test]
fn leader_without_quorum_steps_down_even_if_no_successor_can_be_elected() {
    let (mut cluster, leader) = settled_cluster();
    let [one, other] = others(leader);
    let before = terms(&cluster);
    cluster.cut.extend([(leader, one), (leader, other)]);
    cluster.cut_both_ways(one, other);
    cluster.submit(leader, crate::cluster::write(S1, b"a", b"unanswered"));
    cluster.run(2 * ELECTION_TIMEOUT_MS);
    assert_eq!(cluster.leader_of(S1), None, "the leader should step down without responses");
    cluster.run(10 * ELECTION_TIMEOUT_MS);
    assert_eq!(terms(&cluster), before, "terms rise while nobody can be elected");
    cluster.cut.clear();
    let next = cluster.await_leader(S1);
    cluster.run(ELECTION_TIMEOUT_MS);
    assert_stable(&mut cluster, next);
}

#[test]
fn node_returning_from_partition_raises_no_term() {
    let (mut cluster, leader) = settled_cluster();
    let before = terms(&cluster);
    let away = others(leader)[0];
    cluster.isolated.insert(away);
    for _ in 0..10 {
        cluster.put(leader, S1, b"a", b"3");
        cluster.run(ELECTION_TIMEOUT_MS);
    }
    cluster.isolated.clear();
    cluster.run(2 * ELECTION_TIMEOUT_MS);
    assert_eq!(terms(&cluster), before);
    assert_stable(&mut cluster, leader);
    cluster.run(100);
    cluster.assert_equal_states(S1);
}

/// A follower's responses may be queued behind a long frame from its core, so the leader does not step down while such
/// a frame arrives. It must not wait forever, because the follower may be gone.
#[test]
fn long_frames_from_followers_delay_stepping_down_for_a_bounded_time() {
    let leads_after = |timeouts: u64, is_arriving: bool| {
        let (mut cluster, leader) = settled_cluster();
        cluster.submit(leader, crate::cluster::write(S1, b"a", b"unanswered"));
        let links = others(leader).map(|follower| (follower, leader));
        cluster.held.extend(links);
        cluster.support_held.extend(links);
        for _ in 0..timeouts * ELECTION_TIMEOUT_MS / 10 {
            cluster.run(10);
            for follower in others(leader).into_iter().filter(|_| is_arriving) {
                cluster.nodes[leader].multi.on_arriving(cluster.now, crate::cluster::addr(follower));
            }
        }
        cluster.leads(leader, S1)
    };
    assert_eq!([leads_after(3, false), leads_after(3, true), leads_after(7, true)], [false, true, false]);
}
