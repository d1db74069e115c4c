//! Stops and crashes the nodes' processes, and decides what happens when a core fails. `cluster/processes.rs` starts
//! them.
//!
//! A core may fail only if an injected fault explains it. After disk errors, the node is restarted. If it reports a
//! file that the simulator has corrupted, it is retired and its peers continue without it. Any other failure is a
//! violation.

use crate::checker::Violation;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::world::World;
use crate::world::clock::{MS, SEC, US};
use crate::world::disk::Crash;
use crate::world::event::Event;
use crate::world::node::Node;
use floe_core::op::Response;
use floe_core::seam::{Failure, Input};
use floe_raft::Nanos;
use floe_shard::{CoreAddr, Rejection};

impl World {
    /// Ends a node's process. Everything in memory is lost, and its clients get no responses.
    pub(crate) fn end_node(&mut self, checkers: &mut ReplicaCheckers, node: usize, crash: Crash) {
        let now = self.now();
        let Some(mut process) = self.nodes[node].process.take() else {
            if crash == Crash::Power {
                self.nodes[node].disk.crash(crash);
            }
            return;
        };
        let Node { id, incarnation, .. } = self.nodes[node];
        checkers.recovery.on_process_end(id, incarnation, |shard| process.has_destroyed(shard));
        self.trace.record(now, &[2, id.0, crash as u64], || format!("end {id} by {crash:?}"));
        if let Some(store) = &mut process.store {
            store.interrupt(&self.nodes[node].disk);
        }
        self.nodes[node].disk.crash(crash);
        if self.faults_enabled && self.random.percent(25) {
            self.nodes[node].disk.rot_last_frames();
        }
        self.nodes[node].paused_until = 0;
        checkers.safety.forget(id);
        self.rare_events.installs += process.installs();
        self.rare_events.compacted_bytes += process.compacted_bytes();
        for (client, _) in process.cores.into_iter().flat_map(|core| core.clients.into_values()) {
            let after = self.random.between(MS, 50 * MS);
            self.queue.after(after, Event::Response(client, None));
        }
        // A dead process has its sockets closed at once, but peers notice a power failure only after a timeout.
        let notice_ns = match crash {
            Crash::Process => 5 * MS,
            Crash::Power => self.random.between(50 * MS, 3 * SEC),
        };
        self.network.node_down(now, id, notice_ns);
        self.pump_network();
    }

    /// Asks a node's cores to shut down cleanly; it is killed if that takes too long.
    pub fn shut_down(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation;
        let Some(process) = &mut self.nodes[node].process else { return };
        process.is_ending = true;
        if let Some(store) = &process.store {
            store.begin_stop();
        }
        for core in 0..process.cores.len() as u16 {
            self.input(node, incarnation, core, Input::Shutdown);
        }
        self.queue.after(20 * SEC, Event::Kill(node, incarnation));
    }

    /// Rejects the requests that arrived after a core's last turn, as `mailbox::Mailbox::reject_posts` does.
    pub(crate) fn reject_late_requests(&mut self, node: usize) {
        let Some(process) = &mut self.nodes[node].process else { return };
        for core in &mut process.cores {
            for input in core.inbox.drain(..) {
                if let Input::Request { id, .. } = input
                    && let Some((client, _)) = core.clients.remove(&id)
                {
                    let reason = "the core has stopped".to_owned();
                    let rejection = Response::Rejected(Rejection::Unavailable { reason });
                    self.queue.after(5 * US, Event::Response(client, Some(rejection)));
                }
            }
        }
    }

    /// Kills a node soon, and starts it again some time later.
    fn restart_later(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation;
        let kill_after_ns = self.random.skewed(10 * MS);
        let restart_after_ns = self.random.between(20 * MS, 500 * MS);
        self.queue.after(kill_after_ns, Event::Kill(node, incarnation));
        self.queue.after(20 * 32 * MS + restart_after_ns, Event::Restart(node, incarnation));
    }

    /// Handles the failure of a core. The node is restarted as a supervisor would do it, unless its data is
    /// corrupt.
    pub(crate) fn on_failure(&mut self, node: usize, me: CoreAddr, failure: &Failure, saw_errors: bool) {
        let text = failure.to_string();
        let is_explained = self.nodes[node].disk.explains(&text);
        match failure {
            Failure::Corrupt(_) | Failure::Boot(_) if is_explained => self.retire_node(node, text),
            Failure::Disk(_) | Failure::Boot(_) if saw_errors => self.restart_later(node),
            _ => {
                let corrupted: Vec<_> = self.nodes[node].disk.corrupted_files().cloned().collect();
                let detail = format!("{me} failed: {text}; corrupted: {corrupted:?}");
                self.record_violation(Violation::new("start", detail));
            }
        }
    }

    /// Takes a node down permanently, for example because it has reported corrupt or outdated data.
    pub(crate) fn retire_node(&mut self, node: usize, why: String) {
        if std::mem::replace(&mut self.nodes[node].is_retired, true) {
            return; // Another core has already reported it.
        }
        let now = self.now();
        let incarnation = self.nodes[node].incarnation;
        self.trace.record(now, &[23, node as u64], || format!("node {} is gone: {why}", node + 1));
        self.rare_events.retired_nodes += 1;
        let kill_after_ns = self.random.skewed(10 * MS);
        self.queue.after(kill_after_ns, Event::Kill(node, incarnation));
    }

    /// Ends a node's process and starts it again after `downtime_ns`.
    pub(crate) fn crash_node(
        &mut self,
        checkers: &mut ReplicaCheckers,
        node: usize,
        crash: Crash,
        downtime_ns: Nanos,
    ) {
        self.end_node(checkers, node, crash);
        let incarnation = self.nodes[node].incarnation;
        self.queue.after(downtime_ns, Event::Restart(node, incarnation));
    }

    /// Cuts the power of all nodes at once. Each one restarts after about `downtime_ns`.
    pub(crate) fn power_cut_all(&mut self, checkers: &mut ReplicaCheckers, downtime_ns: Nanos) {
        for node in 0..self.nodes.len() {
            let downtime_ns = downtime_ns + self.random.below(100 * MS);
            self.crash_node(checkers, node, Crash::Power, downtime_ns);
        }
    }

    /// Shuts a node down cleanly, and restarts it some time later.
    pub fn restart_cleanly(&mut self, node: usize, downtime_ns: Nanos) {
        self.shut_down(node);
        let incarnation = self.nodes[node].incarnation;
        // A restart is ignored while the old process is still running, so schedule several attempts.
        for seconds in 1..=30 {
            self.queue.after(downtime_ns + seconds * SEC, Event::Restart(node, incarnation));
        }
    }

    /// Crashes a node, and restarts it with a different number of cores.
    pub(crate) fn restart_with_other_cores(
        &mut self,
        checkers: &mut ReplicaCheckers,
        node: usize,
        downtime_ns: Nanos,
    ) {
        let cores = &mut self.nodes[node].cores_next;
        *cores = 1 + (*cores + self.random.below(2) as u16) % 3;
        let crash = *self.random.pick(&[Crash::Process, Crash::Power]);
        self.crash_node(checkers, node, crash, downtime_ns);
    }
}
