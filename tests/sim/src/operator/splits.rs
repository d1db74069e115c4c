//! Shard splits, triggered manually, by size and by load. To provoke races, a burst of calls arrives around each
//! split, and nodes crash in the middle of it.
//!
//! Until a split is finished on a node, only the parent's log can recreate the child there after a crash. This
//! module therefore checks that:
//!
//! - No snapshot of the parent is past a split before the child has committed an entry.
//! - No replica adopts a snapshot of its own past a split before the child's replica on the same node has applied
//!   an entry.
//! - A child's versions continue from the split's.
//! - After healing, all splits finish, and every node knows all ranges.

use crate::checker::Violation;
use crate::cluster::{Cluster, Event, FIRST_BURST_CLIENT, FIRST_PROBE_CLIENT, index};
use crate::operator::elastic::OPERATOR;
use crate::world::clock::{MS, SEC};
use crate::world::disk::Crash;
use crate::world::node::Node;
use floe_core::placement::{Change, MetaRequest};
use floe_core::worker::snapshots::snapshot_shard;
use floe_raft::{Index, Nanos, ReplicaId};
use floe_shard::{Descriptor, MultiRaft, ShardId, ShardMap, ShardStatus, Split, open_dump};
use floe_wal::disk::DiskCall;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The operator stops asking for splits after this many.
const SPLITS_MAX: u64 = 8;
/// The number of calls in the burst that arrives when a split has entered a log.
const BURST_CALLS: u32 = 16;

/// The simulator's state for splits.
#[derive(Default)]
pub(crate) struct Splits {
    /// Children whose split was seen in some log.
    proposed: BTreeSet<ShardId>,
    /// Committed splits whose child has committed nothing.
    unfinished: Vec<(Index, Split)>,
    /// The snapshot files that have already been checked, by node and incarnation.
    snapshots_seen: BTreeSet<(usize, u64, String)>,
    burst_calls: u32,
    /// Each parent's children.
    committed: BTreeMap<ShardId, Vec<CommittedSplit>>,
    /// The snapshot of each node's replica of a parent, as of the last observation.
    parent_snapshots: BTreeMap<(usize, ShardId), ParentSnapshot>,
    /// The time until which a node's disk delays saving the snapshots of a child.
    slow_saves: BTreeMap<(usize, ShardId), Nanos>,
}

/// A committed split.
struct CommittedSplit {
    child: ShardId,
    index: Index,
    /// The replicas that create a split child when they apply it.
    members: Vec<ReplicaId>,
}

struct ParentSnapshot {
    index: Index,
    /// The incarnation, the replica, and the number of leaders' snapshots that its core has installed. While these
    /// are unchanged, a newer snapshot must have been taken by the replica itself.
    origin: (u64, ReplicaId, u64),
}

impl Splits {
    /// Returns the extra delay for a call to a node's disk.
    pub(crate) fn delay_ns(&self, now: Nanos, node: usize, call: &DiskCall) -> Nanos {
        let (DiskCall::Save { path, .. } | DiskCall::Serialize { path, .. }) = call else { return 0 };
        let shard = path.strip_prefix("dump/").and_then(snapshot_shard);
        shard
            .and_then(|shard| self.slow_saves.get(&(node, shard)))
            .map_or(0, |until| until.saturating_sub(now))
    }
}

impl Cluster {
    /// Asks for some splits, and schedules the next batch. Clients learn of earlier splits only here, so their
    /// routes lag.
    pub(crate) fn request_splits(&mut self) {
        self.clients.remap(&self.shards);
        if self.plan.merges {
            self.request_merges();
        }
        self.maybe_request_finish_upgrade();
        if self.faults_enabled && self.rare_events.splits < SPLITS_MAX {
            let keys = (0..*self.random.pick(&[1, 1, 3]))
                .map(|_| self.random.below(self.clients.keys().into()) as u32);
            let keys = Vec::from_iter(keys);
            self.split_at(&keys);
        }
        let after = self.random.between(100 * MS, 2 * SEC);
        self.queue.after(after, Event::RequestSplits);
    }

    /// Asks once for splits just before these keys, and ignores the outcome.
    pub fn split_at(&mut self, keys: &[u32]) {
        let keys = keys.iter().map(|&key| self.clients.boundary_at(key).to_vec()).collect();
        self.send_to_placement_driver(OPERATOR, MetaRequest::Split(keys));
    }

    pub(crate) fn split_again(&mut self, key: Vec<u8>) {
        if self.faults_enabled {
            self.send_to_placement_driver(OPERATOR, MetaRequest::Split(vec![key]));
        }
    }

    /// Sends one call of the burst around a split or a freeze.
    pub(crate) fn send_burst_call(&mut self, node: usize, key: u32) {
        self.splits.burst_calls += 1;
        let now = self.now();
        let client = FIRST_BURST_CLIENT.midpoint(FIRST_PROBE_CLIENT) + self.splits.burst_calls;
        if self.random.percent(50) {
            let call = self.clients.get(now, client, key);
            self.send_to_core(client, node, call);
        } else {
            let call = self.clients.begin_in_burst(now, client);
            self.send_call(client, node, call);
        }
    }

    /// Tracks and checks the splits in all logs, after a step of a node.
    pub(crate) fn observe_splits(&mut self, node: usize) -> Result<(), Violation> {
        self.observe_cancelled_splits();
        for (index, split, is_committed) in self.safety.open_splits() {
            let Some(at) = self.shards.iter().position(|known| known.shard == split.shard) else { continue };
            let Some([parent, child]) = split.halves(&self.shards[at]) else { continue };
            let keys = self.clients.keys_of_shard(&child);
            if self.splits.proposed.insert(child.shard) && self.faults_enabled && !keys.is_empty() {
                for _ in 0..BURST_CALLS {
                    let after = self.random.skewed(self.plan.disk.latency_ns);
                    self.queue.after(after, Event::BurstCall(node, keys.start));
                }
            }
            if is_committed {
                let replicas = self.descriptor(split.shard).replicas;
                let members = replicas.iter().map(|place| place.replica).collect();
                self.splits.committed.entry(split.shard).or_default().push(CommittedSplit {
                    child: split.child,
                    index,
                    members,
                });
                self.maybe_finish_splits_out_of_order(node, &parent, split.child);
                let shards = Arc::make_mut(&mut self.shards);
                shards[at] = parent;
                shards.push(Descriptor { replicas, ..child });
                self.on_split(index, split);
            }
        }
        self.splits
            .unfinished
            .retain(|(index, split)| self.safety.committed(split.child, index + 1).is_none());
        self.check_snapshots(node)?;
        self.check_parent_snapshots(node)
    }

    /// Sometimes delays a child's first snapshot on one follower, and splits the parent again meanwhile. That node
    /// then has two unfinished splits, and finishes the second one first.
    fn maybe_finish_splits_out_of_order(&mut self, leader: usize, parent: &Descriptor, child: ShardId) {
        let keys = self.clients.keys_of_shard(parent);
        let members = self.descriptor(parent.shard).replicas;
        let slow_node = index(self.random.pick(&members).node);
        if self.faults_enabled
            && self.rare_events.splits < SPLITS_MAX
            && slow_node != leader
            && keys.len() > 1
            && self.random.percent(50)
        {
            let until = self.now() + self.random.between(SEC, 3 * SEC);
            self.splits.slow_saves.insert((slow_node, child), until);
            let key = self.random.between((keys.start + 1).into(), (keys.end - 1).into());
            self.split_at(&[key as u32]);
        }
    }

    /// Tracks the splits that were cancelled in time. A cancellation raises the shard's range epoch.
    fn observe_cancelled_splits(&mut self) {
        if !self.plan.splits {
            return;
        }
        for at in 0..self.shards.len() {
            let next = self.shards[at].epoch.range + 1;
            if self.safety.has_range_epoch(self.shards[at].shard, next) {
                Arc::make_mut(&mut self.shards)[at].epoch.range = next;
                self.rare_events.cancelled_splits += 1;
            }
        }
    }

    fn on_split(&mut self, index: Index, split: Split) {
        self.trace
            .note(self.queue.now(), &[28, split.child.0], || format!("committed at {index}: {split:?}"));
        self.safety.on_split_committed(index, &split);
        self.wipes.on_split(&self.descriptor(split.child), &split);
        self.elastic.moves.on_split(&split);
        self.splits.unfinished.push((index, split));
        self.rare_events.splits += 1;
        if self.faults_enabled && self.random.percent(50) {
            let after = self.random.skewed(2 * self.plan.disk.latency_ns);
            self.queue.after(after, Event::CrashDuringSplit);
        }
    }

    /// Restarts the nodes that are down, which may then need a snapshot, and crashes some of the others.
    pub(crate) fn crash_during_split(&mut self) {
        if !self.faults_enabled {
            return;
        }
        for node in 0..self.nodes.len() {
            if self.nodes[node].process.is_none() {
                self.queue.after(0, Event::Restart(node, self.nodes[node].incarnation));
            } else if self.random.percent(40) {
                let crash = *self.random.pick(&[Crash::Process, Crash::Power]);
                let duration_ns = self.random.between(MS, SEC);
                self.crash_node(node, crash, duration_ns);
                self.nodes[node].cores_next = self.random.between(1, 3) as u16;
            }
        }
    }

    /// Checks that a node has no snapshot of a parent at or past an unfinished split.
    fn check_snapshots(&mut self, node: usize) -> Result<(), Violation> {
        let Node { id, incarnation, ref disk, .. } = self.nodes[node];
        for (index, split) in &self.splits.unfinished {
            let is_parents =
                |path: &String| path.strip_prefix("dump/").and_then(snapshot_shard) == Some(split.shard);
            let files = disk.listing().into_iter().map(|(path, _)| path);
            let serialized = disk.serialized_since_start.iter().map(|path| path.to_string());
            for path in files.chain(serialized).filter(is_parents) {
                if self.splits.snapshots_seen.insert((node, incarnation, path.clone()))
                    && disk
                        .snapshot(&path)
                        .and_then(|snapshot| open_dump(&snapshot).ok())
                        .is_some_and(|(head, _)| head.mark.index >= *index)
                {
                    return Err(Violation::new(
                        "unfinished split",
                        format!("{path} on {id} is from after {split:?}"),
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that no parent on a node has adopted a snapshot of its own past a split while its local child has
    /// applied nothing. Only parents that have just had a turn are examined.
    fn check_parent_snapshots(&mut self, node: usize) -> Result<(), Violation> {
        let Node { id, incarnation, process: Some(process), .. } = &self.nodes[node] else { return Ok(()) };
        let workers = || process.cores.iter().map(|core| &core.worker);
        let multis = || workers().filter_map(|worker| worker.multi());
        let status_and_installs =
            |multi: &MultiRaft, shard| Some((multi.status(shard)?, multi.stats().installs));
        for parent in workers().flat_map(|worker| worker.turned()) {
            let Some(committed) = self.splits.committed.get(parent) else { continue };
            let Some((ShardStatus { replica, flushed, .. }, installs)) =
                multis().find_map(|multi| status_and_installs(multi, *parent))
            else {
                continue;
            };
            let origin = (*incarnation, replica, installs);
            let before = self
                .splits
                .parent_snapshots
                .insert((node, *parent), ParentSnapshot { index: flushed.index, origin });
            let Some(before) = before.filter(|before| before.origin == origin) else { continue };
            let is_passed = |split: &&CommittedSplit| {
                (before.index + 1..=flushed.index).contains(&split.index) && split.members.contains(&replica)
            };
            for CommittedSplit { child, index, .. } in committed.iter().filter(is_passed) {
                let status = multis().find_map(|multi| multi.status(*child));
                if status.is_some_and(|status| status.replica == replica && status.applied.index <= *index) {
                    let detail = format!(
                        "{parent} on {id} names a snapshot at {flushed}, and {child} there is still at {index}"
                    );
                    return Err(Violation::new("unfinished split", detail));
                }
            }
        }
        Ok(())
    }

    /// Turns automatic splits and merges off, and waits until the remaining ones have finished and every node knows
    /// of them.
    ///
    /// # Errors
    /// Returns a violation that describes what is still unfinished after a minute.
    pub fn require_splits_finished(&mut self) -> Result<(), Violation> {
        let end = self.now() + 60 * SEC;
        let mut settled_checks = 0;
        // The operator's last request may be in flight for a second, so require 1.5 s of calm.
        while self.plan.splits && settled_checks < 15 {
            if self.now() > end - 30 * SEC {
                self.restore_lost_majorities();
            }
            self.run_for(100 * MS)?;
            settled_checks = match self.find_unfinished_split().or_else(|| self.find_unfinished_merge()) {
                None => settled_checks + 1,
                Some(problem) if self.now() >= end => return Err(Violation::new("liveness", problem)),
                Some(_) => 0,
            };
        }
        self.clients.remap(&self.shards);
        Ok(())
    }

    fn find_unfinished_split(&mut self) -> Option<String> {
        let Some(registry) = self.elastic.registry.clone() else {
            return Some("there is no registry".into());
        };
        let mut policy = registry.policy.clone();
        policy.split_bytes = 0;
        policy.split_load = 0;
        if self.plan.merges {
            policy.merge_after_seconds = 0;
        }
        if policy != registry.policy {
            self.request_change(Change::Policy(policy));
            return Some("the policy can't be changed".into());
        }
        if let Some(split) =
            registry.splits().next().or(self.splits.unfinished.first().map(|(_, split)| split.clone()))
        {
            return Some(format!(
                "{split:?} has not finished:\n{}\n{}",
                self.describe(split.shard),
                self.describe(split.child)
            ));
        }
        let mut maps = self
            .nodes
            .iter()
            .filter(|node| !node.is_condemned)
            .filter_map(|node| Some((node.id, node.process.as_ref()?.cells.routing_table.map())));
        // Do not compare range epochs, because only callers learn the epoch that a cancellation has raised.
        let knows = |map: &ShardMap, shard: &Descriptor| {
            map.locate(&shard.range.start).is_some_and(|known| {
                (known.shard, &known.range) == (shard.shard, &shard.range) && known.epoch.range > 0
            })
        };
        let lacking = maps.find(|(_, map)| !self.shards.iter().all(|shard| knows(map, shard)));
        lacking.map(|(node, map)| format!("{node} lacks ranges: {map:?}"))
    }
}
