//! A leader tells a transaction for how long the rows that it reads have been unchanged. That age must never be
//! overestimated.

use crate::cluster::{Cluster, MS};
use crate::{S1, fill, others, small_logs};
use floe_shard::testing::Request;
use floe_shard::transaction::{Access, Reads, Span};
use floe_shard::*;

#[test]
fn former_leader_does_not_overstate_age_of_rows_from_snapshot() {
    let mut cluster = small_logs();
    let former = cluster.await_leader(S1);
    cluster.put(former, S1, b"z", b"old");
    cluster.run(100);

    // The row changes while the former leader is partitioned, and the log advances so far that it needs a snapshot.
    cluster.isolated.insert(former);
    cluster.run_until("another leader", |cluster| others(former).iter().any(|&node| cluster.leads(node, S1)));
    let leader = others(former).into_iter().find(|&node| cluster.leads(node, S1)).unwrap();
    cluster.run(1000);
    let changed_after = cluster.now;
    cluster.put(leader, S1, b"z", b"new");
    fill(&mut cluster, leader, 400);
    // The snapshot has to cover the whole log, because applying any later entry would reset the age as well.
    let is_covered = |cluster: &Cluster| {
        let node = &cluster.nodes[leader];
        node.disk[&S1].flushed.index == node.multi.replicas().raft(S1).unwrap().commit()
    };
    while !is_covered(&cluster) {
        fill(&mut cluster, leader, 1);
        cluster.run(20);
    }
    cluster.isolated.clear();
    cluster.run_until("an install", |cluster| cluster.nodes[former].multi.outbox().stats().installs == 1);
    cluster.run(100);

    // A read with a ticket makes the new leader begin its history before it has applied an entry of its own.
    let to = cluster.nodes[former].addr.node;
    cluster.submit(leader, Request::TransferLeadership { shard: S1, to });
    cluster.run_until("its second term", |cluster| cluster.leads(former, S1));
    let reads = Reads {
        reader: Some(1),
        ticket: Some(transaction::Ticket { number: 1, call: 1 }),
        spans: vec![(Span::Key("z".into()), Access::Read)],
        ..Reads::default()
    };
    let now = cluster.now;
    let route = Route { shard: S1, range_epoch: 1 };
    let node = &mut cluster.nodes[former];
    node.multi.submit_to_leader(now, RequestId(now), route, LeaderRequest::ReadMany(reads.into())).unwrap();
    cluster.run_until("the read", |cluster| !cluster.nodes[former].responses.is_empty());
    let LeaderResponse::Pages(pages) = &cluster.nodes[former].responses[0] else { panic!("no pages") };
    assert_eq!(&pages.pages[0].rows[0].2[..], b"new");
    assert!(
        pages.age_ns <= cluster.now - changed_after,
        "the row counts as {} ms old, but changed at most {} ms ago",
        pages.age_ns / MS,
        (cluster.now - changed_after) / MS
    );
}

#[test]
#[cfg(feature = "planted")]
#[should_panic = "the row counts as"]
fn planted_age_outlasting_snapshot_is_detected() {
    floe_raft::Bug::plant(Some(floe_raft::Bug::AgeOutlastsSnapshot));
    former_leader_does_not_overstate_age_of_rows_from_snapshot();
}
