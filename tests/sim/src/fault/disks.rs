//! Faults that make a disk temporarily slow, stuck, failing or full.

use super::{DURATION_NS_MAX, Fault};
use crate::cluster::{Cluster, Event};
use crate::plan::FaultKind;
use crate::world::clock::MS;
use crate::world::disk::CallKind;
use floe_os::space::Fill;
use floe_raft::Nanos;

impl Cluster {
    pub(super) fn inject_disk_fault(&mut self, kind: FaultKind, node: usize, duration_ns: Nanos) {
        let disk = &mut self.nodes[node].disk;
        match kind {
            FaultKind::SlowDisk => {
                let slowness = *self.random.pick(&[10, 100, 3_000]);
                return self.slow_disk(node, slowness, duration_ns);
            }
            FaultKind::StuckDisk => {
                // Sometimes stall for long enough that other nodes take over.
                let duration_ns = (duration_ns * *self.random.pick(&[1, 4])).min(DURATION_NS_MAX);
                let nodes = if self.random.percent(25) { 0..self.nodes.len() } else { node..node + 1 };
                for node in nodes {
                    self.stall_disk(node, duration_ns);
                }
                return;
            }
            FaultKind::WriteErrors => {
                disk.profile.write_error_ppm = *self.random.pick(&[3_000, 100_000]);
            }
            FaultKind::FailedDiskCall => {
                let call = *self.random.pick(&CallKind::ALL);
                let nth = self.random.skewed(8) + 1;
                return self.fail_disk_call(node, call, nth);
            }
            _ => {
                // The disk is full, and its cores either are told so or find out from errors. Or it is only low on
                // space.
                let (fill, is_full) =
                    *self.random.pick(&[(Fill::Sufficient, true), (Fill::Short, false), (Fill::Full, true)]);
                disk.profile.full = is_full;
                disk.profile.overwrites_wait = is_full && self.random.percent(25);
                self.nodes[node].disk_space.set(fill, 0);
            }
        }
        self.queue.after(duration_ns, Event::EndFault(Fault::Disk(node)));
    }

    /// Makes the n-th call of this kind to a node's disk fail, counted from now.
    pub fn fail_disk_call(&mut self, node: usize, call: CallKind, nth: u64) {
        self.nodes[node].disk.fails_at = Some((call, nth));
    }

    /// Blocks all calls to a node's disk for a while.
    pub fn stall_disk(&mut self, node: usize, duration_ns: Nanos) {
        self.nodes[node].disk.profile.stuck = true;
        self.queue.after(duration_ns, Event::EndFault(Fault::Disk(node)));
    }

    /// Multiplies the latency of new calls to a node's disk by `slowness` for a while.
    pub fn slow_disk(&mut self, node: usize, slowness: u64, duration_ns: Nanos) {
        self.nodes[node].disk.profile.slowness = slowness;
        self.queue.after(duration_ns, Event::EndFault(Fault::Disk(node)));
    }

    /// Reports a node's disk as low on space for a while, so that the rest is reserved for deletes, flushes and
    /// compaction.
    pub fn report_low_disk_space(&mut self, node: usize, duration_ns: Nanos) {
        self.nodes[node].disk_space.set(Fill::Short, 0);
        self.queue.after(duration_ns, Event::EndFault(Fault::Disk(node)));
    }

    /// Makes the creation of files on a node's disk fail for a while.
    pub fn fill_disk(&mut self, node: usize, duration_ns: Nanos) {
        self.nodes[node].disk.profile.full = true;
        self.queue.after(duration_ns, Event::EndFault(Fault::Disk(node)));
    }

    /// Completes the calls that a stuck disk has held back.
    pub(super) fn complete_held_disk_calls(&mut self, node: usize) {
        for ticket in self.nodes[node].disk.take_held() {
            let after = self.random.between(0, MS);
            self.queue.after(after, Event::Disk(node, ticket));
        }
    }
}
