//! Faults that make a disk temporarily slow, stuck, failing or full.

use super::{DURATION_NS_MAX, Fault};
use crate::plan::FaultKind;
use crate::world::World;
use crate::world::disk::CallKind;
use crate::world::event::Event;
use floe_os::space::Fill;
use floe_raft::Nanos;

pub(super) fn inject_disk_fault(world: &mut World, kind: FaultKind, node: usize, duration_ns: Nanos) {
    let disk = &mut world.nodes[node].disk;
    match kind {
        FaultKind::SlowDisk => {
            let slowness = *world.random.pick(&[10, 100, 3_000]);
            return world.slow_disk(node, slowness, duration_ns);
        }
        FaultKind::StuckDisk => {
            // Sometimes stall for long enough that other nodes take over.
            let duration_ns = (duration_ns * *world.random.pick(&[1, 4])).min(DURATION_NS_MAX);
            let nodes = if world.random.percent(25) { 0..world.nodes.len() } else { node..node + 1 };
            for node in nodes {
                world.stall_disk(node, duration_ns);
            }
            return;
        }
        FaultKind::WriteErrors => {
            disk.profile.write_error_ppm = *world.random.pick(&[3_000, 100_000]);
        }
        FaultKind::FailedDiskCall => {
            let call = *world.random.pick(&CallKind::ALL);
            let nth = world.random.skewed(8) + 1;
            return world.fail_disk_call(node, call, nth);
        }
        _ => {
            // The disk is full, and its cores either are told so or find out from errors. Or it is only low on
            // space.
            let (fill, is_full) =
                *world.random.pick(&[(Fill::Sufficient, true), (Fill::Short, false), (Fill::Full, true)]);
            disk.profile.full = is_full;
            disk.profile.overwrites_wait = is_full && world.random.percent(25);
            world.nodes[node].disk_space.set(fill, 0);
        }
    }
    world.queue.after(duration_ns, Event::EndFault(Fault::Disk(node)));
}
