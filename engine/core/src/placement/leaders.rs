//! [`Leaders`] is the placement driver's leader balancer. Each node sends its [`Load`] once per report interval,
//! and the response recommends a better leader for some of the shards that it leads. The node then transfers their
//! leadership. Nothing is persisted, and elections never wait for the balancer.
//!
//! The voters of a shard are compared by these criteria, in order:
//!
//! 1. The node has the label that the shard's pin prefers.
//! 2. The node is not slow (`slowness.rs`).
//! 3. For a hot shard, the node would have far fewer requests per core.
//! 4. The node leads fewer shards on the shard's core. This applies if all nodes have the same number of cores, and at
//!    least [`CORES_MIN`]. A shard then has the same core on every node.
//! 5. The node leads fewer shards per core.
//!
//! Three rules prevent oscillation. A transfer for load never reverses the imbalance between the two nodes. A
//! transfer counts as complete while it is still in progress, so that it is not corrected for twice. And a shard is
//! not transferred again for `COOLDOWN` intervals.
//!
//! # Example
//!
//! Nodes 1 and 2 have one core each and lead equally many shards. Node 1 serves 10,000 requests per second, and
//! node 2 serves 2,000.
//!
//! - Shard 7 on node 1 gets 3,000 requests per second. With it, node 2 would serve 5,000, which is less than three
//!   quarters of node 1's 10,000. Once that has been true for `SUSTAINED` intervals, the shard is transferred. The
//!   balancer immediately assumes rates of 7,000 and 5,000, and ignores the two nodes' reported rates until their
//!   measurements reflect the transfer.
//! - If the shard got 9,000 requests per second, it would stay. Node 2 would then serve 11,000, so the transfer
//!   would only move the hot spot.
//!
//! All times in this module are counted in report intervals.

use super::directory::{Directory, Listing};
use super::meta_request::Load;
use super::slowness::slow_nodes;
use super::sweep::SLICE;
use super::{MemberState, Registry};
use crate::initial_ids::CORES_MIN;
use floe_os::environment::len_limit;
use floe_shard::ShardId;
use std::collections::{BTreeMap, BTreeSet};

type Intervals = u64;

/// A node receives leaderships only after it has been reporting, and healthy, for this long.
const WARM_UP: Intervals = 4;
/// A node receives no leaderships once its last report is older than this.
const SILENT_AFTER: Intervals = 3;
/// A node must be slow or overloaded for this long before anything moves. A slow node must be fast for this long
/// before it counts as fast again.
const SUSTAINED: Intervals = 10;
/// A transfer has failed if no report confirms it within this time.
const DONE_WITHIN: Intervals = 4;
/// The cooldown after a transfer, during which the shard is not transferred again.
const COOLDOWN: Intervals = 10;
/// After this long, the nodes' measurements no longer include the time before a transfer.
const MEASURED_WITHIN: Intervals = 22;
/// A shard is hot if it gets at least `HOT_RATE` requests per second, and at least `1 / HOT_RATE_DIVISOR` of its node's
/// average rate per core.
const HOT_RATE: u64 = 100;
const HOT_RATE_DIVISOR: u64 = 8;
/// The maximum number of transfers in one response.
const TRANSFERS_MAX: usize = 512;

/// The balancer's model of one node.
#[derive(Default)]
struct NodeModel {
    load: Load,
    reported_at: Intervals,
    /// The node receives no leaderships before this time.
    eligible_from: Intervals,
    /// The number of consecutive intervals in which all transfers to this node failed.
    failures: u32,
    is_slow: bool,
    /// When the node's reported latencies last agreed with `is_slow`.
    agreed_at: Intervals,
    /// The node's requests per second, followed by its hot shards with their rates. Until `measured_from`, both are
    /// estimated from the transfers instead of being taken from reports.
    rate: u64,
    hot: BTreeMap<u64, u64>,
    measured_from: Intervals,
    /// When the node last had no hot shard that should move elsewhere.
    not_overloaded_at: Intervals,
    /// The number of shards that it will lead once the transfers in progress are complete.
    leads: u64,
    /// The same for each core, or empty if leaders are not balanced by core.
    leads_by_core: Vec<u64>,
    /// The shard at which the next scan of its shards starts.
    next_shard: u64,
}

impl NodeModel {
    /// Whether the node may receive leaderships now.
    fn is_eligible(&self, now: Intervals) -> bool {
        (self.eligible_from..=self.reported_at + SILENT_AFTER).contains(&now)
    }

    /// Divides by the number of cores, in fixed point with 16 fractional bits.
    fn per_core(&self, amount: u64) -> u64 {
        (amount << 16) / u64::from(self.load.cores.max(1))
    }

    /// Whether this node would still lead no more shards per core than `other` after taking one from it.
    fn leads_fewer_than(&self, other: &Self) -> bool {
        self.per_core(self.leads + 1) <= other.per_core(other.leads.saturating_sub(1))
    }

    /// The shard's index in `leads_by_core`.
    fn core_of(&self, shard: u64) -> Option<usize> {
        let cores = self.leads_by_core.len() as u16;
        (cores > 0).then(|| ShardId(shard).core(cores).into())
    }

    /// The number of shards that the node leads on this shard's core.
    fn leads_on_core_of(&self, shard: u64) -> Option<u64> {
        self.core_of(shard).map(|core| self.leads_by_core[core])
    }

    /// Counts a transfer of the shard to this node, or away from it.
    fn add_leads(&mut self, shard: u64, change: i64) {
        self.leads = self.leads.saturating_add_signed(change);
        if let Some(core) = self.core_of(shard) {
            self.leads_by_core[core] = self.leads_by_core[core].saturating_add_signed(change);
        }
    }

    /// Whether the leaders would be spread more evenly if this node took the shard from `other`. The nodes' totals
    /// decide only if that would merely swap the counts of the shard's two cores.
    fn should_take(&self, shard: u64, other: &Self) -> bool {
        match self.leads_on_core_of(shard).zip(other.leads_on_core_of(shard)) {
            Some((own, others)) if own + 1 != others => own < others,
            _ => self.leads_fewer_than(other),
        }
    }

    /// Whether `should_take` can be true for any shard.
    fn may_take_from(&self, other: &Self) -> bool {
        let mut cores = self.leads_by_core.iter().zip(&other.leads_by_core);
        self.leads_fewer_than(other) || cores.any(|(own, others)| own + 1 < *others)
    }
}

/// Why a shard should get another leader.
#[derive(Clone, Copy, PartialEq)]
enum TransferReason {
    /// The target has the preferred label, or the current leader is slow.
    Rank,
    /// The shard is hot, and the target has far fewer requests.
    Heat,
    /// The target leads fewer shards per core.
    Count,
}

/// A leadership transfer that has been recommended, but that no report has confirmed yet.
struct Transfer {
    from: u64,
    to: u64,
    since: Intervals,
}

#[derive(Default)]
pub(super) struct Leaders {
    nodes: BTreeMap<u64, NodeModel>,
    /// The transfers in progress, by shard.
    transfers_in_progress: BTreeMap<u64, Transfer>,
    cooldown_until: BTreeMap<u64, Intervals>,
    reviewed_at: Intervals,
}

impl Leaders {
    pub fn cores_of(&self, node: u64) -> Option<u16> {
        self.nodes.get(&node).map(|model| model.load.cores.max(1))
    }

    /// Processes a node's load report, and returns the transfers that the node should make as pairs of shard and
    /// target. Takes O(nodes × cores) time if the cluster is balanced, and O([`SLICE`]) otherwise.
    pub fn advise(
        &mut self,
        now: Intervals,
        load: &Load,
        registry: &Registry,
        directory: &mut Directory,
    ) -> Vec<(u64, u64)> {
        let Some(record) = registry.node(load.node) else { return Vec::new() };
        self.on_load_report(now, load, record.state == MemberState::Active);

        // The work that covers all nodes is done once per interval, for whichever report comes first.
        if std::mem::replace(&mut self.reviewed_at, now) < now {
            self.update_slow_nodes(now);
            self.review_transfers(now, directory);
        }

        let mut transfers = Vec::new();
        let mut is_overloaded = false;
        let ordered = registry.ordered();
        let shards = self.shards_to_evaluate(now, load.node, registry, directory);
        let is_overload_sustained = now >= self.nodes[&load.node].not_overloaded_at + SUSTAINED;

        // Skip shards that are being moved or split.
        for shard in
            shards.into_iter().filter(|shard| !ordered.contains(shard)).filter_map(|id| directory.get(id))
        {
            if shard.leader != Some(load.node)
                || shard.is_meta()
                || self.cooldown_until.contains_key(&shard.shard())
            {
                continue;
            }

            let Some((to, reason)) = self.better_leader(now, shard, load.node, registry) else { continue };
            is_overloaded |= reason == TransferReason::Heat;
            // Do not react to a short burst: a transfer for heat requires that the overload has lasted.
            if (reason != TransferReason::Heat || is_overload_sustained)
                && transfers.len() < len_limit(TRANSFERS_MAX)
            {
                self.record_transfer(now, shard.shard(), load.node, to);
                transfers.push((shard.shard(), to));
            }
        }

        if !is_overloaded {
            self.model_of(load.node).not_overloaded_at = now;
        }
        transfers
    }

    fn model_of(&mut self, node: u64) -> &mut NodeModel {
        self.nodes.entry(node).or_default()
    }

    /// Updates the model of a node from its report.
    fn on_load_report(&mut self, now: Intervals, load: &Load, is_active: bool) {
        let node = self.model_of(load.node);
        // A node that is new or has restarted begins with a fresh model and a waiting period.
        if node.load.boot_epoch != load.boot_epoch {
            *node = NodeModel {
                eligible_from: now + WARM_UP,
                agreed_at: now,
                not_overloaded_at: now,
                ..NodeModel::default()
            };
        } else if !load.is_fit || !is_active {
            node.eligible_from = node.eligible_from.max(now + WARM_UP);
        }

        node.load = load.clone();
        node.reported_at = now;
        // Shortly after a transfer, the report still includes requests for shards that have moved. Keep the
        // estimate from `record_transfer` until then.
        if now >= node.measured_from {
            node.rate = load.requests_per_second.into();
            let hot_rate_min = HOT_RATE.max(node.rate / u64::from(load.cores.max(1)) / HOT_RATE_DIVISOR);
            node.hot = load
                .busiest
                .iter()
                .map(|&(shard, rate)| (shard, rate.into()))
                .filter(|(_, rate)| *rate >= hot_rate_min)
                .collect();
        }
    }

    /// Decides which nodes are slow. At most a third of the nodes can be.
    fn update_slow_nodes(&mut self, now: Intervals) {
        self.nodes.retain(|_, node| now <= node.reported_at + SUSTAINED);
        let times = self.nodes.iter().map(|(&number, node)| (number, node.load.times)).collect();
        let mut slow_nodes_left = self.nodes.len() / 3;
        let slow = BTreeSet::from_iter(slow_nodes(&times).iter().take(slow_nodes_left).map(|slow| slow.node));

        for (number, node) in &mut self.nodes {
            // The verdict flips only after the latencies have contradicted it for `SUSTAINED` intervals.
            if node.is_slow == slow.contains(number) || now >= node.agreed_at + SUSTAINED {
                node.is_slow = slow.contains(number);
                node.agreed_at = now;
            }
            // That delay can leave earlier verdicts in place, so enforce the limit of one third again.
            if slow_nodes_left == 0 {
                node.is_slow = false;
            } else if node.is_slow {
                slow_nodes_left -= 1;
            }
        }
    }

    /// The nodes' core count, if leaders are balanced by core. With different counts, the rules for cores and for
    /// nodes could pass leaderships around in a circle.
    fn common_cores(&self) -> Option<u16> {
        let mut counts = self.nodes.values().map(|node| node.load.cores);
        counts.next().filter(|&first| first >= CORES_MIN && counts.all(|cores| cores == first))
    }

    /// Removes the transfers that have completed or failed, and recounts the shards that each node leads.
    fn review_transfers(&mut self, now: Intervals, directory: &mut Directory) {
        self.cooldown_until.retain(|_, until| now < *until);
        let cores = self.common_cores();
        directory.count_leads_by_core(cores);
        for (&number, node) in &mut self.nodes {
            let holding = directory.holding(number);
            node.leads = holding.leads;
            let leads_on = |core| holding.leads_by_core.get(&core).copied().unwrap_or(0);
            node.leads_by_core = (0..cores.unwrap_or(0)).map(leads_on).collect();
        }

        let mut has_succeeded = BTreeMap::new();
        self.transfers_in_progress.retain(|&shard, &mut Transfer { from, to, since }| {
            let leader = directory.get(shard).and_then(|listing| listing.leader);
            if leader == Some(to) || now >= since + DONE_WITHIN {
                *has_succeeded.entry(to).or_default() |= leader == Some(to);
                return false;
            }

            // The directory does not show this transfer yet, so count it as if it were complete.
            if let Some(target) = self.nodes.get_mut(&to) {
                target.add_leads(shard, 1);
            }
            if leader == Some(from)
                && let Some(source) = self.nodes.get_mut(&from)
            {
                source.add_leads(shard, -1);
            }
            true
        });

        for (to, has_succeeded) in has_succeeded {
            let Some(node) = self.nodes.get_mut(&to) else { continue };
            // Each failed attempt may stall the shard's writers, so back off exponentially from a node that keeps
            // failing.
            node.failures = if has_succeeded { 0 } else { 5.min(node.failures + 1) };
            node.eligible_from = node.eligible_from.max(now + (1 << node.failures) - 1);
        }
    }

    /// Returns the shards to evaluate: the node's hot shards, plus the next slice of all its shards if any of those
    /// might need another leader.
    fn shards_to_evaluate(
        &mut self,
        now: Intervals,
        number: u64,
        registry: &Registry,
        directory: &Directory,
    ) -> Vec<u64> {
        let node = &self.nodes[&number];
        let held = &directory.holding(number).shards;
        let has_reason = node.is_slow
            || registry.pins.iter().any(|pin| pin.leader.is_some())
            || self
                .nodes
                .values()
                .any(|other| other.is_eligible(now) && !other.is_slow && other.may_take_from(node));

        // Continue where the previous slice ended, and wrap around.
        let slice_len = if has_reason { SLICE } else { 0 };
        let slice = held.range(node.next_shard..).chain(held.range(..node.next_shard)).take(slice_len);
        let shards = Vec::from_iter(node.hot.keys().chain(slice).copied());
        self.model_of(number).next_shard = shards.last().map_or(0, |last| last.saturating_add(1));
        shards
    }

    /// Picks the best of the shard's other voters, and returns it if it is enough of an improvement on `leader`.
    fn better_leader(
        &self,
        now: Intervals,
        shard: &Listing,
        leader: u64,
        registry: &Registry,
    ) -> Option<(u64, TransferReason)> {
        let label = registry.pin_of(&shard.descriptor.range).and_then(|pin| pin.leader.as_ref());
        // A lower rank is better, and the label outweighs slowness.
        let rank = |node: &NodeModel| {
            let lacks = |label| {
                registry.node(node.load.node).is_none_or(|record| !record.node_info.labels.contains(label))
            };
            (label.is_some_and(lacks), node.is_slow)
        };

        let from = &self.nodes[&leader];
        let rate = from.hot.get(&shard.shard());
        // The requests per core that a node would have with this shard, or `None` if the shard is not hot.
        let heat = |to: &NodeModel| rate.map(|rate| to.per_core(to.rate + rate));

        let others = shard.voters().filter(|&node| node != leader).filter_map(|node| self.nodes.get(&node));
        let to = others.filter(|to| to.is_eligible(now)).min_by_key(|to| {
            (rank(to), heat(to), to.leads_on_core_of(shard.shard()), to.per_core(to.leads + 1))
        })?;

        let target = to.load.node;
        // A difference in rank decides by itself, whatever the load.
        if rank(to) != rank(from) {
            return (rank(to) < rank(from)).then_some((target, TransferReason::Rank));
        }
        let source_rate = from.per_core(from.rate);
        let target_rate = heat(to);
        // Never move a hot shard to a node that would become at least as busy as the source is now.
        if target_rate.is_some_and(|rate| rate >= source_rate) {
            return None;
        }
        if to.should_take(shard.shard(), from) {
            return Some((target, TransferReason::Count));
        }
        // A transfer for heat alone must leave the target at least 25 % below the source's current load.
        let relieves_source = target_rate.is_some_and(|rate| rate <= source_rate / 4 * 3);
        relieves_source.then_some((target, TransferReason::Heat))
    }

    /// Records a transfer and applies it to the model, so that later decisions already take it into account.
    fn record_transfer(&mut self, now: Intervals, shard: u64, from: u64, to: u64) {
        debug_assert_ne!(from, to, "shard {shard} would be transferred to its own leader");
        let earlier = self.transfers_in_progress.insert(shard, Transfer { from, to, since: now });
        debug_assert!(earlier.is_none(), "shard {shard} is already being transferred");
        self.cooldown_until.insert(shard, now + COOLDOWN);
        self.model_of(to).add_leads(shard, 1);
        let from = self.model_of(from);
        from.add_leads(shard, -1);
        // A hot shard takes its request rate with it.
        if let Some(rate) = from.hot.remove(&shard) {
            from.rate = from.rate.saturating_sub(rate);
            from.measured_from = now + MEASURED_WITHIN;
            let to = self.model_of(to);
            to.rate += rate;
            to.measured_from = now + MEASURED_WITHIN;
            to.hot.insert(shard, rate);
        }
    }
}
