//! Shard merges, both manual and automatic, in the middle of splits, moves and transactions.
//!
//! To provoke races, a burst of calls arrives around each freeze, and nodes crash at that time. A frozen shard's
//! state may also be sent a second time, much later. This module checks that:
//!
//! - A frozen shard has no locks, and never serves again.
//! - No routing table shows a merge before a replica has applied it.
//! - After healing, no shard is frozen, and no replica of an absorbed shard is left.

use floe_shard::Answer;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::checker::Violation;
use crate::cluster::{Cluster, Event};
use crate::operator::elastic::OPERATOR;
use crate::world::clock::MS;
use floe_core::placement::MetaRequest;
use floe_shard::ownership::Service;
use floe_shard::{Consistency, Descriptor, Query, RequestId, ShardId};

/// The operator stops asking for merges after this many.
const MERGES_MAX: u64 = 16;
const BURST_CALLS: u32 = 8;

/// The simulator's state for merges.
#[derive(Default)]
pub(crate) struct Merges {
    frozen: BTreeMap<ShardId, Descriptor>,
    /// The shards that have been absorbed.
    pub(crate) absorbed: BTreeSet<ShardId>,
}

impl Cluster {
    /// Asks once for some random shard boundaries to be removed, and ignores the outcomes.
    pub(crate) fn request_merges(&mut self) {
        for shard in self.shards.clone().iter().filter(|shard| !shard.range.start.is_empty()) {
            if self.faults_enabled && self.rare_events.merges < MERGES_MAX && self.random.percent(30) {
                self.send_to_placement_driver(
                    OPERATOR,
                    MetaRequest::Merge(Some(shard.shard.0), shard.range.start.to_vec()),
                );
            }
        }
    }

    /// Tracks and checks the freezes and merges that a core has applied in its last step.
    pub(crate) fn observe_merges(&mut self, node: usize, core: u16) -> Result<(), Violation> {
        if !self.plan.merges {
            return Ok(());
        }
        let Some(process) = &self.nodes[node].process else { return Ok(()) };
        let worker = &process.cores[usize::from(core)].worker;
        let map = process.cells.routing_table.map();
        let Some(multi) = worker.multi() else { return Ok(()) };
        let mut changes = Vec::new();
        let has_state = |shard: &&ShardId| multi.raft(**shard).is_some_and(|raft| raft.commit() > 0);
        for own in worker.turned().iter().filter(has_state).filter_map(|&shard| multi.descriptor(shard)) {
            let is_frozen = multi.service(own.shard) == Some(Service::Frozen);
            if !is_frozen
                && self
                    .merges
                    .frozen
                    .get(&own.shard)
                    .is_some_and(|frozen| own.epoch.range >= frozen.epoch.range)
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
            if let Some(at) = self.shards.iter().position(has_changed) {
                let (reports, _) = multi.survey();
                if let Some(report) = reports.into_iter().find(|report| report.descriptor == own.encode()) {
                    changes.push((at, own.clone(), report));
                }
            }
        }

        for (at, own, report) in changes {
            self.trace
                .note(self.queue.now(), &[29, own.shard.0], || format!("{:?}: {own:?}", report.ownership));
            let before = std::mem::replace(&mut Arc::make_mut(&mut self.shards)[at], own.clone());
            match report.ownership.service {
                Service::Frozen if report.parts.is_empty() => {
                    self.check_rejects_reads(node, &own)?;
                    self.on_frozen(node, own);
                }
                Service::Frozen => return Err(Violation::new("frozen with locks", format!("{report:?}"))),
                _ => self.on_merged(&before, &own, report.ownership.version_offset),
            }
        }

        if self.shards.iter().any(|descriptor| self.merges.absorbed.contains(&descriptor.shard)) {
            Arc::make_mut(&mut self.shards)
                .retain(|descriptor| !self.merges.absorbed.contains(&descriptor.shard));
        }

        let mut waiting = self
            .merges
            .frozen
            .values()
            .filter(|descriptor| !self.merges.absorbed.contains(&descriptor.shard));
        let shown = waiting
            .find_map(|frozen| map.locate(&frozen.range.start).filter(|owner| owner.supersedes(frozen)));
        shown.map_or(Ok(()), |owner| Err(Violation::new("shown before applied", format!("{owner:?}"))))
    }

    /// Checks that a frozen shard rejects reads. Clients rarely use its new range epoch, so the simulator sends
    /// such a read itself.
    fn check_rejects_reads(&mut self, node: usize, frozen: &Descriptor) -> Result<(), Violation> {
        let shard = frozen.shard;
        let query = Query::Get { key: frozen.range.start.clone() };
        let id = RequestId(u64::MAX);
        let route = frozen.route();
        let now = self.nodes[node].clock.local(self.now());
        let is_served = std::cell::Cell::new(false);
        self.for_each_multi_raft(node, |multi| {
            if multi.raft(shard).is_some()
                && !matches!(
                    multi.submit_read(now, id, route, query.clone(), Consistency::ANY_AGE),
                    Err(Answer::Refused(_))
                )
            {
                is_served.set(true);
            }
        });
        if is_served.get() {
            return Err(Violation::new(
                "one shard per key",
                format!("{shard} serves a read after its freeze"),
            ));
        }
        Ok(())
    }

    fn on_frozen(&mut self, node: usize, frozen: Descriptor) {
        self.ranges.on_frozen(frozen.shard);
        let calls = if self.faults_enabled { BURST_CALLS as usize } else { 0 };
        for key in self.clients.keys_of_shard(&frozen).cycle().take(calls) {
            let after = self.random.below(100 * MS);
            self.queue.after(after, Event::BurstCall(node, key));
        }
        self.merges.frozen.insert(frozen.shard, frozen);
        if self.faults_enabled && self.random.percent(30) {
            let after = self.random.skewed(2 * self.plan.disk.latency_ns);
            self.queue.after(after, Event::CrashDuringSplit);
        }
    }

    fn on_merged(&mut self, before: &Descriptor, merged: &Descriptor, version_offset: u64) {
        self.safety.on_merge(before, version_offset);
        for right in self.shards.iter().filter(|descriptor| merged.supersedes(descriptor)) {
            self.merges.absorbed.insert(right.shard);
            self.elastic.moves.on_absorbed(right.shard);
        }
        self.rare_events.merges += 1;
        if self.faults_enabled && self.rare_events.merges < MERGES_MAX && self.random.percent(50) {
            self.queue.after(700 * MS, Event::SplitAgain(before.range.end.to_vec()));
        }
    }

    /// Describes a frozen shard that still has a replica, if there is one.
    pub(crate) fn find_unfinished_merge(&self) -> Option<String> {
        let is_there = |shard: &&ShardId| {
            self.multis().any(|(node, multi)| !node.is_condemned && multi.raft(**shard).is_some())
        };
        let shard = self.merges.frozen.keys().find(is_there)?;
        Some(format!("{shard} is frozen, but is never removed:\n{}", self.describe(*shard)))
    }
}
