//! [`HandOvers`]: how a core gives leaderships away, [`MOVING_MAX`] at a time.
//!
//! | because | to |
//! |---|---|
//! | the node stops | the best of the [`successors`], and then the next. What is left the others elect |
//! | the core has a lasting shortage (`fitness.rs`) | the best one that is fitter and keeps up |
//! | the placement driver prefers another node | that one, if it is fit and keeps up |
//!
//! A damaged replica, and one that moves away, choose among the same successors. Only the last row needs the meta
//! shard, which a full disk or a stop may have taken away. No election waits for any of this.

use super::{Fitness, Peers};
use crate::group::Replica;
use crate::ids::{NodeId, ShardId};
use crate::table::Table;
use floe_raft::{Nanos, ReplicaId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Leaderships that are handed over at a time.
const MOVING_MAX: usize = 64;
/// Times that a stopping or unfit core tries to hand over each leadership.
const TRIES: u8 = 2;
/// Pause between two looks for leaderships to shed.
const SHED_EVERY_NS: Nanos = 2_000_000_000;

/// The leaderships that are to leave a core, or are on their way.
#[derive(Default)]
pub(crate) struct HandOvers {
    /// Slots whose leadership is being handed over, and how often that was tried.
    moving: BTreeMap<usize, u8>,
    /// Slots whose leadership somebody didn't take. `Spreading` rests them, because writers wait each time.
    pub(super) refused: BTreeSet<usize>,
    /// What the placement driver prefers. Each is tried once.
    pub(crate) preferred: BTreeMap<ShardId, NodeId>,
    /// The slots that are still to be handed over, for a stop or a shortage, and how often that was tried.
    waiting: VecDeque<(usize, u8)>,
    is_leaving: bool,
    /// The shortage for which this core sheds its leaderships.
    shortage: Option<Fitness>,
    /// When it next looks for leaderships to shed.
    shed_at: Nanos,
    /// A replica here has won an election, so that look comes early.
    was_elected: bool,
}

impl HandOvers {
    pub(super) fn gives_all_away(&self) -> bool {
        self.is_leaving || self.shortage.is_some()
    }

    pub(super) fn has_room(&self) -> bool {
        self.moving.len() < MOVING_MAX
    }

    /// A replica here has begun to lead.
    pub(super) fn on_elected(&mut self) {
        self.was_elected = true;
    }

    /// Whether this node stops. It takes no leadership then.
    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// The node is about to stop: its leaderships go to others from now on.
    pub(crate) fn retire(&mut self, table: &Table) {
        if !std::mem::replace(&mut self.is_leaving, true) {
            self.shortage = None;
            self.queue_all(table);
        }
    }

    /// Hands leaderships to fitter cores while there is a shortage. Called with each heartbeat.
    pub(super) fn shed(&mut self, shortage: Option<Fitness>, peers: &Peers, table: &Table) {
        if self.is_leaving {
            return;
        }
        self.shortage = shortage;
        let Some(shortage) = shortage else { return self.waiting.clear() };
        if std::mem::take(&mut self.was_elected) {
            // By then the followers have answered.
            self.shed_at = self.shed_at.min(table.now() + 2 * table.config().raft.heartbeat_interval_ns);
        }
        let is_due = self.waiting.is_empty() && table.now() >= self.shed_at;
        if is_due && peers.connected().any(|core| peers.fitness(core) < shortage) {
            self.shed_at = table.now().saturating_add(SHED_EVERY_NS);
            self.queue_all(table);
        }
    }

    fn queue_all(&mut self, table: &Table) {
        let led = table.range(..).filter(|(_, replica)| replica.raft.is_leader());
        self.waiting = led.map(|(slot, _)| (slot, 0)).collect();
    }

    /// Whether leaderships are being handed over, or wait for that.
    pub(crate) fn is_handing_over(&self) -> bool {
        !self.moving.is_empty() || self.may_hand_over()
    }

    /// Whether a leadership waits to be handed over that may go now.
    pub(super) fn may_hand_over(&self) -> bool {
        self.has_room() && self.waiting.len() + self.preferred.len() > 0
    }

    /// Sees what has come of hand-overs, and begins the next ones that wait.
    pub(super) fn hand_over_next(&mut self, peers: &Peers, table: &mut Table) {
        self.moving.retain(|&slot, tries| {
            let replica = &table[slot];
            let failed = replica.raft.is_leader() && replica.raft.transfer_target().is_none();
            match self.is_leaving || self.shortage.is_some() {
                true if failed && *tries < TRIES => self.waiting.push_back((slot, *tries)),
                false if failed => {
                    self.refused.insert(slot);
                }
                _ => {}
            }
            // Until the next leader is known, nobody can be sent there.
            !failed && replica.takes_part() && replica.raft.leader().is_none_or(|leader| leader == replica.id)
        });
        while self.may_hand_over()
            && let Some((slot, tries)) = self.waiting.pop_front()
        {
            let mut able = successors(slot, peers, table);
            able.retain(|it| self.shortage.is_none_or(|own| it.fitness < own && it.is_ready));
            if let Some(to) = able.get(usize::from(tries) % able.len().max(1)) {
                self.begin(slot, to.id, tries + 1, table);
            }
        }
        while self.has_room()
            && let Some((shard, node)) = self.preferred.pop_first()
        {
            let is_free = |it: &Replica| it.work.moving.is_none() && it.raft.transfer_target().is_none();
            let Some(slot) = table.slot(shard).filter(|&slot| is_free(&table[slot])) else { continue };
            let will_do = |it: &Successor| it.node == node && it.is_ready && it.fitness == Fitness::Fit;
            if let Some(to) = successors(slot, peers, table).into_iter().find(will_do) {
                self.begin(slot, to.id, 0, table);
            }
        }
    }

    pub(super) fn begin(&mut self, slot: usize, to: ReplicaId, tries: u8, table: &mut Table) {
        let (now, replica) = (table.now(), &mut table[slot]);
        if replica.takes_part() && replica.raft.transfer_leadership(now, to).is_ok() {
            self.moving.insert(slot, tries);
            table.touch(slot);
        }
    }
}

/// A living voter that could lead.
#[derive(Clone, Copy)]
pub(crate) struct Successor {
    pub(crate) id: ReplicaId,
    node: NodeId,
    fitness: Fitness,
    /// It keeps up, and isn't about to move away.
    is_ready: bool,
}

/// The best comes first: one that is ready, then the fittest, then the one that holds most of the log. Voters that are
/// as good get a part of the leaderships each.
pub(crate) fn successors(slot: usize, peers: &Peers, table: &Table) -> Vec<Successor> {
    let replica = &table[slot];
    let mut all = Vec::from_iter(replica.other_voters().filter_map(|id| {
        let core = replica.routes.to(id).filter(|&core| peers.hears(core, table))?;
        let stays = replica.work.moving.is_none_or(|order| order.from != Some(core.node));
        Some(Successor {
            id,
            node: core.node,
            fitness: peers.fitness(core),
            is_ready: stays && replica.is_level(id),
        })
    }));
    let turn = slot % all.len().max(1);
    all.rotate_right(turn);
    all.sort_by_key(|it| (!it.is_ready, it.fitness, Reverse(replica.raft.matched(it.id))));
    all
}

impl Replica {
    /// Under load a follower is seldom level at this very moment. It catches up during a transfer.
    pub(super) fn is_level(&self, follower: ReplicaId) -> bool {
        self.raft.matched(follower) >= self.raft.commit() || self.raft.is_ready(follower)
    }
}
