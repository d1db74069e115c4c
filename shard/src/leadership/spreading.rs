//! How a core evens leaders out as long as no placement driver names them: until the cluster has version 0.4, and in
//! programs that use [`MultiRaft`](crate::MultiRaft) by itself, to which releases have promised this.
//!
//! The core counts, a few replicas with each heartbeat, how many of the shards that it shares with another node are
//! led here and how many there. A move must leave both nodes and both cores closer to each other than they were, so
//! nothing moves to and fro. Nothing moves for [`CALM_NS`] after a peer has connected or started. Where no leader
//! changes, nobody counts.

use super::hand_overs::HandOvers;
use super::support::Supports;
use super::{Fitness, Peers};
use crate::group::Replica;
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::table::Table;
use floe_raft::{Nanos, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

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

/// What a core knows of who leads.
#[derive(Default)]
pub(crate) struct Spreading {
    /// A placement driver names the leaders, so nothing is counted here.
    pub(crate) is_off: bool,
    /// How many were offered since the last count.
    tried: usize,
    /// Rounds in a row in which all were refused.
    rounds_in_vain: u8,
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
        self.count_at = self.count_at.min(now);
    }

    /// A shard has another leader, or none, or other members.
    pub(crate) fn on_change(&mut self) {
        self.is_stirred = true;
    }

    /// Goes on counting, or hands over what another node is owed. Called with each heartbeat.
    pub(super) fn spread(
        &mut self,
        is_log_stalled: bool,
        hand_overs: &mut HandOvers,
        peers: &Peers,
        supports: &Supports,
        table: &mut Table,
    ) {
        let is_calm = table.now() >= self.unrest_at.saturating_add(CALM_NS);
        if self.is_off || !is_calm || is_log_stalled || hand_overs.gives_all_away() {
            hand_overs.refused.clear();
            self.counts.clear();
            self.owed.clear();
            (self.next, self.is_stirred) = (0, true);
        } else if table.now() >= self.count_at && (self.is_stirred || self.next > 0 || !self.owed.is_empty())
        {
            self.look_at_leaders(hand_overs, peers, supports, table);
        }
    }

    /// Looks at a few more replicas, to count them or, if something is owed, to hand them over.
    fn look_at_leaders(
        &mut self,
        hand_overs: &mut HandOvers,
        peers: &Peers,
        supports: &Supports,
        table: &mut Table,
    ) {
        let (hands_over, slots) = (!self.owed.is_empty(), table.slot_count());
        if !hands_over && self.next == 0 {
            self.is_stirred = false;
            self.ahead_of.clear();
        }
        for _ in 0..LOOKS_PER_HEARTBEAT.max(slots / HEARTBEATS_PER_COUNT).min(slots) {
            match hands_over {
                true if !hand_overs.has_room() => return,
                true => self.maybe_hand_over(self.next, hand_overs, peers, table),
                false => self.count(&table[self.next], |core| gets_share(core, peers, supports, table)),
            }
            self.next = (self.next + 1) % slots;
            if self.next == 0 {
                return self.end_round(hands_over, &mut hand_overs.refused, table.now());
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

    fn maybe_hand_over(&mut self, slot: usize, hand_overs: &mut HandOvers, peers: &Peers, table: &mut Table) {
        let replica = &table[slot];
        let stays = replica.shard == ShardId::META || replica.work.moving.is_some();
        if !replica.is_leading() || stays || hand_overs.refused.contains(&slot) {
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
            hand_overs.begin(slot, to, 0, table);
        }
    }

    /// Each replica was looked at once. If leaderships were handed over, the next count sees what came of it.
    fn end_round(&mut self, handed_over: bool, refused: &mut BTreeSet<usize>, now: Nanos) {
        match handed_over {
            true => self.owed.clear(),
            false => {
                let were_in_vain = !refused.is_empty() && refused.len() >= self.tried;
                self.rounds_in_vain =
                    if were_in_vain { DOUBLINGS_MAX.min(self.rounds_in_vain + 1) } else { 0 };
                refused.clear();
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

fn gets_share(core: CoreAddr, peers: &Peers, supports: &Supports, table: &Table) -> bool {
    // A core that has given up leading asks for no support.
    table.now() >= peers.booted_at(core).saturating_add(CALM_NS)
        && peers.hears(core, table)
        && peers.fitness(core) == Fitness::Fit
        && supports.given(core).is_none_or(|given| given.is_running())
}

impl Replica {
    /// The cores of the other voters that can be reached.
    fn voters_elsewhere(&self) -> impl Iterator<Item = CoreAddr> {
        let is_voter = |id: &ReplicaId| self.raft.membership().voters.contains(id);
        self.routes.iter().filter(move |(id, _)| is_voter(id)).map(|(_, core)| *core)
    }
}
