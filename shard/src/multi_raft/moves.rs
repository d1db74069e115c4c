//! How a shard's leader carries out a [`Move`].
//!
//! A move is made for one membership epoch, e. The shard's descriptor says how far it is, so each next leader sees what
//! is left to do:
//!
//! ```text
//! e      add a learner on `to`; without `to`, remove `from`
//! e + 1  once the learner has caught up: one joint change gives it the vote and removes `from`
//! e + 2  only if `from` was the sole voter, which has promoted the learner and handed over to it: remove `from`
//! ```
//!
//! A leader never removes itself. It hands over first, so that none of its callers is left without an outcome. Under
//! any other descriptor the move is over: it is done, or somebody else has changed the members.

use super::MultiRaft;
use crate::descriptor::{Descriptor, ReplicaRole};
use crate::group::{AskedChange, Replica};
use crate::ids::{NodeId, ShardId};
use crate::request::{MemberChange, Seat};
use floe_raft::{Bug, Nanos, Planted, Term, is_planted};

/// Replicas that [`MultiRaft::take_changed`] adds to those that have changed.
const UNCHANGED_PER_LOOK: usize = 1024;

/// An order for a replica on one node in place of that on another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The shard.
    pub shard: ShardId,
    /// The membership epoch that the move was made for.
    pub epoch: u64,
    /// The node that loses its replica; `None` = the shard gets one more.
    pub from: Option<NodeId>,
    /// The node that gets a replica; `None` = the shard has one less afterwards.
    pub to: Option<NodeId>,
    /// The learner is removed instead of promoted. It is added all the same, because only a new epoch keeps a leader
    /// with an older copy of the order from adding it later.
    pub is_given_up: bool,
}

/// What those who plan moves need to know of a replica.
pub struct Glance<'a> {
    /// The descriptor that the replica has applied.
    pub descriptor: &'a Descriptor,
    /// The replica's term, if it leads.
    pub leads_in: Option<Term>,
    /// Whether the replica knows who leads.
    pub knows_leader: bool,
    /// The size of its state, if it leads.
    pub bytes: u64,
    /// How far it has fed the newcomer of a move.
    pub percent: u8,
    /// The key at which the shard should split, if it leads and is too large or too busy.
    pub split_at: Option<&'a [u8]>,
}

/// The replicas that [`MultiRaft::take_changed`] hands out next.
#[derive(Default)]
pub(crate) struct Changed {
    /// One bit for each slot.
    words: Vec<u64>,
    /// The last slot that was handed out in its turn.
    next: usize,
}

impl Changed {
    /// The replica's glance may have changed. O(1).
    pub(crate) fn note(&mut self, slot: usize) {
        if slot / 64 >= self.words.len() {
            self.words.resize(slot / 64 + 1, 0);
        }
        self.words[slot / 64] |= 1 << (slot % 64);
    }

    fn take(&mut self) -> impl Iterator<Item = usize> + use<> {
        let words = std::mem::take(&mut self.words).into_iter().enumerate().filter(|(_, word)| *word != 0);
        words.flat_map(|(at, word)| {
            (0..64).filter(move |bit| (word >> bit) & 1 == 1).map(move |bit| 64 * at + bit)
        })
    }
}

enum Step {
    /// The descriptor is older than the move, or joint.
    Wait,
    Add(NodeId),
    Promote(NodeId),
    Remove(NodeId),
}

impl Move {
    /// Whether nothing is left to do under this descriptor, nor under a later one.
    pub fn is_over(&self, descriptor: &Descriptor) -> bool {
        self.next_step(descriptor).is_none()
    }

    fn next_step(&self, descriptor: &Descriptor) -> Option<Step> {
        let steps = descriptor.epoch.membership.checked_sub(self.epoch);
        let Some(steps) = steps.filter(|_| !descriptor.is_joint()) else { return Some(Step::Wait) };
        let role = |node| descriptor.replica_on(node).map(|place| place.role);
        let removal = self.from.filter(|&from| role(from).is_some()).map(Step::Remove);
        let Some(to) = self.to else { return removal.filter(|_| steps == 0) };
        match (steps, role(to)) {
            (0, None) => Some(Step::Add(to)),
            (_, None) if is_planted(Planted::MoveWithoutEpoch) => Some(Step::Add(to)),
            (1, Some(ReplicaRole::Learner)) if self.is_given_up => Some(Step::Remove(to)),
            (1, Some(ReplicaRole::Learner)) => Some(Step::Promote(to)),
            (2, Some(ReplicaRole::Voter)) => removal,
            // Another change came in between, but the newcomer mustn't stay a learner for ever.
            (2, Some(ReplicaRole::Learner)) if !Bug::LearnerLeftBehind.is_planted() => Some(Step::Remove(to)),
            _ => None,
        }
    }
}

impl MultiRaft {
    /// Has the shard's replica carry a move out for as long as it leads. Does nothing if it doesn't lead, so repeat the
    /// order until the move [is over](Move::is_over).
    pub fn order_move(&mut self, now: Nanos, order: Move) {
        self.advance_clock(now);
        let Some(slot) = self.running(order.shard) else { return };
        let replica = &mut self.replicas[slot];
        if replica.raft.is_leader() && !order.is_over(&replica.descriptor) {
            replica.work.moving = Some(order);
            replica.raft.wake(self.now, self.now);
            self.watched.insert(slot);
            self.touch(slot);
        }
    }

    /// Has the shard's replica forget its move, because the order was withdrawn.
    pub fn withdraw_move(&mut self, shard: ShardId) {
        if let Some(slot) = self.running(shard) {
            self.replicas[slot].work.moving = None;
        }
    }

    /// Takes the next step of the replica's move, if it is due. Called with each heartbeat.
    pub(crate) fn check_move(&mut self, slot: usize) {
        let replica = &mut self.replicas[slot];
        let Some(order) = replica.work.moving else { return };
        let leads = replica.takes_part() && replica.raft.is_leader();
        let Some(step) = order.next_step(&replica.descriptor).filter(|_| leads) else {
            replica.work.moving = None;
            return;
        };
        let (me, seat) = (self.me.node, |to, node| MemberChange { node, to });
        let force = is_planted(Planted::LearnerVotesUnfed);
        let is_ready = |node| {
            replica.descriptor.replica_on(node).is_some_and(|place| replica.raft.is_ready(place.replica))
        };
        let changes = match step {
            Step::Wait => return,
            Step::Add(to) => vec![seat(Seat::Learner, to)],
            Step::Promote(to) if !is_ready(to) && !force => return,
            Step::Promote(to) => match order.from {
                Some(from) if from != me => vec![seat(Seat::Voter, to), seat(Seat::Vacant, from)],
                Some(_) if replica.raft.membership().voters.len() > 1 => return self.step_aside(slot),
                _ => vec![seat(Seat::Voter, to)],
            },
            Step::Remove(node) if node == me => return self.step_aside(slot),
            Step::Remove(node) => vec![seat(Seat::Vacant, node)],
        };
        // After a refusal the next heartbeat tries again.
        if self.ask_change(slot, AskedChange { id: None, changes, force, patient_until: 0 }).is_ok() {
            self.touch(slot);
        }
    }

    /// Hands the leadership to a voter that is ready, if there is one. Shards differ in which one they choose.
    fn step_aside(&mut self, slot: usize) {
        let raft = &mut self.replicas[slot].raft;
        let ready: Vec<_> =
            raft.membership().voters.iter().copied().filter(|&id| raft.is_ready(id)).collect();
        if let Some(&to) = ready.get(slot % ready.len().max(1))
            && raft.transfer_leadership(self.now, to).is_ok()
        {
            self.touch(slot);
        }
    }

    /// What those who plan moves need to know of each replica here. O(shards of this core).
    pub fn glances(&self) -> impl Iterator<Item = Glance<'_>> {
        self.slots.values().map(|&slot| self.glance_at(&self.replicas[slot]))
    }

    /// What those who plan moves need to know of the shard's replica here.
    pub fn glance(&self, shard: ShardId) -> Option<Glance<'_>> {
        self.slots.get(&shard).map(|&slot| self.glance_at(&self.replicas[slot]))
    }

    fn glance_at<'a>(&'a self, replica: &'a Replica) -> Glance<'a> {
        let leads_in = (replica.takes_part() && replica.raft.is_leader()).then(|| replica.raft.term());
        Glance {
            descriptor: &replica.descriptor,
            leads_in,
            knows_leader: replica.raft.leader().is_some() && !self.is_forsaken(replica),
            bytes: leads_in.map_or(0, |_| replica.machine.size_bytes()),
            percent: percent_fed(replica).unwrap_or(0),
            split_at: self.splits.finder.key_for(replica),
        }
    }

    /// The shards whose [glances](Self::glance) may have changed since the last call. It reads one bit of each
    /// other replica.
    ///
    /// A size changes without a turn when tables are merged, and so does a leader's silence. So each call adds the next
    /// 1,024 replicas, whether they have changed or not.
    pub fn take_changed(&mut self) -> Vec<ShardId> {
        for _ in 0..UNCHANGED_PER_LOOK.min(self.replicas.len()) {
            self.changed.next = (self.changed.next + 1) % self.replicas.len();
            self.changed.note(self.changed.next);
        }
        self.changed.take().map(|slot| self.replicas[slot].shard).collect()
    }

    /// How many replicas are here.
    pub fn replica_count(&self) -> usize {
        self.slots.len()
    }

    /// Whether the replica hasn't heard its leader for long. Only a campaign makes Raft forget a leader, and a learner
    /// makes none.
    fn is_forsaken(&self, Replica { raft, .. }: &Replica) -> bool {
        let patience = floe_raft::LATE_MAX * self.config.raft.election_timeout_max_ns;
        let is_watched = raft.is_quiet() || raft.is_supporting();
        !is_watched && raft.leader_heard_at().is_some_and(|at| self.now.saturating_sub(at) > patience)
    }
}

fn percent_fed(replica: &Replica) -> Option<u8> {
    let newcomer = replica.descriptor.replica_on(replica.work.moving?.to?)?.replica;
    let sent = || replica.work.outgoing.iter().find_map(|outgoing| outgoing.percent_sent_to(newcomer));
    if replica.raft.matched(newcomer) > 0 { Some(100) } else { sent() }
}
