//! Faults that are triggered by an event: a replica has just won an election, or has just installed a snapshot.
//! `step_checks.rs` detects these events after each step.

use super::FAULTS_MAX;
use crate::clock::MS;
use crate::cluster::{Cluster, Event};
use crate::disk::Crash;
use crate::plan::FaultKind;

impl Cluster {
    pub(crate) fn maybe_strike_new_leader(&mut self, node: usize) {
        let drawn = self.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::NewLeader);
        if !self.faults_on || !drawn || self.plot.is_some() || self.faults_total >= FAULTS_MAX {
            return;
        }
        match self.random.below(4) {
            // Strike at once, so that not even the leader's first entry is sent.
            0 if self.lets_strike() => {
                self.count_fault(FaultKind::NewLeader, node);
                // A leader that can still receive would replace its unreplicated entry with those of its successor.
                let hears = self.random.percent(50) && !self.plan.alternates;
                let lasts = self.random.skewed(2 * self.plan.fault_for_ns);
                self.free_others();
                self.isolate(node, hears, false, lasts + MS);
            }
            1 => {
                // Strike within a few round trips, when the leader has committed something but probably not
                // everything.
                let after = self.random.skewed((15 * self.plan.network.latency_ns).max(5 * MS));
                self.queue.after(after, Event::NewLeader(node));
            }
            // Strike as soon as the leader's commit index advances (`maybe_strike_first_commit`).
            2 if self.plan.alternates => self.spared = self.new_leadership(node),
            _ => {}
        }
    }

    pub(crate) fn strike_new_leader(&mut self, node: usize) {
        if !self.faults_on || !self.lets_strike() {
            return;
        }
        let lasts = self.random.skewed(2 * self.plan.fault_for_ns) + MS;
        self.count_fault(FaultKind::NewLeader, node);
        self.free_others();
        let now = self.now();
        self.trace.note(now, &[22, node as u64], || format!("fault NewLeader, node {}", node + 1));
        match self.random.below(4) {
            0 => self.crash_node(node, Crash::Process, lasts),
            1 => self.crash_node(node, Crash::Power, lasts),
            2 => self.isolate(node, true, false, lasts),
            _ => self.isolate(node, false, false, lasts),
        }
    }

    /// If the plan alternates leaders, ends all partitions, so that the previously isolated leader can take over.
    fn free_others(&mut self) {
        if self.plan.alternates {
            let now = self.now();
            self.network.open_all(now);
            self.pump_network();
        }
    }

    pub(crate) fn maybe_strike_new_state(&mut self, node: usize) {
        let drawn = self.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::NewState);
        if self.faults_on && drawn && self.random.percent(80) {
            let after = self.random.skewed(MS);
            self.queue.after(after, Event::NewState(node));
        }
    }

    pub(crate) fn strike_new_state(&mut self, node: usize) {
        if !self.faults_on || !self.lets_strike() {
            return;
        }
        let lasts = self.random.skewed(2 * self.plan.fault_for_ns) + MS;
        self.count_fault(FaultKind::NewState, node);
        let crash = *self.random.pick(&[Crash::Process, Crash::Power, Crash::Power]);
        self.crash_node(node, crash, lasts);
    }
}
