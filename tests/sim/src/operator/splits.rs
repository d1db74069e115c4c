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
use crate::cluster::Cluster;
use crate::fault::corrupt_replicas::restore_lost_majorities;
use crate::fault::wipe::Wipes;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::operator::merges::request_merges;
use crate::operator::upgrade::maybe_request_finish_upgrade;
use crate::workload::{FIRST_BURST_CLIENT, FIRST_PROBE_CLIENT, Workload};
use crate::world::clock::{MS, SEC};
use crate::world::disk::Crash;
use crate::world::event::Event;
use crate::world::node::Node;
use crate::world::{World, index};
use floe_core::placement::Change;
use floe_core::worker::snapshots::snapshot_shard;
use floe_raft::{Index, Nanos, ReplicaId};
use floe_shard::{Descriptor, MultiRaft, ShardId, ShardMap, ShardStatus, Split, open_snapshot};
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

    /// Sends one call of the burst around a split or a freeze.
    pub(crate) fn send_burst_call(
        &mut self,
        world: &mut World,
        checkers: &ReplicaCheckers,
        workload: &mut Workload,
        node: usize,
        key: u32,
    ) {
        self.burst_calls += 1;
        let now = world.now();
        let client = FIRST_BURST_CLIENT.midpoint(FIRST_PROBE_CLIENT) + self.burst_calls;
        if world.random.percent(50) {
            let call = workload.clients.get(now, client, key);
            world.send_to_core(client, node, call);
        } else {
            let call = workload.clients.begin_in_burst(now, client);
            workload.send_call(world, checkers, client, node, call);
        }
    }

    /// Tracks and checks the splits in all logs, after a step of a node.
    pub(crate) fn observe_splits(
        &mut self,
        world: &mut World,
        checkers: &mut ReplicaCheckers,
        workload: &mut Workload,
        wipes: &mut Wipes,
        node: usize,
    ) -> Result<(), Violation> {
        observe_cancelled_splits(world, checkers);
        for (index, split, is_committed) in checkers.safety.open_splits() {
            let Some(at) = world.shards.iter().position(|known| known.shard == split.shard) else { continue };
            let Some([parent, child]) = split.halves(&world.shards[at]) else { continue };
            let keys = workload.clients.keys_of_shard(&child);
            if self.proposed.insert(child.shard) && world.faults_enabled && !keys.is_empty() {
                for _ in 0..BURST_CALLS {
                    let after = world.random.skewed(world.plan.disk.latency_ns);
                    world.queue.after(after, Event::BurstCall(node, keys.start));
                }
            }
            if is_committed {
                let replicas = world.descriptor(split.shard).replicas;
                let members = replicas.iter().map(|place| place.replica).collect();
                self.committed.entry(split.shard).or_default().push(CommittedSplit {
                    child: split.child,
                    index,
                    members,
                });
                self.maybe_finish_splits_out_of_order(world, workload, node, &parent, split.child);
                let shards = Arc::make_mut(&mut world.shards);
                shards[at] = parent;
                shards.push(Descriptor { replicas, ..child });
                self.on_split(world, checkers, wipes, index, split);
            }
        }
        self.unfinished.retain(|(index, split)| checkers.safety.committed(split.child, index + 1).is_none());
        self.check_snapshots(world, node)?;
        self.check_parent_snapshots(world, node)
    }

    /// Sometimes delays a child's first snapshot on one follower, and splits the parent again meanwhile. That node
    /// then has two unfinished splits, and finishes the second one first.
    fn maybe_finish_splits_out_of_order(
        &mut self,
        world: &mut World,
        workload: &mut Workload,
        leader: usize,
        parent: &Descriptor,
        child: ShardId,
    ) {
        let keys = workload.clients.keys_of_shard(parent);
        let members = world.descriptor(parent.shard).replicas;
        let slow_node = index(world.random.pick(&members).node);
        if world.faults_enabled
            && world.rare_events.splits < SPLITS_MAX
            && slow_node != leader
            && keys.len() > 1
            && world.random.percent(50)
        {
            let until = world.now() + world.random.between(SEC, 3 * SEC);
            self.slow_saves.insert((slow_node, child), until);
            let key = world.random.between((keys.start + 1).into(), (keys.end - 1).into());
            split_at(world, workload, &[key as u32]);
        }
    }

    fn on_split(
        &mut self,
        world: &mut World,
        checkers: &mut ReplicaCheckers,
        wipes: &mut Wipes,
        index: Index,
        split: Split,
    ) {
        world
            .trace
            .record(world.queue.now(), &[28, split.child.0], || format!("committed at {index}: {split:?}"));
        checkers.safety.on_split_committed(index, &split);
        wipes.on_split(&world.descriptor(split.child), &split);
        checkers.moves.on_split(&split);
        self.unfinished.push((index, split));
        world.rare_events.splits += 1;
        if world.faults_enabled && world.random.percent(50) {
            let after = world.random.skewed(2 * world.plan.disk.latency_ns);
            world.queue.after(after, Event::CrashDuringSplit);
        }
    }

    /// Checks that a node has no snapshot of a parent at or past an unfinished split.
    fn check_snapshots(&mut self, world: &World, node: usize) -> Result<(), Violation> {
        let Node { id, incarnation, ref disk, .. } = world.nodes[node];
        for (index, split) in &self.unfinished {
            let is_parents =
                |path: &String| path.strip_prefix("dump/").and_then(snapshot_shard) == Some(split.shard);
            let files = disk.listing().into_iter().map(|(path, _)| path);
            let serialized = disk.serialized_since_start.iter().map(|path| path.to_string());
            for path in files.chain(serialized).filter(is_parents) {
                if self.snapshots_seen.insert((node, incarnation, path.clone()))
                    && disk
                        .snapshot(&path)
                        .and_then(|snapshot| open_snapshot(&snapshot).ok())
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
    fn check_parent_snapshots(&mut self, world: &World, node: usize) -> Result<(), Violation> {
        let Node { id, incarnation, process: Some(process), .. } = &world.nodes[node] else { return Ok(()) };
        let workers = || process.cores.iter().map(|core| &core.worker);
        let multi_rafts = || workers().filter_map(|worker| worker.multi());
        let status_and_installs =
            |multi: &MultiRaft, shard| Some((multi.status(shard)?, multi.outbox().stats().installs));
        for parent in workers().flat_map(|worker| worker.turned()) {
            let Some(committed) = self.committed.get(parent) else { continue };
            let Some((ShardStatus { replica, flushed, .. }, installs)) =
                multi_rafts().find_map(|multi| status_and_installs(multi, *parent))
            else {
                continue;
            };
            let origin = (*incarnation, replica, installs);
            let before = self
                .parent_snapshots
                .insert((node, *parent), ParentSnapshot { index: flushed.index, origin });
            let Some(before) = before.filter(|before| before.origin == origin) else { continue };
            let is_passed = |split: &&CommittedSplit| {
                (before.index + 1..=flushed.index).contains(&split.index) && split.members.contains(&replica)
            };
            for CommittedSplit { child, index, .. } in committed.iter().filter(is_passed) {
                let status = multi_rafts().find_map(|multi| multi.status(*child));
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

    fn find_unfinished_split(&self, world: &mut World) -> Option<String> {
        let Some(registry) = world.registry.clone() else {
            return Some("there is no registry".into());
        };
        let mut policy = registry.policy.clone();
        policy.split_bytes = 0;
        policy.split_load = 0;
        if world.plan.merges {
            policy.merge_after_seconds = 0;
        }
        if policy != registry.policy {
            world.request_change(Change::Policy(policy));
            return Some("the policy can't be changed".into());
        }
        if let Some(split) =
            registry.splits().next().or(self.unfinished.first().map(|(_, split)| split.clone()))
        {
            return Some(format!(
                "{split:?} has not finished:\n{}\n{}",
                world.describe(split.shard),
                world.describe(split.child)
            ));
        }
        let mut maps = world
            .nodes
            .iter()
            .filter(|node| !node.is_retired)
            .filter_map(|node| Some((node.id, node.process.as_ref()?.cells.routing_table.map())));
        // Do not compare range epochs, because only callers learn the epoch that a cancellation has raised.
        let knows = |map: &ShardMap, shard: &Descriptor| {
            map.locate(&shard.range.start).is_some_and(|known| {
                (known.shard, &known.range) == (shard.shard, &shard.range) && known.epoch.range > 0
            })
        };
        let lacking = maps.find(|(_, map)| !world.shards.iter().all(|shard| knows(map, shard)));
        lacking.map(|(node, map)| format!("{node} lacks ranges: {map:?}"))
    }
}

impl Cluster {
    /// Turns automatic splits and merges off, and waits until the remaining ones have finished and every node knows
    /// of them.
    ///
    /// # Errors
    /// Returns a violation that describes what is still unfinished after a minute.
    pub fn require_splits_finished(&mut self) -> Result<(), Violation> {
        let end = self.now() + 60 * SEC;
        let mut settled_checks = 0;
        // The operator's last request may be in flight for a second, so require 1.5 s of calm.
        while self.world.plan.splits && settled_checks < 15 {
            if self.now() > end - 30 * SEC {
                restore_lost_majorities(&mut self.world, &mut self.checkers);
            }
            self.run_for(100 * MS)?;
            settled_checks = match self
                .splits
                .find_unfinished_split(&mut self.world)
                .or_else(|| self.merges.find_unfinished_merge(&self.world))
            {
                None => settled_checks + 1,
                Some(problem) if self.now() >= end => return Err(Violation::new("liveness", problem)),
                Some(_) => 0,
            };
        }
        self.workload.clients.remap(&self.world.shards);
        Ok(())
    }
}

/// Asks for some splits, and schedules the next batch. Clients learn of earlier splits only here, so their
/// routes lag.
pub(crate) fn request_splits(world: &mut World, workload: &mut Workload) {
    workload.clients.remap(&world.shards);
    if world.plan.merges {
        request_merges(world);
    }
    maybe_request_finish_upgrade(world);
    if world.faults_enabled && world.rare_events.splits < SPLITS_MAX {
        let keys = (0..*world.random.pick(&[1, 1, 3]))
            .map(|_| world.random.below(workload.clients.keys().into()) as u32);
        let keys = Vec::from_iter(keys);
        split_at(world, workload, &keys);
    }
    let after = world.random.between(100 * MS, 2 * SEC);
    world.queue.after(after, Event::RequestSplits);
}

/// Asks once for splits just before these keys, and ignores the outcome.
pub(crate) fn split_at(world: &mut World, workload: &mut Workload, keys: &[u32]) {
    let keys = keys.iter().map(|&key| workload.clients.boundary_at(key).to_vec()).collect();
    world.request_splits_at(keys);
}

pub(crate) fn split_again(world: &mut World, key: Vec<u8>) {
    if world.faults_enabled {
        world.request_splits_at(vec![key]);
    }
}

/// Tracks the splits that were cancelled in time. A cancellation raises the shard's range epoch.
fn observe_cancelled_splits(world: &mut World, checkers: &ReplicaCheckers) {
    if !world.plan.splits {
        return;
    }
    for at in 0..world.shards.len() {
        let next = world.shards[at].epoch.range + 1;
        if checkers.safety.has_range_epoch(world.shards[at].shard, next) {
            Arc::make_mut(&mut world.shards)[at].epoch.range = next;
            world.rare_events.cancelled_splits += 1;
        }
    }
}

/// Restarts the nodes that are down, which may then need a snapshot, and crashes some of the others.
pub(crate) fn crash_during_split(world: &mut World, checkers: &mut ReplicaCheckers) {
    if !world.faults_enabled {
        return;
    }
    for node in 0..world.nodes.len() {
        if world.nodes[node].process.is_none() {
            world.queue.after(0, Event::Restart(node, world.nodes[node].incarnation));
        } else if world.random.percent(40) {
            let crash = *world.random.pick(&[Crash::Process, Crash::Power]);
            let duration_ns = world.random.between(MS, SEC);
            world.crash_node(checkers, node, crash, duration_ns);
            world.nodes[node].cores_next = world.random.between(1, 3) as u16;
        }
    }
}
