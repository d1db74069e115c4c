//! Faults that are triggered by an event: a replica has just won an election, or has just installed a snapshot.
//! `step_checks.rs` detects these events after each step.

use super::FAULTS_MAX;
use crate::fault::{FaultInjector, admit_next_fault};
use crate::inspection::step_checks::ReplicaCheckers;
use crate::plan::FaultKind;
use crate::record::coverage::Role;
use crate::world::clock::MS;
use crate::world::disk::Crash;
use crate::world::event::Event;
use crate::world::node::Node;
use crate::world::{World, index};
use floe_raft::{Index, Raft};
use floe_shard::{MultiRaft, ShardId};

impl FaultInjector {
    /// Schedules the fault that is waiting for a candidate, if this node has one.
    pub(crate) fn maybe_inject_at_candidate(&self, world: &mut World, node: usize) {
        if self.fault_awaiting_candidate.is_some() && world.roles(node).contains(&Role::Candidate) {
            world.queue.after(0, Event::InjectAtCandidate(node));
        }
    }

    pub(crate) fn maybe_fail_new_leader(&mut self, world: &mut World, node: usize) {
        let is_in_plan = world.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::FailNewLeader);
        if !world.faults_enabled
            || !is_in_plan
            || self.multi_stage_fault.is_some()
            || world.faults_total >= FAULTS_MAX
        {
            return;
        }
        match world.random.below(4) {
            // Strike at once, so that not even the leader's first entry is sent.
            0 if admit_next_fault(world) => {
                world.count_fault(FaultKind::FailNewLeader, node);
                // A leader that can still receive would replace its unreplicated entry with those of its successor.
                let can_receive = world.random.percent(50) && !world.plan.alternates_leaders;
                let duration_ns = world.random.skewed(2 * world.plan.fault_for_ns);
                maybe_end_partitions(world);
                world.restrict_traffic(node, can_receive, false, duration_ns + MS);
            }
            1 => {
                // Strike within a few round trips, when the leader has committed something but probably not
                // everything.
                let after = world.random.skewed((15 * world.plan.network.latency_ns).max(5 * MS));
                world.queue.after(after, Event::FailNewLeader(node));
            }
            // Strike as soon as the leader's commit index advances (`maybe_fail_leader_after_first_commit`).
            2 if world.plan.alternates_leaders => self.watched_new_leader = find_new_leader(world, node),
            _ => {}
        }
    }

    /// Strikes a spared new leader once its commit index advances. The first entries that it commits may be from an
    /// older term, while its own entries are not replicated anywhere yet.
    pub(crate) fn maybe_fail_leader_after_first_commit(&mut self, world: &mut World, node: usize) {
        let Some((_, shard, before)) = self.watched_new_leader.filter(|(host, ..)| *host == node) else {
            return;
        };
        let commits = |(host, multi): (&Node, &MultiRaft)| {
            index(host.id) == node && multi.replicas().raft(shard).is_some_and(|raft| raft.commit() > before)
        };
        if world.multi_rafts().any(commits) {
            self.watched_new_leader = None;
            world.queue.after(0, Event::FailNewLeader(node));
        }
    }
}

pub(crate) fn fail_new_leader(world: &mut World, checkers: &mut ReplicaCheckers, node: usize) {
    if !world.faults_enabled || !admit_next_fault(world) {
        return;
    }
    let duration_ns = world.random.skewed(2 * world.plan.fault_for_ns) + MS;
    world.count_fault(FaultKind::FailNewLeader, node);
    maybe_end_partitions(world);
    let now = world.now();
    world.trace.record(now, &[22, node as u64], || format!("fault FailNewLeader, node {}", node + 1));
    match world.random.below(4) {
        0 => world.crash_node(checkers, node, Crash::Process, duration_ns),
        1 => world.crash_node(checkers, node, Crash::Power, duration_ns),
        2 => world.mute(node, duration_ns),
        _ => world.isolate(node, duration_ns),
    }
}

/// If the plan alternates leaders, ends all partitions, so that the previously isolated leader can take over.
fn maybe_end_partitions(world: &mut World) {
    if world.plan.alternates_leaders {
        let now = world.now();
        world.network.open_all(now);
        world.pump_network();
    }
}

pub(crate) fn maybe_crash_after_snapshot_install(world: &mut World, node: usize) {
    let is_in_plan = world.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::CrashAfterSnapshotInstall);
    if world.faults_enabled && is_in_plan && world.random.percent(80) {
        let after = world.random.skewed(MS);
        world.queue.after(after, Event::CrashAfterSnapshotInstall(node));
    }
}

pub(crate) fn crash_after_snapshot_install(world: &mut World, checkers: &mut ReplicaCheckers, node: usize) {
    if !world.faults_enabled || !admit_next_fault(world) {
        return;
    }
    let duration_ns = world.random.skewed(2 * world.plan.fault_for_ns) + MS;
    world.count_fault(FaultKind::CrashAfterSnapshotInstall, node);
    let crash = *world.random.pick(&[Crash::Process, Crash::Power, Crash::Power]);
    world.crash_node(checkers, node, crash, duration_ns);
}

/// Finds a leader on this node that has not yet committed an entry of its own term. Returns the node, the shard
/// and its commit index.
fn find_new_leader(world: &World, node: usize) -> Option<(usize, ShardId, Index)> {
    let here = world.multi_rafts().filter(|(host, _)| index(host.id) == node);
    let rafts = here.flat_map(|(_, multi)| {
        multi.replicas().shards().filter_map(|shard| Some((shard, multi.replicas().raft(shard)?)))
    });
    let is_new = |raft: &Raft| raft.is_leader() && raft.term_at(raft.commit()) != Some(raft.term());
    rafts.filter(|(_, raft)| is_new(raft)).map(|(shard, raft)| (node, shard, raft.commit())).next()
}
