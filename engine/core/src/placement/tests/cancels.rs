//! Tests of orders that are cancelled or blocked.

use std::assert_matches;

use super::*;

/// Requests a change as a client does, at the current registry version. Returns the request, so that a test can
/// replay it.
fn change_at(cluster: &mut TestCluster, change: Change) -> Result<MetaRequest, PlacementError> {
    let meta_request = MetaRequest::ChangeAt(Some(cluster.registry.version), change);
    cluster.placement_driver.answer(cluster.now, &meta_request, &mut cluster.registry).map(|_| meta_request)
}

/// Creates a cluster with one shard on three nodes, and an empty fourth node. The shard's leader ignores all orders.
fn with_idle_leader() -> TestCluster {
    let mut cluster = TestCluster::new(1, &[""; 2]);
    cluster.run(30);
    cluster.change(Change::Policy(Policy::new(Balance::Off, 3))).unwrap();
    cluster.join("");
    cluster.run(5);
    cluster.ignoring_orders = [1].into();
    cluster
}

fn order_move(cluster: &mut TestCluster) {
    let epoch = cluster.shards[1].epoch.membership;
    change_at(cluster, Change::Move { shard: 1, epoch, from: 1, to: 4 }).unwrap();
}

fn orders(stuck: Vec<StuckOrder>) -> Vec<Order> {
    stuck.iter().map(|stuck| stuck.order).collect()
}

#[test]
fn cancelled_move_is_undone_and_delayed_cancel_does_not_affect_next_move() {
    let mut cluster = with_idle_leader();
    order_move(&mut cluster);
    assert_eq!(orders(cluster.stuck_after(40)), [Order::Move(1)]);
    assert!(cluster.stuck()[0].reason.ends_with("`floe cancel 1` cancels it"));
    let cancel_request = change_at(&mut cluster, Change::Cancel(1)).unwrap();
    cluster.ignoring_orders.clear();
    let status = cluster.run(5);
    assert_eq!((replicas(&status), status.is_settled), (vec![1, 1, 1, 0], true));
    order_move(&mut cluster);
    assert_matches!(
        cluster.placement_driver.answer(cluster.now, &cancel_request, &mut cluster.registry),
        Ok(MetaResponse::Version(_))
    );
    assert!(cluster.change(Change::Cancel(1)).is_err(), "a cancel without a version is rejected");
    assert_eq!(replicas(&cluster.run(5)), [0, 1, 1, 1]);
}

#[test]
fn learner_of_cancelled_move_is_removed_despite_later_membership_changes() {
    let mut cluster = with_idle_leader();
    order_move(&mut cluster);
    change_at(&mut cluster, Change::Cancel(1)).unwrap();
    let shard = &mut cluster.shards[1];
    let replica = floe_raft::ReplicaId::new(shard.next_replica_id).unwrap();
    let learner = ReplicaPlace { replica, node: NodeId(4), role: ReplicaRole::Learner };
    shard.replicas = [&shard.replicas[..], &[learner]].concat().into();
    shard.next_replica_id = replica.get() + 1;
    for changes in [3, 1] {
        cluster.shards[1].epoch.membership += changes;
        cluster.run(5);
    }
    cluster.ignoring_orders.clear();
    assert_eq!(replicas(&cluster.run(5)), [1, 1, 1, 0]);
}

#[test]
fn cancelled_split_leaves_its_id_unused_and_blocks_no_later_order() {
    let mut cluster = with_idle_leader();
    cluster.split(&[b"k", b"mm", b"x"]);
    let order = cluster.registry.splits().next().unwrap();
    assert_eq!(orders(cluster.stuck_after(40)), [Order::Split(1)]);
    change_at(&mut cluster, Change::Cancel(1)).unwrap();
    let pin = Change::Pin(RangePin::prefix("m").no_split());
    assert!(cluster.change(pin.clone()).unwrap_err().to_string().contains("still being cancelled"));
    cluster.ignoring_orders.clear();
    assert!(cluster.run(5).is_settled);
    cluster.commit_split(&order);
    assert_eq!(cluster.shards.len(), 2, "a leader with an old copy of the order is too late");
    cluster.change(pin).unwrap();
    cluster.placement_driver =
        PlacementDriver::new(cluster.now, 1, 2, SECOND, cluster.shards[1..].iter().cloned());
    cluster.change(Change::Drain(1)).unwrap();
    let status = cluster.run(30);
    assert_eq!((status.is_settled, status.nodes[0].state), (true, NodeState::Gone));
    assert_eq!(Vec::from_iter(cluster.shards.iter().map(|shard| shard.shard.0)), [0, 1, 3, 4]);
}

#[test]
fn split_committed_despite_cancel_stays_pending_until_child_reports() {
    let mut cluster = with_idle_leader();
    cluster.split(&[b"m"]);
    let order = cluster.registry.splits().next().unwrap();
    change_at(&mut cluster, Change::Cancel(1)).unwrap();
    cluster.commit_split(&order);
    let child = cluster.shards.pop().unwrap();
    let status = cluster.run(10);
    assert_eq!((status.splits_pending, status.is_settled), (1, false), "only the parent reports");
    cluster.shards.push(child);
    let status = cluster.run(5);
    assert_eq!((status.shards, status.is_settled), (2, true));
}

#[test]
fn blocked_splits_do_not_delay_other_splits() {
    for is_led in [false, true] {
        let mut cluster = TestCluster::new(32, &[""; 2]);
        cluster.run(60);
        let keys = Vec::from_iter(
            cluster.shards[1..].iter().map(|shard| [&shard.range.start[..], b"\x01"].concat()),
        );
        let keys = Vec::from_iter(keys.iter().map(Vec::as_slice));
        cluster.split(&keys[..16]);
        *(if is_led { &mut cluster.ignoring_orders } else { &mut cluster.leaderless }) = (1..=16).collect();
        cluster.split(&keys[16..]);
        assert_eq!(cluster.run(if is_led { 40 } else { 5 }).shards, 48);
    }
}
