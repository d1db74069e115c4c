//! Rules of shard merges that the simulator's random runs rarely exercise.

use crate::S1;
use crate::cluster::{Cluster, value_of};
use crate::sessions::addition;
use floe_shard::ownership::{ForcedQuorum, Frozen, MergeRequest, RecoveryOrder};
use floe_shard::testing::Request;
use floe_shard::{LeaderRequest, *};

const S2: ShardId = ShardId(2);

fn descriptor(cluster: &Cluster, shard: ShardId) -> Descriptor {
    cluster.nodes[0].multi.replicas().descriptor(shard).expect("the shard is there").clone()
}

fn request_merge(cluster: &mut Cluster, shard: ShardId, request: MergeRequest) -> Result<(), ShardResponse> {
    let leader = cluster.await_leader(shard);
    let epoch = descriptor(cluster, shard).epoch.range;
    let now = cluster.now;
    let request = LeaderRequest::Merge(request);
    cluster.nodes[leader].multi.submit_to_leader(
        now,
        RequestId(now),
        floe_shard::Route { shard, range_epoch: epoch },
        request,
    )?;
    cluster.run(100);
    Ok(())
}

/// Applies one exactly-once addition to the right shard, and then merges that shard into the left one.
fn merged() -> (Cluster, Frozen) {
    let mut cluster = Cluster::new(ShardConfig::default(), 2);
    let leader = cluster.await_leader(S2);
    assert_eq!(value_of(&cluster.request(leader, addition(S2, 7, 1, 1))), Some(&1i64.to_le_bytes()[..]));
    request_merge(&mut cluster, S2, MergeRequest::Freeze).expect("it is small");
    let frozen = cluster.nodes[leader].frozen.remove(0);
    request_merge(&mut cluster, S1, MergeRequest::Absorb(frozen.snapshot.clone()))
        .expect("they are neighbours");
    assert_eq!(descriptor(&cluster, S1).range, KeyRange::all());
    (cluster, frozen)
}

#[test]
fn exactly_once_write_retried_after_merge_is_applied_once() {
    let (mut cluster, _) = merged();
    let Request::Write { command, .. } = addition(S2, 7, 1, 1) else { unreachable!() };
    let (head, payload) = CommandHead::split(&command).expect("it was just encoded");
    let command = CommandHead { range_epoch: descriptor(&cluster, S1).epoch.range, ..head }.join(payload);
    let leader = cluster.await_leader(S1);
    assert_eq!(
        value_of(&cluster.request(leader, Request::Write { shard: S1, command })),
        Some(&1i64.to_le_bytes()[..])
    );
}

#[test]
fn frozen_shard_is_sent_once_despite_repeated_freeze_requests() {
    let mut cluster = Cluster::new(ShardConfig::default(), 2);
    let leader = cluster.await_leader(S2);
    let route = floe_shard::Route { shard: S2, range_epoch: descriptor(&cluster, S2).epoch.range };
    cluster.run(100);
    for id in (0..100).map(RequestId) {
        if cluster.nodes[leader]
            .multi
            .replicas()
            .descriptor(S2)
            .is_some_and(|current| current.epoch.range > route.range_epoch)
        {
            break;
        }
        let freeze = LeaderRequest::Merge(MergeRequest::Freeze);
        _ = cluster.nodes[leader].multi.submit_to_leader(cluster.now, id, route, freeze);
        cluster.turn();
    }
    // Partition the leader, so that no message gives it another turn.
    cluster.isolated.extend([leader]);
    cluster.run(20);
    assert_eq!(cluster.nodes[leader].frozen.len(), 1);
}

#[test]
fn late_absorb_is_rejected_after_split_at_same_key() {
    let (mut cluster, frozen) = merged();
    let leader = cluster.await_leader(S1);
    let range_epoch = descriptor(&cluster, S1).epoch.range;
    let split = Split { shard: S1, range_epoch, child: ShardId(3), key: frozen.descriptor.range.start };
    cluster.nodes[leader].multi.order_split(cluster.now, split.clone());
    cluster.run_until("the split", |cluster| descriptor(cluster, S1).range.end == split.key);
    cluster.run(100);
    for node in cluster.nodes.iter_mut() {
        node.multi.finish_split(S1, split.child);
    }
    assert!(request_merge(&mut cluster, S1, MergeRequest::Absorb(frozen.snapshot)).is_err());
    assert_eq!(descriptor(&cluster, S1).range.end, split.key);
}

/// Recovers the right shard from a former leader whose `Freeze` nobody else has received, and completes the merge.
/// Returns the left shard's version afterwards.
fn version_after_recovered_freeze(version_floor: Option<u64>) -> u64 {
    let mut cluster = Cluster::new(ShardConfig::default(), 2);
    let survivor = cluster.await_leader(S2);
    cluster.run(100);
    let route = floe_shard::Route { shard: S2, range_epoch: descriptor(&cluster, S2).epoch.range };
    let freeze = LeaderRequest::Merge(MergeRequest::Freeze);
    cluster.isolated.extend([survivor]);
    cluster.nodes[survivor]
        .multi
        .submit_to_leader(cluster.now, RequestId(1), route, freeze)
        .expect("the node is the leader");
    cluster.run(20);

    let multi = &mut cluster.nodes[survivor].multi;
    let raft = multi.replicas().raft(S2).expect("the shard is there");
    let last = raft.last_mark();
    assert_eq!(last.index, raft.commit() + 1, "the `Freeze` is uncommitted");
    let order = ForcedQuorum {
        replica: raft.id().get(),
        last: (last.term, last.index),
        through: last.index,
        floor: 5_000_000,
    };
    multi.recover(cluster.now, S2, &RecoveryOrder::ForceQuorum(order), version_floor, || unreachable!());
    cluster.run_until("the frozen state is sent", |cluster| !cluster.nodes[survivor].frozen.is_empty());

    // The left shard has kept its majority.
    let frozen = cluster.nodes[survivor].frozen.remove(0);
    let others = Vec::from_iter((0..3).filter(|&node| node != survivor));
    cluster.run_until("the others lead", |cluster| others.iter().any(|&node| cluster.leads(node, S1)));
    let leader = *others.iter().find(|&&node| cluster.leads(node, S1)).expect("one leads");
    let route = floe_shard::Route { shard: S1, range_epoch: descriptor(&cluster, S1).epoch.range };
    let absorb = LeaderRequest::Merge(MergeRequest::Absorb(frozen.snapshot));
    cluster.nodes[leader]
        .multi
        .submit_to_leader(cluster.now, RequestId(2), route, absorb)
        .expect("the node is the leader");
    cluster.run_until("the merge", |cluster| {
        cluster.nodes[leader]
            .multi
            .replicas()
            .descriptor(S1)
            .is_some_and(|merged| merged.range == KeyRange::all())
    });
    cluster.nodes[leader].multi.version(S1).expect("the shard is there")
}

#[test]
fn versions_skip_ahead_when_a_recovery_completes_a_merge() {
    const FLOOR: u64 = 1_000_000_000_000;
    assert!(version_after_recovered_freeze(Some(FLOOR)) >= FLOOR);
    assert!(version_after_recovered_freeze(None) < 100, "versions should stay low without a floor");
}

#[cfg(feature = "planted")]
#[test]
fn planted_merge_bugs_fail_their_tests() {
    use floe_raft::Bug;
    Bug::plant(Some(Bug::SessionsNotAbsorbed));
    assert!(std::panic::catch_unwind(exactly_once_write_retried_after_merge_is_applied_once).is_err());
    Bug::plant(Some(Bug::AbsorbedTwice));
    assert!(std::panic::catch_unwind(late_absorb_is_rejected_after_split_at_same_key).is_err());
}
