//! The fault that replaces a node's directory with an older copy, as restoring a backup or a VM snapshot would. The
//! copy is taken while the node runs, or while it is down for a moment.
//!
//! The fault is arranged so that accepting the copy would lose data. While the copy ages, one peer is isolated, so
//! writes are acknowledged by a quorum that includes this node but not that peer. When the copy is put back, that
//! peer returns and a leader is isolated instead.
//!
//! A copy of the files is put back whatever the peers know, and its unconfirmed replicas must do no harm. An image of
//! the disk looks like a power cut, so only peers can expose it (`hellos.rs`). It is put back once each of them has
//! recorded a later start or tick.

use crate::inspection::step_checks::ReplicaCheckers;
use crate::operator::elastic::{Elastic, may_lose_a_node};
use crate::plan::MetaShardMode;
use crate::world::World;
use crate::world::clock::MS;
use crate::world::disk::Crash;
use crate::world::event::Event;
use crate::world::node::{DirectoryCopy, Node};
use floe_core::progress::Tick;
use floe_raft::Nanos;

/// The next step for a node that has a copy of its directory.
#[derive(Clone, Copy, Debug)]
pub enum OlderCopyStep {
    /// A peer is isolated while the copy ages.
    Age,
    /// The copy replaces the directory.
    Restore,
}

/// Copies a node's directory, and puts the copy back some time later.
pub(crate) fn copy_directory(
    world: &mut World,
    checkers: &mut ReplicaCheckers,
    node: usize,
    duration_ns: Nanos,
) {
    if world.nodes[node].copy.is_some() || world.nodes[node].is_retired {
        return;
    }
    // Nodes that join later know no ticks, but find the latest start in the registry.
    let is_running = world.plan.meta != MetaShardMode::Elastic
        && world.nodes[node].is_started()
        && world.random.percent(70);
    if !is_running {
        world.crash_node(checkers, node, Crash::Process, MS);
    }
    let is_by_file = is_running && world.random.percent(60);
    let Node { disk, identity, process, .. } = &world.nodes[node];
    let tick =
        process.as_ref().map_or(Tick { boot_epoch: u64::MAX, count: 0 }, |process| process.progress.tick());
    world.nodes[node].copy =
        Some(DirectoryCopy { disk: disk.copy(), identity: identity.clone(), tick, is_by_file });
    // The peer that is isolated next should not hear a later tick first.
    let delay_ns = if is_by_file { MS } else { duration_ns.max(100 * MS) };
    world.queue.after(delay_ns, Event::OlderCopy(node, OlderCopyStep::Age));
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
    let is_by_file = world.nodes[node].copy.as_ref().is_some_and(|copy| copy.is_by_file);
    if !is_by_file && !is_known_to_all(world, node) {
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
    let Some(DirectoryCopy { disk, identity, is_by_file, .. }) = world.nodes[node].copy.take() else {
        return;
    };
    if !may_be_another && !world.nodes_with_data_loss.contains(&node) {
        return;
    }

    world.nodes_with_data_loss.insert(node);
    world.end_node(checkers, node, Crash::Process);
    let now = world.now();
    world.trace.record(now, &[26, node as u64], || format!("node {} gets an older copy back", node + 1));
    world.nodes[node].disk.restore_copy(disk);
    world.nodes[node].disk.crash(Crash::Process);
    if is_by_file {
        world.nodes[node].disk.recreate_files();
    }
    world.nodes[node].identity = identity.into_restored_copy();
    world.nodes[node].boot_epoch.clear();

    let shard = world.shards[world.random.index(world.shards.len())].shard;
    if let Some(leader) = world.leader(shard) {
        world.isolate(leader, duration_ns);
    }
    let incarnation = world.nodes[node].incarnation;
    world.queue.after(MS, Event::Restart(node, incarnation));
}

/// Whether every other node has durably recorded a start or a tick of this node that the copy does not know.
fn is_known_to_all(world: &World, node: usize) -> bool {
    let Node { id, ref disk, copy: Some(ref copy), .. } = world.nodes[node] else { return false };
    let directory = disk.boot_record().map_or(0, |record| record.store_uuid);
    let knows_better = |other: usize| {
        let start = world.hello(other, node).known;
        let heard =
            world.nodes[other].disk.progress().map_or_default(|(_, progress)| progress.heard(id, directory));
        let is_later_tick = heard.boot_epoch == copy.tick.boot_epoch && heard.count > copy.tick.count + 1;
        is_later_tick || start != 0 && !copy.identity.incarnations.knows(start)
    };
    (0..world.nodes.len()).filter(|other| *other != node && !world.nodes[*other].is_retired).all(knows_better)
}
