//! Leaderships move: a node that stops or is unfit hands all of its own over, and afterwards they spread again.
//!
//! *Stopping.* [`Spreading::retire`] hands over what is led here, [`MOVING_MAX`] at a time. Each leadership goes to
//! the fittest living voter that keeps up. If that one doesn't take it, the next one is asked. What is left then the
//! other replicas elect.
//!
//! *Shedding.* A core with a lasting shortage (`fitness.rs`) does the same again and again, but only towards fitter
//! cores. It keeps what none of them can take.
//!
//! *Spreading.* First leaders are where the descriptors put them (`elections.rs`), but after stops and failures one
//! node may lead everything. So each core counts, a few replicas with each heartbeat, how many of the shards that
//! it shares with another node are led here and how many there. Example: nodes 1 and 2 lead six of twelve shards each,
//! and node 3, which has just started, leads none; each hands two to it.
//!
//! A move must leave both sides closer to each other than they were, so nothing moves to and fro. That must hold for
//! the two cores as well: if their nodes have different numbers of cores, each counts other shards.
//!
//! Nothing moves for [`CALM_NS`] after a peer has connected or started. Nothing else delays a move, so it also works
//! under load. Where no leader changes, nobody counts. Only fit cores are given a share.

use super::support::Supports;
use super::{Fitness, Peers};
use crate::group::Replica;
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::table::Table;
use floe_raft::{Nanos, ReplicaId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Leaderships that are handed over at a time.
const MOVING_MAX: usize = 64;
/// Times that a stopping or unfit core tries to hand over each leadership.
const TRIES: u8 = 2;
/// Replicas that are looked at with each heartbeat, at least.
const LOOKS_PER_HEARTBEAT: usize = 256;
/// Heartbeats that a count takes at most.
const HEARTBEATS_PER_COUNT: usize = 32;
/// Time without a new connection or boot of a peer before leaderships spread.
const CALM_NS: Nanos = 5_000_000_000;
/// Pause between two counts, so that each sees what came of the one before.
const COUNT_EVERY_NS: Nanos = 2_000_000_000;
/// That pause doubles so many times while nobody takes a leadership.
const DOUBLINGS_MAX: u8 = 4;

/// What a core knows of who leads, and of leaderships that are on their way.
#[derive(Default)]
pub(crate) struct Spreading {
    /// Slots whose leadership is being handed over, and how often that was tried.
    moving: BTreeMap<usize, u8>,
    /// Slots whose leadership somebody didn't take, since the last count. They aren't tried again before the
    /// next one has ended, because writers wait meanwhile.
    refused: BTreeSet<usize>,
    /// How many were offered since the last count.
    tried: usize,
    /// Rounds in a row in which all were refused.
    rounds_in_vain: u8,
    /// The slots that are still to be handed over, for a stop or a shortage, and how often that was tried.
    waiting: VecDeque<(usize, u8)>,
    is_leaving: bool,
    /// The shortage for which this core sheds its leaderships.
    shortage: Option<Fitness>,
    /// When it next looks for leaderships to shed.
    shed_at: Nanos,
    /// A replica here has won an election, so that look comes early.
    was_elected: bool,
    /// A peer last connected or started at this time.
    unrest_at: Nanos,
    /// A leader has changed since the last count began, or that count has found something to move.
    is_stirred: bool,
    /// When the next count begins.
    count_at: Nanos,
    /// The next slot to look at.
    next: usize,
    /// The count that is under way: for each node, how many of the shards with voters on both nodes are led here, and
    /// how many there.
    counts: BTreeMap<NodeId, (usize, usize)>,
    /// For each core: of the shards with voters on both cores, how many more are led here than there.
    ahead_of: BTreeMap<CoreAddr, isize>,
    /// How many leaderships each node may still get before the next count.
    owed: BTreeMap<NodeId, usize>,
}

impl Spreading {
    /// A peer has connected or started.
    pub(super) fn on_unrest(&mut self, now: Nanos) {
        (self.unrest_at, self.is_stirred) = (now, true);
        self.refused.clear();
        self.count_at = self.count_at.min(now);
    }

    /// A shard has another leader, or none, or other members.
    pub(crate) fn on_change(&mut self) {
        self.is_stirred = true;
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
            self.shed_at = table.now().saturating_add(COUNT_EVERY_NS);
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
        self.moving.len() < MOVING_MAX && !self.waiting.is_empty()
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
            if let Some(to) = successor(slot, tries, self.shortage, peers, table) {
                self.hand_over(slot, to, tries + 1, table);
            }
        }
    }

    fn hand_over(&mut self, slot: usize, to: ReplicaId, tries: u8, table: &mut Table) {
        let (now, replica) = (table.now(), &mut table[slot]);
        if replica.takes_part() && replica.raft.transfer_leadership(now, to).is_ok() {
            self.moving.insert(slot, tries);
            table.touch(slot);
        }
    }

    /// Goes on counting, or hands over what another node is owed. Called with each heartbeat.
    pub(super) fn spread(
        &mut self,
        is_log_stalled: bool,
        peers: &Peers,
        supports: &Supports,
        table: &mut Table,
    ) {
        let is_calm = table.now() >= self.unrest_at.saturating_add(CALM_NS);
        if !is_calm || is_log_stalled || self.is_leaving || self.shortage.is_some() {
            self.counts.clear();
            self.owed.clear();
            (self.next, self.is_stirred) = (0, true);
        } else if table.now() >= self.count_at && (self.is_stirred || self.next > 0 || !self.owed.is_empty())
        {
            self.look_at_leaders(peers, supports, table);
        }
    }

    /// Looks at a few more replicas, to count them or, if something is owed, to hand them over.
    fn look_at_leaders(&mut self, peers: &Peers, supports: &Supports, table: &mut Table) {
        let (hands_over, slots) = (!self.owed.is_empty(), table.slot_count());
        if !hands_over && self.next == 0 {
            self.is_stirred = false;
            self.ahead_of.clear();
        }
        for _ in 0..LOOKS_PER_HEARTBEAT.max(slots / HEARTBEATS_PER_COUNT).min(slots) {
            match hands_over {
                true if self.moving.len() >= MOVING_MAX => return,
                true => self.maybe_hand_over(self.next, peers, table),
                false => self.count(&table[self.next], |core| gets_share(core, peers, supports, table)),
            }
            self.next = (self.next + 1) % slots;
            if self.next == 0 {
                return self.end_round(hands_over, table.now());
            }
        }
    }

    fn count(&mut self, replica: &Replica, gets_share: impl Fn(CoreAddr) -> bool) {
        let (voters, leader) = (&replica.raft.membership().voters, replica.raft.leader());
        if !replica.takes_part() || replica.shard == ShardId::META || !voters.contains(&replica.id) {
            return;
        }
        for core in replica.voters_elsewhere().filter(|&core| gets_share(core)) {
            let is_there = leader.and_then(|id| replica.descriptor.node_of(id)) == Some(core.node);
            let (here, there) = self.counts.entry(core.node).or_default();
            *here += usize::from(replica.raft.is_leader());
            *there += usize::from(is_there);
            *self.ahead_of.entry(core).or_default() +=
                isize::from(replica.raft.is_leader()) - isize::from(is_there);
        }
    }

    fn maybe_hand_over(&mut self, slot: usize, peers: &Peers, table: &mut Table) {
        let replica = &table[slot];
        let stays = replica.shard == ShardId::META || replica.work.moving.is_some();
        if !replica.is_leading() || stays || self.refused.contains(&slot) {
            return;
        }
        let owed = |core: &CoreAddr| self.owed.get(&core.node).copied().unwrap_or(0);
        let fit = replica.voters_elsewhere().filter(|&core| peers.fitness(core) == Fitness::Fit);
        let behind = fit.filter(|core| self.ahead_of.get(core) >= Some(&2));
        let Some(core) = behind.max_by_key(owed) else { return };
        let to = replica.descriptor.replica_on(core.node).map(|place| place.replica);
        if let Some(to) = to.filter(|&to| replica.is_level(to) && owed(&core) > 0) {
            self.owed.entry(core.node).and_modify(|owed| *owed -= 1);
            self.ahead_of.entry(core).and_modify(|ahead| *ahead -= 2);
            self.tried += 1;
            self.hand_over(slot, to, 0, table);
        }
    }

    /// Each replica was looked at once. If leaderships were handed over, the next count sees what came of it.
    fn end_round(&mut self, handed_over: bool, now: Nanos) {
        match handed_over {
            true => self.owed.clear(),
            false => {
                let were_in_vain = !self.refused.is_empty() && self.refused.len() >= self.tried;
                self.rounds_in_vain =
                    if were_in_vain { DOUBLINGS_MAX.min(self.rounds_in_vain + 1) } else { 0 };
                self.refused.clear();
                self.tried = 0;
                self.share_out();
            }
        }
        self.is_stirred |= handed_over;
        if self.owed.is_empty() {
            self.count_at = now.saturating_add(COUNT_EVERY_NS << self.rounds_in_vain);
        }
    }

    /// The count is complete: decides how many leaderships each node gets.
    fn share_out(&mut self) {
        let mut counts = std::mem::take(&mut self.counts);
        let least = |counts: &BTreeMap<NodeId, (usize, usize)>| {
            counts.iter().min_by_key(|(_, (_, there))| *there).map(|(node, count)| (*node, *count))
        };
        while let Some((node, (here, there))) = least(&counts)
            && here >= there + 2
        {
            counts.values_mut().for_each(|(here, _)| *here = here.saturating_sub(1));
            counts.insert(node, (here - 1, there + 1));
            *self.owed.entry(node).or_default() += 1;
        }
        self.owed
            .retain(|node, _| self.ahead_of.iter().any(|(core, &ahead)| core.node == *node && ahead >= 2));
        // Other nodes may be about to hand something to the same one. It gets half now, and the rest after the next
        // count.
        self.owed.values_mut().for_each(|owed| *owed = owed.div_ceil(2));
    }
}

/// The best living voter: one that keeps up, then the fittest, then the one that holds most of the log. After `tries`
/// that came to nothing it is the one after it. Voters that are as good get a part of the leaderships each.
///
/// For a `shortage` only a voter will do that is fitter, keeps up, and isn't about to move away.
fn successor(
    slot: usize,
    tries: u8,
    shortage: Option<Fitness>,
    peers: &Peers,
    table: &Table,
) -> Option<ReplicaId> {
    let replica = &table[slot];
    let candidate = |&id: &ReplicaId| {
        let core = replica.routes.to(id).filter(|&core| id != replica.id && peers.hears(core, table))?;
        let (fitness, is_level) = (peers.fitness(core), replica.is_level(id));
        let stays = replica.work.moving.is_none_or(|order| order.from != Some(core.node));
        let will_do = shortage.is_none_or(|own| fitness < own && is_level && stays);
        will_do.then(|| ((!is_level, fitness, Reverse(replica.raft.matched(id))), id))
    };
    let mut candidates =
        Vec::from_iter(replica.raft.membership().voters.iter().filter_map(candidate).enumerate());
    let count = candidates.len().max(1);
    candidates.sort_by_key(|&(at, (rank, _))| (rank, (at + slot) % count));
    candidates.get(usize::from(tries) % count).map(|&(_, (_, id))| id)
}

fn gets_share(core: CoreAddr, peers: &Peers, supports: &Supports, table: &Table) -> bool {
    // A core that has given up leading asks for no support.
    table.now() >= peers.booted_at(core).saturating_add(CALM_NS)
        && peers.hears(core, table)
        && peers.fitness(core) == Fitness::Fit
        && supports.given(core).is_none_or(|given| given.is_running())
}

impl Replica {
    /// Under load a follower is seldom level at this very moment. It catches up during a transfer.
    fn is_level(&self, follower: ReplicaId) -> bool {
        self.raft.matched(follower) >= self.raft.commit() || self.raft.is_ready(follower)
    }

    /// The cores of the other voters that can be reached.
    fn voters_elsewhere(&self) -> impl Iterator<Item = CoreAddr> {
        let is_voter = |id: &ReplicaId| self.raft.membership().voters.contains(id);
        self.routes.iter().filter(move |(id, _)| is_voter(id)).map(|(_, core)| *core)
    }
}
