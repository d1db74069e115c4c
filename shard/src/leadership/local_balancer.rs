//! A local leader balancer, for when no placement driver chooses the leaders. That is the case until the cluster
//! has version 0.4, and in applications that use [`MultiRaft`](crate::MultiRaft) directly, for which balancing is
//! released behavior.
//!
//! The balancer alternates between two kinds of passes over the core's replicas, and visits a few of them with each
//! heartbeat. A counting pass looks at the shards that this core shares with each other node, and counts how many
//! are led here and how many there. From that it computes how many leaderships each node is *owed*. The next pass
//! transfers them.
//!
//! For example, if this core leads 10 of the shards that it shares with one other node, and that node leads 2, four
//! transfers would even them out. The node is owed half of that, 2, because other nodes may be sending it
//! leaderships at the same time. Then the core counts again.
//!
//! A transfer must reduce the imbalance both between the two nodes and between the two cores, so leaderships never
//! move back and forth. Nothing moves for [`SETTLE_NS`] after a peer has connected or started, and no counting
//! happens while no leader changes.

use super::support::Supports;
use super::transfers::{LeaderTransfers, is_follower_caught_up};
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::peer_cores::{CoreHealth, Peers};
use crate::replica::Replica;
use crate::table::ReplicaTable;
use floe_raft::{Nanos, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

/// The minimum number of replicas that are visited per heartbeat.
const VISITS_PER_HEARTBEAT: usize = 256;
/// The number of heartbeats over which a pass is spread on a core with many replicas.
const HEARTBEATS_PER_PASS: usize = 32;
/// How long balancing waits after a peer has connected or started.
const SETTLE_NS: Nanos = 5_000_000_000;
/// The pause between two counts, which lets each count see the effect of the previous transfers.
const COUNT_EVERY_NS: Nanos = 2_000_000_000;
/// How often that pause doubles while all transfers fail.
const DOUBLINGS_MAX: u8 = 4;

/// The state of a core's local leader balancer.
#[derive(Default)]
pub(crate) struct LocalLeaderBalancer {
    /// Whether the balancer is off because a placement driver chooses the leaders.
    pub(crate) is_off: bool,
    /// How many transfers were started since the last count.
    transfers_started: usize,
    /// The number of consecutive passes in which all transfers failed.
    failed_passes: u8,
    /// A peer last connected or started at this time.
    peer_changed_at: Nanos,
    /// Whether another count is needed, because a leader has changed since the last count began, or because that
    /// count found something to move.
    needs_recount: bool,
    /// When the next count begins.
    count_at: Nanos,
    /// The next slot to visit.
    next_slot: usize,
    /// The count in progress. For each node, it has how many of the shards with voters on both nodes are led here,
    /// and how many there.
    counts: BTreeMap<NodeId, (usize, usize)>,
    /// For each core: of the shards with voters on both cores, how many more are led here than there.
    ahead_of: BTreeMap<CoreAddr, isize>,
    /// How many leaderships each node may still get before the next count.
    owed: BTreeMap<NodeId, usize>,
}

impl LocalLeaderBalancer {
    /// Postpones balancing, because a peer has connected or started.
    pub(crate) fn on_peer_changed(&mut self, now: Nanos) {
        self.peer_changed_at = now;
        self.needs_recount = true;
        self.count_at = self.count_at.min(now);
    }

    /// Requests another count, because a shard's leader or members have changed.
    pub(crate) fn on_change(&mut self) {
        self.needs_recount = true;
    }

    /// Continues the current pass of counting or transferring. Called with each heartbeat.
    pub(crate) fn advance(
        &mut self,
        is_log_stalled: bool,
        transfers: &mut LeaderTransfers,
        peers: &Peers,
        supports: &Supports,
        table: &mut ReplicaTable,
    ) {
        let has_settled = table.now() >= self.peer_changed_at.saturating_add(SETTLE_NS);
        if self.is_off || !has_settled || is_log_stalled || transfers.is_shedding_all() {
            transfers.failed.clear();
            self.counts.clear();
            self.owed.clear();
            self.next_slot = 0;
            self.needs_recount = true;
            return;
        }
        let has_work = self.needs_recount || self.next_slot > 0 || !self.owed.is_empty();
        if has_work && table.now() >= self.count_at {
            self.visit_replicas(transfers, peers, supports, table);
        }
    }

    /// Visits the next few replicas. It transfers their leaderships if any node is owed some, and counts them
    /// otherwise.
    fn visit_replicas(
        &mut self,
        transfers: &mut LeaderTransfers,
        peers: &Peers,
        supports: &Supports,
        table: &mut ReplicaTable,
    ) {
        let is_transferring = !self.owed.is_empty();
        let slots = table.slot_count();
        if !is_transferring && self.next_slot == 0 {
            self.needs_recount = false;
            self.ahead_of.clear();
        }

        for _ in 0..VISITS_PER_HEARTBEAT.max(slots / HEARTBEATS_PER_PASS).min(slots) {
            if !is_transferring {
                self.count(&table[self.next_slot], |core| is_eligible(core, peers, supports, table));
            } else if transfers.has_room() {
                self.maybe_transfer(self.next_slot, transfers, peers, table);
            } else {
                return;
            }
            self.next_slot = (self.next_slot + 1) % slots;
            if self.next_slot == 0 {
                return self.end_pass(is_transferring, &mut transfers.failed, table.now());
            }
        }
    }

    fn count(&mut self, replica: &Replica, is_eligible: impl Fn(CoreAddr) -> bool) {
        let voters = &replica.raft.membership().voters;
        let leader = replica.raft.leader();
        if !replica.is_participating() || replica.shard == ShardId::META || !voters.contains(&replica.id) {
            return;
        }
        for core in voters_elsewhere(replica).filter(|&core| is_eligible(core)) {
            let is_there = leader.and_then(|id| replica.descriptor.node_of(id)) == Some(core.node);
            let (here, there) = self.counts.entry(core.node).or_default();
            *here += usize::from(replica.raft.is_leader());
            *there += usize::from(is_there);
            *self.ahead_of.entry(core).or_default() +=
                isize::from(replica.raft.is_leader()) - isize::from(is_there);
        }
    }

    fn maybe_transfer(
        &mut self,
        slot: usize,
        transfers: &mut LeaderTransfers,
        peers: &Peers,
        table: &mut ReplicaTable,
    ) {
        let replica = &table[slot];
        let stays = replica.shard == ShardId::META || replica.work.current_move.is_some();
        if !replica.is_leading() || stays || transfers.failed.contains(&slot) {
            return;
        }

        let owed = |core: &CoreAddr| self.owed.get(&core.node).copied().unwrap_or(0);
        let healthy = voters_elsewhere(replica).filter(|&core| peers.health(core) == CoreHealth::Fit);
        // A transfer changes the difference between two cores by 2, so a smaller difference would only be reversed.
        let behind = healthy.filter(|core| self.ahead_of.get(core) >= Some(&2));
        let Some(core) = behind.max_by_key(owed) else { return };

        let to = replica.descriptor.replica_on(core.node).map(|place| place.replica);
        if let Some(to) = to
            && is_follower_caught_up(replica, to)
            && owed(&core) > 0
        {
            self.owed.entry(core.node).and_modify(|owed| *owed -= 1);
            self.ahead_of.entry(core).and_modify(|ahead| *ahead -= 2);
            self.transfers_started += 1;
            transfers.begin(slot, to, 0, table);
        }
    }

    /// Ends a pass after every replica was visited once. After a pass of transfers, another count checks their
    /// effect.
    fn end_pass(&mut self, was_transferring: bool, refused: &mut BTreeSet<usize>, now: Nanos) {
        if was_transferring {
            self.owed.clear();
            self.needs_recount = true;
        } else {
            let all_failed = !refused.is_empty() && refused.len() >= self.transfers_started;
            self.failed_passes = if all_failed { DOUBLINGS_MAX.min(self.failed_passes + 1) } else { 0 };
            refused.clear();
            self.transfers_started = 0;
            self.compute_owed();
        }
        if self.owed.is_empty() {
            self.count_at = now.saturating_add(COUNT_EVERY_NS << self.failed_passes);
        }
    }

    /// Decides from a complete count how many leaderships each node is owed.
    fn compute_owed(&mut self) {
        let mut counts = std::mem::take(&mut self.counts);
        let least = |counts: &BTreeMap<NodeId, (usize, usize)>| {
            counts.iter().min_by_key(|(_, (_, there))| *there).map(|(node, count)| (*node, *count))
        };

        // Simulate one transfer at a time, always to the node that leads the fewest shards.
        while let Some((node, (here, there))) = least(&counts)
            && here >= there + 2
        {
            for (here, _) in counts.values_mut() {
                *here = here.saturating_sub(1);
            }
            counts.insert(node, (here - 1, there + 1));
            *self.owed.entry(node).or_default() += 1;
        }

        self.owed
            .retain(|node, _| self.ahead_of.iter().any(|(core, &ahead)| core.node == *node && ahead >= 2));

        // Other nodes may be about to transfer leaderships to the same node, so it gets only half now, and the rest
        // after the next count.
        for owed in self.owed.values_mut() {
            *owed = owed.div_ceil(2);
        }
    }
}

/// Whether a core should be given leaderships: it has been up for a while, is being heard, and is healthy.
fn is_eligible(core: CoreAddr, peers: &Peers, supports: &Supports, table: &ReplicaTable) -> bool {
    // A core that has given up leading stops asking for support, so its support is not running.
    table.now() >= peers.booted_at(core).saturating_add(SETTLE_NS)
        && table.is_responsive(core, peers)
        && peers.health(core) == CoreHealth::Fit
        && supports.given(core).is_none_or(|given| given.is_running())
}

/// The cores of the other voters that can be reached.
fn voters_elsewhere(replica: &Replica) -> impl Iterator<Item = CoreAddr> {
    let is_voter = |id: &ReplicaId| replica.raft.membership().voters.contains(id);
    replica.routes.iter().filter(move |(id, _)| is_voter(id)).map(|(_, core)| *core)
}
