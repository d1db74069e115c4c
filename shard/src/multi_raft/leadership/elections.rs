//! Throttles and orders the election campaigns of one core.
//!
//! Thousands of replicas want to campaign at once when a node dies, when a core has stalled, or when a node with
//! ten thousand shards starts. At most [`ShardConfig::campaigns_per_turn_max`](crate::ShardConfig) campaigns begin
//! in one turn, so that they fill neither this core's turn nor its peers'. The same limit applies to the campaigns
//! *in flight*. Shards with a waiting request go first.
//!
//! A limit per turn alone would not limit the rate. A core with nothing else to do runs thousands of short turns
//! per second, and would flood slower peers with vote requests. The new leaders' heartbeats would arrive too late
//! behind that flood, and their groups would campaign again, endlessly. With both limits, new campaigns begin only
//! as fast as the peers complete earlier ones.
//!
//! A campaign is in flight until the replica is no longer a candidate, or until its timer expires again. A campaign
//! that cannot reach a majority floods nobody and is not counted, so shards that cannot elect a leader do not hold
//! up those that can.
//!
//! # Ranked elections
//!
//! When a support lapses, the voters of each affected group *rank* themselves by a hash of shard, term and replica
//! id. The first campaigns after one heartbeat interval, and each further one a minimum election timeout later.
//! With the default settings, that is after 30 ms, 180 ms, 330 ms and so on. Votes are therefore rarely split, and
//! the new leaders are spread evenly over the nodes.
//!
//! A tied replica that cannot hear a majority campaigns once, and then waits for the next pass (`passes.rs`). That
//! one pre-vote makes it forget its leader, and lets a removed replica find out that it was removed.

use crate::replica::Replica;
use crate::replica::table::{ReadyQueue, ReplicaTable, RoundRobinCursor};
use crate::state::peer_cores::Peers;
use floe_raft::{Config, LATE_MAX, Nanos, ReplicaId, RoleKind, mix};
use std::collections::BTreeSet;

/// This many new shards can elect their leaders within one heartbeat interval, even on a slow machine.
const ELECTED_PER_INTERVAL: usize = 256;

/// The slots of the replicas that are campaigning or waiting to.
#[derive(Default)]
pub(crate) struct Elections {
    /// Replicas that are waiting because of the limit on concurrent campaigns.
    waiting: ReadyQueue,
    /// The subset of `waiting` that has a pending request.
    urgent: ReadyQueue,
    /// Replicas that are campaigning and can reach a majority.
    in_flight: BTreeSet<usize>,
    /// Replicas that have head starts left: see `queue_head_starts`.
    with_head_start: BTreeSet<usize>,
    head_start_cursor: RoundRobinCursor,
}

impl Elections {
    /// Registers a replica that has head starts to use.
    pub(crate) fn add_head_start(&mut self, slot: usize) {
        self.with_head_start.insert(slot);
    }

    /// Queues a replica whose election timer has expired. If it was already campaigning, that campaign has failed.
    pub(super) fn on_due(&mut self, slot: usize) {
        self.in_flight.remove(&slot);
        self.waiting.push(slot);
    }

    /// Frees spare memory after a burst of elections.
    pub(super) fn shrink(&mut self) {
        self.waiting.shrink();
    }

    /// Records that the replica's campaign has ended or was rejected.
    pub(crate) fn on_settled(&mut self, slot: usize) {
        self.in_flight.remove(&slot);
    }

    /// Whether a queued campaign can begin, given that at most `limit` may be in flight.
    pub(super) fn may_begin(&self, limit: usize) -> bool {
        !self.waiting.is_empty() && self.in_flight.len() < limit
    }

    /// Prioritizes the replica's campaign, because a request for it has arrived. If the replica has forgotten its
    /// leader although its support is running, it rejoins that leader.
    pub(crate) fn prioritize(&mut self, slot: usize, table: &mut ReplicaTable) {
        if self.waiting.contains(slot) {
            self.urgent.push(slot);
        }
        let now = table.now();
        let raft = &mut table[slot].raft;
        if raft.leader().is_none() && raft.is_supporting() {
            raft.rejoin(now);
            table.touch(slot);
        }
    }

    /// Starts queued campaigns, urgent ones first, within the `limit` on campaigns in flight. Returns how many it
    /// started.
    pub(super) fn start_campaigns(&mut self, limit: usize, peers: &Peers, table: &mut ReplicaTable) -> u64 {
        let now = table.now();
        let free = limit.saturating_sub(self.in_flight.len());
        let mut started = 0;
        while started < free
            && let Some(slot) = self.urgent.pop().or_else(|| self.waiting.pop())
        {
            if maybe_campaign(&mut table[slot], now) {
                started += 1;
                let replica = &table[slot];
                // Without a majority, further campaigns are pointless. The pass that runs when a peer returns
                // schedules the next one.
                if replica.raft.tied_to().is_some() && !is_quorum_responsive(replica, peers, table) {
                    table[slot].raft.schedule_campaign(Nanos::MAX);
                } else if replica.reaches_quorum() {
                    self.in_flight.insert(slot);
                }
            }
            table.touch(slot);
        }
        started as u64
    }

    /// Queues the campaigns of replicas that have a *head start*.
    ///
    /// The voter with the lowest id of each group campaigns ahead of the others as soon as it can reach a majority,
    /// so that the first leaders are where the descriptors intend them to be. These campaigns use PreVote, so they
    /// do not disturb an existing leader. They are retried with each heartbeat until a leader is known, another
    /// replica campaigns, or the head starts are used up.
    pub(super) fn queue_head_starts(&mut self, table: &ReplicaTable) {
        for slot in self.head_start_cursor.next(|from| self.with_head_start.range(from..).copied()) {
            let replica = &table[slot];
            if may_use_head_start(replica) {
                self.waiting.push(slot);
            } else if replica.head_starts == 0 {
                self.with_head_start.remove(&slot);
            }
        }
    }
}

/// Schedules the campaign of a tied replica whose support is not running, according to its rank. Unless the support
/// has only just lapsed, this can move the campaign earlier but never later.
pub(super) fn schedule_ranked_campaign(
    slot: usize,
    has_just_lapsed: bool,
    peers: &Peers,
    table: &mut ReplicaTable,
) {
    let replica = &table[slot];
    let raft = &replica.raft;
    let config = &table.config().raft;

    // Every voter computes the same order, without communicating. The old leader and voters that cannot be heard
    // are skipped, so nobody waits for them.
    let rank_hash = |id: ReplicaId| mix(mix(replica.shard.0 ^ raft.term().rotate_left(32)) ^ id.get());
    let is_ahead = |id: &ReplicaId| {
        let is_leader = raft.tied_to().is_some_and(|(leader, _)| leader == *id);
        !is_leader
            && rank_hash(*id) < rank_hash(replica.id)
            && is_member_responsive(replica, *id, peers, table)
    };
    let rank = raft.membership().voters.iter().filter(|id| is_ahead(id)).count() as Nanos;

    let at = table.now().saturating_add(config.heartbeat_interval_ns + rank * config.election_timeout_min_ns);
    if has_just_lapsed || at < raft.deadline() {
        table[slot].raft.schedule_campaign(at);
        table.arm(slot);
    }
}

fn is_member_responsive(replica: &Replica, id: ReplicaId, peers: &Peers, table: &ReplicaTable) -> bool {
    id == replica.id || replica.routes.to(id).is_some_and(|core| table.is_responsive(core, peers))
}

fn is_quorum_responsive(replica: &Replica, peers: &Peers, table: &ReplicaTable) -> bool {
    let voters = &replica.raft.membership().voters;
    voters.iter().filter(|&&id| is_member_responsive(replica, id, peers, table)).count() > voters.len() / 2
}

/// Whether the replica can use a head start now. A candidate cannot, because it would only throw away the votes
/// that it has collected.
pub(crate) fn may_use_head_start(replica: &Replica) -> bool {
    replica.head_starts > 0
        && replica.is_participating()
        && replica.raft.role() != RoleKind::Candidate
        && !replica.raft.is_bound()
        && replica.reaches_quorum()
}

/// Delays this replica's first election in a new shard, so that the voter with the head starts wins. That voter
/// first has to elect in the `ahead` shards that are queued before this one.
pub(crate) fn yield_to_first_voter(replica: &mut Replica, now: Nanos, ahead: usize, config: &Config) {
    if replica.head_starts == 0 {
        let queued_ns = (ahead / ELECTED_PER_INTERVAL) as Nanos * config.heartbeat_interval_ns;
        let timeout = LATE_MAX * config.election_timeout_max_ns + queued_ns;
        replica
            .raft
            .set_election_timeout(replica.raft.deadline().saturating_sub(now).saturating_add(timeout));
    }
}

/// Starts the replica's campaign if it is still due, and returns whether it did. The replica may have heard
/// from a leader while it was queued.
fn maybe_campaign(replica: &mut Replica, now: Nanos) -> bool {
    if !replica.is_participating() || replica.raft.is_leader() {
        return false;
    }
    if replica.raft.deadline() <= now {
        replica.raft.tick(now);
    } else if may_use_head_start(replica) {
        replica.head_starts -= 1;
        replica.raft.campaign(now);
    } else {
        return false;
    }
    replica.raft.is_candidate()
}
