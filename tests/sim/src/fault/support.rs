//! Faults that disturb one Raft group while its core stays healthy. The core's heartbeats (store liveness)
//! continue, but the group's own messages are late, or its replica gets no turn or has failed.

use super::Fault;
use crate::fault::isolate_all;
use crate::world::World;
use crate::world::event::Event;
use floe_raft::Nanos;
use floe_shard::{MultiRaft, ShardId};

/// Delays the frames that are not urgent on one of a node's outgoing links, on all of them, or on all incoming
/// ones.
pub(super) fn slow_random_links(world: &mut World, node: usize, duration_ns: Nanos) {
    let timeout = world.plan.election_timeout_ns();
    let delay_ns = world.random.between(timeout / 4, 3 * timeout);
    let mut links = world.links_from(node);
    match world.random.below(4) {
        0 => links = vec![*world.random.pick(&links)],
        1 => {}
        kind => {
            for link in links.iter_mut() {
                *link = (link.1, link.0);
            }
            if kind == 3 {
                // Mute the node too. Its followers then vote while their responses are still in flight, and a
                // new support epoch overtakes those responses.
                world.queue.after(timeout / 8, Event::Mute(node, delay_ns - timeout / 4));
            }
        }
    }
    world.slow_links(links, delay_ns, duration_ns.max(delay_ns));
}

/// Withholds turns from one replica, preferably a leader.
///
/// Half of the time, all nodes are also isolated until their support lapses. The waiting leader then steps down
/// without having a turn, and the support under its published lease resumes afterwards.
pub(super) fn starve_random_replica(world: &mut World, node: usize, mut duration_ns: Nanos) {
    let shard = pick_shard_led_by(world, node).unwrap_or_else(|| world.random.pick(&world.shards).shard);
    if world.random.percent(50) {
        let timeout = world.plan.election_timeout_ns();
        isolate_all(world, 3 * timeout / 2);
        duration_ns += 4 * timeout;
    }
    starve_replica(world, node, shard, duration_ns);
}

/// Withholds turns from a node's replica of a shard for a while.
pub(crate) fn starve_replica(world: &mut World, node: usize, shard: ShardId, duration_ns: Nanos) {
    world.for_each_multi_raft(node, |multi| multi.defer_turn(shard));
    world.queue.after(duration_ns, Event::EndFault(Fault::StarveReplica(node)));
}

pub(super) fn end_starvation(world: &mut World, node: usize) {
    world.for_each_multi_raft(node, MultiRaft::resume_turns);
}

pub(super) fn fail_random_leader_replica(world: &mut World, node: usize, duration_ns: Nanos) {
    if let Some(shard) = pick_shard_led_by(world, node) {
        fail_leader_replica(world, node, shard, duration_ns + world.plan.election_timeout_ns());
    }
}

/// Makes a node's leader of a shard fail. The node is restarted after `duration_ns`.
pub(crate) fn fail_leader_replica(world: &mut World, node: usize, shard: ShardId, duration_ns: Nanos) {
    world.for_each_multi_raft(node, |multi| multi.break_leader(shard));
    if let Some(process) = &mut world.nodes[node].process {
        process.has_failed_replica = true;
    }
    world.queue.after(duration_ns, Event::EndFault(Fault::FailedReplica(node)));
}

pub(super) fn has_failed_replica(world: &World, node: usize) -> bool {
    world.nodes[node].process.as_ref().is_some_and(|process| process.has_failed_replica)
}

fn pick_shard_led_by(world: &mut World, node: usize) -> Option<ShardId> {
    let led = Vec::from_iter(world.shard_ids().filter(|&shard| world.leader(shard) == Some(node)));
    (!led.is_empty()).then(|| *world.random.pick(&led))
}
