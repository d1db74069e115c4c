//! The fault that replaces a node's directory with an older copy, as restoring it from a file-system backup would.
//! The node's peers must reject it in the handshake (`hellos.rs`).
//!
//! The fault is arranged so that accepting the copy would lose data. While the copy ages, one peer is isolated, so
//! writes are acknowledged by a quorum that includes this node but not that peer. When the copy is put back, that
//! peer returns and a leader is isolated instead.
//!
//! The copy is put back only if every peer has been connected to the node since it was taken. Otherwise the peers
//! could not detect it.

use crate::inspection::step_checks::ReplicaCheckers;
use crate::operator::elastic::{Elastic, may_lose_a_node};
use crate::plan::MetaShardMode;
use crate::world::World;
use crate::world::clock::MS;
use crate::world::disk::Crash;
use crate::world::event::Event;
use crate::world::node::Node;
use floe_raft::Nanos;

/// The next step for a node that has a copy of its directory.
#[derive(Clone, Copy, Debug)]
pub enum OlderCopyStep {
    /// A peer is isolated while the copy ages.
    Age,
    /// The copy replaces the directory.
    Restore,
}

/// Copies a node's directory while the node is down for a moment, and puts the copy back some time later.
pub(crate) fn copy_directory(
    world: &mut World,
    checkers: &mut ReplicaCheckers,
    node: usize,
    duration_ns: Nanos,
) {
    if world.nodes[node].copy.is_some() || world.nodes[node].is_retired {
        return;
    }
    world.crash_node(checkers, node, Crash::Process, MS);
    let Node { disk, identity, .. } = &world.nodes[node];
    world.nodes[node].copy = Some((disk.copy(), identity.clone()));
    world.queue.after(duration_ns.max(100 * MS), Event::OlderCopy(node, OlderCopyStep::Age));
}

pub(crate) fn advance_older_copy(
    world: &mut World,
    checkers: &mut ReplicaCheckers,
    elastic: &Elastic,
    node: usize,
    step: OlderCopyStep,
) {
    if !world.faults_enabled || world.nodes[node].is_retired {
        world.nodes[node].copy = None;
        return;
    }
    let timeout = world.plan.election_timeout_ns();
    if !is_known_to_all(world, node) {
        return world.queue.after(timeout, Event::OlderCopy(node, step));
    }
    match step {
        OlderCopyStep::Age => {
            let others: Vec<usize> = (0..world.nodes.len()).filter(|other| *other != node).collect();
            let other = *world.random.pick(&others);
            world.isolate(other, 2 * timeout);
            world.queue.after(2 * timeout, Event::OlderCopy(node, OlderCopyStep::Restore));
        }
        OlderCopyStep::Restore => restore_copy(world, checkers, elastic, node, 4 * timeout),
    }
}

fn restore_copy(
    world: &mut World,
    checkers: &mut ReplicaCheckers,
    elastic: &Elastic,
    node: usize,
    duration_ns: Nanos,
) {
    // The node will be lost, so proceed only if every shard can afford that.
    let may_be_another = match world.plan.meta {
        MetaShardMode::Elastic => {
            may_lose_a_node(world, checkers) && elastic.is_start_known_to_all_registries(world, node)
        }
        MetaShardMode::Absent | MetaShardMode::Idle => {
            world.nodes_with_data_loss.len() < world.plan.replication.saturating_sub(1) / 2
        }
    };
    let Some((disk, identity)) = world.nodes[node].copy.take() else { return };
    if !may_be_another && !world.nodes_with_data_loss.contains(&node) {
        return;
    }

    world.nodes_with_data_loss.insert(node);
    world.end_node(checkers, node, Crash::Process);
    let now = world.now();
    world.trace.record(now, &[26, node as u64], || format!("node {} gets an older copy back", node + 1));
    world.nodes[node].disk.restore_copy(disk);
    world.nodes[node].identity = identity.into_restored_copy();
    world.nodes[node].boot_epoch.clear();

    let shard = world.shards[world.random.index(world.shards.len())].shard;
    if let Some(leader) = world.leader(shard) {
        world.isolate(leader, duration_ns);
    }
    let incarnation = world.nodes[node].incarnation;
    world.queue.after(MS, Event::Restart(node, incarnation));
}

/// Whether every other node has recorded a start of this node that the copy does not know.
fn is_known_to_all(world: &World, node: usize) -> bool {
    let Some((_, copy)) = &world.nodes[node].copy else { return false };
    let is_live_peer = |other: &usize| *other != node && !world.nodes[*other].is_retired;
    let mut known = (0..world.nodes.len()).filter(is_live_peer).map(|other| world.hello(other, node).known);
    known.all(|start| start != 0 && !copy.incarnations.knows(start))
}
