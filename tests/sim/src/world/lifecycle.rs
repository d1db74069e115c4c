//! Starts, stops and crashes the nodes' processes, and handles the events that their cores report.
//!
//! A core may fail only if an injected fault explains it. After disk errors, the node is restarted. If it reports a
//! file that the simulator has corrupted, it is retired and its peers continue without it. Any other failure is a
//! violation.

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::inspection::offline::inspect_offline;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::world::World;
use crate::world::clock::{MS, SEC, US};
use crate::world::disk::Crash;
use crate::world::event::Event;
use crate::world::node::{Node, Process};
use floe_core::op::Reply;
use floe_core::seam::{Event as CoreEvent, Failure, Input};
use floe_raft::Nanos;
use floe_shard::{CoreAddr, Refusal};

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
        self.trace.note(now, &[2, id.0, crash as u64], || format!("end {id} by {crash:?}"));
        if let Some(store) = &mut process.store {
            store.interrupt(&self.nodes[node].disk);
        }
        self.nodes[node].disk.crash(crash);
        self.nodes[node].paused_until = 0;
        checkers.safety.forget(id);
        self.rare_events.installs += process.installs();
        self.rare_events.compacted_bytes += process.compacted_bytes();
        for (client, _) in process.cores.into_iter().flat_map(|core| core.clients.into_values()) {
            let after = self.random.between(MS, 50 * MS);
            self.queue.after(after, Event::Answer(client, None));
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

    /// Rejects the requests that arrived after a core's last turn, as `mailbox::Mailbox::refuse_posts` does.
    fn reject_late_requests(&mut self, node: usize) {
        let Some(process) = &mut self.nodes[node].process else { return };
        for core in &mut process.cores {
            for input in core.inbox.drain(..) {
                if let Input::Request { id, .. } = input
                    && let Some((client, _)) = core.clients.remove(&id)
                {
                    let reason = "the core has stopped".to_owned();
                    let refusal = Reply::Refused(Refusal::Unavailable { reason });
                    self.queue.after(5 * US, Event::Answer(client, Some(refusal)));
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
    fn on_failure(&mut self, node: usize, me: CoreAddr, failure: &Failure, saw_errors: bool) {
        let text = failure.to_string();
        let is_explained = self.nodes[node].disk.explains(&text);
        match failure {
            Failure::Corrupt(_) | Failure::Boot(_) if is_explained => self.retire_node(node, text),
            Failure::Disk(_) | Failure::Boot(_) if saw_errors => self.restart_later(node),
            _ => {
                let damaged: Vec<_> = self.nodes[node].disk.corrupted_files().cloned().collect();
                let detail = format!("{me} failed: {text}; damaged: {damaged:?}");
                self.record_violation(Violation::new("start", detail));
            }
        }
    }

    /// Takes a node down permanently, for example because it has reported corrupt or outdated data.
    pub(crate) fn retire_node(&mut self, node: usize, why: String) {
        if std::mem::replace(&mut self.nodes[node].is_condemned, true) {
            return; // Another core has already reported it.
        }
        let now = self.now();
        let incarnation = self.nodes[node].incarnation;
        self.trace.note(now, &[23, node as u64], || format!("node {} is gone: {why}", node + 1));
        self.rare_events.condemned += 1;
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

impl Cluster {
    /// Starts a node's process from the contents of its disk, unless the node is retired.
    pub fn start_node(&mut self, node: usize) {
        if self.world.nodes[node].is_condemned {
            return;
        }
        let now = self.now();
        inspect_offline(&mut self.world, node);
        let errors_before = self.world.nodes[node].disk.errors;
        let has_faults = self.world.faults_enabled && self.world.nodes[node].incarnation > 0;
        let process = match Process::start(
            &mut self.world.nodes[node],
            now,
            &self.world.plan,
            &self.world.initial_shards,
            &self.world.stores,
            has_faults,
        ) {
            Ok(process) => process,
            Err(error) => {
                return self.world.on_start_failed(
                    node,
                    &error,
                    self.world.nodes[node].disk.errors > errors_before,
                );
            }
        };
        let Node { id, incarnation, .. } = self.world.nodes[node];
        let cores = process.cores.len() as u16;
        self.world.trace.note(now, &[1, id.0, incarnation, u64::from(cores)], || {
            format!("start {id}, {cores} cores, incarnation {incarnation}")
        });
        if process.store.is_some() {
            self.world.queue.after(0, Event::Background(node, incarnation));
        }
        self.world.nodes[node].process = Some(process);
        self.world.nodes[node].save_peers();
        self.world.rare_events.starts += 1;
        self.world.network.node_up(now, id, cores);
        self.world.queue.after(20 * MS, Event::DiscoverPeers(node, incarnation, 0));
        self.world.pump_network();
        for core in 0..cores {
            self.execute_effects(node, core);
            self.world.wake(node, core);
        }
    }

    pub(crate) fn on_event(&mut self, node: usize, core: u16, event: CoreEvent) {
        let now = self.world.queue.now();
        let me = CoreAddr { node: self.world.nodes[node].id, core };
        self.world.trace.record_on_core(now, me, &[7], || format!("-> event {event:?}"));
        let Node { ref mut process, incarnation, ref mut boot_epoch, ref disk, .. } = self.world.nodes[node];
        let Some(process) = process else { return };
        match event {
            CoreEvent::Started(report) => {
                process.started += 1;
                self.world.rare_events.torn_tails += u64::from(report.torn_bytes > 0);
                self.world.rare_events.rehomed += report.rehomed as u64;
                // All cores of a process must report the same boot epoch, and it must be higher than all earlier
                // ones.
                let known = boot_epoch.entry(incarnation).or_insert(report.boot_epoch);
                let known = *known;
                let highest = boot_epoch.range(..incarnation).map(|(_, epoch)| *epoch).max();
                if known != report.boot_epoch || highest.is_some_and(|highest| highest >= known) {
                    let detail =
                        format!("{me}: boot epoch {} after {highest:?}, {known} here", report.boot_epoch);
                    self.world.record_violation(Violation::new("boot epoch", detail));
                }
                if self.world.nodes[node].is_started() {
                    self.world.nodes[node].disk.machine_files.remove_strays();
                    self.world.finish_start(node);
                    self.checkers.check_started(&mut self.world, &self.merges, node);
                    self.start_coordinator(node, &report);
                }
            }
            CoreEvent::Stopped => {
                process.stopped += 1;
                if process.stopped == process.cores.len() {
                    self.world.reject_late_requests(node);
                    self.world.end_node(&mut self.checkers, node, Crash::Process);
                }
            }
            CoreEvent::Failed(failure) => {
                process.is_ending = true;
                let saw_errors = disk.errors > process.disk_errors_before;
                self.world.rare_events.failed_cores += 1;
                self.world.on_failure(node, me, &failure, saw_errors);
            }
            CoreEvent::Leader { .. } => {}
        }
    }
}
