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
use crate::clock::MS;
use crate::cluster::{Cluster, Event};
use crate::elastic::OPERATOR;
use floe_core::placement::MetaRequest;
use floe_shard::ownership::Service;
use floe_shard::{Consistency, Descriptor, Query, RequestId, ShardId};

/// The operator stops asking for merges after this many.
const MERGES_MAX: u64 = 16;
const CROWD: u32 = 8;

/// The simulator's state for merges.
#[derive(Default)]
pub(crate) struct Merges {
    frozen: BTreeMap<ShardId, Descriptor>,
    /// The shards that have been absorbed.
    pub(crate) over: BTreeSet<ShardId>,
}

impl Cluster {
    /// Asks once for some random shard boundaries to be removed, and ignores the outcomes.
    pub(crate) fn ask_for_merges(&mut self) {
        for shard in self.shards.clone().iter().filter(|shard| !shard.range.start.is_empty()) {
            if self.faults_on && self.found.merges < MERGES_MAX && self.random.percent(30) {
                self.ask_placement_driver(
                    OPERATOR,
                    MetaRequest::Merge(Some(shard.shard.0), shard.range.start.to_vec()),
                );
            }
        }
    }

    /// Tracks and checks the freezes and merges that a core has applied in its last step.
    pub(crate) fn follow_merges(&mut self, node: usize, core: u16) -> Result<(), Violation> {
        let Some(process) = self.nodes[node].process.as_ref().filter(|_| self.plan.merges) else {
            return Ok(());
        };
        let worker = &process.cores[usize::from(core)].worker;
        let map = process.cells.routing_table.map();
        let (Some(multi), mut news) = (worker.multi(), Vec::new()) else { return Ok(()) };
        let is_fed = |shard: &&ShardId| multi.raft(**shard).is_some_and(|raft| raft.commit() > 0);
        for own in worker.turned().iter().filter(is_fed).filter_map(|&shard| multi.descriptor(shard)) {
            let is_frozen = multi.service(own.shard) == Some(Service::Frozen);
            if !is_frozen
                && self.merges.frozen.get(&own.shard).is_some_and(|it| own.epoch.range >= it.epoch.range)
            {
                return Err(Violation::new(
                    "one shard per key",
                    format!("{} serves again after its freeze", own.shard),
                ));
            }
            let is_news = |known: &Descriptor| {
                known.shard == own.shard
                    && known.epoch.range < own.epoch.range
                    && (is_frozen || !known.range.covers(&own.range))
            };
            if let Some(at) = self.shards.iter().position(is_news) {
                news.extend(
                    multi
                        .survey()
                        .0
                        .into_iter()
                        .find(|it| it.descriptor == own.encode())
                        .map(|it| (at, own.clone(), it)),
                );
            }
        }

        for (at, own, report) in news {
            self.trace
                .note(self.queue.now(), &[29, own.shard.0], || format!("{:?}: {own:?}", report.ownership));
            let before = std::mem::replace(&mut Arc::make_mut(&mut self.shards)[at], own.clone());
            match report.ownership.service {
                Service::Frozen if report.parts.is_empty() => {
                    self.check_refuses_reads(node, &own)?;
                    self.on_frozen(node, own);
                }
                Service::Frozen => return Err(Violation::new("frozen with locks", format!("{report:?}"))),
                _ => self.on_merged(&before, &own, report.ownership.version_offset),
            }
        }

        if self.shards.iter().any(|it| self.merges.over.contains(&it.shard)) {
            Arc::make_mut(&mut self.shards).retain(|it| !self.merges.over.contains(&it.shard));
        }

        let mut waiting = self.merges.frozen.values().filter(|it| !self.merges.over.contains(&it.shard));
        let shown = waiting
            .find_map(|frozen| map.locate(&frozen.range.start).filter(|owner| owner.supersedes(frozen)));
        shown.map_or(Ok(()), |owner| Err(Violation::new("shown before applied", format!("{owner:?}"))))
    }

    /// Checks that a frozen shard rejects reads. Clients rarely use its new range epoch, so the simulator sends
    /// such a read itself.
    fn check_refuses_reads(&mut self, node: usize, frozen: &Descriptor) -> Result<(), Violation> {
        let shard = frozen.shard;
        let query = Query::Get { key: frozen.range.start.clone() };
        let id = RequestId(u64::MAX);
        let route = frozen.route();
        let now = self.nodes[node].clock.local(self.now());
        let is_served = std::cell::Cell::new(false);
        self.meddle(node, |multi| {
            if multi.raft(shard).is_some()
                && !matches!(
                    multi.submit_read(now, id, route, query.clone(), Consistency::ANY_AGE),
                    Err(Answer::Refused(_))
                )
            {
                is_served.set(true);
            }
        });
        match is_served.get() {
            true => {
                Err(Violation::new("one shard per key", format!("{shard} serves a read after its freeze")))
            }
            false => Ok(()),
        }
    }

    fn on_frozen(&mut self, node: usize, frozen: Descriptor) {
        self.ranges.on_frozen(frozen.shard);
        for key in
            self.clients.keys_of_shard(&frozen).cycle().take(if self.faults_on { CROWD as usize } else { 0 })
        {
            let after = self.random.below(100 * MS);
            self.queue.after(after, Event::Crowd(node, key));
        }
        self.merges.frozen.insert(frozen.shard, frozen);
        if self.faults_on && self.random.percent(30) {
            let after = self.random.skewed(2 * self.plan.disk.latency_ns);
            self.queue.after(after, Event::AmidSplit);
        }
    }

    fn on_merged(&mut self, before: &Descriptor, merged: &Descriptor, version_offset: u64) {
        self.safety.on_merge(before, version_offset);
        for right in self.shards.iter().filter(|it| merged.supersedes(it)) {
            self.merges.over.insert(right.shard);
            self.elastic.moves.on_over(right.shard);
        }
        self.found.merges += 1;
        if self.faults_on && self.found.merges < MERGES_MAX && self.random.percent(50) {
            self.queue.after(700 * MS, Event::SplitAgain(before.range.end.to_vec()));
        }
    }

    /// Describes a frozen shard that still has a replica, if there is one.
    pub(crate) fn merges_left(&self) -> Option<String> {
        let is_there = |shard: &&ShardId| {
            self.multis().any(|(node, multi)| !node.is_condemned && multi.raft(**shard).is_some())
        };
        let shard = self.merges.frozen.keys().find(is_there)?;
        Some(format!("{shard} is frozen, and doesn't go:\n{}", self.describe(*shard)))
    }
}
