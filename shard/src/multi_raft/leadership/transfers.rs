//! Leadership transfers away from this core. [`LeaderTransfers`] runs up to [`IN_FLIGHT_MAX`] of them at a time.
//!
//! | reason | target |
//! |---|---|
//! | The node is stopping. | The best of the [`successors`], and if that fails the next best. The remaining shards hold ordinary elections. |
//! | The core has a lasting shortage (`state/peer_cores/health.rs`). | The best successor that is healthier and caught up. |
//! | The placement driver prefers another node. | That node, if it is healthy and caught up. |
//!
//! A replica that is corrupt or is being moved away chooses from the same successors. Only the last row depends on
//! the meta shard, which matters because the same full disk or shutdown may have made the meta shard unavailable.
//! Elections never wait for a transfer.

use crate::message::ids::{NodeId, ShardId};
use crate::replica::Replica;
use crate::replica::table::ReplicaTable;
use crate::state::peer_cores::{CoreHealth, Peers};
use floe_raft::{Nanos, ReplicaId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

/// The maximum number of concurrent leadership transfers.
const IN_FLIGHT_MAX: usize = 64;
/// How many times a stopping or unhealthy core tries to transfer each leadership.
const ATTEMPTS_MAX: u8 = 2;
/// How often an unhealthy core looks for leaderships to transfer away.
const SHED_INTERVAL_NS: Nanos = 2_000_000_000;

/// A core's outgoing leadership transfers, both queued and in progress.
#[derive(Default)]
pub(crate) struct LeaderTransfers {
    /// The slots with a transfer in progress, each with its number of attempts.
    in_flight: BTreeMap<usize, u8>,
    /// The leaders that the placement driver prefers. Each is tried once.
    pub(crate) preferred: BTreeMap<ShardId, NodeId>,
    /// The slots that are queued because of a shutdown or a shortage, each with its number of attempts.
    waiting: VecDeque<(usize, u8)>,
    is_leaving: bool,
    /// The shortage because of which this core is giving up its leaderships.
    shortage: Option<CoreHealth>,
    /// When the core next looks for leaderships to transfer away.
    shed_at: Nanos,
    /// A replica on this core has won an election, so that search is brought forward.
    was_elected: bool,
}

impl LeaderTransfers {
    pub(crate) fn has_room(&self) -> bool {
        self.in_flight.len() < IN_FLIGHT_MAX
    }

    /// Records that a replica on this core has become a leader.
    pub(super) fn on_elected(&mut self) {
        self.was_elected = true;
    }

    /// Whether this node is stopping, in which case it accepts no leadership transfers.
    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Starts to transfer all leaderships away, because the node is about to stop.
    pub(crate) fn retire(&mut self, table: &ReplicaTable) {
        if !std::mem::replace(&mut self.is_leaving, true) {
            self.shortage = None;
            self.queue_all(table);
        }
    }

    /// Queues transfers to healthier cores while there is a shortage. Called with each heartbeat.
    pub(super) fn shed(&mut self, shortage: Option<CoreHealth>, peers: &Peers, table: &ReplicaTable) {
        if self.is_leaving {
            return;
        }

        self.shortage = shortage;
        let Some(shortage) = shortage else { return self.waiting.clear() };

        if std::mem::take(&mut self.was_elected) {
            // After two intervals the followers have responded, so the new leader knows which of them are caught
            // up.
            self.shed_at = self.shed_at.min(table.now() + 2 * table.config().raft.heartbeat_interval_ns);
        }

        let is_due = self.waiting.is_empty() && table.now() >= self.shed_at;
        if is_due && peers.connected().any(|core| peers.health(core) < shortage) {
            self.shed_at = table.now().saturating_add(SHED_INTERVAL_NS);
            self.queue_all(table);
        }
    }

    fn queue_all(&mut self, table: &ReplicaTable) {
        let led = table.range(..).filter(|(_, replica)| replica.raft.is_leader());
        self.waiting = led.map(|(slot, _)| (slot, 0)).collect();
    }

    /// Whether any transfer is in progress or queued.
    pub(crate) fn has_pending(&self) -> bool {
        !self.in_flight.is_empty() || self.may_start_next()
    }

    /// Whether a queued transfer can start now.
    pub(super) fn may_start_next(&self) -> bool {
        self.has_room() && self.waiting.len() + self.preferred.len() > 0
    }

    /// Checks the outcome of the transfers in progress, and starts the next queued ones.
    pub(super) fn advance(&mut self, peers: &Peers, table: &mut ReplicaTable) {
        self.in_flight.retain(|&slot, attempts| {
            let replica = &table[slot];
            // Raft abandons a transfer after an election timeout, and the replica then simply remains the leader.
            let failed = replica.raft.is_leader() && replica.raft.transfer_target().is_none();
            let is_shedding_all = self.is_leaving || self.shortage.is_some();
            if failed && is_shedding_all && *attempts < ATTEMPTS_MAX {
                self.waiting.push_back((slot, *attempts));
            }
            // A transfer counts as in progress until the new leader is known, because no request can be redirected
            // before that.
            !failed
                && replica.is_participating()
                && replica.raft.leader().is_none_or(|leader| leader == replica.id)
        });

        // Transfers for a shutdown or a shortage go first. A retry picks the next successor in the ranking.
        while self.may_start_next()
            && let Some((slot, attempts)) = self.waiting.pop_front()
        {
            let mut candidates = successors(slot, peers, table);
            candidates.retain(|to| self.shortage.is_none_or(|own| to.health < own && to.is_ready));
            if let Some(to) = candidates.get(usize::from(attempts) % candidates.len().max(1)) {
                self.begin(slot, to.id, attempts + 1, table);
            }
        }

        // Any remaining room goes to the placement driver's preferences.
        while self.has_room()
            && let Some((shard, node)) = self.preferred.pop_first()
        {
            // A follower that is copying the shard would have to start over with another leader.
            let is_free = |replica: &Replica| {
                replica.work.current_move.is_none()
                    && !replica.work.outgoing.is_sending_files()
                    && !replica.work.outgoing.is_restarting(&replica.raft)
                    && replica.raft.transfer_target().is_none()
            };
            let Some(slot) = table.slot(shard).filter(|&slot| is_free(&table[slot])) else { continue };
            let is_suitable = |to: &Successor| to.node == node && to.is_ready && to.health == CoreHealth::Fit;
            if let Some(to) = successors(slot, peers, table).into_iter().find(is_suitable) {
                self.begin(slot, to.id, 0, table);
            }
        }
    }

    pub(crate) fn begin(&mut self, slot: usize, to: ReplicaId, attempts: u8, table: &mut ReplicaTable) {
        let now = table.now();
        let replica = &mut table[slot];
        if replica.is_participating() && replica.raft.transfer_leadership(now, to).is_ok() {
            self.in_flight.insert(slot, attempts);
            table.touch(slot);
        }
    }
}

/// A live voter that could take over the leadership.
#[derive(Clone, Copy)]
pub(crate) struct Successor {
    pub(crate) id: ReplicaId,
    node: NodeId,
    health: CoreHealth,
    /// Whether it is caught up and is not about to be moved away.
    is_ready: bool,
}

/// Returns the possible targets of a transfer, best first. They are ranked by readiness, then by health, and then
/// by how much of the log they have. Equally good voters each get a share of the leaderships.
pub(crate) fn successors(slot: usize, peers: &Peers, table: &ReplicaTable) -> Vec<Successor> {
    let replica = &table[slot];
    let mut all = Vec::from_iter(replica.other_voters().filter_map(|id| {
        let core = replica.routes.to(id).filter(|&core| table.is_responsive(core, peers))?;
        let stays = replica.work.current_move.is_none_or(|order| order.from != Some(core.node));
        Some(Successor {
            id,
            node: core.node,
            health: peers.health(core),
            is_ready: stays && is_follower_caught_up(replica, id),
        })
    }));

    // The sort is stable, so rotating by the slot breaks ties differently for each shard.
    let rotation = slot % all.len().max(1);
    all.rotate_right(rotation);
    all.sort_by_key(|to| (!to.is_ready, to.health, Reverse(replica.raft.matched(to.id))));
    all
}

/// Whether a follower is close enough to take over. Under load it rarely has every committed entry at any given
/// moment, but it catches up during the transfer.
pub(crate) fn is_follower_caught_up(replica: &Replica, follower: ReplicaId) -> bool {
    replica.raft.matched(follower) >= replica.raft.commit() || replica.raft.is_ready(follower)
}
