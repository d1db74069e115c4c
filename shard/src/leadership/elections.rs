//! Elections are rationed: there is a bound on the campaigns that begin in one turn, and on those that are under way.
//!
//! Thousands of replicas want to campaign at once when a node dies, when a core has stood still, or when a node of
//! ten thousand shards starts. At most [`ShardConfig::campaigns_per_turn_max`](crate::ShardConfig) of them begin in
//! one turn, so that they fill neither this turn nor the peers'. As many may be *in flight*, without a result.
//!
//! A bound per turn alone would bound no rate. A core with nothing else to do makes thousands of short turns in a
//! second, and floods slower peers with votes. The new leaders' beats come too late behind that flood, and their
//! groups campaign again, without end. With both bounds new campaigns begin as fast as the peers settle those before.
//!
//! A campaign is in flight until the replica is no candidate any more, or its timer has run out again. A campaign
//! that reaches no majority floods nobody and doesn't count: shards that can't elect take no room from those that
//! can.
//!
//! When a support lapses, the voters of each group *rank* themselves by a hash of shard and term. The first campaigns
//! one interval later, and each next one a minimum election timeout after that. So votes seldom split, and the new
//! leaders are spread evenly. A tied replica that hears no majority campaigns once, and then waits for the next pass.
//! Shards with a waiting request go first.

use crate::group::Replica;
use crate::multi_raft::{MultiRaft, ReadyQueue};
use floe_raft::{LATE_MAX, Nanos, ReplicaId, RoleKind};
use std::collections::BTreeSet;

/// Slots whose replicas campaign, or want to.
#[derive(Default)]
pub(crate) struct Elections {
    /// Their replicas want to campaign, and wait for room.
    waiting: ReadyQueue,
    /// Those of them for which a request waits.
    urgent: ReadyQueue,
    /// Their replicas campaign, and reach a majority.
    in_flight: BTreeSet<usize>,
    /// Their replicas have head starts left.
    starters: BTreeSet<usize>,
}

impl Elections {
    /// The replica has head starts to use.
    pub(crate) fn add_starter(&mut self, slot: usize) {
        self.starters.insert(slot);
    }

    /// The replica's election timer has run out. If it was campaigning, nothing has come of that.
    pub(crate) fn on_due(&mut self, slot: usize) {
        self.in_flight.remove(&slot);
        self.waiting.push(slot);
    }

    /// Gives back memory that isn't needed after a time of many elections.
    pub(crate) fn shrink(&mut self) {
        self.waiting.shrink();
    }

    /// The replica is no candidate any more, or was refused.
    pub(crate) fn on_settled(&mut self, slot: usize) {
        self.in_flight.remove(&slot);
    }
}

impl MultiRaft {
    /// Whether a campaign waits that may begin.
    pub(crate) fn may_hold_election(&self) -> bool {
        !self.elections.waiting.is_empty() && self.room_in_flight() > 0
    }

    fn room_in_flight(&self) -> usize {
        let ration =
            if self.stall.is_some() && !self.wedged { 0 } else { self.config.campaigns_per_turn_max };
        ration.saturating_sub(self.elections.in_flight.len())
    }

    /// Plans the election of a tied replica whose support doesn't run. Unless it has only just lapsed, that may make
    /// the election earlier, but not later.
    pub(crate) fn plan_election(&mut self, slot: usize, has_just_lapsed: bool) {
        let replica = &self.replicas[slot];
        let (raft, config) = (&replica.raft, &self.config.raft);
        let lot = |id: ReplicaId| mix(mix(replica.shard.0 ^ raft.term().rotate_left(32)) ^ id.get());
        let is_ahead = |id: &ReplicaId| {
            let is_leader = raft.tied_to().is_some_and(|(leader, _)| leader == *id);
            !is_leader && lot(*id) < lot(replica.id) && self.hears(replica, *id)
        };
        let rank = raft.membership().voters.iter().filter(|id| is_ahead(id)).count() as Nanos;
        let at =
            self.now.saturating_add(config.heartbeat_interval_ns + rank * config.election_timeout_min_ns);
        if has_just_lapsed || at < raft.deadline() {
            self.replicas[slot].raft.plan_campaign(at);
            self.timers.arm(slot, self.timer_at(slot));
        }
    }

    fn hears(&self, replica: &Replica, id: ReplicaId) -> bool {
        id == replica.id || replica.route(id).is_some_and(|core| !self.is_silent(self.peers.heard_at(core)))
    }

    fn hears_quorum(&self, replica: &Replica) -> bool {
        let voters = &replica.raft.membership().voters;
        voters.iter().filter(|&&id| self.hears(replica, id)).count() > voters.len() / 2
    }

    /// A request has come for the replica. Its election goes first; one that has lost its leader looks for it.
    pub(crate) fn hurry_election(&mut self, slot: usize) {
        if self.elections.waiting.contains(slot) {
            self.elections.urgent.push(slot);
        }
        let raft = &mut self.replicas[slot].raft;
        if raft.leader().is_none() && raft.is_supporting() {
            raft.rejoin(self.now);
            self.touch(slot);
        }
    }

    /// In a new shard the voter with the head starts is to lead, although thousands may be ahead of it in its queue.
    pub(crate) fn yield_to_first_voter(&mut self, slot: usize) {
        let (replica, config) = (&mut self.replicas[slot], &self.config.raft);
        if replica.head_starts == 0 {
            let timeout = replica.raft.deadline().saturating_sub(self.now);
            replica
                .raft
                .set_election_timeout(timeout.saturating_add(LATE_MAX * config.election_timeout_max_ns));
        }
    }

    /// Lets waiting replicas campaign, in order, as many as may.
    pub(crate) fn hold_elections(&mut self) {
        let mut left = self.room_in_flight();
        while left > 0
            && let Some(slot) = self.elections.urgent.pop().or_else(|| self.elections.waiting.pop())
        {
            if self.campaign_for(slot) {
                left -= 1;
                self.stats.campaigns += 1;
                let replica = &self.replicas[slot];
                if replica.raft.tied_to().is_some() && !self.hears_quorum(replica) {
                    self.replicas[slot].raft.plan_campaign(Nanos::MAX);
                } else if replica.reaches_quorum() {
                    self.elections.in_flight.insert(slot);
                }
            }
            self.touch(slot);
        }
    }

    /// Returns whether the replica has begun to campaign. It may have heard a leader while it waited.
    fn campaign_for(&mut self, slot: usize) -> bool {
        let replica = &mut self.replicas[slot];
        if !replica.takes_part() || replica.raft.is_leader() {
            return false;
        }
        if replica.raft.deadline() <= self.now {
            replica.raft.tick(self.now);
        } else if replica.may_start_ahead() {
            replica.head_starts -= 1;
            replica.raft.campaign(self.now);
        } else {
            return false;
        }
        replica.raft.is_candidate()
    }

    /// Queues head starts. The replica with the lowest id of each group campaigns ahead of the others as soon as it
    /// reaches a majority, so that the first leaders are where the descriptors put them. Such campaigns ask first
    /// (PreVote) and disturb no leader. They are tried with each beat until a leader is known, somebody else
    /// campaigns, or the head starts are used up.
    pub(crate) fn queue_head_starts(&mut self) {
        let Self { elections: Elections { waiting, starters, .. }, replicas, .. } = self;
        starters.retain(|&slot| {
            let replica = &replicas[slot];
            if replica.may_start_ahead() {
                waiting.push(slot);
            }
            replica.head_starts > 0
        });
    }
}

impl Replica {
    /// A replica that campaigns already would only throw its votes away.
    pub(crate) fn may_start_ahead(&self) -> bool {
        self.head_starts > 0
            && self.takes_part()
            && self.raft.role() != RoleKind::Candidate
            && !self.raft.is_bound()
            && self.reaches_quorum()
    }
}

/// The finisher of splitmix64.
fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    bits ^ (bits >> 31)
}
