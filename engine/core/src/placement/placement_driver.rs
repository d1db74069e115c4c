//! `PlacementDriver` is the state of the meta shard's leader during one term. It processes the nodes' reports,
//! serves operators' requests, and decides what should change. `worker/cluster/driver_host.rs` calls it and does its
//! writes.
//!
//! Each request is evaluated against a *draft*, which is a copy of the committed registry. If the draft has changed
//! afterwards, the core proposes it. A proposal can be lost, so a change counts as done only once it appears in the
//! committed registry.
//!
//! For example, a request to drain node 3 marks the node as draining in the draft. The core proposes the draft and
//! parks the request. When it evaluates the request again after the commit, there is nothing left to change, and
//! the operator gets the response.

use super::directory::{Directory, Listing};
use super::error::MergeError;
use super::error::{MetaShardError, MoveError, NodeError, PlacementError};
use super::leaders::Leaders;
use super::limits::MOVE_RECORDS_MAX;
use super::merges::{MergeContext, MergeOrder, Merges};
use super::meta_request::{Change, MetaRequest, MetaResponse, Report};
use super::planner::{MOVE_BACK_COOLDOWN_NS, NodeHealth, Planner};
use super::registry::NodeInfo;
use super::registry::{Balance, MemberState, MoveRecord, NodeRecord, Policy, Registry};
use super::stalls::{Stalls, WaitingOrder};
use super::status::{ClusterStatus, NodeState, Order};
use super::sweep::Sweep;
use super::version::{ClusterVersion, Releases};
use floe_raft::{Nanos, if_planted};
use floe_shard::{Descriptor, WriteBatch};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The number of report intervals without a report after which a node is silent.
const SILENT_AFTER: Nanos = 3;
/// The number of intervals for which a voter of the meta shard may report having no replica before it is removed.
const META_REPLICA_MISSING_AFTER: Nanos = 5;
/// The number of intervals for which a new placement driver waits for the sizes of all shards before it balances
/// with incomplete data.
const SIZES_WITHIN: Nanos = 10;
/// The maximum number of nodes in the registry, including those that are gone. Together with
/// [`NODE_INFO_BYTES_MAX`], this keeps the registry within the size limit of one value.
const NODES_MAX: usize = 4096;
const NODE_INFO_BYTES_MAX: usize = 700;

/// What the placement driver remembers about a node. It is not persisted.
#[derive(Clone, Copy, Default)]
struct NodeStats {
    reported_at: Option<Nanos>,
    boot_epoch: u64,
    room: u64,
    replicas: u64,
    lacks_meta_since: Option<Nanos>,
    lacks_merge: bool,
    /// Earlier moves have used up the node's rate limits for sending and receiving until these times.
    sends_until: Nanos,
    receives_until: Nanos,
}

#[derive(Default)]
pub(crate) struct PlacementDriver {
    me: u64,
    pub(crate) term: u64,
    interval_ns: Nanos,
    began_at: Nanos,
    /// Start of the dead-node timers. Reset while over a third of the nodes are silent.
    dead_timers_from: Nanos,
    node_stats: BTreeMap<u64, NodeStats>,
    directory: Directory,
    /// When a shard left a node, keyed by shard and node.
    left_at: BTreeMap<(u64, u64), Nanos>,
    /// The shard, epoch and target of each move that has already been charged against the rate limits.
    charged: BTreeSet<(u64, u64, Option<u64>)>,
    stalls: Stalls,
    sweep: Sweep,
    merges: Merges,
    leaders: Leaders,
    /// Whether the state machine keeps its data in files.
    pub(crate) has_files: bool,
    /// The releases of the other nodes.
    pub(crate) releases: Releases,
    /// The setting `finish_upgrade_alone`.
    pub(crate) finishes_alone: bool,
    /// Why a write to the meta shard has failed since the last planning pass.
    write_error: Option<MetaShardError>,
    /// The time and result of the last planning pass.
    last_pass: Option<(Nanos, ClusterStatus)>,
}

impl PlacementDriver {
    /// Starts a term. `stored` contains the persisted rows of the directory. Nodes report at least every
    /// `interval_ns`.
    pub fn new(
        now: Nanos,
        me: u64,
        term: u64,
        interval_ns: Nanos,
        stored: impl Iterator<Item = Descriptor>,
    ) -> Self {
        let directory = Directory::new(stored);
        Self {
            me,
            term,
            interval_ns,
            began_at: now,
            dead_timers_from: now,
            directory,
            has_files: true,
            ..Self::default()
        }
    }

    /// Serves a meta request, and makes any resulting changes in `draft`, a copy of the committed registry. The
    /// response to a [`Change`] is valid only if the draft was left unchanged, because only then is the change
    /// committed.
    pub fn answer(
        &mut self,
        now: Nanos,
        meta_request: &MetaRequest,
        draft: &mut Registry,
    ) -> Result<MetaResponse, PlacementError> {
        draft.keep_cuts(&mut self.directory);
        Ok(match meta_request {
            MetaRequest::Report(report) => self.on_report(now, report, draft)?,
            MetaRequest::Load(load) => MetaResponse::Leaders(self.leaders.advise(
                now / self.interval_ns,
                load,
                draft,
                &mut self.directory,
            )),
            MetaRequest::Change(Change::Cancel(_)) => {
                return Err(PlacementError::UnversionedCancel);
            }
            MetaRequest::Change(change) => {
                self.apply_change(now, change, draft)?;
                MetaResponse::Changed(draft.clone())
            }
            MetaRequest::ChangeAt(version, change) => self.change_at(now, *version, change, draft)?,
            MetaRequest::Status => MetaResponse::Status(self.status(now, draft)),
            MetaRequest::Explain(shard) => {
                MetaResponse::Explanation(self.planner(now, draft).explain(self.listing(*shard)?))
            }
            MetaRequest::Plan => {
                let mut trial = draft.clone();
                trial.policy.balance = Balance::Full;
                let plan = self.planner(now, &trial).plan(self.directory.ids_from(0));
                let planner = self.planner(now, draft);
                MetaResponse::Plan(plan.moves.iter().map(|record| planner.show(record)).collect())
            }
            MetaRequest::SplitAt(version, keys) => self.split_at(now, *version, keys, draft)?,
            MetaRequest::Merge(seen_version, key) => {
                self.with_merges(now, draft, |merges, draft, directory, context| {
                    merges.merge_on_request(*seen_version, key, draft, directory, context)
                })?
            }
            MetaRequest::AutomaticAmong(keys) => draft.automatic_among(keys, &self.directory),
            MetaRequest::MakeAutomatic(keys) => draft.make_automatic(keys, &mut self.directory),
            MetaRequest::Stuck => MetaResponse::Stuck(self.stalls.stuck(now, self.interval_ns)),
            MetaRequest::Gossip(..)
            | MetaRequest::RetiredSplit
            | MetaRequest::RetiredRanges
            | MetaRequest::RecordVersions(_)
            | MetaRequest::Ttls
            | MetaRequest::SetTtl(..) => {
                return Err(PlacementError::Misdirected);
            }
        })
    }

    /// Whether the placement driver knows enough to act: either all nodes and shards have reported, or it has led
    /// long enough for every live node to have done so.
    pub fn is_informed(&self, now: Nanos, registry: &Registry) -> bool {
        let has_all = || {
            registry.members().all(|record| {
                self.is_reporting(now, record.node_info.node)
                    && registry.can_split.contains_key(&record.node_info.node)
            }) && self.directory.are_all_led(|_| true)
        };
        now >= self.began_at + 2 * self.interval_ns || has_all()
    }

    /// Passes the directory's changed rows to `write`, which returns an error if it could not append them to the
    /// Raft log.
    pub fn store_directory(&mut self, mut write: impl FnMut(&WriteBatch) -> Result<(), MetaShardError>) {
        self.directory.store(|rows| match write(rows) {
            Ok(()) => true,
            Err(why) => {
                self.write_error = Some(why);
                false
            }
        });
    }

    /// Loads a kept boundary from the key of its stored row.
    pub fn load_kept(&mut self, row_key: &[u8]) {
        self.directory.kept.load(row_key);
    }

    pub fn leader_at(&self, key: &[u8]) -> Option<u64> {
        self.directory.owner_of(key)?.leader
    }

    /// Takes the merge orders that have not been dispatched yet.
    pub fn take_merges(&mut self) -> Vec<Arc<MergeOrder>> {
        std::mem::take(&mut self.merges.undispatched)
    }

    fn with_merges<T>(
        &mut self,
        now: Nanos,
        draft: &mut Registry,
        call: impl FnOnce(&mut Merges, &mut Registry, &mut Directory, &MergeContext) -> T,
    ) -> T {
        let reporting =
            BTreeSet::from_iter(self.node_stats.keys().copied().filter(|&node| self.is_reporting(now, node)));
        let lacks_merge = reporting.iter().find(|&&node| self.stats_of(node).lacks_merge);
        let obstacle = lacks_merge.map(|node| MergeError::MachineCannotMerge(*node));
        let is_led = &|shard: &Listing| shard.leader.is_some_and(|node| reporting.contains(&node));
        call(
            &mut self.merges,
            draft,
            &mut self.directory,
            &MergeContext { now, obstacle: obstacle.as_ref(), has_files: self.has_files, is_led },
        )
    }

    /// The number of directory lookups so far.
    #[cfg(test)]
    pub fn visits(&self) -> u64 {
        self.directory.visits.get()
    }

    /// Records that a write could not be appended to the meta shard's log. If that persists, it is reported as a
    /// stuck order.
    pub fn on_write_error(&mut self, why: MetaShardError) {
        self.write_error = Some(why);
    }

    fn listing(&self, shard: u64) -> Result<&Listing, PlacementError> {
        self.directory.get(shard).ok_or(PlacementError::UnknownShard(shard))
    }

    fn stats_of(&self, node: u64) -> NodeStats {
        self.node_stats.get(&node).copied().unwrap_or_default()
    }

    fn is_reporting(&self, now: Nanos, node: u64) -> bool {
        self.stats_of(node).reported_at.is_some_and(|at| now < at + SILENT_AFTER * self.interval_ns)
    }

    fn health(&self, now: Nanos, registry: &Registry, node: u64) -> NodeHealth {
        let stats = self.stats_of(node);
        let silence = now.saturating_sub(stats.reported_at.unwrap_or(0).max(self.dead_timers_from));
        let dead_after_ns = registry.policy.dead_after_ns().max(SILENT_AFTER * self.interval_ns);
        let state = if self.is_reporting(now, node) {
            NodeState::Up
        } else if silence >= dead_after_ns {
            NodeState::Dead
        } else {
            NodeState::Silent
        };
        let lacks = |since| stats.reported_at >= Some(since + META_REPLICA_MISSING_AFTER * self.interval_ns);
        NodeHealth {
            state,
            room: stats.room,
            lacks_meta_replica: stats.lacks_meta_since.is_some_and(lacks),
            may_send: stats.sends_until <= now,
            may_receive: stats.receives_until <= now,
        }
    }

    fn planner<'a>(&'a self, now: Nanos, registry: &'a Registry) -> Planner<'a> {
        let has_waited = now >= self.began_at + SIZES_WITHIN * self.interval_ns;
        let health = |node| self.health(now, registry, node);
        let is_stuck = |shard| self.stalls.is_stuck(now, self.interval_ns, Order::Move(shard));
        Planner::new(registry, &self.directory, &self.left_at, has_waited, health, is_stuck)
    }

    fn plan_splits(&self, now: Nanos, draft: &mut Registry) {
        let is_led = |shard: &Listing| shard.leader.is_some_and(|node| self.is_reporting(now, node));
        let is_stuck = |shard| self.stalls.is_stuck(now, self.interval_ns, Order::Split(shard));
        draft.plan_splits(&self.directory, is_led, is_stuck, |node| self.leaders.cores_of(node));
    }

    /// Runs one pass of the planner. Returns the cluster's status and the moves that may start now.
    fn run_planner(&mut self, now: Nanos, registry: &Registry) -> (ClusterStatus, Vec<MoveRecord>) {
        let mut sweep = std::mem::take(&mut self.sweep);
        let (mut status, moves) = self.planner(now, registry).survey(self.me, &mut sweep);
        status.is_settled &= self.merges.is_idle();
        self.sweep = sweep;
        (status, moves)
    }

    /// Returns the cluster's status. A restarted node is up from its first report, but its new address appears only
    /// when that is committed, so the cluster does not count as settled until then.
    fn status(&mut self, now: Nanos, committed: &Registry) -> ClusterStatus {
        let (mut status, _) = self.run_planner(now, committed);
        let mut reporting = committed
            .members()
            .map(|record| &record.node_info)
            .filter(|info| self.is_reporting(now, info.node));
        status.is_settled &= reporting.all(|info| info.boot_epoch >= self.stats_of(info.node).boot_epoch);
        status
    }

    fn record_stalls(&mut self, now: Nanos, registry: &Registry) {
        let write = self.write_error.take().map(|why| WaitingOrder {
            order: Order::MetaWrite,
            progress: [registry.version, 0],
            text: format!("writes to the meta shard are failing; {why}"),
        });
        let orders = if registry.is_busy() { self.planner(now, registry).waiting() } else { Vec::new() };
        self.stalls.record(now, orders.into_iter().chain(write));
    }

    /// Processes a node's report.
    fn on_report(
        &mut self,
        now: Nanos,
        report: &Report,
        draft: &mut Registry,
    ) -> Result<MetaResponse, PlacementError> {
        // Copy the registry before changing the draft, because nodes must only ever receive committed versions.
        let registry = (draft.version > report.known).then(|| draft.clone());
        let NodeInfo { node, store, boot_epoch, .. } = report.node_info;
        let record = draft.node_mut(node)?;
        if record.has_other_store(store) || record.has_later_boot_epoch(store, boot_epoch) {
            return Err(NodeError::WrongDirectory(node).into());
        }
        record.node_info = check_node_info(&report.node_info)?;
        draft.can_split.insert(node, report.can_split);
        if self.finishes_alone && draft.is_embedded() {
            draft.cluster_version = ClusterVersion::NEWEST;
        }

        let mut newer = Vec::new();
        for shard in &report.shards {
            let newer_descriptor = self.directory.on_report(node, shard);
            newer.extend(newer_descriptor.map_err(PlacementError::InvalidReport)?);
        }

        let is_voter = self.directory.get(0).is_some_and(|meta| meta.voters().any(|voter| voter == node));
        let stats = self.node_stats.entry(node).or_default();
        stats.reported_at = Some(now);
        stats.room = report.room;
        stats.replicas = report.replicas;
        stats.lacks_merge = !report.can_merge;
        stats.boot_epoch = boot_epoch;
        if is_voter && !report.has_meta_replica {
            stats.lacks_meta_since.get_or_insert(now);
        } else {
            stats.lacks_meta_since = None;
        }

        // Planning is driven by reports, but is rate limited so that its cost does not grow with their number.
        let pause = self.interval_ns / if draft.is_busy() || !self.merges.is_idle() { 20 } else { 2 };
        let status = match &self.last_pass {
            Some((at, status)) if now < at + pause => status.clone(),
            _ => self.tick_placement(now, draft),
        };
        Ok(MetaResponse::ReportAccepted { term: self.term, registry, status: status.into(), newer })
    }

    /// Does the periodic planning: removes finished orders, updates the states of nodes that are leaving, and
    /// starts new splits, merges and moves.
    fn tick_placement(&mut self, now: Nanos, draft: &mut Registry) -> ClusterStatus {
        let hosts: BTreeSet<u64> = self.directory.hosts().collect();
        let reporting =
            draft.members().filter(|record| self.is_reporting(now, record.node_info.node)).count();
        // If many nodes are silent at once, a network problem is more likely than that they all died. Restart the
        // timers, so that none is declared dead.
        let silent = hosts.iter().filter(|&&node| !self.is_reporting(now, node)).count();
        if reporting < 2 * silent {
            self.dead_timers_from = now;
        }

        self.charge_moves(now, draft);
        self.end_moves(now, draft);
        draft.policy.adapt_split_size(&self.directory);
        self.plan_splits(now, draft);
        self.with_merges(now, draft, Merges::plan);

        // A node is declared empty only after the rows that show this are in the log, so that the next placement
        // driver finds them too.
        if self.directory.is_complete() && self.directory.is_stored() {
            self.update_member_states(now, &hosts, draft);
        }

        self.record_stalls(now, draft);
        let (status, moves) = self.run_planner(now, draft);
        if self.is_informed(now, draft) {
            draft.moves.extend(moves);
        }
        self.last_pass = Some((now, status.clone()));
        status
    }

    /// Completes the drains and evictions of the nodes that have become empty. `hosts` are those that have replicas.
    fn update_member_states(&self, now: Nanos, hosts: &BTreeSet<u64>, draft: &mut Registry) {
        for record in &mut draft.nodes {
            let node = record.node_info.node;
            let is_empty = !hosts.contains(&node) && draft.moves.iter().all(|record| record.to != Some(node));
            let has_deleted_replicas = !self.is_reporting(now, node) || self.stats_of(node).replicas == 0;
            record.state = match record.state {
                MemberState::Draining if is_empty && has_deleted_replicas => MemberState::Gone,
                MemberState::Evicting if is_empty => MemberState::Evicted,
                // The node was given a replica manually, so its directory id must be enforced again.
                MemberState::Evicted if !is_empty && self.stats_of(node).replicas > 0 => MemberState::Active,
                other => other,
            };
        }
    }

    /// Charges the size of each new move against the rate limits of its source and its target.
    fn charge_moves(&mut self, now: Nanos, registry: &Registry) {
        let before = std::mem::take(&mut self.charged);
        for record in &registry.moves {
            self.charged.insert((record.shard, record.epoch, record.to));
            if !before.contains(&(record.shard, record.epoch, record.to))
                && let (Some(shard), Some(to)) = (self.directory.get(record.shard), record.to)
            {
                let duration_ns = shard.bytes * 1000 / registry.policy.move_bytes_per_second * 1_000_000;
                let until = &mut self.node_stats.entry(to).or_default().receives_until;
                *until = now.max(*until) + duration_ns;
                let until = &mut self.node_stats.entry(shard.leader.unwrap_or(0)).or_default().sends_until;
                *until = now.max(*until) + duration_ns;
            }
        }
    }

    /// Removes the moves that are finished or can be withdrawn, and abandons those whose target has become
    /// unusable.
    fn end_moves(&mut self, now: Nanos, draft: &mut Registry) {
        self.left_at.retain(|_, at| now < *at + MOVE_BACK_COOLDOWN_NS);
        let is_informed = self.is_informed(now, draft);
        for mut record in std::mem::take(&mut draft.moves) {
            let stored = self.directory.stored(record.shard).map(|shard| &shard.descriptor);
            if let Some(descriptor) = stored {
                record.maybe_follow_learner(descriptor);
            }
            if stored.is_some_and(|descriptor| record.order().is_over(descriptor))
                || self.directory.is_superseded(record.shard)
            {
                // Start the cooldown only for a live node. One that returns from the dead should get its share
                // back.
                let vacated = if record.is_given_up { record.to } else { record.from };
                if let Some(node) = vacated
                    && self.is_reporting(now, node)
                {
                    self.left_at.insert((record.shard, node), now);
                }
                continue;
            }

            // A removal is a single step under a single epoch, so a blocked one can be withdrawn and the shard
            // planned again. If a leader with an old copy of the order still executes it, that ends any later order
            // for the same epoch.
            let is_blocked = |shard: &Listing| {
                shard.descriptor.epoch.membership == record.epoch
                    && shard.blocker(&record, |node| self.is_reporting(now, node)).is_some()
            };
            // Earlier releases did not limit the number of removals in the registry.
            let is_surplus = record.to.is_none() && draft.moves.len() >= MOVE_RECORDS_MAX;
            if is_surplus || is_informed && self.directory.get(record.shard).is_some_and(is_blocked) {
                continue;
            }

            if !record.is_given_up
                && let Some(to) = record.to
            {
                let NodeHealth { state, room, .. } = self.health(now, draft, to);
                let is_full = state == NodeState::Up && room == 0 && record.shard > 0;
                let is_leaving = draft.node(to).is_none_or(|target| target.state != MemberState::Active);
                if state == NodeState::Dead || is_full || is_leaving {
                    record.is_given_up = true;
                    record.reason = format!("abandoned because node {to} cannot accept the replica");
                }
            }
            draft.moves.push(record);
        }
    }

    /// Makes a change only if the registry still has the version that the sender has seen. Otherwise responses with
    /// the current version.
    fn change_at(
        &mut self,
        now: Nanos,
        seen_version: Option<u64>,
        change: &Change,
        draft: &mut Registry,
    ) -> Result<MetaResponse, PlacementError> {
        let mut changed = draft.clone();
        self.apply_change(now, change, &mut changed)?;
        Ok(if accept_if_current(seen_version, changed, draft) {
            MetaResponse::Changed(draft.clone())
        } else {
            MetaResponse::Version(draft.version)
        })
    }

    /// Adds new cuts only if the registry still has the version that the sender has seen.
    fn split_at(
        &mut self,
        now: Nanos,
        seen_version: Option<u64>,
        keys: &[Vec<u8>],
        draft: &mut Registry,
    ) -> Result<MetaResponse, PlacementError> {
        self.plan_splits(now, draft);
        let mut changed = draft.clone();
        let response = changed.cut(keys, &self.directory)?;
        if response == MetaResponse::NotYet && !accept_if_current(seen_version, changed, draft) {
            return Ok(MetaResponse::Version(draft.version));
        }
        for key in keys.iter() {
            self.directory.kept.set(key, true);
        }
        self.plan_splits(now, draft);
        Ok(response)
    }

    /// Applies a change to the draft. Requests are evaluated repeatedly, so a change that is already in effect
    /// succeeds.
    fn apply_change(
        &mut self,
        now: Nanos,
        change: &Change,
        draft: &mut Registry,
    ) -> Result<(), PlacementError> {
        match *change {
            Change::Join(ref node_info, ref machine) => Ok(self.join(now, node_info, machine, draft)?),
            Change::Drain(node) => Ok(set_member_state(draft, node, MemberState::Draining)?),
            Change::Evict(node) => Ok(set_member_state(draft, node, MemberState::Evicting)?),
            Change::Admit(node) => Ok(set_member_state(draft, node, MemberState::Active)?),
            Change::Policy(ref policy) => {
                let balance_after_split = policy.balance_after_split && policy.balance == Balance::RepairOnly;
                policy.validate()?;
                let mut policy = Policy { balance_after_split, ..policy.clone() };
                policy.inherit_split_size(&draft.policy, &self.directory);
                draft.policy = policy;
                Ok(())
            }
            Change::Pin(ref pin) => {
                draft.pin(pin, &self.directory)?;
                self.directory.kept.set(&pin.start, true);
                self.directory.kept.set(&pin.end, true);
                Ok(())
            }
            Change::Unpin(ref start) => {
                draft.pins.retain(|pin| pin.start != *start);
                Ok(())
            }
            Change::EnableTransactions(_) => Ok(()),
            Change::FinishUpgrade => {
                Ok(draft.finish_upgrade(&self.releases, |node| self.is_reporting(now, node))?)
            }
            Change::Cancel(shard) => self.cancel(shard, draft),
            Change::Move { shard, epoch, from, to } => {
                let listing = self.listing(shard)?;
                let is_voter = |node| listing.voters().any(|voter| voter == node);
                let has_changed =
                    listing.descriptor.epoch.membership != epoch || listing.descriptor.is_joint();
                let obstacle = match draft.move_of(shard) {
                    Some(known) if known.is_given_up => Some(MoveError::Undoing),
                    Some(known) if (known.from, known.to) == (Some(from), Some(to)) => return Ok(()),
                    Some(_) => Some(MoveError::AlreadyMoving),
                    None if has_changed && is_voter(to) && !listing.is_on(from) => return Ok(()),
                    None if draft.has_order(shard) => Some(MoveError::Splitting),
                    None if has_changed => Some(MoveError::MembersChanged),
                    None if draft.moves.len() >= MOVE_RECORDS_MAX => Some(MoveError::TooManyMoves),
                    None if !is_voter(from) => Some(MoveError::NotAVoter(from)),
                    None => self
                        .planner(now, draft)
                        .objection(listing, to)
                        .map(|objection| MoveError::UnsuitableTarget { node: to, objection }),
                };
                if let Some(obstacle) = obstacle {
                    return Err(PlacementError::Move { shard, obstacle });
                }
                let from = Some(from);
                let to = Some(to);
                let reason = "requested by the operator".into();
                draft.moves.push(MoveRecord { shard, epoch, from, to, is_given_up: false, reason });
                Ok(())
            }
        }
    }

    fn cancel(&self, shard: u64, draft: &mut Registry) -> Result<(), PlacementError> {
        draft.cancel_splits(self.listing(shard)?);
        // A removal can simply be withdrawn. Any other move has to be undone by the shard's leader.
        draft.moves.retain(|record| record.shard != shard || record.to.is_some());
        for record in draft.moves.iter_mut().filter(|record| record.shard == shard && !record.is_given_up) {
            record.is_given_up = true;
            record.reason = "cancelled by the operator".into();
        }
        Ok(())
    }

    /// Assigns the next node number to a new data directory.
    fn join(
        &mut self,
        now: Nanos,
        node_info: &NodeInfo,
        machine: &str,
        draft: &mut Registry,
    ) -> Result<(), NodeError> {
        // A repeated request finds its directory already registered, and must not get a second number.
        let mut owner = draft.owner_of(node_info.store);
        if_planted!(
            Bug::JoinedTwice => owner.take_if(|record| !self.node_stats.contains_key(&record.node_info.node))
        );
        if owner.is_some() {
            return Ok(());
        }
        if machine != draft.machine {
            return Err(NodeError::WrongMachine { cluster: draft.machine.clone(), node: machine.into() });
        }

        if draft.nodes.len() >= NODES_MAX {
            return Err(NodeError::NoNumberLeft);
        }
        let last = draft.nodes.last().ok_or(NodeError::NoNumberLeft)?;
        let step = 1 + u64::from(draft.numbers_to_skip);
        let node = last.node_info.node.checked_add(step).ok_or(NodeError::NoNumberLeft)?;
        if ![0, node].contains(&node_info.node) {
            return Err(NodeError::WrongCertificate { next: node, certified: node_info.node });
        }

        draft.nodes.push(NodeRecord {
            node_info: NodeInfo { node, ..check_node_info(node_info)? },
            state: MemberState::Active,
        });
        draft.numbers_to_skip = 0;
        // Assume that its state machine can split, until its first report says otherwise.
        draft.can_split.insert(node, true);
        // Backdate the last report, so that the new node counts as silent, and not as dead, until it reports.
        self.node_stats.entry(node).or_default().reported_at =
            now.checked_sub(SILENT_AFTER * self.interval_ns);
        Ok(())
    }
}

/// Adopts `changed` as the draft if the sender has seen the draft's version. Returns whether the draft now includes
/// the change.
fn accept_if_current(seen_version: Option<u64>, changed: Registry, draft: &mut Registry) -> bool {
    debug_assert_eq!(changed.version, draft.version, "a change must leave the version to its caller");
    // A repeated request finds a newer version. It succeeds if its change is already in effect.
    if seen_version != Some(draft.version) {
        return seen_version.is_some() && changed == *draft;
    }
    // Increment the version even if nothing else changes, so that delayed copies of all earlier requests are
    // rejected.
    *draft = Registry { version: draft.version + 1, ..changed };
    true
}

fn check_node_info(node_info: &NodeInfo) -> Result<NodeInfo, NodeError> {
    let bytes = node_info.address.len() + node_info.labels.iter().map(|label| label.len() + 8).sum::<usize>();
    if bytes <= NODE_INFO_BYTES_MAX { Ok(node_info.clone()) } else { Err(NodeError::InfoTooLong) }
}

fn set_member_state(draft: &mut Registry, node: u64, wanted: MemberState) -> Result<(), NodeError> {
    let has_others =
        draft.nodes.iter().any(|other| other.node_info.node != node && other.state == MemberState::Active);
    let record = draft.node_mut(node)?;
    match (record.state, wanted) {
        (MemberState::Gone, MemberState::Draining) | (MemberState::Evicted, MemberState::Evicting) => {}
        (MemberState::Gone, _) => return Err(NodeError::Gone(node)),
        (_, MemberState::Draining | MemberState::Evicting) if !has_others => {
            return Err(NodeError::LastActive(node));
        }
        // Unbind the number, so that the next data directory that reports under it gets it.
        (MemberState::Evicted, _) => {
            record.state = wanted;
            record.node_info.store = 0;
        }
        _ => record.state = wanted,
    }
    Ok(())
}
