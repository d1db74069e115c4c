//! Checks that every shard gets a leader without any client asking for one. Clients would hide a bug here, because
//! a request wakes a quiet Raft group.

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::fault::wipe::Wipes;
use crate::run::LIVENESS_TIMEOUTS;
use crate::workload::Traffic;
use crate::world::clock::{MS, SEC};
use crate::world::disk::Crash;
use crate::world::{World, index};
use floe_raft::Nanos;
use floe_shard::{ReplicaPlace, ReplicaRole, ShardId};

/// How long groups may take to go quiet.
const QUIET_NS_MAX: Nanos = 2 * SEC;
/// How often to check whether they are quiet.
const POLL_INTERVAL_NS: Nanos = 20 * MS;

impl Cluster {
    /// Waits until every shard has a leader.
    pub(crate) fn require_leaders(&mut self, within: Nanos) -> Result<(), Violation> {
        let shards: Vec<ShardId> = self.world.shards.iter().map(|shard| shard.shard).collect();
        let leaderless_shard =
            |cluster: &Self| shards.iter().copied().find(|shard| cluster.world.leader(*shard).is_none());
        self.run_until(within, |cluster| leaderless_shard(cluster).is_none())?;
        leaderless_shard(self).map_or(Ok(()), |shard| Err(no_leader_violation(&self.world, shard, within)))
    }

    /// Restarts a node that leads quiet groups again and again, too quickly for it to be reelected. The other nodes
    /// must elect new leaders rather than wait for it.
    ///
    /// # Errors
    /// Returns a violation if a shard gets no leader.
    pub fn require_leaders_despite_restarts(&mut self) -> Result<(), Violation> {
        self.workload.traffic = Traffic::None;
        let quiet_by = self.now() + QUIET_NS_MAX;
        while self.now() < quiet_by && !is_quiet(&self.world) {
            self.run_for(POLL_INTERVAL_NS)?;
        }

        let shard = self.world.shards[self.world.random.index(self.world.shards.len())].shard;
        if !self.world.is_fully_connected() {
            return Ok(());
        }
        let Some(node) = self.world.leader(shard) else { return Ok(()) };
        let shards = shards_that_can_replace_leader(&self.world, &self.wipes, node);
        let timeout_min_ns = self.world.plan.shard.raft.election_timeout_min_ns;
        let within = LIVENESS_TIMEOUTS * self.world.plan.election_timeout_ns();
        let end = self.now() + within;

        loop {
            self.crash_node(node, Crash::Process, MS);
            self.run_until(SEC, |cluster| cluster.world.nodes[node].is_started())?;
            self.run_for(timeout_min_ns / 2)?;
            match shards.iter().copied().find(|shard| self.world.leader(*shard).is_none()) {
                None => return Ok(()),
                Some(shard) if self.now() >= end => {
                    return Err(no_leader_violation(&self.world, shard, within));
                }
                Some(_) => {}
            }
        }
    }
}

fn no_leader_violation(world: &World, shard: ShardId, for_ns: Nanos) -> Violation {
    let detail = format!("{shard} got no leader in {} ms:\n{}", for_ns / MS, world.describe(shard));
    Violation::new("no leader", detail)
}

fn is_quiet(world: &World) -> bool {
    world.multi_rafts().all(|(_, multi)| multi.idle_replicas() == multi.replicas().shards().count())
}

/// Returns the shards that a node leads, and whose other voters form a quorum.
fn shards_that_can_replace_leader(world: &World, wipes: &Wipes, node: usize) -> Vec<ShardId> {
    let shards = world.shards.iter().map(|descriptor| descriptor.shard);
    let has_others = |shard: &ShardId| {
        let places = world.descriptor(*shard).replicas;
        let voters = places.iter().filter(|place| place.role != ReplicaRole::Learner);
        let others = voters.clone().filter(|place| index(place.node) != node);
        let serves =
            |place: &&ReplicaPlace| !wipes.is_lost(*shard, place.replica) && !world.is_rejected(place.node);
        let live = others.filter(serves).count();
        live > voters.count() / 2
    };
    shards.filter(|shard| world.leader(*shard) == Some(node)).filter(has_others).collect()
}
