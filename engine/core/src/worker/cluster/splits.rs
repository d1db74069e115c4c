//! A core's part in splits. It passes each child to the core that owns it, keeps the node's routing table up to
//! date, and creates *missed* voters: replicas of a child that no local split will produce, because this node never
//! applied that split.
//!
//! Nodes learn of each other's splits without the meta shard. If a node's routing table has a gap, or has fewer
//! shards than the placement driver reports, the node asks its peers what they have learned since it last asked. A
//! merge and a split together leave the count unchanged, so in a cluster with merges a node also asks periodically.

use crate::placement::{ClusterState, Missed, ShardReport};
use crate::protocol::control::ControlRequest;
use crate::seam::{CoreMessage, SplitChildMessage};
use crate::worker::context::Context;
use crate::worker::startup::bootstrap::Bootstrap;
use floe_raft::{Nanos, if_planted};
use floe_shard::ownership::Service;
use floe_shard::{CoreAddr, Descriptor, Event, KeyRange, NodeId, ShardId, SplitEvent};
use std::collections::BTreeMap;
use std::sync::Arc;

/// If shards may have merged, a node asks its peers for ranges at least once per this many report intervals.
const POLL_INTERVALS_MAX: Nanos = 10;

/// Takes the split events out of a turn's events, and dispatches them. The turn's views must be published.
pub(crate) fn dispatch_split_events(events: &mut Vec<Event>, bootstrap: &Bootstrap, cx: &mut Context) {
    let mut ranges = Vec::new();
    let cores = cx.config.cores;
    for event in events.extract_if(.., |event| matches!(event, Event::Split(_))) {
        let Event::Split(event) = event else { continue };
        match event {
            SplitEvent::Range(descriptor) => ranges.push(descriptor),
            SplitEvent::Half(half) => {
                let core = half.shard().core(cores);
                let message = SplitChildMessage(Arc::new(Some(half).into()));
                cx.effects.to_cores.push((core, CoreMessage::Half(message)));
            }
            SplitEvent::Finished { parent, child } => {
                cx.effects.to_cores.push((parent.core(cores), CoreMessage::SplitFinished { parent, child }));
            }
            SplitEvent::Missed { descriptor, is_ordered } => on_missed(descriptor, is_ordered, bootstrap, cx),
        }
    }
    cx.config.cells.routing_table.learn(&ranges);
}

/// Adopts the child that its parent's core has sent.
pub(crate) fn adopt(message: &SplitChildMessage, cx: &mut Context) {
    let Some(half) = message.0.lock().take() else { return };
    let shard = half.shard();
    cx.multi.adopt(cx.now, *half);
    if cx.multi.replicas().raft(shard).is_some() {
        tracing::debug!(node = cx.config.me.node.0, shard = shard.0, "replica created by a split");
        cx.config.metrics.change_leaders().entry(shard).or_default();
    }
}

/// Creates an empty voter that another replica expects on this node, once it is clear that no local replica is
/// going to split it off.
fn on_missed(descriptor: Descriptor, is_ordered: bool, bootstrap: &Bootstrap, cx: &mut Context) {
    let Some(cluster_state) = &cx.config.cluster_state else { return };
    if !bootstrap.is_decided() {
        return;
    }
    let mut locked = cluster_state.locked();
    let first_seen =
        Missed { start: descriptor.range.start.clone(), since: cx.now, listed: None, is_refused: false };
    let Missed { since, listed, .. } = *locked.missed.entry(descriptor.shard).or_insert(first_seen);

    // If this node has lost a directory, the voter may have existed there, and recreating it would forget its
    // votes. The placement driver accepts reports from the new directory only once the old one is in no shard. From
    // then on no leader relies on a voter of the old one, and the placement driver's directory lists none.
    let is_listed = listed.is_some_and(|replica| descriptor.node_of(replica) == Some(cx.config.me.node));
    let is_directory_accepted = is_ordered && locked.status.is_some();
    let mut is_safe = !bootstrap.has_lost_a_directory() || is_directory_accepted || is_listed;
    if_planted!(Bug::LostVoterCreated if !is_safe => is_safe = true);
    locked.missed.entry(descriptor.shard).and_modify(|missed| missed.is_refused = !is_safe);
    if !is_safe {
        // Report the shard, because the response contains the placement driver's descriptor if that is newer.
        let report = ShardReport { descriptor: descriptor.encode().to_vec(), ..ShardReport::default() };
        locked.unreported.entry(descriptor.shard).or_insert(report);
    } else if cx.now >= since + 2 * cluster_state.setup.interval_ns {
        drop(locked);
        let machine = cx.config.machine(descriptor.shard);
        cx.multi.create_missed(cx.now, descriptor, machine);
    }
}

/// Restarts the timer of each missed voter that one of this core's replicas may still produce by splitting. While
/// any voter is missed, this takes O(shards of this core × log missed) time.
pub(crate) fn check_missed_voters(cluster_state: &ClusterState, cx: &mut Context) {
    let mut locked = cluster_state.locked();
    locked.missed.retain(|&shard, _| {
        cx.multi.replicas().raft(shard).is_none()
            && cx.config.cells.routing_table.map().successor(shard).is_none()
    });
    let starts = Vec::from_iter(locked.missed.iter().map(|(&shard, missed)| (missed.start.clone(), shard)));
    drop(locked);
    if starts.is_empty() {
        return;
    }
    let shards = cx
        .multi
        .replicas()
        .shards()
        .filter(|&shard| shard != ShardId::META && cx.multi.service(shard) != Some(Service::Held));
    let ranges = shards.filter_map(|shard| Some(&cx.multi.replicas().descriptor(shard)?.range));
    let covered = shards_starting_in(starts, ranges);
    let mut locked = cluster_state.locked();
    for shard in covered {
        locked.missed.entry(shard).and_modify(|missed| missed.since = cx.now);
    }
}

/// Asks peers what their routing tables have learned.
#[derive(Default)]
pub(crate) struct RangePoller {
    /// How many descriptors each peer has sent since it connected.
    received: BTreeMap<NodeId, u64>,
    /// When to ask the peers again at the latest, if shards may have merged.
    poll_at: Nanos,
}

impl RangePoller {
    /// Records how many descriptors a peer has sent since it connected.
    pub(crate) fn record_received(&mut self, node: NodeId, descriptors: u64) {
        self.received.insert(node, descriptors);
    }

    /// Asks all peers for new ranges if the routing table may be missing some.
    pub(crate) fn maybe_poll(&mut self, cluster_state: &ClusterState, has_merges: bool, cx: &mut Context) {
        let routing_table = &cx.config.cells.routing_table;
        let shards = cluster_state.locked().status.as_ref().map_or(0, |(_, status)| status.shards);
        let known = routing_table.map().len() as u64;
        let may_miss_a_merge = has_merges && (known > shards || cx.now >= self.poll_at);
        if !routing_table.take_refresh_request()
            && !routing_table.has_gaps()
            && known >= shards
            && !may_miss_a_merge
        {
            return;
        }
        let peers = Vec::from_iter(cx.connections.nodes());
        for node in peers {
            let Some(core) = cx.connections.cores_of(node).map(|cores| ShardId::META.core(cores)) else {
                continue;
            };
            self.poll_at = cx.now + POLL_INTERVALS_MAX * cluster_state.setup.interval_ns;
            let after = self.received.get(&node).copied().unwrap_or(0);
            cx.outbox.poll(CoreAddr { node, core }, ControlRequest::Ranges(after));
        }
    }
}

/// The shards whose start keys fall into one of the ranges.
fn shards_starting_in<'a>(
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

    struct CountingKey<'a>(&'a [u8], &'a Cell<u32>);

    impl AsRef<[u8]> for CountingKey<'_> {
        fn as_ref(&self) -> &[u8] {
            self.1.set(self.1.get() + 1);
            self.0
        }
    }

    #[test]
    fn search_for_parents_of_missed_voters_is_not_quadratic() {
        let [few, many] = [400, 4000].map(|count| {
            let shards = floe_shard::pre_split(&[NodeId(1)], count, 1);
            let key_reads = Cell::new(0);
            let starts = shards
                .iter()
                .rev()
                .map(|shard| (CountingKey(&shard.range.start, &key_reads), shard.shard))
                .collect();
            let local_shards = || shards.iter().step_by(2);
            assert_eq!(
                shards_starting_in(starts, local_shards().map(|shard| &shard.range)),
                Vec::from_iter(local_shards().map(|shard| shard.shard))
            );
            key_reads.get()
        });
        assert!(many < 20 * few, "{few} and {many} key comparisons");
    }
}
