//! Elapsed time is measured by the clock, not by counting ticks (lease rule 5). Time also passes for a replica while it
//! is stalled, and the late ticks that it receives afterwards add no further time.

use crate::cluster::{Cluster, replica};
use floe_raft::{Config, Message, Nanos, RoleKind};
use std::collections::VecDeque;

const MS: Nanos = 1_000_000;
const PROMISE: Nanos = 150 * MS;
/// Longer than any promise, but shorter than the leader's CheckQuorum timeout.
const STALL: Nanos = 200 * MS;

fn deliver_all(cluster: &mut Cluster) {
    while !cluster.net.is_empty() {
        cluster.deliver_at(0);
    }
}

/// Removes the in-flight messages to one replica from the network, and returns them.
fn take_inbox(cluster: &mut Cluster, number: usize) -> VecDeque<Message> {
    let (inbox, rest) = cluster.net.drain(..).partition(|message| message.to == replica(number));
    cluster.net = rest;
    inbox
}

/// Returns three voters, of which replica 1 is the leader and has a lease.
fn cluster_with_leader() -> Cluster {
    let mut cluster = Cluster::new(3, 0, Config::default(), 1);
    cluster.allow_promises(PROMISE);
    cluster.with(1, |raft, now| raft.campaign(now));
    deliver_all(&mut cluster);
    assert!(cluster.node(1).raft().lease().is_some(), "{:?}", cluster.node(1).raft());
    cluster
}

/// The leader stalls while responses to its heartbeats are in flight. When it finally receives them, their promises
/// have expired and must not renew its lease.
#[test]
fn stalled_leader_gets_no_lease_from_delayed_responses() {
    let mut cluster = cluster_with_leader();
    cluster.now += 30 * MS;
    cluster.beat();
    for number in [2, 3] {
        let beats = take_inbox(&mut cluster, number);
        for beat in beats {
            cluster.deliver(beat);
        }
    }
    let responses = take_inbox(&mut cluster, 1);
    assert_eq!(responses.len(), 2, "{responses:?}");
    // While the leader is stalled, the others elect a new one.
    cluster.now += STALL;
    cluster.side = vec![1, 0, 0];
    cluster.with(2, |raft, now| raft.campaign(now));
    deliver_all(&mut cluster);
    assert_eq!(cluster.leader(), Some(2));
    cluster.side.fill(0);
    for response in responses {
        cluster.deliver(response);
        let raft = cluster.node(1).raft();
        assert!(raft.is_leader(), "the old leader has not learned of the new term");
        assert_eq!(raft.lease(), None, "promises from {STALL} ns ago must not renew the lease");
    }
}

#[test]
fn burst_of_late_ticks_expires_neither_promise_nor_lease() {
    const LATE_TICKS: usize = 50;
    let mut cluster = cluster_with_leader();
    cluster.now += STALL;
    // After the stall, the replicas exchange a heartbeat before they receive the ticks that they missed.
    cluster.beat();
    deliver_all(&mut cluster);
    for _ in 0..LATE_TICKS {
        for number in 1..=3 {
            cluster.with(number, |raft, now| raft.tick(now));
        }
    }
    assert!(cluster.node(1).raft().lease().is_some(), "the quorum has just promised");
    for number in [2, 3] {
        let raft = cluster.node(number).raft();
        assert!(raft.is_bound() && raft.status().role == RoleKind::Follower, "{raft:?}");
    }
    cluster.now += PROMISE;
    cluster.with(1, |raft, now| raft.tick(now));
    cluster.with(2, |raft, now| raft.tick(now));
    assert_eq!(cluster.node(1).raft().lease(), None);
    assert!(!cluster.node(2).raft().is_bound(), "a single tick must expire the promise");
}
