//! [`Recoverer`] decides the next step of a recovery. Its decisions depend on the survivors' surveys and not on any
//! durable state of its own, so a run can be interrupted at any point and a new run continues it. The parent module
//! describes the protocol.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use floe_raft::{Nanos, ReplicaId};
use floe_shard::ownership::{ForcedQuorum, RecoveryOrder, Release, ReleasedPiece, RescueRows, Service};
use floe_shard::{Descriptor, Epoch, KeyRange, NodeId, ReplicaPlace, ReplicaRole, ShardId};

use super::assessment::{RecoveryPlan, voter_nodes};
use super::floors::{Floors, VERSIONS_AHEAD};
use super::report::{RecoveryReport, SurvivingShard};
use super::stale_copy::StaleCopy;
use super::{RecoveryError, StoredPlan, Survey};
use crate::placement::registry::{MemberState, Registry};

/// No more orders are added to a plan once it has about this size.
const PLAN_BYTES: usize = 2 << 20;

/// The options of `Connector::recover`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RecoveryOptions {
    /// The nodes that are permanently lost. The recovery bars them, so they can only rejoin with an empty
    /// directory.
    pub lost: Vec<u64>,
    /// The start keys of the [missing](RecoveryPlan::missing) ranges that should be recreated empty. Any other
    /// missing range stays unavailable.
    pub found_empty: Vec<Vec<u8>>,
}

impl RecoveryOptions {
    /// Declares these nodes lost, without recreating any missing range.
    pub fn lost(nodes: impl IntoIterator<Item = u64>) -> Self {
        Self { lost: nodes.into_iter().collect(), found_empty: Vec::new() }
    }
}

/// What to do before the next survey.
#[derive(Debug)]
pub enum RecoveryStep {
    /// Store this plan on every survivor.
    Store(Box<StoredPlan>),
    /// With the next survey, have the survivors execute the plan with this number.
    Execute(u64),
    /// Wait, for this reason.
    Wait(String),
    /// The recovery is complete.
    Done,
}

/// One run of a recovery.
#[derive(Debug)]
pub struct Recoverer {
    options: RecoveryOptions,
    /// The wall clock when the run began, in nanoseconds since 1970.
    began_at: Nanos,
    executed_plan: u64,
    /// The plan that the previous survey led to. The next survey must confirm it.
    unconfirmed_plan: Option<StoredPlan>,
    /// The version floor of this run's last orders, if they forced quorums. The releases that follow use the same
    /// floor, because skipping twice would move versions needlessly far ahead of the clock.
    forced_floor: Option<u64>,
}

fn newest_registry(surveys: &[Survey]) -> Result<&Registry, RecoveryError> {
    let newest =
        surveys.iter().filter_map(|survey| survey.registry.as_ref()).max_by_key(|registry| registry.version);
    newest.ok_or(RecoveryError::NoRegistry)
}

impl Recoverer {
    /// Starts a run. `wall` is the current time in nanoseconds since 1970.
    pub fn new(options: RecoveryOptions, wall: Nanos) -> Self {
        Self { options, began_at: wall, executed_plan: 0, unconfirmed_plan: None, forced_floor: None }
    }

    fn lost_nodes(&self, surveys: &[Survey]) -> BTreeSet<u64> {
        surveys.iter().flat_map(|survey| &survey.plan.lost).chain(&self.options.lost).copied().collect()
    }

    /// The survivors that are missing from these surveys, each with its known addresses.
    pub fn unsurveyed(&self, surveys: &[Survey]) -> BTreeMap<u64, BTreeSet<String>> {
        let lost = self.lost_nodes(surveys);
        let registry = newest_registry(surveys).ok();
        let mut missing = BTreeMap::<_, BTreeSet<_>>::new();
        for (node, address) in surveys.iter().flat_map(|survey| &survey.members) {
            let standing = registry.and_then(|newest| newest.node(*node)).map(|record| record.state);
            let is_out =
                lost.contains(node) || matches!(standing, Some(MemberState::Evicted | MemberState::Gone));
            if !is_out && surveys.iter().all(|survey| survey.node != *node) {
                missing.entry(*node).or_default().insert(address.clone());
            }
        }
        missing
    }

    /// Checks that a recovery may begin. A survivor that its peers reject or cannot reach would be counted as a voter,
    /// although it never votes.
    ///
    /// # Errors
    /// Two survivors with data are not connected. That is also the case for a moment after one has started.
    pub fn check_connections(surveys: &[Survey]) -> Result<(), RecoveryError> {
        let with_data = surveys.iter().filter(|survey| !survey.is_blank());
        let peers_by_node = BTreeMap::from_iter(
            with_data.map(|survey| (survey.node, BTreeSet::from_iter(&survey.connected))),
        );
        for (node, peers) in &peers_by_node {
            if let Some(other) = peers_by_node.keys().find(|other| *other != node && !peers.contains(other)) {
                return Err(RecoveryError::NotConnected(*node, *other));
            }
        }
        Ok(())
    }

    /// Summarizes what remains to be recovered.
    ///
    /// # Errors
    /// The options do not match the cluster, for example because they name an unknown node.
    pub fn assess(&self, surveys: &[Survey]) -> Result<RecoveryPlan, RecoveryError> {
        let report = RecoveryReport::new(surveys)?;
        let registry = newest_registry(surveys)?;
        let lost = self.lost_nodes(surveys);
        let hosts = voter_nodes(surveys);
        let is_barred = |node: &u64| surveys.iter().any(|survey| survey.plan.lost.contains(node));
        let is_unknown = |node: &&u64| **node > 0 && registry.node(**node).is_none() && !is_barred(node);
        // A node that is both a voter and declared lost exists and needs no address, so it may be unregistered.
        match hosts.symmetric_difference(&lost).find(is_unknown) {
            Some(node) if lost.contains(node) => Err(RecoveryError::UnknownNode(*node)),
            Some(node) => Err(RecoveryError::UnknownAddress(*node)),
            None => Ok(RecoveryPlan::of(&report, surveys, lost.iter().all(is_barred))),
        }
    }

    /// Decides the next step from the surveys of all survivors.
    ///
    /// # Errors
    /// No survivor has a registry, or a survey contains an invalid descriptor.
    pub fn next(&mut self, surveys: &[Survey]) -> Result<RecoveryStep, RecoveryError> {
        let registry = newest_registry(surveys)?;
        let lost = self.lost_nodes(surveys);
        let unconfirmed_plan = self.unconfirmed_plan.take();
        let stored = surveys
            .iter()
            .map(|survey| &survey.plan)
            .max_by_key(|plan| plan.number)
            .expect("a survey has a registry");

        let mut links =
            surveys.iter().flat_map(|survey| survey.connected.iter().map(|other| (survey.node, other)));
        if let Some((node, other)) = links.find(|(_, other)| lost.contains(other)) {
            return Ok(RecoveryStep::Wait(format!(
                "node {other} is still connected to node {node}: a lost node must be shut down"
            )));
        }

        let mut plan = StoredPlan {
            number: stored.number + 1,
            lost: lost.into_iter().collect(),
            orders: Vec::new(),
            ..stored.clone()
        };
        // First bring all survivors to the same plan without orders. That is needed if the list of lost nodes has
        // grown, if their plans differ, or if this run has just had the stored orders executed.
        let has_new_losses = stored.lost != plan.lost;
        let do_plans_differ = surveys.iter().any(|survey| survey.plan != *stored);
        let is_executed = self.executed_plan == stored.number;
        if has_new_losses || do_plans_differ || is_executed {
            return Ok(RecoveryStep::Store(plan.into()));
        }

        // Every survivor has stored these orders, so they may be executed.
        if !stored.orders.is_empty() {
            self.executed_plan = stored.number;
            return Ok(RecoveryStep::Execute(stored.number));
        }

        // All survivors now have the same plan without orders, so it is safe to make new ones.
        let wait_reason = self.add_orders(&mut plan, stored, registry, surveys)?;
        if plan.orders.is_empty()
            && let Some(reason) = wait_reason
        {
            return Ok(RecoveryStep::Wait(reason));
        }

        // Surveys are not atomic, so act only when two in a row lead to the same orders.
        let is_confirmed = unconfirmed_plan.is_some_and(|previous| previous.orders == plan.orders);
        if !is_confirmed {
            self.unconfirmed_plan = Some(plan);
            return Ok(RecoveryStep::Wait("the shards are still changing".into()));
        }
        if plan.orders.is_empty() {
            return Ok(RecoveryStep::Done);
        }

        let forces_quorum =
            plan.orders.iter().any(|(.., order)| matches!(order, RecoveryOrder::ForceQuorum(_)));
        self.forced_floor = forces_quorum.then_some(plan.number);
        Ok(RecoveryStep::Store(plan.into()))
    }

    /// Adds the next orders to `plan`, which follows `stored`. Returns what the recovery must wait for before it can
    /// make further orders or finish, if anything.
    fn add_orders(
        &self,
        plan: &mut StoredPlan,
        stored: &StoredPlan,
        registry: &Registry,
        surveys: &[Survey],
    ) -> Result<Option<String>, RecoveryError> {
        debug_assert!(
            surveys.iter().all(|survey| survey.plan.orders.is_empty()),
            "new orders are being made while those of plan {} can still take effect",
            stored.number
        );
        let report = RecoveryReport::new(surveys)?;
        // A blank node gets new shards only as a last resort, and then preferably one that is a member.
        let emptiest = surveys.iter().min_by_key(|survey| {
            (survey.is_blank(), survey.registry.is_none(), survey.replicas.len(), survey.node)
        });
        let emptiest_node = emptiest.map_or(0, |survey| survey.node);
        // Another process may have recorded a higher floor meanwhile.
        let forced_floor = self.forced_floor.filter(|floor| stored.number < floor + VERSIONS_AHEAD / 2);
        let builder = OrderBuilder::new(&report, registry, plan, self.began_at);
        if let Some(reason) = builder.build(&self.options, emptiest_node, forced_floor) {
            return Ok(Some(reason));
        }

        // The recovery is complete only when every survivor's copy of the registry reflects the plan. A node that has
        // lost its directory gets no copy until it is admitted again.
        let is_outdated =
            |survey: &&Survey| survey.registry.as_ref().is_none_or(|copy| stored.amended(copy).is_some());
        let outdated = surveys.iter().filter(|survey| !survey.is_blank()).find(is_outdated);
        Ok(outdated.map(|survey| format!("node {} hasn't heard from the meta shard", survey.node)))
    }
}

/// Computes the orders of one plan.
struct OrderBuilder<'a> {
    report: &'a RecoveryReport<'a>,
    registry: &'a Registry,
    plan: &'a mut StoredPlan,
    bytes: usize,
    /// Its `shard` is the id that the next new shard gets.
    floors: Floors,
}

impl<'a> OrderBuilder<'a> {
    fn new(
        report: &'a RecoveryReport,
        registry: &'a Registry,
        plan: &'a mut StoredPlan,
        wall: Nanos,
    ) -> Self {
        let floors = Floors::after(report.highest, registry, plan, wall);
        Self { report, registry, plan, bytes: 0, floors }
    }

    /// Adds the orders of the first phase that is not complete: rescue rows, force quorums, and finally release
    /// shards. Returns what the later phases are waiting for.
    fn build(
        mut self,
        options: &RecoveryOptions,
        emptiest_node: u64,
        forced_floor: Option<u64>,
    ) -> Option<String> {
        let report = self.report;
        let meta = self.report.shards.get(&0);
        if meta.is_none_or(|meta| !meta.has_majority) {
            // The lost majority may have committed newer registries, so continue far above all known versions.
            let planned_version = self.plan.registry.as_ref().map_or(0, |(_, version)| *version);
            let version = planned_version.max(self.registry.version) + VERSIONS_AHEAD;
            self.plan.registry = Some((self.registry.clone(), version));
        }

        // Rescue rows first, because forcing a quorum may destroy the replica that the rows are copied from.
        self.rescue_rows();
        if !report.stale_copies.is_empty() || report.shards.values().any(SurvivingShard::is_new) {
            return Some("new shards are being saved".into());
        }

        if meta.is_none() {
            self.create_empty(emptiest_node, 0, KeyRange::all(), 1);
        }
        // Skip a shard whose old leader still has a lease. Without a majority, the lease soon expires.
        for shard in report.shards.values().filter(|shard| !shard.has_majority && !shard.has_lease) {
            let replica = shard.best.replica;
            let last = shard.best.last;
            let through = report.trusted_through(shard.best, &shard.descriptor);
            let quorum = ForcedQuorum { replica, last, through, floor: self.floors.epoch };
            self.add(
                shard.node,
                shard.descriptor.shard,
                &shard.descriptor.range,
                RecoveryOrder::ForceQuorum(quorum),
            );
        }

        let unsettled = report.shards.iter().find(|(_, shard)| !shard.is_settled()).map(|(id, _)| *id);
        let missing_meta = meta.is_none().then_some(ShardId::META.0);
        if let Some(shard) = unsettled.or(missing_meta) {
            return Some(format!("shard {shard} has no leader yet, or is changing"));
        }

        // Every shard has applied its whole log, so the owner of each key is now known.
        self.floors.version = forced_floor.unwrap_or(self.floors.version);
        for shard in report.shards.values().filter(|shard| report.needs_release(shard)) {
            self.release(shard);
        }
        for range in report.unowned(&KeyRange::all()) {
            if options.found_empty.iter().any(|start| *start == range.start) {
                let shard = self.next_shard_id();
                self.create_empty(emptiest_node, shard, range, self.floors.epoch);
            }
        }
        None
    }

    fn add(&mut self, node: u64, shard: ShardId, range: &KeyRange, order: RecoveryOrder) {
        // All survivors store the plan before any of them executes it, so the floors are recorded before they are
        // used.
        self.plan.next_shard = self.floors.shard;
        if matches!(order, RecoveryOrder::ForceQuorum(_) | RecoveryOrder::Release(_)) {
            self.plan.number = self.plan.number.max(self.floors.version);
        }
        if self.bytes < PLAN_BYTES {
            self.bytes += 128 + range.start.len() + range.end.len();
            self.plan.orders.push((node, shard.0, order));
        }
    }

    fn next_shard_id(&mut self) -> u64 {
        let id = self.floors.shard;
        debug_assert!(id > self.report.highest.shard, "shard id {id} may already be in use");
        self.floors.shard += 1;
        id
    }

    /// For each replica with stale copies, orders a copy of the ranges that it would lose first when it applies its
    /// log.
    fn rescue_rows(&mut self) {
        let mut stale_copies = Vec::from_iter(&self.report.stale_copies);
        let mut lowest_indexes = BTreeMap::new();
        stale_copies.retain(|copy| !copy.destroys_any_of(&self.report.stale_copies));
        stale_copies.sort_by_key(|copy| copy.through);
        for &StaleCopy { node, shard, report, ref range, through, .. } in stale_copies {
            // The copies are sorted, so a replica's first one has its lowest index. Later ones wait for the next plan.
            let lowest_index = *lowest_indexes.entry((node, shard)).or_insert(through);
            if through == lowest_index {
                let id = self.next_shard_id();
                let new = self.single_voter_descriptor(node, id, range.clone(), self.floors.epoch);
                let rescue = RescueRows { replica: report.replica, through, descriptor: new.encode() };
                self.add(node, ShardId(shard), range, RecoveryOrder::RescueRows(rescue));
            }
        }
    }

    /// Orders the creation of an empty shard.
    fn create_empty(&mut self, node: u64, shard: u64, range: KeyRange, range_epoch: u64) {
        let descriptor = self.single_voter_descriptor(node, shard, range, range_epoch);
        self.add(node, descriptor.shard, &descriptor.range, RecoveryOrder::CreateEmpty(descriptor.encode()));
    }

    /// The descriptor of a new shard with one voter.
    fn single_voter_descriptor(
        &self,
        node: u64,
        shard: u64,
        range: KeyRange,
        range_epoch: u64,
    ) -> Descriptor {
        let replica = ReplicaId::new(self.floors.epoch).expect("the epoch floor is above 0");
        Descriptor {
            shard: ShardId(shard),
            range,
            epoch: Epoch { range: range_epoch, membership: self.floors.epoch },
            replicas: [ReplicaPlace { replica, node: NodeId(node), role: ReplicaRole::Voter }].into(),
            next_replica_id: self.floors.epoch + 1,
            feature_level: 0,
        }
    }

    /// Orders a shard to serve again. The piece at its start keeps its id, and every other piece becomes a new
    /// shard.
    fn release(&mut self, shard: &SurvivingShard) {
        let Descriptor { shard: own_id, range: own_range, epoch, .. } = &shard.descriptor;
        debug_assert!(
            self.floors.epoch > epoch.range,
            "shard {own_id} would be released with range epoch {}, but already has {}",
            self.floors.epoch,
            epoch.range
        );
        let mut pieces = Vec::new();
        for KeyRange { start, end } in shard.pieces.iter().cloned() {
            let absorb_fence_epoch = self.absorb_fence_epoch_at(&end);
            let id = if start == own_range.start { own_id.0 } else { self.next_shard_id() };
            pieces.push(ReleasedPiece { shard: id, range: (start, end), absorb_fence_epoch });
        }
        let release = Release {
            held_epoch: epoch.range,
            range_epoch: self.floors.epoch,
            version: self.floors.version,
            pieces,
        };
        self.add(shard.node, *own_id, own_range, RecoveryOrder::Release(release));
    }

    /// The `absorb_fence_epoch` of a released piece that ends at this key. The piece refuses to absorb a right
    /// neighbor whose range epoch is not above it.
    fn absorb_fence_epoch_at(&self, end: &Bytes) -> u64 {
        let Some(right) = self.report.owner_of(end) else { return self.floors.epoch };
        if self.report.needs_release(right) {
            return self.floors.epoch;
        }
        let range_epoch = right.descriptor.epoch.range;
        // A frozen neighbor that needs no release is waiting to be absorbed, which must remain possible.
        if right.best.ownership.service == Service::Frozen { range_epoch - 1 } else { range_epoch }
    }
}
