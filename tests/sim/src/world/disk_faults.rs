//! Makes a disk slow, stuck, failing or full. The faults and trials decide which one, and when.

use crate::fault::Fault;
use crate::world::World;
use crate::world::clock::MS;
use crate::world::disk::CallKind;
use crate::world::event::Event;
use floe_os::space::Fill;
use floe_raft::Nanos;

impl World {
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

    /// Makes the next save of one file on a node's disk fail for lack of space.
    pub fn fail_next_save(&mut self, node: usize, file: &'static str) {
        self.nodes[node].disk.no_room_for = Some(file);
    }

    /// Completes the calls that a stuck disk has held back.
    pub(crate) fn complete_held_disk_calls(&mut self, node: usize) {
        for ticket in self.nodes[node].disk.take_held() {
            let after = self.random.between(0, MS);
            self.queue.after(after, Event::Disk(node, ticket));
        }
    }
}
