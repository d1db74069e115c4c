//! Faults that are triggered by an event: a replica has just won an election, or has just installed a snapshot.
//! `step_checks.rs` detects these events after each step.

use super::FAULTS_MAX;
use crate::cluster::{Cluster, Event};
use crate::plan::FaultKind;
use crate::world::clock::MS;
use crate::world::disk::Crash;

impl Cluster {
    pub(crate) fn maybe_fail_new_leader(&mut self, node: usize) {
        let is_in_plan = self.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::FailNewLeader);
        if !self.faults_enabled
            || !is_in_plan
            || self.multi_stage_fault.is_some()
            || self.faults_total >= FAULTS_MAX
        {
            return;
        }
        match self.random.below(4) {
            // Strike at once, so that not even the leader's first entry is sent.
            0 if self.admit_next_fault() => {
                self.count_fault(FaultKind::FailNewLeader, node);
                // A leader that can still receive would replace its unreplicated entry with those of its successor.
                let can_receive = self.random.percent(50) && !self.plan.alternates_leaders;
                let duration_ns = self.random.skewed(2 * self.plan.fault_for_ns);
                self.maybe_end_partitions();
                self.restrict_traffic(node, can_receive, false, duration_ns + MS);
            }
            1 => {
                // Strike within a few round trips, when the leader has committed something but probably not
                // everything.
                let after = self.random.skewed((15 * self.plan.network.latency_ns).max(5 * MS));
                self.queue.after(after, Event::FailNewLeader(node));
            }
            // Strike as soon as the leader's commit index advances (`maybe_fail_leader_after_first_commit`).
            2 if self.plan.alternates_leaders => self.watched_new_leader = self.find_new_leader(node),
            _ => {}
        }
    }

    pub(crate) fn fail_new_leader(&mut self, node: usize) {
        if !self.faults_enabled || !self.admit_next_fault() {
            return;
        }
        let duration_ns = self.random.skewed(2 * self.plan.fault_for_ns) + MS;
        self.count_fault(FaultKind::FailNewLeader, node);
        self.maybe_end_partitions();
        let now = self.now();
        self.trace.note(now, &[22, node as u64], || format!("fault FailNewLeader, node {}", node + 1));
        match self.random.below(4) {
            0 => self.crash_node(node, Crash::Process, duration_ns),
            1 => self.crash_node(node, Crash::Power, duration_ns),
            2 => self.mute(node, duration_ns),
            _ => self.isolate(node, duration_ns),
        }
    }

    /// If the plan alternates leaders, ends all partitions, so that the previously isolated leader can take over.
    fn maybe_end_partitions(&mut self) {
        if self.plan.alternates_leaders {
            let now = self.now();
            self.network.open_all(now);
            self.pump_network();
        }
    }

    pub(crate) fn maybe_crash_after_snapshot_install(&mut self, node: usize) {
        let is_in_plan =
            self.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::CrashAfterSnapshotInstall);
        if self.faults_enabled && is_in_plan && self.random.percent(80) {
            let after = self.random.skewed(MS);
            self.queue.after(after, Event::CrashAfterSnapshotInstall(node));
        }
    }

    pub(crate) fn crash_after_snapshot_install(&mut self, node: usize) {
        if !self.faults_enabled || !self.admit_next_fault() {
            return;
        }
        let duration_ns = self.random.skewed(2 * self.plan.fault_for_ns) + MS;
        self.count_fault(FaultKind::CrashAfterSnapshotInstall, node);
        let crash = *self.random.pick(&[Crash::Process, Crash::Power, Crash::Power]);
        self.crash_node(node, crash, duration_ns);
    }
}
