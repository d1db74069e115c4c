//! [`Leaders`]: which node should lead which shard. Each node tells its [`Load`] once per interval, and the reply names
//! better leaders for some of its shards. They are judged in this order:
//!
//! 1. The node has the label that the shard's pin prefers.
//! 2. It isn't slow.
//! 3. For a hot shard: it has far fewer requests per core.
//! 4. It leads fewer shards per core.
//!
//! Nothing is stored, and no election waits for it. Nothing moves to and fro: a hand-over for load never turns the gap
//! between two nodes round, it counts as done while it is under way, and the shard then rests.
//!
//! All times are in intervals between reports.

use super::directory::{Directory, Listing};
use super::slowness::{Times, slow_nodes};
use super::sweep::SLICE;
use super::{MemberState, Registry};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

type Intervals = u64;

/// A node gets leaderships once it has been heard, and fit, for this long.
const CALM: Intervals = 4;
const SILENT_AFTER: Intervals = 3;
/// For this long a node has to be slow or overloaded before anything moves, and fast before it counts as fast again.
const LASTING: Intervals = 10;
/// A hand-over that no report shows after this time has failed.
const DONE_WITHIN: Intervals = 4;
const REST: Intervals = 10;
/// After this time the nodes' windows of samples have forgotten a hand-over.
const MEASURED_WITHIN: Intervals = 22;
/// A hot shard has at least so many requests per second, and this part of those of its node's mean core.
const HOT_RATE: u64 = 100;
const HOT_PART: u64 = 8;
/// Hand-overs in one reply.
const NAMED_MAX: usize = 512;

/// What a node has measured in the last few seconds. The archived layout is part of protocol 7.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Load {
    pub(crate) node: u64,
    pub(crate) boot_epoch: u64,
    pub(crate) cores: u16,
    /// All its cores take writes and leaderships.
    pub(crate) is_fit: bool,
    pub(crate) times: Times,
    pub(crate) requests_per_second: u32,
    /// The busiest shards of each core, with their requests per second.
    pub(crate) busiest: Vec<(u64, u32)>,
}

#[derive(Default)]
struct Node {
    load: Load,
    heard_at: Intervals,
    takes_from: Intervals,
    /// Rounds in a row in which it has taken none of the leaderships that it was to get.
    failures: u32,
    is_slow: bool,
    /// When its times last agreed with that.
    agreed_at: Intervals,
    /// Its requests per second, and its hot shards. Until `measured_from` they follow the hand-overs, and no report.
    rate: u64,
    hot: BTreeMap<u64, u64>,
    measured_from: Intervals,
    /// When it last had no hot shard that would be better off elsewhere.
    relaxed_at: Intervals,
    /// The shards that it leads once the hand-overs under way are done.
    leads: u64,
    /// The shard at which its next slice begins.
    next: u64,
}

impl Node {
    fn takes(&self, now: Intervals) -> bool {
        (self.takes_from..=self.heard_at + SILENT_AFTER).contains(&now)
    }

    fn per_core(&self, amount: u64) -> u64 {
        (amount << 16) / u64::from(self.load.cores.max(1))
    }

    fn leads_fewer_than(&self, other: &Self) -> bool {
        self.per_core(self.leads + 1) <= other.per_core(other.leads.saturating_sub(1))
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Reason {
    Rank,
    Heat,
    Count,
}

#[derive(Default)]
pub(super) struct Leaders {
    nodes: BTreeMap<u64, Node>,
    /// By shard: from where to where, and since when.
    under_way: BTreeMap<u64, (u64, u64, Intervals)>,
    resting_until: BTreeMap<u64, Intervals>,
    reviewed_at: Intervals,
}

impl Leaders {
    pub fn cores_of(&self, node: u64) -> Option<u16> {
        self.nodes.get(&node).map(|it| it.load.cores.max(1))
    }

    /// Returns shards of the node, each with the node that should lead it. O(nodes) if all is well, else O([`SLICE`]).
    pub fn advise(
        &mut self,
        now: Intervals,
        load: &Load,
        registry: &Registry,
        directory: &Directory,
    ) -> Vec<(u64, u64)> {
        let Some(record) = registry.node(load.node) else { return Vec::new() };
        self.hear(now, load, record.standing == MemberState::Active);
        if std::mem::replace(&mut self.reviewed_at, now) < now {
            self.judge_times(now);
            self.count(now, directory);
        }
        let (mut named, mut is_overloaded, ordered) = (Vec::new(), false, registry.ordered());
        let (shards, may_cool) = (
            self.shards_to_look_at(now, load.node, registry, directory),
            now >= self.nodes[&load.node].relaxed_at + LASTING,
        );
        for shard in
            shards.into_iter().filter(|shard| !ordered.contains(shard)).filter_map(|it| directory.get(it))
        {
            if shard.leader != Some(load.node)
                || shard.is_meta()
                || self.resting_until.contains_key(&shard.shard())
            {
                continue;
            }
            let Some((to, reason)) = self.better_leader(now, shard, load.node, registry) else { continue };
            is_overloaded |= reason == Reason::Heat;
            if (reason != Reason::Heat || may_cool) && named.len() < NAMED_MAX {
                self.book(now, shard.shard(), load.node, to);
                named.push((shard.shard(), to));
            }
        }
        if !is_overloaded {
            self.node(load.node).relaxed_at = now;
        }
        named
    }

    fn node(&mut self, node: u64) -> &mut Node {
        self.nodes.entry(node).or_default()
    }

    fn hear(&mut self, now: Intervals, load: &Load, is_active: bool) {
        let node = self.node(load.node);
        if node.load.boot_epoch != load.boot_epoch {
            *node = Node { takes_from: now + CALM, agreed_at: now, relaxed_at: now, ..Node::default() };
        } else if !load.is_fit || !is_active {
            node.takes_from = node.takes_from.max(now + CALM);
        }
        (node.load, node.heard_at) = (load.clone(), now);
        if now >= node.measured_from {
            node.rate = load.requests_per_second.into();
            let least = HOT_RATE.max(node.rate / u64::from(load.cores.max(1)) / HOT_PART);
            node.hot = load
                .busiest
                .iter()
                .map(|&(shard, rate)| (shard, rate.into()))
                .filter(|it| it.1 >= least)
                .collect();
        }
    }

    /// At most a third of the nodes count as slow.
    fn judge_times(&mut self, now: Intervals) {
        self.nodes.retain(|_, node| now <= node.heard_at + LASTING);
        let times = self.nodes.iter().map(|(&number, node)| (number, node.load.times)).collect();
        let mut room = self.nodes.len() / 3;
        let slow = BTreeSet::from_iter(slow_nodes(&times).iter().take(room).map(|it| it.node));
        for (number, node) in &mut self.nodes {
            if node.is_slow == slow.contains(number) || now >= node.agreed_at + LASTING {
                (node.is_slow, node.agreed_at) = (slow.contains(number), now);
            }
            node.is_slow &= room > 0;
            room -= usize::from(node.is_slow);
        }
    }

    /// Ends the hand-overs that are done or have failed, and counts each node's shards.
    fn count(&mut self, now: Intervals, directory: &Directory) {
        self.resting_until.retain(|_, until| now < *until);
        self.nodes.iter_mut().for_each(|(&number, node)| node.leads = directory.holding(number).leads);
        let mut has_taken = BTreeMap::new();
        self.under_way.retain(|&shard, &mut (from, to, since)| {
            let leader = directory.get(shard).and_then(|it| it.leader);
            if leader == Some(to) || now >= since + DONE_WITHIN {
                *has_taken.entry(to).or_default() |= leader == Some(to);
                return false;
            }
            self.nodes.entry(to).and_modify(|to| to.leads += 1);
            self.nodes
                .entry(from)
                .and_modify(|it| it.leads = it.leads.saturating_sub((leader == Some(from)).into()));
            true
        });
        for (to, has_taken) in has_taken {
            let Some(node) = self.nodes.get_mut(&to) else { continue };
            // Writers may wait each time, so such a node is asked ever more rarely.
            node.failures = if has_taken { 0 } else { 5.min(node.failures + 1) };
            node.takes_from = node.takes_from.max(now + (1 << node.failures) - 1);
        }
    }

    /// The node's hot shards, and its next slice if there is a reason for that.
    fn shards_to_look_at(
        &mut self,
        now: Intervals,
        number: u64,
        registry: &Registry,
        directory: &Directory,
    ) -> Vec<u64> {
        let (node, held) = (&self.nodes[&number], &directory.holding(number).shards);
        let has_reason = node.is_slow
            || registry.pins.iter().any(|pin| pin.leader.is_some())
            || self
                .nodes
                .values()
                .any(|other| other.takes(now) && !other.is_slow && other.leads_fewer_than(node));
        let slice =
            held.range(node.next..).chain(held.range(..node.next)).take(if has_reason { SLICE } else { 0 });
        let shards = Vec::from_iter(node.hot.keys().chain(slice).copied());
        self.node(number).next = shards.last().map_or(0, |last| last.saturating_add(1));
        shards
    }

    fn better_leader(
        &self,
        now: Intervals,
        shard: &Listing,
        leader: u64,
        registry: &Registry,
    ) -> Option<(u64, Reason)> {
        let label = registry.pin_of(&shard.descriptor.range).and_then(|pin| pin.leader.as_ref());
        let rank = |node: &Node| {
            let lacks =
                |label| registry.node(node.load.node).is_none_or(|it| !it.node_info.labels.contains(label));
            (label.is_some_and(lacks), node.is_slow)
        };
        let from = &self.nodes[&leader];
        let rate = from.hot.get(&shard.shard());
        let heat = |to: &Node| rate.map(|rate| to.per_core(to.rate + rate));
        let others = shard.voters().filter(|&node| node != leader).filter_map(|node| self.nodes.get(&node));
        let to = others
            .filter(|to| to.takes(now))
            .min_by_key(|to| (rank(to), heat(to), to.per_core(to.leads + 1)))?;
        let reason = match (heat(to), from.per_core(from.rate)) {
            _ if rank(to) != rank(from) => (rank(to) < rank(from)).then_some(Reason::Rank),
            (Some(there), here) if there >= here => None,
            _ if to.leads_fewer_than(from) => Some(Reason::Count),
            (there, here) => there.filter(|there| *there <= here / 4 * 3).map(|_| Reason::Heat),
        };
        Some((to.load.node, reason?))
    }

    fn book(&mut self, now: Intervals, shard: u64, from: u64, to: u64) {
        self.under_way.insert(shard, (from, to, now));
        self.resting_until.insert(shard, now + REST);
        self.node(to).leads += 1;
        let from = self.node(from);
        from.leads = from.leads.saturating_sub(1);
        if let Some(rate) = from.hot.remove(&shard) {
            (from.rate, from.measured_from) = (from.rate.saturating_sub(rate), now + MEASURED_WITHIN);
            let to = self.node(to);
            (to.rate, to.measured_from) = (to.rate + rate, now + MEASURED_WITHIN);
            to.hot.insert(shard, rate);
        }
    }
}
