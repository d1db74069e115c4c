//! Committed entries that are handed out to be applied: how the caller reads them from the log, and how they affect the
//! lease.

use crate::cluster::{Cluster, replica};
use floe_raft::{Config, Entry, EntryKind, Index, NotHeld, Raft, Ready};
use std::assert_matches;
use std::ops::Range;

fn deliver_all(cluster: &mut Cluster) {
    while !cluster.net.is_empty() {
        cluster.deliver_at(0);
    }
}

/// Returns three voters that give lease promises, with replica 1 as their leader.
fn cluster_with_leader(config: Config) -> Cluster {
    let mut cluster = Cluster::new(3, 0, config, 1);
    cluster.allow_promises(Config::default().election_timeout_min_ns);
    cluster.with(1, |raft, now| raft.campaign(now));
    deliver_all(&mut cluster);
    assert_eq!(cluster.leader(), Some(1));
    cluster
}

fn propose(cluster: &mut Cluster, count: usize) {
    for _ in 0..count {
        let proposed = cluster.with(1, |raft, now| raft.propose(now, EntryKind::Command, 0, "x".into()));
        assert_matches!(proposed, Some(Ok(_)));
    }
}

fn slice_indexes(raft: &Raft, range: Range<Index>) -> Result<Vec<Index>, NotHeld> {
    let index = |entry: &Entry| entry.mark.index;
    raft.slice(range).map(|entries| entries.map(index).collect())
}

/// Replica 3 is handed two committed entries, but installs a snapshot before it has applied them. Reading them must
/// then fail with `NotHeld::Compacted`.
#[test]
fn slice_reports_compacted_for_handed_out_entries_replaced_by_snapshot() {
    let mut cluster = cluster_with_leader(Config::default());
    cluster.auto_apply = false;
    propose(&mut cluster, 2);
    deliver_all(&mut cluster);
    assert_eq!(cluster.node(3).to_apply.len(), 2, "handed out, and not applied");
    assert_eq!(slice_indexes(cluster.node(3).raft(), 2..4), Ok(vec![2, 3]));
    cluster.side = vec![0, 0, 1];
    propose(&mut cluster, 2);
    deliver_all(&mut cluster);
    cluster.apply_all(1);
    cluster.side.fill(0);
    cluster.send_snapshot(1, 3);
    deliver_all(&mut cluster);
    let raft = cluster.node(3).raft();
    assert_eq!((raft.applied_index(), raft.first_index()), (5, 6), "the snapshot is in place");
    let compacted = Err(NotHeld::Compacted { first: 6 });
    for range in [2..4, 5..6, 1..7] {
        assert_eq!(slice_indexes(raft, range.clone()), compacted, "{range:?}");
    }
    assert_eq!(slice_indexes(raft, 6..7), Err(NotHeld::Beyond { last: 5 }));
    assert_eq!(slice_indexes(raft, 3..3), Ok(vec![]), "an empty range is always available");
    assert!(raft.entries(2, 3, usize::MAX).is_empty() && raft.term_at(3).is_none());
}

/// The leader tells followers the commit index only as far as it has handed out entries to be applied. It therefore has
/// a lease after each batch that it applies, even while more committed entries are waiting.
#[test]
fn leader_has_lease_after_each_applied_batch_of_a_backlog() {
    let mut cluster = cluster_with_leader(Config { apply_bytes_max: 1, ..Config::default() });
    propose(&mut cluster, 20);
    // Collect the followers' responses, so that the leader receives them all at once.
    let mut responses = Vec::new();
    while let Some(message) = cluster.net.pop_front() {
        if message.to == replica(1) {
            responses.push(message);
        } else {
            cluster.deliver(message);
        }
    }
    let now = cluster.now;
    let raft = cluster.nodes[0].raft.as_mut().expect("the replica is running");
    for response in responses {
        raft.step(now, response).expect("the message is valid");
    }
    assert_eq!((raft.applied_index(), raft.commit()), (1, 21));
    let mut ready = Ready::default();
    for index in 2..=21 {
        raft.ready(&mut ready);
        assert_eq!(ready.committed, index..index + 1, "each Ready hands out one entry");
        assert_eq!(raft.lease(), None, "followers may see {index} before the leader has applied it");
        raft.applied(index);
        assert!(raft.lease().is_some(), "{index} of {} is applied", raft.commit());
    }
}
