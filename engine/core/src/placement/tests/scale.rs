//! Tests of clusters with more shards than one *slice*, which is what the planner examines in one pass.

use super::*;
use crate::placement::limits::MOVE_RECORDS_MAX;
use crate::placement::planner::MOVES_MAX;
use crate::placement::registry::MoveRecord;

/// Creates a settled cluster of three nodes, each with a replica of every shard.
fn settled_cluster(shards: u32) -> TestCluster {
    let mut cluster = TestCluster::new(shards, &[""; 2]);
    cluster.shards = pre_split(&[1, 2, 3].map(NodeId), shards, 3);
    cluster.shards.insert(0, Descriptor { shard: ShardId::META, ..cluster.shards[0].clone() });
    cluster.reported_epochs = Some(BTreeMap::new());
    cluster.bytes = |_| 0;
    assert!(cluster.run(20).is_settled);
    cluster
}

/// Runs until the cluster is settled. Returns the highest number of directory lookups in one second, and the highest
/// number of concurrent moves.
fn settle(cluster: &mut TestCluster) -> (u64, usize) {
    let mut visits = 0;
    let mut moves = 0;
    for _ in 0..400 {
        let before = cluster.placement_driver.visits();
        let status = cluster.run(1);
        visits = visits.max(cluster.placement_driver.visits() - before);
        moves = moves.max(status.moves.len());
        if status.is_settled {
            return (visits, moves);
        }
    }
    panic!("the cluster doesn't settle");
}

#[test]
fn lowering_replication_needs_bounded_moves_and_lookups_at_any_size() {
    let [few, many] = [5000, 20_000].map(|shards| {
        let mut cluster = settled_cluster(shards);
        let (idle, _) = settle(&mut cluster);
        cluster.change(Change::Policy(Policy::new(Balance::Full, 2))).unwrap();
        let (busy, moves) = settle(&mut cluster);
        assert!(moves <= MOVES_MAX, "{moves} moves at a time");
        assert!(cluster.shards[1..].iter().all(|shard| shard.replicas.len() == 2));
        [idle, busy]
    });
    assert!((0..2).all(|at| many[at] < few[at] * 5 / 4), "{few:?} and {many:?} directory lookups per second");
}

#[test]
fn cluster_is_not_settled_until_every_slice_is_examined() {
    let mut cluster = settled_cluster(10_000);
    for at in [1, 5000, 10_000] {
        let shard = &mut cluster.shards[at];
        shard.replicas = shard.replicas[..2].into();
        shard.epoch.membership = 2;
        settle(&mut cluster);
        assert_eq!(cluster.shards[at].replicas.len(), 3);
    }
    cluster.silent.insert(3);
    assert_eq!(cluster.run(10).under_replicated, 10_000);
}

#[test]
fn excess_removals_from_earlier_release_are_trimmed_to_limit() {
    let mut cluster = settled_cluster(5000);
    let removal = |shard| MoveRecord {
        shard,
        epoch: 1,
        from: Some(3),
        to: None,
        is_given_up: false,
        reason: "surplus".into(),
    };
    cluster.registry.moves = (1..=5000).map(removal).collect();
    cluster.ignoring_orders = (1..=5000).collect();
    assert_eq!(cluster.run(1).moves.len(), MOVE_RECORDS_MAX);
}

#[test]
fn reply_to_split_with_many_keys_is_paginated() {
    let mut cluster = settled_cluster(20_000);
    let mut keys = Vec::from_iter(cluster.shards[2..].iter().map(|shard| shard.range.start.to_vec()));
    let mut listed = BTreeSet::new();
    loop {
        let response = cluster
            .placement_driver
            .answer(
                cluster.now,
                &MetaRequest::SplitAt(Some(cluster.registry.version), keys.clone()),
                &mut cluster.registry,
            )
            .unwrap();
        assert!(pack(&response).len() < 512 << 10, "a reply of {} bytes", pack(&response).len());
        let MetaResponse::Ranges(next, shards) = response else { panic!("{response:?}") };
        listed.extend(shards.iter().map(|bytes| Descriptor::decode(bytes).unwrap().shard));
        if next == 0 {
            break;
        }
        keys.drain(..next as usize);
    }
    assert_eq!(listed.len(), 20_000);
}
