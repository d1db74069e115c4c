//! Elections are limited: there is a bound on the campaigns that begin in one turn, and on those that are under way.
//!
//! Thousands of replicas want to campaign at once when a node dies, when a core has stalled, or when a node of
//! ten thousand shards starts. At most [`ShardConfig::campaigns_per_turn_max`](crate::ShardConfig) of them begin in
//! one turn, so that they fill neither this turn nor the peers'. As many may be *in flight*, without a result.
//!
//! A bound per turn alone would bound no rate. A core with nothing else to do makes thousands of short turns in a
//! second, and floods slower peers with votes. The new leaders' heartbeats come too late behind that flood, and their
//! groups campaign again, without end. With both bounds new campaigns begin as fast as the peers settle those before.
//!
//! A campaign is in flight until the replica is no candidate any more, or its timer has run out again. A campaign
//! that reaches no majority floods nobody and doesn't count: shards that can't elect don't hold up those that can.
//!
//! When a support lapses, the voters of each group *rank* themselves by a hash of shard and term. The first campaigns
//! one interval later, and each next one a minimum election timeout after that. So votes seldom split, and the new
//! leaders are spread evenly. A tied replica that hears no majority campaigns once, and then waits for the next pass.
//! That one pre-vote makes it forget its leader, and lets a replica that was removed learn so.
//! Shards with a waiting request go first.

use super::Peers;
use crate::group::Replica;
use crate::table::{Lap, ReadyQueue, Table};
use floe_raft::{Config, LATE_MAX, Nanos, ReplicaId, RoleKind, mix};
use std::collections::BTreeSet;

/// So many new shards elect their leaders within a heartbeat interval, even on a slow machine.
const ELECTED_PER_INTERVAL: usize = 256;

/// Slots whose replicas campaign, or want to.
#[derive(Default)]
pub(crate) struct Elections {
    /// Replicas whose election waits for the limit on concurrent campaigns.
    waiting: ReadyQueue,
    /// Those of them for which a request waits.
    urgent: ReadyQueue,
    /// Their replicas campaign, and reach a majority.
    in_flight: BTreeSet<usize>,
    /// Their replicas have head starts left.
    starters: BTreeSet<usize>,
    starters_lap: Lap,
}

impl Elections {
    /// The replica has head starts to use.
    pub(crate) fn add_starter(&mut self, slot: usize) {
        self.starters.insert(slot);
    }

    /// The replica's election timer has run out. If it was campaigning, nothing has come of that.
    pub(super) fn on_due(&mut self, slot: usize) {
        self.in_flight.remove(&slot);
        self.waiting.push(slot);
    }

    /// Gives back memory that isn't needed after a time of many elections.
    pub(super) fn shrink(&mut self) {
        self.waiting.shrink();
    }

    /// The replica is no candidate any more, or was refused.
    pub(crate) fn on_settled(&mut self, slot: usize) {
        self.in_flight.remove(&slot);
    }

    /// Whether a campaign waits that may begin, if `limit` may be in flight.
    pub(super) fn may_begin(&self, limit: usize) -> bool {
        !self.waiting.is_empty() && self.in_flight.len() < limit
    }

    /// A request has come for the replica, so its election goes first. If it has lost its leader, it looks for that.
    pub(crate) fn hurry(&mut self, slot: usize, table: &mut Table) {
        if self.waiting.contains(slot) {
            self.urgent.push(slot);
        }
        let (now, raft) = (table.now(), &mut table[slot].raft);
        if raft.leader().is_none() && raft.is_supporting() {
            raft.rejoin(now);
            table.touch(slot);
        }
    }

    /// Lets waiting replicas campaign, in order, until `limit` are in flight or have begun. Returns how many began.
    pub(super) fn hold(&mut self, limit: usize, peers: &Peers, table: &mut Table) -> u64 {
        let (now, free, mut begun) = (table.now(), limit.saturating_sub(self.in_flight.len()), 0);
        while begun < free
            && let Some(slot) = self.urgent.pop().or_else(|| self.waiting.pop())
        {
            if table[slot].maybe_campaign(now) {
                begun += 1;
                let replica = &table[slot];
                if replica.raft.tied_to().is_some() && !hears_quorum(replica, peers, table) {
                    table[slot].raft.plan_campaign(Nanos::MAX);
                } else if replica.reaches_quorum() {
                    self.in_flight.insert(slot);
                }
            }
            table.touch(slot);
        }
        begun as u64
    }

    /// Queues head starts. The replica with the lowest id of each group campaigns ahead of the others as soon as it
    /// reaches a majority, so that the first leaders are where the descriptors put them. Such campaigns ask first
    /// (PreVote) and disturb no leader. They are tried with each heartbeat until a leader is known, somebody else
    /// campaigns, or the head starts are used up.
    pub(super) fn queue_head_starts(&mut self, table: &Table) {
        for slot in self.starters_lap.next(|from| self.starters.range(from..).copied()) {
            let replica = &table[slot];
            if replica.may_start_ahead() {
                self.waiting.push(slot);
            } else if replica.head_starts == 0 {
                self.starters.remove(&slot);
            }
        }
    }
}

/// Plans the election of a tied replica whose support doesn't run. Unless it has only just lapsed, that may make the
/// election earlier, but not later.
pub(super) fn plan(slot: usize, has_just_lapsed: bool, peers: &Peers, table: &mut Table) {
    let replica = &table[slot];
    let (raft, config) = (&replica.raft, &table.config().raft);
    let lot = |id: ReplicaId| mix(mix(replica.shard.0 ^ raft.term().rotate_left(32)) ^ id.get());
    let is_ahead = |id: &ReplicaId| {
        let is_leader = raft.tied_to().is_some_and(|(leader, _)| leader == *id);
        !is_leader && lot(*id) < lot(replica.id) && hears(replica, *id, peers, table)
    };
    let rank = raft.membership().voters.iter().filter(|id| is_ahead(id)).count() as Nanos;
    let at = table.now().saturating_add(config.heartbeat_interval_ns + rank * config.election_timeout_min_ns);
    if has_just_lapsed || at < raft.deadline() {
        table[slot].raft.plan_campaign(at);
        table.arm(slot);
    }
}

fn hears(replica: &Replica, id: ReplicaId, peers: &Peers, table: &Table) -> bool {
    id == replica.id || replica.routes.to(id).is_some_and(|core| peers.hears(core, table))
}

fn hears_quorum(replica: &Replica, peers: &Peers, table: &Table) -> bool {
    let voters = &replica.raft.membership().voters;
    voters.iter().filter(|&&id| hears(replica, id, peers, table)).count() > voters.len() / 2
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

    /// In a new shard the voter with the head starts is to lead, although it first sees to the shards `ahead` of this.
    pub(crate) fn yield_to_first_voter(&mut self, now: Nanos, ahead: usize, config: &Config) {
        if self.head_starts == 0 {
            let queued_ns = (ahead / ELECTED_PER_INTERVAL) as Nanos * config.heartbeat_interval_ns;
            let patience = LATE_MAX * config.election_timeout_max_ns + queued_ns;
            self.raft.set_election_timeout(self.raft.deadline().saturating_sub(now).saturating_add(patience));
        }
    }

    /// Returns whether the replica has begun to campaign. It may have heard a leader while it waited.
    fn maybe_campaign(&mut self, now: Nanos) -> bool {
        if !self.takes_part() || self.raft.is_leader() {
            return false;
        }
        if self.raft.deadline() <= now {
            self.raft.tick(now);
        } else if self.may_start_ahead() {
            self.head_starts -= 1;
            self.raft.campaign(now);
        } else {
            return false;
        }
        self.raft.is_candidate()
    }
}
