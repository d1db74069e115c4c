//! `Agent` connects a core to the placement driver.
//!
//! Every core executes the moves and splits that the registry orders for the shards that it leads. It also posts
//! changes to those shards, called *news*, to the node's `ClusterState`. The core that owns the meta shard's id
//! collects the news of all cores into the node's periodic report, and stores the response in the `ClusterState`,
//! where the other cores find it.
//!
//! Reports are incremental: a shard is included only if it has changed since the current placement driver was last
//! told about it. When the placement driver's term changes, all shards are reported again.

use super::driver_host::leads_meta_shard;
use super::ownership::{destroy_if_superseded, maybe_survey};
use super::splits::{RangePoller, check_missed_voters};
use crate::op::Op;
use crate::placement::{ClusterLog, ClusterState, MetaRequest, MetaResponse, Report, ShardReport};
use crate::protocol::control::{ControlError, MetaResult};
use crate::worker::context::Context;
use crate::worker::monitoring::load;
use crate::worker::routing::Router;
use crate::worker::routing::requests::Origin;
use floe_os::space::Fill;
use floe_os::throttled;
use floe_raft::Nanos;
use floe_shard::ownership::Service;
use floe_shard::{Descriptor, Epoch, KeyRange, NodeId, ShardId, SplitLimits};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of shards in one report, and the size at which no more are added.
const SHARDS_MAX: usize = 1024;
const REPORT_BYTES_MAX: usize = 1 << 20;
/// The maximum number of replicas that one turn examines.
const SCAN_SLICE_MAX: usize = 2048;
/// While more than `SCAN_SLICE_MAX` replicas change between two scans, a size is reported only if it has changed by at
/// least this much.
const SIZE_NEWS_BYTES_MIN: u64 = 64 << 10;
/// The number of report intervals over which a shard's load is measured.
const LOAD_WINDOW: u64 = 10;

/// The facts about a shard that are reported again whenever one of them changes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PostedState {
    epoch: Epoch,
    term: u64,
    bytes: u64,
    /// The progress of the shard's move.
    percent: u8,
    wants_split: bool,
    is_busy: bool,
}

/// Tracks what a core has reported about its shards.
#[derive(Default)]
pub(crate) struct Agent {
    /// When the last scan of the shards began, and how many shards it covered.
    last_scan: Option<(Nanos, u64)>,
    /// The shards that the current scan has not reached yet.
    unscanned: Vec<ShardId>,
    /// Shards whose replicas had no leader or were not serving during that scan. They may have been superseded.
    leaderless: Vec<ShardId>,
    /// When to check next whether replicas on this node can still produce the voters that are missing here.
    check_missed_at: Nanos,
    /// For each shard that this core leads, the state last posted for the placement driver of `placement_term`.
    posted: BTreeMap<ShardId, PostedState>,
    placement_term: u64,
    report_at: Nanos,
    /// When the next load report is due. It is sent after a successful regular report.
    load_at: Nanos,
    /// The shards in the report that is in flight.
    report_in_flight: Option<Vec<(ShardId, ShardReport)>>,
    /// Whether news was left over because that report was full.
    is_report_full: bool,
    /// Why the placement driver rejected the last report.
    rejection: Option<String>,
    /// The shards that had move orders when the registry was last read.
    moving: BTreeSet<ShardId>,
    pub(crate) ranges: RangePoller,
    /// The registry says that shards may have merged.
    has_merges: bool,
    /// Only the meta shard's core uses this, so that a node logs each change once.
    cluster_log: ClusterLog,
}

impl Agent {
    /// Does the core's periodic cluster work. Called during housekeeping. `is_participating` is false until the node
    /// has decided whether to bootstrap, while the core is stopping, and while its disk is stuck.
    pub(crate) fn tick_cluster(&mut self, is_participating: bool, router: &mut Router, cx: &mut Context) {
        let cluster_state = cx.config.cluster_state.as_deref();
        if cluster_state.is_none() {
            // Without a cluster state there will never be a meta shard, so nothing should wait for one.
            cx.multi.placement_mut().record_meta_alive();
        }
        let Some(cluster_state) = cluster_state else { return };
        maybe_survey(cluster_state, cx);
        if !is_participating {
            return;
        }
        if let Some(response) = router.take_report_response() {
            let is_accepted = matches!(response, Ok(MetaResponse::ReportAccepted { .. }));
            self.on_control_response(response, cluster_state, cx);
            if is_accepted {
                self.maybe_report_load(cluster_state, router, cx);
            }
        }

        self.follow_cluster_state(cluster_state, cx);
        router.set_has_merges(self.has_merges);
        self.maybe_scan_shards(cluster_state, cx);

        if cx.config.owns(ShardId::META) {
            let founders = cluster_state.locked().founders.take();
            if let Some(founders) = founders {
                cx.multi.maybe_found_meta(cx.now, founders);
            }
            router.driver_host.stop_if_deposed(cx.multi);
            router.driver_host.tick_expiry(cx);
            self.maybe_report(cluster_state, router, cx);
            self.ranges.maybe_poll(cluster_state, self.has_merges, cx);
        }
    }

    /// Passes the registry's orders, and whatever else the placement driver has sent, to this core's replicas.
    fn follow_cluster_state(&mut self, cluster_state: &ClusterState, cx: &mut Context) {
        let mut locked = cluster_state.locked();
        if locked.founders.is_none() {
            locked.founders = cx.multi.meta_founders();
        }
        let newer: Vec<_> = locked.newer.extract_if(.., |shard, _| cx.config.owns(*shard)).collect();
        if locked.registry.is_some() {
            cx.multi
                .leadership_mut()
                .prefer_leaders(locked.preferred.extract_if(.., |shard, _| cx.config.owns(*shard)));
        }
        let registry = locked.registry.clone();
        drop(locked);

        for (_, descriptor) in &newer {
            cx.multi.maybe_leave(descriptor);
        }
        match registry {
            Some(registry) => {
                if cx.config.owns(ShardId::META) {
                    self.cluster_log.on_registry(cx.config.me.node, &registry, leads_meta_shard(cx.multi));
                }
                cx.multi.placement_mut().record_meta_alive();
                self.has_merges = registry.has_merges;
                cx.multi.outbox_mut().set_origin(registry.origin);
                let moving = registry.moves().map(|order| order.shard).collect();
                let before = std::mem::replace(&mut self.moving, moving);
                for &shard in before.difference(&self.moving) {
                    cx.multi.replicas_mut().withdraw_move(shard);
                }
                for order in registry.moves() {
                    cx.multi.order_move(cx.now, order);
                }
                for order in registry.splits() {
                    cx.multi.order_split(cx.now, order);
                }
                for (shard, range_epoch) in registry.cancelled_splits() {
                    cx.multi.cancel_split(cx.now, shard, range_epoch);
                }
            }
            None => cx.multi.maybe_propose_meta(cx.now),
        }
    }

    /// Scans the shards that have changed, one slice per call, and posts their news. A core with many changed
    /// shards scans less often.
    fn maybe_scan_shards(&mut self, cluster_state: &ClusterState, cx: &mut Context) {
        let placement_term = cluster_state.locked().placement_term;
        // A new placement driver knows no leaders or sizes, so report every shard again.
        if std::mem::replace(&mut self.placement_term, placement_term) != placement_term {
            self.posted = BTreeMap::new();
            self.last_scan = None;
            self.leaderless = Vec::new();
            self.unscanned = cx.multi.replicas().shards().collect();
        }

        let pause_for = |shards: u64| {
            (cluster_state.report_interval_ns() * (1 + shards / 2048)).min(cluster_state.setup.interval_ns)
        };
        if self.unscanned.is_empty() {
            if self.last_scan.is_some_and(|(at, shards)| cx.now < at + pause_for(shards)) {
                return;
            }
            let changed = cx.multi.replicas_mut().take_changed().into_iter();
            // A snapshot transfer progresses without marking its shard as changed, so always include moving shards.
            let due =
                BTreeSet::from_iter(changed.chain(self.leaderless.drain(..)).chain(self.moving.clone()));
            self.last_scan = Some((cx.now, due.len() as u64));
            self.unscanned = due.into_iter().collect();
        }

        self.last_scan.get_or_insert((cx.now, 0));
        let shards = self.unscanned.split_off(self.unscanned.len().saturating_sub(SCAN_SLICE_MAX));
        for &shard in shards.iter() {
            destroy_if_superseded(shard, cx);
        }
        check_for_splits(cluster_state, &shards, cx);
        let news = self.changed_reports(&shards, cx);
        let replicas = cx.multi.replicas().len() as u64;
        // A shard without a leader may have been merged away, so have the routing table checked against the peers.
        if !self.leaderless.is_empty() {
            cx.config.cells.routing_table.request_refresh();
        }
        if cx.now >= self.check_missed_at {
            self.check_missed_at = cx.now + pause_for(replicas) / 2;
            check_missed_voters(cluster_state, cx);
        }

        let mut locked = cluster_state.locked();
        locked.unreported.extend(news);
        locked.cores.insert(cx.config.me.core, (cx.now, replicas));
    }

    /// Returns reports for those of the shards that have changed since they were last posted.
    fn changed_reports(&mut self, shards: &[ShardId], cx: &mut Context) -> Vec<(ShardId, ShardReport)> {
        let mut news = Vec::new();
        let has_many_changes = self.last_scan.is_some_and(|(_, shards)| shards > SCAN_SLICE_MAX as u64);
        for &shard in shards {
            let Some(glance) = cx.multi.glance(shard) else {
                self.posted.remove(&shard);
                continue;
            };
            if !glance.knows_leader || cx.multi.service(shard) != Some(Service::Serving) {
                self.leaderless.push(shard);
            }
            let percent = glance.percent;
            let is_busy = cx.multi.is_busy(shard);
            let bytes = match self.posted.get(&shard) {
                Some(posted)
                    if has_many_changes && posted.bytes.abs_diff(glance.bytes) < SIZE_NEWS_BYTES_MIN =>
                {
                    posted.bytes
                }
                _ => glance.bytes,
            };
            // A split needs disk space before it frees any, so do not ask for one while the disk is nearly full.
            let split_at = match glance.split_at {
                Some(key) if cx.config.disk.fill() == Fill::Sufficient => Some(key.to_vec()),
                _ => None,
            };
            let is_news = match glance.leads_in {
                Some(term) => {
                    let epoch = glance.descriptor.epoch;
                    let wants_split = split_at.is_some();
                    let state = PostedState { epoch, term, bytes, percent, wants_split, is_busy };
                    self.posted.insert(shard, state) != Some(state)
                }
                None => self.posted.remove(&shard).is_some() || !glance.knows_leader,
            };
            if is_news {
                let descriptor = glance.descriptor.encode().to_vec();
                news.push((
                    shard,
                    ShardReport { descriptor, term: glance.leads_in, bytes, percent, is_busy, split_at },
                ));
            }
        }
        news
    }

    /// Sends the node's report, if it is due and none is in flight.
    fn maybe_report(&mut self, cluster_state: &ClusterState, router: &mut Router, cx: &mut Context) {
        if cluster_state.registry().is_some_and(|registry| registry.splits().next().is_some()) {
            self.report_at = self.report_at.min(cx.now + cluster_state.report_interval_ns());
        }
        if self.report_in_flight.is_some() {
            return;
        }
        let is_requested = std::mem::take(&mut cluster_state.locked().is_report_requested);
        if !is_requested && cx.now < self.report_at {
            return;
        }
        cluster_state.record_connected(cx.now, cx.connections.nodes().collect());
        let interval = cluster_state.setup.interval_ns;
        let mut locked = cluster_state.locked();

        // If any core has stopped or hangs, send nothing, so that the whole node is considered silent.
        let live_cores =
            locked.cores.values().filter(|(scanned_at, _)| cx.now < scanned_at + 3 * interval).count();
        if live_cores < usize::from(cx.config.cores) {
            return;
        }
        // Hold the news back until the placement driver's term is known, because learning it triggers a full
        // rescan.
        let shards =
            if locked.placement_term > 0 { take_reports(&mut locked.unreported) } else { Vec::new() };
        self.is_report_full = !shards.is_empty() && !locked.unreported.is_empty();
        let report = Report {
            node_info: locked.node_info.clone(),
            known: locked.registry.as_ref().map_or(0, |registry| registry.version),
            room: cx.config.disk.room_for_moves(),
            replicas: locked.cores.values().map(|(_, replicas)| replicas).sum(),
            can_split: cluster_state.setup.can_split,
            can_merge: cluster_state.setup.can_merge,
            has_meta_replica: cx.multi.replicas().raft(ShardId::META).is_some(),
            shards: shards.iter().map(|(_, shard)| shard.clone()).collect(),
        };
        drop(locked);
        self.report_in_flight = Some(shards);
        let op = Op::Meta(MetaRequest::Report(report).into());
        router.admit(Origin::Agent, cx.now + interval, cx.now + interval / 20, op, cx);
    }

    /// Sends the node's load to the leader balancer, at most once per interval.
    fn maybe_report_load(&mut self, cluster_state: &ClusterState, router: &mut Router, cx: &mut Context) {
        if cx.now >= self.load_at {
            let interval = cluster_state.setup.interval_ns;
            let boot_epoch = cluster_state.locked().node_info.boot_epoch;
            self.load_at = cx.now + interval;
            self.report_in_flight = Some(Vec::new());
            let op = Op::Meta(MetaRequest::Load(load::node_report(boot_epoch, cx)).into());
            router.admit(Origin::Agent, cx.now + interval, cx.now + interval / 20, op, cx);
        }
    }

    /// Handles the response to a regular report or a load report.
    fn on_control_response(&mut self, response: MetaResult, cluster_state: &ClusterState, cx: &mut Context) {
        debug_assert!(self.report_in_flight.is_some(), "a reply arrived although no report is in flight");
        let shards = self.report_in_flight.take().unwrap_or_default();
        if let Ok(MetaResponse::ReportAccepted { term, status, .. }) = &response {
            let interval_ns = cluster_state.setup.interval_ns;
            self.cluster_log.on_status(cx.config.me.node, cx.now, interval_ns, *term, status);
        }

        let mut locked = cluster_state.locked();
        if let Ok(MetaResponse::Leaders(transfers)) = response {
            locked.preferred =
                transfers.into_iter().map(|(shard, node)| (ShardId(shard), NodeId(node))).collect();
            return;
        }

        if let Err(ControlError::Refused(why)) = &response
            && self.rejection.replace(why.clone()).as_ref() != Some(why)
        {
            throttled!(
                WARN,
                "the meta shard rejects this node's reports, so the node is considered silent",
                node = cx.config.me.node.0,
                reason = why
            );
        }

        let Ok(MetaResponse::ReportAccepted { term, registry, status, newer }) = response else {
            // The report failed. Queue its news again, unless something newer has been posted meanwhile.
            for (shard, report) in shards {
                locked.unreported.entry(shard).or_insert(report);
            }
            self.report_at = cx.now + cluster_state.setup.interval_ns / 5;
            return;
        };

        let has_more = std::mem::replace(&mut locked.placement_term, term) != term || self.is_report_full;
        self.rejection = None;
        locked.status = Some((cx.now, *status));
        let newer = newer.iter().filter_map(|bytes| Descriptor::decode(bytes).ok());
        let newer = BTreeMap::from_iter(newer.map(|descriptor| (descriptor.shard, descriptor)));
        for (shard, report) in &shards {
            if let Some(missed) = locked.missed.get_mut(shard) {
                let listed =
                    newer.get(shard).cloned().or_else(|| Descriptor::decode(&report.descriptor).ok());
                missed.listed =
                    listed.and_then(|descriptor| Some(descriptor.replica_on(cx.config.me.node)?.replica));
            }
        }

        cx.config.cells.routing_table.learn(newer.values());
        locked.newer.extend(newer);
        drop(locked);
        if let Some(registry) = registry {
            cluster_state.offer_registry(registry);
        }
        self.report_at = if has_more { cx.now } else { cx.now + cluster_state.report_interval_ns() };
    }
}

/// Has the leaders among these shards check whether they should split because of size or load.
fn check_for_splits(cluster_state: &ClusterState, shards: &[ShardId], cx: &mut Context) {
    if !cluster_state.setup.can_split {
        return;
    }
    let Some(registry) = cluster_state.registry() else { return };
    let window_ns = LOAD_WINDOW * cluster_state.setup.interval_ns;
    let requests = u64::from(registry.policy.split_load) * (window_ns / 1_000_000) / 1000;
    let limits = SplitLimits { bytes: registry.policy.split_bytes, requests, window_ns };
    let may_split = |range: &KeyRange| registry.pin_of(range).is_none_or(|pin| pin.may_split);
    cx.multi.look_for_splits_among(cx.now, shards, limits, may_split);
}

/// Takes as much news as fits into one report.
fn take_reports(unreported: &mut BTreeMap<ShardId, ShardReport>) -> Vec<(ShardId, ShardReport)> {
    let mut news = Vec::new();
    let mut bytes = 0;
    while news.len() < SHARDS_MAX
        && bytes < REPORT_BYTES_MAX
        && let Some((shard, report)) = unreported.pop_first()
    {
        bytes += report.descriptor.len() + report.split_at.as_ref().map_or(0, Vec::len);
        news.push((shard, report));
    }
    news
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::KEY_BYTES_MAX;

    #[test]
    fn report_with_longest_keys_fits_into_one_frame() {
        let descriptor = vec![0; 2 * KEY_BYTES_MAX];
        let report =
            ShardReport { descriptor, term: Some(1), bytes: 0, is_busy: false, percent: 0, split_at: None };
        let mut unreported = (1..=1024).map(|shard| (ShardId(shard), report.clone())).collect();
        let news = take_reports(&mut unreported);
        assert!(
            (1..crate::protocol::codec::FRAME_BYTES_MAX).contains(&(news.len() * report.descriptor.len()))
        );
        assert_eq!(news.len() + unreported.len(), 1024);
    }
}
