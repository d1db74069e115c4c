//! A core's part in splits: it passes split children between cores, keeps the node's routing table up to date, and
//! creates voters that have missed their shard's birth.
//!
//! Nodes learn of each other's splits without the meta shard. A node whose routing table has a gap, or fewer shards
//! than the placement driver counts, asks its peers what they have learned since it last asked. A merge and a
//! split leave that count as it was, so where shards merge a node also asks at intervals.

use super::core::Core;
use crate::op::{Op, Reply};
use crate::placement::{ClusterState, Missed, ShardReport};
use crate::protocol::control::ControlRequest;
use crate::seam::{CoreMessage, Effects, SplitChildMessage};
use floe_raft::{Bug, Nanos};
use floe_shard::ownership::Service;
use floe_shard::{CommandHead, CoreAddr, Descriptor, KeyRange, NodeId, Refusal, ShardId, SplitEvent};
use std::sync::Arc;

/// Intervals between reports after which a node asks for ranges unprompted, if shards may have merged.
const ASK_AFTER: Nanos = 10;

impl Core {
    /// Called in each turn, once the views are published.
    pub(crate) fn pass_splits_on(&mut self, now: Nanos, effects: &mut Effects) {
        let (mut ranges, cores) = (Vec::new(), self.config.cores);
        for event in self.multi.take_split_events() {
            match event {
                SplitEvent::Range(descriptor) => ranges.push(descriptor),
                SplitEvent::Half(half) => {
                    effects.to_cores.push((
                        half.shard().core(cores),
                        CoreMessage::Half(SplitChildMessage(Arc::new(Some(half).into()))),
                    ));
                }
                SplitEvent::Finished { parent, child } => {
                    effects.to_cores.push((parent.core(cores), CoreMessage::SplitFinished { parent, child }));
                }
                SplitEvent::Missed { descriptor, is_ordered } => self.on_missed(now, descriptor, is_ordered),
            }
        }
        self.config.cells.routing_table.learn(&ranges);
    }

    /// Takes the split child that a parent's core has sent.
    pub(crate) fn adopt(&mut self, now: Nanos, message: &SplitChildMessage) {
        let Some(half) = message.0.lock().take() else { return };
        let shard = half.shard();
        self.multi.adopt(now, *half);
        if self.multi.raft(shard).is_some() {
            tracing::info!(core = %self.config.me, %shard, "a shard was split off");
            self.config.metrics.change_leaders().entry(shard).or_default();
        }
    }

    /// Creates a voter that another replica counts on, once it is clear that no replica here is going to split it off.
    fn on_missed(&mut self, now: Nanos, descriptor: Descriptor, is_ordered: bool) {
        let Some(cluster_state) = self.config.cluster_state.as_ref().filter(|_| self.founders.is_decided())
        else {
            return;
        };
        let mut pins = cluster_state.pins();
        let first_seen = Missed { start: descriptor.range.start.clone(), since: now, listed: None };
        let Missed { since, listed, .. } = *pins.missed.entry(descriptor.shard).or_insert(first_seen);
        // The placement driver hears a node's second store only once the first one is in no shard. From then on no
        // leader counts on a voter of the first one, and the directory lists none.
        let is_listed =
            listed.is_some_and(|replica| descriptor.node_of(replica) == Some(self.config.me.node));
        let is_safe = !self.founders.has_lost_a_store() || is_ordered && pins.status.is_some() || is_listed;
        if !is_safe && !Bug::LostVoterCreated.is_planted() {
            // The reply has the directory's descriptor, if that is newer.
            let encoded = descriptor.encode().to_vec();
            let report = ShardReport {
                descriptor: encoded,
                term: None,
                bytes: 0,
                percent: 0,
                is_busy: false,
                split_at: None,
            };
            pins.untold.entry(descriptor.shard).or_insert(report);
        } else if now >= since + 2 * cluster_state.setup.interval_ns {
            drop(pins);
            let machine = self.config.machine(descriptor.shard);
            self.multi.create_missed(now, descriptor, machine);
        }
    }

    /// Tells the other cores which missed voters may still come from replicas here. O(shards of this core × log missed)
    /// while a voter is missed.
    pub(crate) fn look_at_missed(&self, now: Nanos, cluster_state: &ClusterState) {
        let mut pins = cluster_state.pins();
        pins.missed.retain(|&shard, _| {
            self.multi.raft(shard).is_none()
                && self.config.cells.routing_table.map().successor(shard).is_none()
        });
        let starts = Vec::from_iter(pins.missed.iter().map(|(&shard, missed)| (missed.start.clone(), shard)));
        drop(pins);
        if starts.is_empty() {
            return;
        }
        let shards = self
            .multi
            .shards()
            .filter(|&shard| shard != ShardId::META && self.multi.service(shard) != Some(Service::Held));
        let ranges = shards.filter_map(|shard| Some(&self.multi.descriptor(shard)?.range));
        let (covered, mut pins) = (within(starts, ranges), cluster_state.pins());
        for shard in covered {
            pins.missed.entry(shard).and_modify(|missed| missed.since = now);
        }
    }

    /// Asks all peers for ranges, if the routing table may lack some.
    pub(crate) fn maybe_ask_for_ranges(&mut self, now: Nanos, cluster_state: &ClusterState) {
        let (routing_table, shards) = (
            &self.config.cells.routing_table,
            cluster_state.pins().status.as_ref().map_or(0, |(_, status)| status.shards),
        );
        let known = routing_table.map().len() as u64;
        let may_miss_a_merge =
            self.agent.has_merges && (known > shards || now >= self.agent.ask_for_ranges_at);
        if !routing_table.take_doubt() && !routing_table.has_gaps() && known >= shards && !may_miss_a_merge {
            return;
        }
        self.agent.ask_for_ranges_at = now + ASK_AFTER * cluster_state.setup.interval_ns;
        for node in
            Vec::from_iter(self.connections.nodes().filter(|node| !cluster_state.pins().is_older(*node)))
        {
            let Some(core) = self.connections.cores_of(node).map(|cores| ShardId::META.core(cores)) else {
                continue;
            };
            let after = self.agent.ranges_heard.get(&node).copied().unwrap_or(0);
            self.poll_peer(CoreAddr { node, core }, ControlRequest::Ranges(after));
        }
    }

    /// Refuses a command of version 2 while some node may run a release that would take it for another one.
    pub(crate) fn check_version(&mut self, request: &Op) -> Result<(), Reply> {
        let Op::Write { shard, command } = request else { return Ok(()) };
        if self.agent.all_are_current || CommandHead::version_of(command) != 2 {
            return Ok(());
        }
        let stragglers = self
            .config
            .cluster_state
            .as_ref()
            .map(|cluster_state| cluster_state.stragglers())
            .unwrap_or_default();
        self.agent.all_are_current = stragglers.is_empty();
        let led = self
            .multi
            .descriptor(*shard)
            .filter(|_| self.multi.raft(*shard).is_some_and(|raft| raft.is_leader()));
        let matters =
            |&(node, is_older): &_| is_older || led.is_some_and(|led| led.replica_on(node).is_some());
        let Some((NodeId(node), _)) = stragglers.into_iter().find(matters) else { return Ok(()) };
        let reason = format!(
            "replies, additions and exactly-once writes need node {node} to run this release, or to be drained"
        );
        Err(Reply::Refused(Refusal::Unavailable { reason }))
    }
}

/// The shards whose first keys lie in one of the ranges.
fn within<'a>(
    mut starts: Vec<(impl AsRef<[u8]>, ShardId)>,
    ranges: impl Iterator<Item = &'a KeyRange>,
) -> Vec<ShardId> {
    starts.sort_by(|(one, _), (other, _)| one.as_ref().cmp(other.as_ref()));
    let mut shards = Vec::new();
    for range in ranges {
        let from = &starts[starts.partition_point(|(start, _)| start.as_ref() < &range.start[..])..];
        let inside = from.iter().take_while(|(start, _)| range.contains(start.as_ref()));
        shards.extend(inside.map(|(_, shard)| shard));
    }
    shards
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    struct Counted<'a>(&'a [u8], &'a Cell<u32>);

    impl AsRef<[u8]> for Counted<'_> {
        fn as_ref(&self) -> &[u8] {
            self.1.set(self.1.get() + 1);
            self.0
        }
    }

    #[test]
    fn the_search_for_parents_of_missed_voters_does_not_grow_with_the_square() {
        let [few, many] = [400, 4000].map(|count| {
            let (shards, looks) = (floe_shard::pre_split(&[NodeId(1)], count, 1), Cell::new(0));
            let starts = shards.iter().rev().map(|it| (Counted(&it.range.start, &looks), it.shard)).collect();
            let here = || shards.iter().step_by(2);
            assert_eq!(within(starts, here().map(|it| &it.range)), Vec::from_iter(here().map(|it| it.shard)));
            looks.get()
        });
        assert!(many < 20 * few, "{few} and {many} looks at keys");
    }
}
