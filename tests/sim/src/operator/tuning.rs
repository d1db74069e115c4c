//! Changes the settings of running nodes, separately for each node and alongside all other faults. Healing restores
//! the plan's settings. The changes use their own random generator, and do not count as faults.

#[cfg(test)]
mod tests;

use crate::world::World;
use crate::world::clock::{MS, SEC};
use crate::world::event::Event;
use floe_checker::random::Random;
use floe_core::tuning::CoreTuning;

pub(crate) fn start_tuning(world: &mut World) {
    if world.plan.changes_settings_live {
        world.queue.after(0, Event::Tune(world.plan.seed ^ 0x70E5));
    }
}

/// Tunes some nodes, and draws when that happens next.
pub(crate) fn tune_at_random(world: &mut World, seed: u64) {
    if !world.faults_enabled {
        return;
    }
    let mut random = Random::new(seed);
    for node in 0..world.nodes.len() {
        if random.percent(50) {
            world.tune(node, |tuning| draw(&mut random, tuning));
        }
    }
    // Often the previous change is not durable yet, or the promises made under it are still binding.
    let within = *random.pick(&[2 * MS, world.plan.election_timeout_ns(), SEC]);
    world.queue.after(random.below(within), Event::Tune(random.next_u64()));
}

pub(crate) fn end_tuning(world: &mut World) {
    if world.plan.changes_settings_live {
        for node in 0..world.nodes.len() {
            world.tune(node, |_| {});
        }
    }
}

fn draw(random: &mut Random, tuning: &mut CoreTuning) {
    let CoreTuning {
        shard,
        limits,
        sessions: _,
        wal,
        seal_after_ns,
        frame_gap_ns,
        turn_requests_max: _,
        write_wait_ns_max: _,
        watch: _,
        memory: _,
    } = tuning;
    let raft = &mut shard.raft;
    let thirds = *random.pick(&[1, 3, 3, 6]);
    raft.election_timeout_min_ns = raft.election_timeout_min_ns * thirds / 3;
    raft.election_timeout_max_ns = raft.election_timeout_max_ns * thirds / 3;
    raft.heartbeat_interval_ns = (*random.pick(&[15 * MS, 30 * MS])).min(raft.election_timeout_min_ns / 3);
    raft.leases = random.percent(85);
    raft.lease_slack_ns = *random.pick(&[0, MS, raft.election_timeout_min_ns / 2]);
    for bytes in [
        &mut raft.append_bytes_max,
        &mut raft.inflight_bytes_max,
        &mut raft.uncommitted_bytes_max,
        &mut raft.apply_bytes_max,
        &mut shard.turn_bytes_max,
        &mut shard.turn_apply_bytes_max,
    ] {
        *bytes = *random.pick(&[1 << 10, *bytes, *bytes]);
    }
    for count in [
        &mut raft.inflight_messages_max,
        &mut raft.peer_reads_max,
        &mut shard.campaigns_per_turn_max,
        &mut shard.snapshots_in_flight,
        &mut limits.turn_replicas_max,
    ] {
        *count = *random.pick(&[1, 4, 64]);
    }
    limits.append_entries_max = *random.pick(&[1, 3, 1 << 16]);
    shard.quiet_after_ns = *random.pick(&[0, shard.quiet_after_ns, u64::MAX]);
    shard.flush_log_bytes /= *random.pick(&[1, 2]);
    shard.log_bytes_max *= *random.pick(&[1, 4]);
    shard.core_log_bytes_max *= *random.pick(&[1, 4]);
    wal.frames_in_flight = *random.pick(&[1, 2, 8, 64]);
    wal.frame_bytes_max = *random.pick(&[16 << 10, wal.frame_bytes_max]);
    wal.bytes_max *= *random.pick(&[1, 4]);
    *seal_after_ns = *random.pick(&[MS, 10 * MS, 100 * MS]);
    *frame_gap_ns = *random.pick(&[0, MS, 10 * MS]);
    wal.segment_bytes_max = *random.pick(&[wal.segment_bytes_min, wal.segment_bytes_max]);
    wal.segment_bytes_min = *random.pick(&[64 << 10, wal.segment_bytes_max]);
    wal.spares = *random.pick(&[1, 2, 3]);
}
