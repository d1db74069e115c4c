//! Shard merges, both manual and automatic, in the middle of splits, moves and transactions.
//!
//! To provoke races, a burst of calls arrives around each freeze, and nodes crash at that time. A frozen shard's
//! state may also be sent a second time, much later. This module checks that:
//!
//! - A frozen shard has no locks, and never serves again.
//! - No routing table shows a merge before a replica has applied it.
//! - After healing, no shard is frozen, and no replica of an absorbed shard is left.

use crate::checker::Violation;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::operator::elastic::OPERATOR;
use crate::workload::Workload;
use crate::world::World;
use crate::world::clock::MS;
use crate::world::event::Event;
use floe_core::placement::MetaRequest;
use floe_shard::ownership::Service;
use floe_shard::{Consistency, Descriptor, Query, RequestId, ShardId, ShardResponse};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The operator stops asking for merges after this many.
const MERGES_MAX: u64 = 16;
const BURST_CALLS: u32 = 8;

/// The simulator's state for merges.
#[derive(Default)]
pub(crate) struct Merges {
    frozen: BTreeMap<ShardId, Descriptor>,
    /// The shards that have been absorbed.
    absorbed: BTreeSet<ShardId>,
}

impl Merges {
    pub(crate) fn is_absorbed(&self, shard: ShardId) -> bool {
        self.absorbed.contains(&shard)
    }

    /// Tracks and checks the freezes and merges that a core has applied in its last step.
    pub(crate) fn observe_merges(
        &mut self,
        world: &mut World,
        checkers: &mut ReplicaCheckers,
        workload: &Workload,
        node: usize,
        core: u16,
    ) -> Result<(), Violation> {
        if !world.plan.merges {
            return Ok(());
        }
        let Some(process) = &world.nodes[node].process else { return Ok(()) };
        let worker = &process.cores[usize::from(core)].worker;
        let map = process.cells.routing_table.map();
        let Some(multi) = worker.multi() else { return Ok(()) };
        let mut changes = Vec::new();
        let has_state =
            |shard: &&ShardId| multi.replicas().raft(**shard).is_some_and(|raft| raft.commit() > 0);
        for own in
            worker.turned().iter().filter(has_state).filter_map(|&shard| multi.replicas().descriptor(shard))
        {
            let is_frozen = multi.service(own.shard) == Some(Service::Frozen);
            if !is_frozen
                && self.frozen.get(&own.shard).is_some_and(|frozen| own.epoch.range >= frozen.epoch.range)
            {
                return Err(Violation::new(
                    "one shard per key",
                    format!("{} serves again after its freeze", own.shard),
                ));
            }
            let has_changed = |known: &Descriptor| {
                known.shard == own.shard
                    && known.epoch.range < own.epoch.range
                    && (is_frozen || !known.range.covers(&own.range))
            };
            if let Some(at) = world.shards.iter().position(has_changed) {
                let (reports, _) = multi.survey();
                if let Some(report) = reports.into_iter().find(|report| report.descriptor == own.encode()) {
                    changes.push((at, own.clone(), report));
                }
            }
        }

        for (at, own, report) in changes {
            world
                .trace
                .record(world.queue.now(), &[29, own.shard.0], || format!("{:?}: {own:?}", report.ownership));
            let before = std::mem::replace(&mut Arc::make_mut(&mut world.shards)[at], own.clone());
            match report.ownership.service {
                Service::Frozen if report.parts.is_empty() => {
                    check_rejects_reads(world, node, &own)?;
                    self.on_frozen(world, checkers, workload, node, own);
                }
                Service::Frozen => return Err(Violation::new("frozen with locks", format!("{report:?}"))),
                _ => self.on_merged(world, checkers, &before, &own, report.ownership.version_offset),
            }
        }

        if world.shards.iter().any(|descriptor| self.absorbed.contains(&descriptor.shard)) {
            Arc::make_mut(&mut world.shards).retain(|descriptor| !self.absorbed.contains(&descriptor.shard));
        }

        let mut waiting =
            self.frozen.values().filter(|descriptor| !self.absorbed.contains(&descriptor.shard));
        let shown = waiting
            .find_map(|frozen| map.locate(&frozen.range.start).filter(|owner| owner.supersedes(frozen)));
        shown.map_or(Ok(()), |owner| Err(Violation::new("shown before applied", format!("{owner:?}"))))
    }

    fn on_frozen(
        &mut self,
        world: &mut World,
        checkers: &mut ReplicaCheckers,
        workload: &Workload,
        node: usize,
        frozen: Descriptor,
    ) {
        checkers.ranges.on_frozen(frozen.shard);
        let calls = if world.faults_enabled { BURST_CALLS as usize } else { 0 };
        for key in workload.clients.keys_of_shard(&frozen).cycle().take(calls) {
            let after = world.random.below(100 * MS);
            world.queue.after(after, Event::BurstCall(node, key));
        }
        self.frozen.insert(frozen.shard, frozen);
        if world.faults_enabled && world.random.percent(30) {
            let after = world.random.skewed(2 * world.plan.disk.latency_ns);
            world.queue.after(after, Event::CrashDuringSplit);
        }
    }

    fn on_merged(
        &mut self,
        world: &mut World,
        checkers: &mut ReplicaCheckers,
        before: &Descriptor,
        merged: &Descriptor,
        version_offset: u64,
    ) {
        checkers.safety.on_merge(before, version_offset);
        for right in world.shards.iter().filter(|descriptor| merged.supersedes(descriptor)) {
            self.absorbed.insert(right.shard);
            checkers.moves.on_absorbed(right.shard);
        }
        world.rare_events.merges += 1;
        if world.faults_enabled && world.rare_events.merges < MERGES_MAX && world.random.percent(50) {
            world.queue.after(700 * MS, Event::SplitAgain(before.range.end.to_vec()));
        }
    }

    /// Describes a frozen shard that still has a replica, if there is one.
    pub(crate) fn find_unfinished_merge(&self, world: &World) -> Option<String> {
        let is_there = |shard: &&ShardId| {
            world
                .multi_rafts()
                .any(|(node, multi)| !node.is_retired && multi.replicas().raft(**shard).is_some())
        };
        let shard = self.frozen.keys().find(is_there)?;
        Some(format!("{shard} is frozen, but is never removed:\n{}", world.describe(*shard)))
    }
}

/// Asks once for some random shard boundaries to be removed, and ignores the outcomes.
pub(crate) fn request_merges(world: &mut World) {
    for shard in world.shards.clone().iter().filter(|shard| !shard.range.start.is_empty()) {
        if world.faults_enabled && world.rare_events.merges < MERGES_MAX && world.random.percent(30) {
            world.send_to_placement_driver(
                OPERATOR,
                MetaRequest::Merge(Some(shard.shard.0), shard.range.start.to_vec()),
            );
        }
    }
}

/// Checks that a frozen shard rejects reads. Clients rarely use its new range epoch, so the simulator sends
/// such a read itself.
fn check_rejects_reads(world: &mut World, node: usize, frozen: &Descriptor) -> Result<(), Violation> {
    let shard = frozen.shard;
    let query = Query::Get { key: frozen.range.start.clone() };
    let id = RequestId(u64::MAX);
    let route = frozen.route();
    let now = world.nodes[node].clock.local(world.now());
    let is_served = std::cell::Cell::new(false);
    world.for_each_multi_raft(node, |multi| {
        if multi.replicas().raft(shard).is_some()
            && !matches!(
                multi.submit_read(now, id, route, query.clone(), Consistency::ANY_AGE),
                Err(ShardResponse::Rejected(_))
            )
        {
            is_served.set(true);
        }
    });
    if is_served.get() {
        return Err(Violation::new("one shard per key", format!("{shard} serves a read after its freeze")));
    }
    Ok(())
}
