//! Checks support between cores, and the leases that rest on it.
//!
//! Support is Floe's form of store liveness. A core that answers another core's heartbeat promises that, for an
//! election timeout, its followers of that core's leaders vote for nobody else. Idle Raft groups therefore keep
//! their leases without sending messages of their own.

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::fault::wipe::Wipes;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::run::LIVENESS_TIMEOUTS;
use crate::world::clock::{MS, SEC};
use crate::world::{World, index};
use floe_raft::{Nanos, Raft};
use floe_shard::{MultiRaft, ShardId};

/// A cluster is quiet when no replica has taken a turn for this many heartbeat intervals.
const QUIET_INTERVALS: Nanos = 10;
/// How long leader balancing and session expiry may keep a cluster from becoming quiet.
const ACTIVITY_NS_MAX: Nanos = 30 * SEC;

impl Cluster {
    /// Checks that every shard gets a leader with a lease, without any client.
    ///
    /// # Errors
    /// Returns a violation that describes a shard without a lease.
    pub fn require_idle_leases(&mut self) -> Result<(), Violation> {
        let within = 2 * LIVENESS_TIMEOUTS * self.world.plan.election_timeout_ns();
        let mut without_lease = Vec::from_iter(self.world.shards.iter().map(|shard| shard.shard));
        self.run_until(within, |cluster| {
            without_lease.retain(|&shard| cluster.world.lease_holder(shard).is_none());
            without_lease.is_empty()
        })?;
        let Some(&shard) = without_lease.first() else { return Ok(()) };
        let detail = format!("{shard} got no lease in {} ms:\n{}", within / MS, self.world.describe(shard));
        Err(Violation::new("idle lease", detail))
    }

    /// Checks that, without any client, every healthy shard gets a leader with a lease and caught-up followers, and
    /// that none of its replicas takes a turn after that. A group sends messages only in turns, so it is then
    /// silent.
    ///
    /// # Errors
    /// Returns a violation that describes a shard that did not become quiet.
    pub fn require_quiet(&mut self) -> Result<(), Violation> {
        let mut shards = healthy_shards(&self.world, &self.wipes);
        let mut listed_at = self.now();
        let quiet_ns = QUIET_INTERVALS * self.world.plan.shard.raft.heartbeat_interval_ns;
        let within = ACTIVITY_NS_MAX + LIVENESS_TIMEOUTS * self.world.plan.election_timeout_ns();
        // The time of the last sign of activity, and the shard that caused it.
        let mut active_at = self.now();
        let mut last_activity = None;
        let is_quiet = self.run_until(within, |cluster| {
            // A change of members that was still in flight may have put a replica on a node that is gone.
            if cluster.now() >= listed_at + within / 2 {
                listed_at = cluster.now();
                shards = healthy_shards(&cluster.world, &cluster.wipes);
            }
            let is_due = cluster.now() >= active_at + quiet_ns;
            let mut activity = find_active_shard(&cluster.world, &shards).map(|shard| (shard, "takes turns"));
            if activity.is_none() && is_due {
                let lagging = shards.iter().copied().find(|&shard| !is_caught_up(&cluster.world, shard));
                activity = lagging.map(|shard| (shard, "has not caught up"));
            }
            if activity.is_some() {
                active_at = cluster.now();
                last_activity = activity;
            }
            is_due && activity.is_none()
        })?;
        if is_quiet {
            return Ok(());
        }
        let Some((shard, what)) = last_activity else { return Ok(()) };
        let detail = format!("{shard} {what} after {} ms:\n{}", within / MS, self.world.describe(shard));
        Err(Violation::new("quiet", detail))
    }
}

/// Checks that every voter on whose support the newest leader counts is actually bound by its promise.
pub(crate) fn check_supporters_are_bound(
    world: &World,
    checkers: &ReplicaCheckers,
    node: usize,
    multi: &MultiRaft,
    shard: ShardId,
) -> Result<(), Violation> {
    let is_newest = |raft: &&Raft| checkers.safety.leadership(shard, raft.term()).0 == raft.term();
    if multi.replicas().lease_supports(shard).is_none() {
        return Ok(());
    }
    let Some(raft) = multi.replicas().raft(shard).filter(is_newest) else { return Ok(()) };
    let local = world.nodes[node].clock.local(world.queue.now());
    let counted = raft
        .confirmed_followers()
        .filter(|(id, support)| raft.membership().is_voter(*id) && local < support.until());
    for (id, _) in counted {
        // An older copy of a directory may have forgotten its promise, but its peers reject it.
        let intact =
            world.multi_rafts().filter(|(host, _)| !world.nodes_with_data_loss.contains(&index(host.id)));
        let mut replicas = intact.filter_map(|(_, multi)| multi.replicas().raft(shard));
        if replicas.any(|voter| voter.id() == id && !voter.is_bound()) {
            let detail = format!(
                "{} counts on {id} in term {} of {shard}, but no promise binds it",
                raft.id(),
                raft.term()
            );
            return Err(Violation::new("support", detail));
        }
    }
    Ok(())
}

/// The shards that have no member on a corrupt disk, in a lost directory, or on a node that is gone.
pub(crate) fn healthy_shards(world: &World, wipes: &Wipes) -> Vec<ShardId> {
    let is_healthy = |shard: &ShardId| {
        let descriptor = world.descriptor(*shard);
        let mut nodes = descriptor.replicas.iter().map(|place| (place.node, index(place.node)));
        let is_gone =
            |node: usize| world.nodes[node].is_retired || world.nodes_with_data_loss.contains(&node);
        !wipes.has_lost_member(&descriptor) && !nodes.any(|(id, node)| is_gone(node) || world.is_rejected(id))
    };
    world.shards.iter().map(|descriptor| descriptor.shard).filter(is_healthy).collect()
}

/// Returns one of these shards that had a member take a turn in its core's last step.
fn find_active_shard(world: &World, shards: &[ShardId]) -> Option<ShardId> {
    world.nodes.iter().find_map(|node| {
        let cores = node.process.iter().flat_map(|process| &process.cores);
        let mut turned = cores.flat_map(|core| core.worker.turned()).copied();
        turned.find(|&shard| shards.contains(&shard) && world.descriptor(shard).replica_on(node.id).is_some())
    })
}

/// Whether the leader has a lease, and all members are confirmed and have applied its whole log.
fn is_caught_up(world: &World, shard: ShardId) -> bool {
    let Some(raft) = world.lease_holder(shard).and_then(|node| world.raft_on(node, shard)) else {
        return false;
    };
    let states = world.states(shard);
    raft.unsettled_followers().next().is_none() && states.iter().all(|(_, state)| state.0 == raft.last_mark())
}
