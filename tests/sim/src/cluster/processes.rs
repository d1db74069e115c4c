//! Starts the nodes' processes, and handles the events that their cores report. Both execute a core's effects or start
//! a coordinator, so they need the whole cluster. `world/lifecycle.rs` ends processes.

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::inspection::offline::inspect_offline;
use crate::world::clock::MS;
use crate::world::disk::Crash;
use crate::world::event::Event;
use crate::world::node::{Node, Process};
use floe_core::seam::Event as CoreEvent;
use floe_shard::CoreAddr;

impl Cluster {
    /// Starts a node's process from the contents of its disk, unless the node is retired.
    pub fn start_node(&mut self, node: usize) {
        if self.world.nodes[node].is_retired {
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
            &self.world.sequential_shards,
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
        self.world.trace.record(now, &[1, id.0, incarnation, u64::from(cores)], || {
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

    pub(super) fn on_event(&mut self, node: usize, core: u16, event: CoreEvent) {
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
