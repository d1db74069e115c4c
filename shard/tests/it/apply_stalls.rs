//! Replicas that have committed entries, but are stuck and apply none of them.

use std::assert_matches;

use crate::cluster::{Cluster, MS, write};
use crate::{S1, others};
use floe_shard::*;

fn fault(cluster: &Cluster, node: usize) -> Option<String> {
    cluster.nodes[node].multi.status(S1).expect("it has a replica").fault
}

/// The leader's disk takes 20 s per write, so it cannot apply an entry that the followers have committed. After 5 s it
/// must report a fault and give up its leadership. The fault clears when the disk recovers.
#[test]
fn leader_that_cannot_apply_reports_fault_and_steps_down_until_it_recovers() {
    let mut cluster = Cluster::new(ShardConfig::default(), 1);
    let leader = cluster.await_leader(S1);
    cluster.run(100);
    cluster.slow_disks.insert(leader, 20_000 * MS);
    let pending = cluster.submit(leader, write(S1, b"a", b"1"));
    cluster.run(4_900);
    assert_eq!((fault(&cluster, leader), cluster.leads(leader, S1)), (None, true));
    cluster.run_until("another leader", |cluster| cluster.leader_of(S1).is_some_and(|now| now != leader));
    let reason = fault(&cluster, leader).unwrap();
    assert!(reason.contains("nothing for 5 s: 1 committed entries wait for its own log"), "{reason}");
    assert_eq!(cluster.nodes[leader].multi.standing_still(), 1);
    assert_eq!(cluster.nodes[leader].answers.get(&pending), None, "its outcome can still be learned");
    let next = cluster.leader_of(S1).unwrap();
    assert_matches!(cluster.put(next, S1, b"b", b"2"), ShardResponse::Written { .. });
    assert!(others(leader).iter().all(|&node| fault(&cluster, node).is_none()));
    cluster.slow_disks.clear();
    cluster.run(25_000);
    assert_eq!((fault(&cluster, leader), cluster.nodes[leader].multi.standing_still()), (None, 0));
    assert_matches!(cluster.nodes[leader].answers[&pending], ShardResponse::Written { .. });
    cluster.assert_equal_states(S1);
    // The recovered node can become the leader again.
    cluster.isolated.insert(next);
    let rest = 3 - leader - next;
    cluster.nodes[rest].multi.set_wedged(cluster.now, true);
    cluster.run_until("the recovered node leads", |cluster| cluster.leads(leader, S1));
}
