//! A core's part in a cluster that changes (`placement.rs`). Each core carries out the moves and splits of the shards that
//! it leads, and posts news of them to the node's cluster state. The core that owns the meta shard's id takes the news
//! to the placement driver.

use crate::op::Op;
use crate::placement::{ClusterState, MetaReply, MetaRequest, Report, ShardReport};
use crate::protocol::control::{ControlError, MetaResult};
use crate::seam::Effects;
use crate::worker::core::Core;
use crate::worker::requests::Origin;
use floe_os::space::Fill;
use floe_raft::Nanos;
use floe_shard::ownership::Service;
use floe_shard::{Descriptor, Epoch, KeyRange, NodeId, ShardId, SplitLimits};
use std::collections::{BTreeMap, BTreeSet};

/// Shards in one report, and the bytes after which it takes no further one.
const SHARDS_MAX: usize = 1024;
const REPORT_BYTES_MAX: usize = 1 << 20;
/// Replicas that one turn looks at.
const LOOKS_MAX: usize = 2048;
/// Intervals between reports over which a shard's load is measured.
const LOAD_WINDOW: u64 = 10;

/// What a core has told of its shards.
#[derive(Default)]
pub(crate) struct Agent {
    /// When the last look at the shards began, and how many it took.
    looked: Option<(Nanos, u64)>,
    /// The shards that the look under way hasn't come to.
    unseen: Vec<ShardId>,
    /// Shards whose replicas knew no leader at that look, or didn't serve. They may be superseded.
    unled: Vec<ShardId>,
    /// When to look next whether missed voters may still come from replicas here.
    look_at_missed_at: Nanos,
    /// Epoch, term, size, progress, wish to split and load of each shard that is led here, as the placement driver of
    /// `placement_term` is told them.
    told: BTreeMap<ShardId, (Epoch, u64, u64, u8, [bool; 2])>,
    placement_term: u64,
    report_at: Nanos,
    /// The shards in the report that is under way.
    reporting: Option<Vec<(ShardId, ShardReport)>>,
    /// That report had no room for all news.
    is_report_full: bool,
    /// Why the placement driver has refused the last report.
    refusal: Option<String>,
    /// The shards that the registry had moves for at the last look.
    moving: BTreeSet<ShardId>,
    /// What came of that report.
    pub(crate) reply: Option<MetaResult>,
    /// How many descriptors each peer has told since it was connected.
    pub(crate) ranges_heard: BTreeMap<NodeId, u64>,
    /// When they are asked again at the latest, if shards may have merged.
    pub(crate) ask_for_ranges_at: Nanos,
    /// All nodes are known to apply commands of version 2.
    pub(crate) all_are_current: bool,
    /// The registry says that shards may have merged.
    pub(crate) has_merges: bool,
}

impl Core {
    /// Does the core's part. Called regularly.
    pub(crate) fn look_after_cluster(&mut self, now: Nanos, effects: &mut Effects) {
        if self.config.cluster_state.is_none() {
            // Nobody founds a meta shard here, so nothing has to wait for one.
            self.multi.note_meta_alive();
        }
        self.multi.allow_expiry(
            self.config.cluster_state.as_ref().is_none_or(|cluster_state| cluster_state.all_know_expiry()),
        );
        self.config.cluster_state.clone().into_iter().for_each(|it| self.maybe_survey(now, &it, effects));
        let takes_part = self.founders.is_decided() && self.stopping.is_none() && !self.disk_watch.is_stuck();
        let Some(cluster_state) = self.config.cluster_state.clone().filter(|_| takes_part) else { return };
        self.take_reply(now, &cluster_state);
        self.follow_cluster_state(now, &cluster_state);
        self.maybe_look_at_shards(now, &cluster_state);
        if self.owns(ShardId::META) {
            let founders = cluster_state.pins().founders.take();
            founders.into_iter().for_each(|founders| self.multi.maybe_found_meta(now, founders));
            self.placement_driver
                .take_if(|_| !self.multi.raft(ShardId::META).is_some_and(|raft| raft.is_leader()));
            self.maybe_report(now, &cluster_state, effects);
            self.maybe_ask_for_ranges(now, &cluster_state);
        }
    }

    pub(crate) fn owns(&self, shard: ShardId) -> bool {
        shard.core(self.config.cores) == self.config.me.core
    }

    fn follow_cluster_state(&mut self, now: Nanos, cluster_state: &ClusterState) {
        let mut pins = cluster_state.pins();
        pins.founders = pins.founders.take().or_else(|| self.multi.meta_founders());
        let newer: Vec<_> = pins.newer.extract_if(.., |shard, _| self.owns(*shard)).collect();
        let (registry, has_older) =
            (pins.registry.clone(), pins.older().any(|node| self.connections.reaches(node)));
        drop(pins);
        newer.iter().for_each(|(_, descriptor)| self.multi.maybe_leave(descriptor));
        match registry {
            Some(registry) => {
                self.multi.note_meta_alive();
                self.agent.has_merges = registry.has_merges;
                let moving = registry.moves().map(|order| order.shard).collect();
                let before = std::mem::replace(&mut self.agent.moving, moving);
                before.difference(&self.agent.moving).for_each(|&shard| self.multi.withdraw_move(shard));
                registry.moves().for_each(|order| self.multi.order_move(now, order));
                registry.splits().for_each(|order| self.multi.order_split(now, order));
                for (shard, range_epoch) in registry.cancelled_splits() {
                    self.multi.cancel_split(now, shard, range_epoch);
                }
            }
            None if has_older => {}
            None => self.multi.maybe_propose_meta(now),
        }
    }

    /// Looks at the shards that have changed, at a slice of them in each turn. A core with many looks less often.
    fn maybe_look_at_shards(&mut self, now: Nanos, cluster_state: &ClusterState) {
        let (agent, placement_term) = (&mut self.agent, cluster_state.pins().placement_term);
        if std::mem::replace(&mut agent.placement_term, placement_term) != placement_term {
            (agent.told, agent.looked, agent.unled) = Default::default();
            agent.unseen = self.multi.shards().collect();
        }
        let pause_for = |shards: u64| {
            (cluster_state.pause_ns() * (1 + shards / 2048)).min(cluster_state.setup.interval_ns)
        };
        if agent.unseen.is_empty() && agent.looked.is_none_or(|(at, shards)| now >= at + pause_for(shards)) {
            let changed = self.multi.take_changed().into_iter();
            // The progress of a transfer takes no turn.
            let due = BTreeSet::from_iter(changed.chain(agent.unled.drain(..)).chain(agent.moving.clone()));
            agent.looked = Some((now, due.len() as u64));
            agent.unseen = due.into_iter().collect();
        } else if agent.unseen.is_empty() {
            return;
        }
        agent.looked.get_or_insert((now, 0));
        let shards = agent.unseen.split_off(agent.unseen.len().saturating_sub(LOOKS_MAX));
        shards.iter().for_each(|&shard| self.maybe_give_way(shard));
        self.look_for_splits(now, cluster_state, &shards);
        let (news, replicas) = (self.news_of(&shards), self.multi.replica_count() as u64);
        if !self.agent.unled.is_empty() {
            self.config.cells.routing_table.doubt();
        }
        if now >= self.agent.look_at_missed_at {
            self.agent.look_at_missed_at = now + pause_for(replicas) / 2;
            self.look_at_missed(now, cluster_state);
        }
        let mut pins = cluster_state.pins();
        pins.untold.extend(news);
        pins.cores.insert(self.config.me.core, (now, replicas));
    }

    fn look_for_splits(&mut self, now: Nanos, cluster_state: &ClusterState, shards: &[ShardId]) {
        let Some(registry) = cluster_state.registry().filter(|_| cluster_state.setup.can_split) else {
            return;
        };
        let window_ns = LOAD_WINDOW * cluster_state.setup.interval_ns;
        let requests = u64::from(registry.policy.split_load) * (window_ns / 1_000_000) / 1000;
        let limits = SplitLimits { bytes: registry.policy.split_bytes, requests, window_ns };
        let may_split = |range: &KeyRange| registry.pin_of(range).is_none_or(|pin| pin.may_split);
        self.multi.look_for_splits_among(now, shards, limits, may_split);
        for (shard, why) in self.multi.take_split_failures() {
            tracing::warn!(core = %self.config.me, %shard, "the shard is too large, and can't split: {why}");
        }
    }

    /// What the placement driver is yet to be told of these shards.
    fn news_of(&mut self, shards: &[ShardId]) -> Vec<(ShardId, ShardReport)> {
        let (agent, mut news) = (&mut self.agent, Vec::new());
        for &shard in shards {
            let Some(glance) = self.multi.glance(shard) else {
                agent.told.remove(&shard);
                continue;
            };
            agent.unled.extend(
                (!glance.knows_leader || self.multi.service(shard) != Some(Service::Serving))
                    .then_some(shard),
            );
            let (bytes, percent, is_busy) = (glance.bytes, glance.percent, self.multi.is_busy(shard));
            // A split needs room before it frees any.
            let split_at =
                glance.split_at.filter(|_| self.config.disk.fill() == Fill::Roomy).map(<[u8]>::to_vec);
            let is_news = match glance
                .leads_in
                .map(|term| (glance.descriptor.epoch, term, bytes, percent, [split_at.is_some(), is_busy]))
            {
                Some(state) => agent.told.insert(shard, state) != Some(state),
                None => agent.told.remove(&shard).is_some() || !glance.knows_leader,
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

    fn maybe_report(&mut self, now: Nanos, cluster_state: &ClusterState, effects: &mut Effects) {
        if cluster_state.registry().is_some_and(|registry| registry.splits().next().is_some()) {
            self.agent.report_at = self.agent.report_at.min(now + cluster_state.pause_ns());
        }
        if self.agent.reporting.is_some()
            || !std::mem::take(&mut cluster_state.pins().wants_news) && now < self.agent.report_at
        {
            return;
        }
        cluster_state.note_connected(now, self.connections.nodes().collect());
        let (interval, mut pins) = (cluster_state.setup.interval_ns, cluster_state.pins());

        // A node with a core that has ended or hangs is to count as silent.
        if pins.cores.values().filter(|(at, _)| now < at + 3 * interval).count()
            < usize::from(self.config.cores)
        {
            return;
        }
        let shards = if pins.placement_term > 0 { take_news(&mut pins.untold) } else { Vec::new() };
        self.agent.is_report_full = !shards.is_empty() && !pins.untold.is_empty();
        let report = Report {
            node_info: pins.node_info.clone(),
            known: pins.registry.as_ref().map_or(0, |registry| registry.version),
            room: self.config.disk.room_for_moves(),
            replicas: pins.cores.values().map(|(_, replicas)| replicas).sum(),
            can_split: cluster_state.setup.can_split,
            can_merge: cluster_state.setup.can_merge,
            has_meta_replica: self.multi.raft(ShardId::META).is_some(),
            shards: shards.iter().map(|(_, shard)| shard.clone()).collect(),
        };
        drop(pins);
        self.agent.reporting = Some(shards);
        let op = Op::Meta(MetaRequest::Report(report).into());
        self.admit(now, Origin::Agent, now + interval, now + interval / 20, op, effects);
    }

    fn take_reply(&mut self, now: Nanos, cluster_state: &ClusterState) {
        let Some(reply) = self.agent.reply.take() else { return };
        let (shards, mut pins) = (self.agent.reporting.take().unwrap_or_default(), cluster_state.pins());
        if let Err(ControlError::Refused(why)) = &reply
            && self.agent.refusal.replace(why.clone()).as_ref() != Some(why)
        {
            tracing::warn!("the meta shard refuses this node's reports, so the node counts as silent: {why}");
        }
        let Ok(MetaReply::Heard { term, registry, status, newer }) = reply else {
            for (shard, report) in shards {
                pins.untold.entry(shard).or_insert(report);
            }
            self.agent.report_at = now + cluster_state.setup.interval_ns / 5;
            return;
        };
        let has_more = std::mem::replace(&mut pins.placement_term, term) != term || self.agent.is_report_full;
        self.agent.refusal = None;
        pins.status = Some((now, *status));
        let newer = newer.iter().filter_map(|bytes| Descriptor::decode(bytes).ok());
        let newer = BTreeMap::from_iter(newer.map(|descriptor| (descriptor.shard, descriptor)));
        for (shard, report) in &shards {
            if let Some(missed) = pins.missed.get_mut(shard) {
                let listed =
                    newer.get(shard).cloned().or_else(|| Descriptor::decode(&report.descriptor).ok());
                missed.listed = listed.and_then(|it| Some(it.replica_on(self.config.me.node)?.replica));
            }
        }
        self.config.cells.routing_table.learn(newer.values());
        pins.newer.extend(newer);
        drop(pins);
        registry.into_iter().for_each(|registry| cluster_state.offer(registry));
        self.agent.report_at = if has_more { now } else { now + cluster_state.pause_ns() };
    }
}

/// Takes as much news as fits into one report.
fn take_news(untold: &mut BTreeMap<ShardId, ShardReport>) -> Vec<(ShardId, ShardReport)> {
    let (mut news, mut bytes) = (Vec::new(), 0);
    while news.len() < SHARDS_MAX
        && bytes < REPORT_BYTES_MAX
        && let Some((shard, report)) = untold.pop_first()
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
    fn a_report_of_shards_with_the_longest_keys_fits_into_a_frame() {
        let descriptor = vec![0; 2 * KEY_BYTES_MAX];
        let report =
            ShardReport { descriptor, term: Some(1), bytes: 0, is_busy: false, percent: 0, split_at: None };
        let mut untold = (1..=1024).map(|shard| (ShardId(shard), report.clone())).collect();
        let news = take_news(&mut untold);
        assert!(
            (1..crate::protocol::codec::FRAME_BYTES_MAX).contains(&(news.len() * report.descriptor.len()))
        );
        assert_eq!(news.len() + untold.len(), 1024);
    }
}
