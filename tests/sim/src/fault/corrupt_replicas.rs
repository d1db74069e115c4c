//! Marks replicas as corrupt, so that repairs run alongside all other faults. This module also checks that every
//! report of corruption or of lost entries is explained by an injected fault.

use crate::checker::Violation;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::plan::FaultKind;
use crate::world::clock::MS;
use crate::world::disk::Crash;
use crate::world::{World, index};
use floe_shard::{MultiRaft, ShardId};
use std::sync::atomic::Ordering::Relaxed;

const REASON: &str = "the simulator has spoiled it";

/// Marks one replica of a random shard as corrupt. It then counts as failed, so this is skipped if a node may
/// be gone. The shard's other replicas are healthy, except in combined runs, where one more may be corrupt
/// already.
pub(super) fn corrupt_random_replica(world: &mut World) {
    let shards = Vec::from_iter(world.shard_ids());
    let shard = *world.random.pick(&shards);
    let node = world.random.index(world.nodes.len());
    let has_voters = |multi: &MultiRaft| {
        multi.replicas().raft(shard).is_none_or(|raft| raft.membership().voters.len() >= 3)
    };
    let corrupt = world.multi_rafts().filter(|(_, multi)| multi.is_corrupt(shard)).count();
    // A corrupt leader leaves outcomes unknown.
    let is_allowed = world.plan.allows_unknown_outcomes && !may_lack_a_node(world);
    if is_allowed
        && corrupt <= usize::from(world.plan.is_combined)
        && world.multi_rafts().all(|(_, multi)| has_voters(multi))
    {
        let now = world.now();
        world.trace.record(now, &[25, node as u64, shard.0], || {
            format!("{shard} of node {} is marked as corrupt", node + 1)
        });
        world.for_each_multi_raft(node, |multi| multi.record_corruption(shard, REASON.into()));
    }
}

/// Acts as an operator whose shard has no leader because half of its voters or more have lost their state.
///
/// Such replicas never campaign, so the shard stays down if the healthy ones have shorter logs. Like the loss of a
/// majority of nodes, that is outside of Floe's promises. The manual's remedy is to put one replica's files back
/// and restart its node. The simulator only marks replicas as corrupt, so the restart alone does that.
///
/// The voters of an uncommitted membership change count too, because the replicas that have its entry already follow
/// it. Returns whether a node was restarted.
pub(crate) fn restore_lost_majorities(world: &mut World, checkers: &mut ReplicaCheckers) -> bool {
    let mut has_restarted = false;
    for shard in Vec::from_iter(world.shard_ids()) {
        let replicas = || {
            world
                .multi_rafts()
                .filter_map(|(node, multi)| Some((node.id, multi, multi.replicas().raft(shard)?)))
        };
        let lost = Vec::from_iter(replicas().filter(|(_, multi, _)| multi.is_corrupt(shard)));
        let node_to_restart = replicas().find_map(|(_, _, raft)| {
            let voters = &raft.membership().voters;
            let lost_voters = Vec::from_iter(lost.iter().filter(|(_, _, raft)| voters.contains(&raft.id())));
            lost_voters.first().filter(|_| 2 * lost_voters.len() >= voters.len()).map(|(node, ..)| *node)
        });
        if let Some(node) = node_to_restart
            && world.leader(shard).is_none()
        {
            world.crash_node(checkers, index(node), Crash::Process, 10 * MS);
            has_restarted = true;
        }
    }
    has_restarted
}

fn may_have_lost_data(world: &World) -> bool {
    !world.nodes_with_data_loss.is_empty()
        || world.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::WipeDirectory)
}

fn may_lack_a_node(world: &World) -> bool {
    may_have_lost_data(world) || world.nodes.iter().any(|node| node.is_retired)
}

/// Whether the node has a corrupt replica that too few other replicas may be left to repair. A restart clears
/// the mark.
pub(super) fn has_unrepairable_replica(world: &World, node: usize) -> bool {
    let mut own = world.multi_rafts().filter(|(host, _)| host.id == world.nodes[node].id);
    own.any(|(_, multi)| multi.corrupt_replicas() > 0)
        && (may_lack_a_node(world) || saw_disk_errors(world, node))
}

fn saw_disk_errors(world: &World, node: usize) -> bool {
    let node = &world.nodes[node];
    node.process.as_ref().is_some_and(|process| node.disk.errors > process.disk_errors_before)
}

/// A leader may report that a follower has lost acknowledged entries only after a fault that loses durable data.
/// Crashes and power cuts must never cause that warning.
pub(crate) fn check_log_losses_are_explained(world: &World, node: usize, core: u16) -> Result<(), Violation> {
    let Some(process) = &world.nodes[node].process else { return Ok(()) };
    let losses = process.cores[usize::from(core)].metrics.follower_log_losses.load(Relaxed);
    if losses == 0 || may_have_lost_data(world) {
        return Ok(());
    }
    let detail = format!(
        "node {} reports a follower that has lost entries, but no fault has destroyed data",
        node + 1
    );
    Err(Violation::new("entries lost", detail))
}

/// Checks that an injected fault explains a corrupt replica. Otherwise a repair could hide a bug that loses a
/// file.
pub(crate) fn check_corruption_is_explained(
    world: &World,
    node: usize,
    multi: &MultiRaft,
    shard: ShardId,
) -> Result<(), Violation> {
    let fault = multi.is_corrupt(shard).then(|| multi.status(shard)?.fault).flatten();
    let Some(fault) = fault.filter(|fault| !fault.contains(REASON)) else { return Ok(()) };
    if world.nodes[node].disk.explains(&fault) {
        return Ok(());
    }
    Err(Violation::new("start", format!("{shard} of node {}: {fault}", node + 1)))
}
