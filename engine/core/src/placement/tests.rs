//! Tests of the placement driver and its planner. The nodes are modeled: they report every second, and execute each
//! move immediately.

mod cancels;
mod cores;
mod merges;
mod scale;
mod split_size;
mod versions;
mod zones;

use super::*;
use crate::boot_record::{self, BootRecord, BootstrapStage, Founding};
use floe_shard::{Descriptor, KEY_BYTES_MAX, NodeId, ReplicaPlace, ReplicaRole, ShardId, pre_split};
use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};

const SECOND: u64 = 1_000_000_000;
const MIB: u64 = 1 << 20;

/// A real placement driver, together with a model of the cluster's nodes and shards.
struct TestCluster {
    now: u64,
    placement_driver: PlacementDriver,
    registry: Registry,
    /// The descriptors of all shards, starting with the meta shard.
    shards: Vec<Descriptor>,
    bytes: fn(u64) -> u64,
    silent: BTreeSet<u64>,
    /// Nodes that report little free disk space.
    low_on_space: BTreeSet<u64>,
    moves: u64,
    /// The key at which the leaders propose to split.
    proposed_split_key: Option<Vec<u8>>,
    /// Shards that are reported without a leader.
    leaderless: BTreeSet<u64>,
    /// Shards whose leaders ignore all orders.
    ignoring_orders: BTreeSet<u64>,
    /// Whether the meta shard accepts writes to the directory.
    accepts_rows: bool,
    /// The epoch that each node last reported for each shard. If this is `Some`, nodes report only shards that
    /// changed.
    reported_epochs: Option<BTreeMap<(u64, ShardId), floe_shard::Epoch>>,
}

fn setup(shards: u32) -> ClusterStateSetup {
    let founding = Founding { members: vec![NodeId(1)], shards, replication: 1, boundaries: Vec::new() };
    let node_info = NodeInfo { node: 1, store: 1, ..NodeInfo::default() };
    let policy = Policy::new(Balance::Full, 3);

    ClusterStateSetup {
        cluster: 1,
        founding,
        node_info,
        listed: BTreeMap::new(),
        machine: String::new(),
        can_split: true,
        can_merge: true,
        has_files: true,
        release: ClusterVersion::NEWEST,
        finishes_upgrade_alone: false,
        policy,
        interval_ns: SECOND,
    }
}

impl TestCluster {
    /// Starts with one node that has all shards, and then joins one more node for each entry of `labels`.
    fn new(shards: u32, labels: &[&str]) -> Self {
        let setup = setup(shards);

        let mut shards = pre_split(&setup.founding.members, shards, 1);
        shards.insert(0, Descriptor { shard: ShardId::META, ..shards[0].clone() });
        let registry = ClusterState::new(setup, None).first_registry();
        let placement_driver = PlacementDriver::new(0, 1, 1, SECOND, [].into_iter());
        let mut cluster = Self {
            now: 0,
            placement_driver,
            registry,
            shards,
            bytes: |_| 40 * MIB,
            silent: BTreeSet::new(),
            low_on_space: BTreeSet::new(),
            moves: 0,
            proposed_split_key: None,
            leaderless: BTreeSet::new(),
            ignoring_orders: BTreeSet::new(),
            accepts_rows: true,
            reported_epochs: None,
        };
        for labels in labels.iter() {
            cluster.join(labels);
        }
        cluster
    }

    fn change(&mut self, change: Change) -> Result<MetaResponse, PlacementError> {
        self.placement_driver.answer(self.now, &MetaRequest::Change(change), &mut self.registry)
    }

    fn split(&mut self, keys: &[&[u8]]) {
        let meta_request =
            MetaRequest::SplitAt(Some(self.registry.version), keys.iter().map(|key| key.to_vec()).collect());
        self.placement_driver.answer(self.now, &meta_request, &mut self.registry).unwrap();
    }

    fn join(&mut self, labels: &str) {
        let store = self.registry.nodes.len() as u128 + 1;
        let labels = labels.split_whitespace().map(Into::into).collect();
        self.change(Change::Join(NodeInfo { store, labels, ..NodeInfo::default() }, String::new())).unwrap();
    }

    fn report(&mut self, node_info: NodeInfo) -> Result<MetaResponse, PlacementError> {
        let leader = |shard: &Descriptor| {
            shard.replicas.iter().map(|place| place.node.0).find(|node| !self.silent.contains(node))
        };
        let is_news = |shard: &&Descriptor| {
            let reported_epochs = self.reported_epochs.as_mut().and_then(|reported_epochs| {
                reported_epochs.insert((node_info.node, shard.shard), shard.epoch)
            });
            reported_epochs != Some(shard.epoch)
        };
        let shards =
            self.shards.iter().filter(|shard| leader(shard) == Some(node_info.node)).filter(is_news).map(
                |shard| ShardReport {
                    is_busy: false,
                    descriptor: shard.encode().to_vec(),
                    term: (!self.leaderless.contains(&shard.shard.0)).then_some(self.now),
                    bytes: if shard.shard == ShardId::META { 0 } else { (self.bytes)(shard.shard.0) },
                    percent: 0,
                    split_at: self.proposed_split_key.clone(),
                },
            );
        let shards = shards.collect();
        let room = if self.low_on_space.contains(&node_info.node) { 50 * MIB } else { u64::MAX };
        let report = Report {
            node_info,
            known: 0,
            room,
            replicas: 0,
            has_meta_replica: true,
            can_split: true,
            can_merge: true,
            shards,
        };
        self.placement_driver.answer(self.now, &MetaRequest::Report(report), &mut self.registry)
    }

    fn index_of(&self, shard: ShardId) -> usize {
        self.shards.binary_search_by_key(&shard, |descriptor| descriptor.shard).unwrap()
    }

    fn commit_split(&mut self, order: &floe_shard::Split) {
        let at = self.index_of(order.shard);
        if let Some([parent, child]) = order.halves(&self.shards[at]) {
            let free = self.shards.binary_search_by_key(&child.shard, |descriptor| descriptor.shard);
            self.shards[at] = parent;
            self.shards.insert(free.expect_err("a shard id was assigned twice"), child);
        }
    }

    fn stuck(&mut self) -> Vec<StuckOrder> {
        match self.placement_driver.answer(self.now, &MetaRequest::Stuck, &mut self.registry) {
            Ok(MetaResponse::Stuck(orders)) => orders,
            other => panic!("{other:?}"),
        }
    }

    fn stuck_after(&mut self, seconds: u64) -> Vec<StuckOrder> {
        self.run(seconds);
        self.stuck()
    }

    /// Simulates `seconds` seconds and returns the status. In each second, the leaders execute their orders, and then
    /// all nodes that are not silent report.
    fn run(&mut self, seconds: u64) -> ClusterStatus {
        for _ in 0..seconds {
            self.now += SECOND;
            let registry = self.registry.clone();
            let disobeying = &self.leaderless | &self.ignoring_orders;
            let obeys = |shard: ShardId| !disobeying.contains(&shard.0);
            for order in registry.splits().filter(|order| obeys(order.shard)) {
                self.commit_split(&order);
            }
            for (shard, range_epoch) in registry.cancelled_splits().filter(|(shard, _)| obeys(*shard)) {
                let at = self.index_of(shard);
                self.shards[at].epoch.range = self.shards[at].epoch.range.max(range_epoch + 1);
            }
            for order in registry.moves().filter(|order| obeys(order.shard)) {
                let at = self.index_of(order.shard);
                let shard = &mut self.shards[at];
                if order.is_given_up && order.to.is_some() && !order.is_over(shard) {
                    shard.replicas =
                        shard.replicas.iter().copied().filter(|place| Some(place.node) != order.to).collect();
                    shard.epoch.membership = (order.epoch + 2).max(shard.epoch.membership + 1);
                }
                let staying = shard.replicas.iter().filter(|place| Some(place.node) != order.from);
                let nodes = staying.map(|place| place.node).chain(order.to);
                let live_margin: i32 =
                    nodes.map(|node| if self.silent.contains(&node.0) { -1 } else { 1 }).sum();
                // Raft rejects a membership change that would leave no live majority.
                if !order.is_over(shard) && live_margin > 0 {
                    let replica = floe_raft::ReplicaId::new(shard.next_replica_id).unwrap();
                    let newcomer =
                        order.to.map(|node| ReplicaPlace { replica, node, role: ReplicaRole::Voter });
                    let staying =
                        shard.replicas.iter().copied().filter(|place| Some(place.node) != order.from);
                    shard.replicas = staying.chain(newcomer).collect();
                    shard.next_replica_id = replica.get() + 1;
                    shard.epoch.membership = order.epoch + 3;
                    self.moves += 1;
                }
            }
            for record in self.registry.nodes.clone() {
                if !self.silent.contains(&record.node_info.node) {
                    self.report(record.node_info).unwrap();
                    self.placement_driver.store_directory(|batch| {
                        floe_shard::encode(batch, 1)?;
                        if !self.accepts_rows {
                            return Err(MetaShardError::Unavailable("the disk is full".into()));
                        }
                        Ok(())
                    });
                }
            }
        }
        match self.placement_driver.answer(self.now, &MetaRequest::Status, &mut self.registry) {
            Ok(MetaResponse::Status(status)) => status,
            other => panic!("{other:?}"),
        }
    }
}

fn replicas(status: &ClusterStatus) -> Vec<u64> {
    status.nodes.iter().map(|node| node.replicas).collect()
}

#[test]
fn shards_of_different_sizes_are_balanced_and_then_stop_moving() {
    let mut cluster = TestCluster::new(48, &[""; 4]);
    cluster.bytes = |shard| (10 + shard * 37 % 60) * MIB;
    let status = cluster.run(200);
    let moves = cluster.moves;
    let bytes = || status.nodes.iter().map(|node| node.bytes);
    assert!(status.is_settled && bytes().max().unwrap() * 10 < bytes().min().unwrap() * 11, "{status:?}");
    assert_eq!((replicas(&status).iter().sum::<u64>(), status.meta_voters.len()), (144, 5));
    assert!(moves < 130, "{moves} moves, where 119 are needed");
    cluster.run(700);
    assert_eq!(cluster.moves, moves);
}

#[test]
fn moves_obey_the_byte_rate_limit() {
    let mut cluster = TestCluster::new(48, &[""; 2]);
    cluster.registry.policy.move_bytes_per_second = 4 * MIB;
    let sent: u64 = cluster.run(100).nodes[1..].iter().map(|node| node.bytes).sum();
    assert!((320 * MIB..=480 * MIB).contains(&sent), "{}", sent / MIB);
}

#[test]
fn zone_spread_outweighs_load_and_full_node_gets_no_replicas() {
    let mut cluster = TestCluster::new(12, &["zone=a rack=1", "zone=a rack=2"]);
    cluster.run(60);
    cluster.low_on_space.insert(5);
    for labels in ["zone=b rack=1", "zone=c"] {
        cluster.join(labels);
    }
    assert_eq!(replicas(&cluster.run(60)), [12, 0, 12, 12, 0]);
}

#[test]
fn dead_node_is_replaced_after_ten_minutes_and_refilled_on_return() {
    let mut cluster = TestCluster::new(8, &[""; 3]);
    cluster.run(60);
    cluster.silent.insert(4);
    let status = cluster.run(590);
    assert_eq!((replicas(&status), status.under_replicated), (vec![6; 4], 6));
    let status = cluster.run(30);
    assert_eq!((replicas(&status), status.nodes[3].state), (vec![8, 8, 8, 0], NodeState::Dead));
    cluster.silent.clear();
    assert_eq!(replicas(&cluster.run(30)), [6; 4]);
}

#[test]
fn no_node_is_declared_dead_while_over_a_third_are_silent() {
    let mut cluster = TestCluster::new(5, &[""; 4]);
    let before = replicas(&cluster.run(60));
    cluster.silent.extend([4, 5]);
    assert_eq!(replicas(&cluster.run(700)), before);
}

#[test]
fn balance_modes_move_nothing_only_repairs_or_everything() {
    let mut cluster = TestCluster::new(8, &[""; 3]);
    for (balance, on_first, all) in
        [(Balance::Off, 8, 8), (Balance::RepairOnly, 8, 24), (Balance::Full, 6, 24)]
    {
        cluster.change(Change::Policy(Policy::new(balance, 3))).unwrap();
        let replicas = replicas(&cluster.run(60));
        assert_eq!((replicas[0], replicas.iter().sum()), (on_first, all), "{balance}");
    }
    assert!(cluster.change(Change::Policy(Policy::new(Balance::Full, 0))).is_err());
}

#[test]
fn drain_completes_only_once_a_target_node_exists() {
    let mut cluster = TestCluster::new(4, &[""; 2]);
    cluster.run(30);
    cluster.change(Change::Drain(1)).unwrap();
    let status = cluster.run(30);
    assert!(status.hindrance.contains("Add a node") && status.meta_voters.len() == 3, "{status:?}");
    cluster.join("");
    let status = cluster.run(30);
    assert_eq!((replicas(&status), status.nodes[0].state), (vec![0, 4, 4, 4], NodeState::Gone));
    assert!(cluster.change(Change::Admit(1)).is_err());
}

#[test]
fn node_number_stays_bound_to_its_directory_until_it_has_no_replicas() {
    let mut cluster = TestCluster::new(1, &[""; 3]);
    let node_info = |store, boot_epoch| NodeInfo { node: 2, store, boot_epoch, ..NodeInfo::default() };
    cluster.run(30);
    cluster.report(node_info(2, 5)).unwrap();
    assert!(
        cluster.report(node_info(2, 4)).is_err(),
        "a report from an older copy of the directory is rejected"
    );
    cluster.change(Change::Evict(2)).unwrap();
    cluster.run(30);
    assert!(cluster.report(node_info(77, 1)).is_err());
    let epoch = cluster.shards[1].epoch.membership;
    assert!(
        cluster.change(Change::Move { shard: 1, epoch: epoch - 1, from: 2, to: 4 }).is_err(),
        "a move for an earlier epoch is rejected"
    );
    cluster.change(Change::Move { shard: 1, epoch, from: 2, to: 4 }).unwrap();
    cluster.run(30);
    cluster.report(node_info(77, 1)).unwrap();
}

#[test]
fn corrupt_requests_do_not_panic() {
    let mut cluster = TestCluster::new(2, &["zone=a", ""]);
    cluster.run(2);
    assert!(cluster.registry.moves().count() > 0);
    let shard = ShardReport {
        is_busy: false,
        descriptor: cluster.shards[1].encode().to_vec(),
        term: Some(1),
        bytes: 2,
        percent: 3,
        split_at: Some(vec![4]),
    };
    let node_info = cluster.registry.nodes[1].node_info.clone();
    let report = Report {
        node_info,
        known: 4,
        room: 5,
        replicas: 6,
        has_meta_replica: true,
        can_split: true,
        can_merge: false,
        shards: vec![shard],
    };
    let requests = [
        MetaRequest::Report(report),
        MetaRequest::Change(Change::Policy(cluster.registry.policy.clone())),
        MetaRequest::SplitAt(Some(cluster.registry.version), vec![vec![7]]),
        MetaRequest::Change(Change::Pin(RangePin::prefix("a").label("b=c"))),
    ];
    for bytes in requests.iter().map(pack) {
        for (at, byte) in (0..bytes.len()).flat_map(|at| [(at, 0), (at, 2), (at, 0xFF)]) {
            let corrupted = [&bytes[..at], &[byte], &bytes[at + 1..]].concat();
            cluster.now += SECOND;
            if let Some(meta_request) = unpack(&corrupted) {
                _ = cluster.placement_driver.answer(
                    cluster.now,
                    &meta_request,
                    &mut cluster.registry.clone(),
                );
            }
        }
    }
}

#[test]
fn pin_creates_boundaries_places_voters_and_prevents_splits() {
    let mut cluster = TestCluster::new(1, &["", "", "disk=ssd", "disk=ssd"]);
    cluster.run(30);
    cluster.change(Change::Policy(Policy::new(Balance::Off, 3))).unwrap();
    cluster.change(Change::Pin(RangePin::prefix("m").no_split().replication(2).label("disk=ssd"))).unwrap();
    cluster.proposed_split_key = Some(b"mm".to_vec());
    assert_eq!(cluster.run(60).shards, 3);
    for shard in &cluster.shards[1..] {
        let nodes = BTreeSet::from_iter(shard.replicas.iter().map(|place| place.node.0));
        assert!(
            if shard.range.start == "m" { nodes == [4, 5].into() } else { nodes.len() == 3 },
            "{shard:?}"
        );
    }
    assert!(
        cluster.change(Change::Pin(RangePin::range("a", "mm"))).unwrap_err().to_string().contains("overlaps")
    );
    cluster.change(Change::Unpin(b"m".to_vec())).unwrap();
    assert_eq!(cluster.run(5).shards, 4);
}

#[test]
fn balance_after_split_starts_with_first_automatic_split() {
    let mut cluster = TestCluster::new(1, &[""; 3]);
    cluster.registry.policy = Policy { balance_after_split: true, ..Policy::new(Balance::RepairOnly, 1) };
    cluster.run(5);
    let manual_split =
        MetaRequest::SplitAt(Some(cluster.registry.version), vec![b"b".to_vec(), b"c".to_vec()]);
    assert_eq!(
        cluster.placement_driver.answer(cluster.now, &manual_split, &mut cluster.registry),
        Ok(MetaResponse::NotYet)
    );
    assert_eq!(replicas(&cluster.run(30)), [3, 0, 0, 0]);
    cluster.proposed_split_key = Some(b"d".to_vec());
    assert_eq!(replicas(&cluster.run(30)), [1; 4]);
}

#[test]
fn no_op_change_still_invalidates_delayed_older_changes() {
    let mut cluster = TestCluster::new(1, &[""]);
    let seen = Some(cluster.registry.version);
    let mut request_change = |seen, change| {
        cluster.placement_driver.answer(0, &MetaRequest::ChangeAt(seen, change), &mut cluster.registry)
    };
    assert_eq!(request_change(None, Change::Admit(2)).ok(), seen.map(MetaResponse::Version));
    assert_matches!(request_change(seen, Change::Admit(2)), Ok(MetaResponse::Changed(_)));
    assert_matches!(request_change(seen, Change::Drain(2)), Ok(MetaResponse::Version(_)));
    assert_matches!(
        request_change(seen, Change::Admit(2)),
        Ok(MetaResponse::Changed(_)),
        "a duplicate succeeds, because its change is in effect"
    );
    assert_eq!(cluster.registry.nodes[1].state, MemberState::Active);
}

#[test]
fn boundaries_of_maximum_key_length_do_not_block_a_drain() {
    let mut cluster = TestCluster::new(1, &[""; 3]);
    cluster.run(30);
    let keys = Vec::from_iter((KEY_BYTES_MAX - 7..=KEY_BYTES_MAX).map(|len| vec![b'k'; len]));
    cluster.split(&Vec::from_iter(keys.iter().map(Vec::as_slice)));
    cluster.change(Change::Drain(1)).unwrap();
    let status = cluster.run(90);
    assert_eq!((status.shards, status.is_settled, status.nodes[0].state), (9, true, NodeState::Gone));
}

/// Each case blocks an order in a different way. The order must not be listed as stuck after 20 s, must be listed
/// with the right reason after 40 s, and must leave the list once the obstacle is removed.
#[test]
fn blocked_order_is_listed_as_stuck_with_reason_until_unblocked() {
    fn move_one(cluster: &mut TestCluster) {
        cluster.join("");
        cluster.run(1);
        let epoch = cluster.shards[1].epoch.membership;
        cluster.change(Change::Move { shard: 1, epoch, from: 1, to: 4 }).unwrap();
    }
    fn split(cluster: &mut TestCluster) {
        cluster.run(1);
        cluster.split(&[b"m"]);
    }
    let ignoring_orders: fn(&mut TestCluster) = |cluster| cluster.ignoring_orders = [1].into();
    let leaderless: fn(&mut TestCluster) = |cluster| cluster.leaderless = [1].into();
    let nothing: fn(&mut TestCluster) = |_| {};
    type Case = ([fn(&mut TestCluster); 2], &'static str);
    let cases: [Case; 7] = [
        ([ignoring_orders, move_one], "operator; its leader is making no progress"),
        ([move_one, leaderless], "operator; no leader of shard 1"),
        ([ignoring_orders, split], "split of shard 1; its leader is not executing"),
        ([leaderless, split], "requested split; no leader of shard 1"),
        ([split, |cluster| cluster.accepts_rows = false], "are failing; the disk is full"),
        ([nothing, |cluster| drop(cluster.change(Change::Drain(3)))], "drain of node 3; no node can take"),
        ([nothing, |cluster| drop(cluster.change(Change::Evict(3)))], "run `floe evict 3` again"),
    ];
    for (steps, reason) in cases {
        let mut cluster = TestCluster::new(1, &[""; 2]);
        assert_eq!(cluster.stuck_after(60), []);
        for step in steps.iter() {
            step(&mut cluster);
        }
        assert_eq!(cluster.stuck_after(20), [], "{reason}");
        let stuck = cluster.stuck_after(20);
        assert!(stuck.iter().any(|order| order.reason.contains(reason)), "{reason}: {stuck:?}");
        cluster.ignoring_orders = BTreeSet::new();
        cluster.leaderless = BTreeSet::new();
        cluster.accepts_rows = true;
        cluster.change(Change::Admit(3)).unwrap();
        assert_eq!(cluster.stuck_after(5), [], "{reason}");
    }
}

#[test]
fn rate_limited_drain_is_not_listed_as_stuck() {
    let mut cluster = TestCluster::new(8, &[""; 3]);
    cluster.run(60);
    cluster.registry.policy.move_bytes_per_second = MIB;
    cluster.bytes = |_| 400 * MIB;
    cluster.change(Change::Drain(4)).unwrap();
    let status = cluster.run(100);
    assert_eq!((status.nodes[3].state, cluster.stuck().len()), (NodeState::Draining, 0));
}

#[test]
fn removal_that_would_leave_no_live_majority_is_withdrawn() {
    for dead in 1..=3 {
        let mut cluster = TestCluster::new(4, &[""; 2]);
        cluster.run(60);
        cluster.silent.insert(dead);
        cluster.change(Change::Policy(Policy::new(Balance::Full, 2))).unwrap();
        assert_eq!(cluster.run(10).moves, [], "node {dead}");
        cluster.join("");
        cluster.change(Change::Drain(dead)).unwrap();
        assert_eq!(cluster.run(30).node(dead).unwrap().state, NodeState::Gone);
    }
}

#[test]
fn leaderless_shard_blocks_neither_balancing_nor_drains() {
    let mut cluster = TestCluster::new(12, &[""; 2]);
    cluster.run(60);
    cluster.split(&[b"\x01"]);
    cluster.leaderless.insert(1);
    cluster.placement_driver =
        PlacementDriver::new(cluster.now, 1, 2, SECOND, cluster.shards[1..].iter().cloned());
    cluster.join("");
    let status = cluster.run(60);
    assert!(status.nodes[3].replicas >= 8 && !status.is_settled, "{status:?}");
    cluster.change(Change::Drain(4)).unwrap();
    assert_eq!(cluster.run(60).nodes[3].state, NodeState::Gone);
}

#[test]
fn no_split_pin_is_rejected_while_its_range_is_being_split() {
    let mut cluster = TestCluster::new(1, &[]);
    cluster.run(5);
    cluster.split(&[b"mm"]);
    let pin = Change::Pin(RangePin::prefix("m").no_split());
    assert!(cluster.change(pin.clone()).unwrap_err().to_string().contains("is being split at \"mm\""));
    cluster.run(5);
    cluster.change(pin).unwrap();
}

#[test]
fn automatic_splits_start_disabled_only_on_directory_of_earlier_release() {
    for (knew_splits, split_bytes) in [(true, 512 * MIB), (false, 0)] {
        let record =
            BootRecord { stage: BootstrapStage::Bootstrapped, knew_splits, ..boot_record::tests::record() };
        let cluster_state = ClusterState::new(setup(1), None);
        cluster_state.on_boot(&BootRecord::decode(&record.encode()).unwrap());
        assert_eq!(cluster_state.first_registry().policy.split_bytes, split_bytes);
    }
}
