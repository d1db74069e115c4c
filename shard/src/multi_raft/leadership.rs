//! Failure detection, elections and leadership transfers for all replicas of one core.
//!
//! [`Leadership`] tracks who leads each shard and whether that leader's core is alive. It is designed so that a
//! Raft group uses CPU time only when it has a request or a failure to handle. Instead of heartbeats and timers for
//! each group, there is one heartbeat per pair of cores. This technique is known as store liveness, and the code
//! calls it *support*.
//!
//! | module | responsibility |
//! |---|---|
//! | `support` | The heartbeats between cores, on which leases and failure detection rest. |
//! | `passes` | Updates the replicas when a support lapses or resumes, and releases followers when a leadership ends. |
//! | `lists` | Tracks the leaders that still have work to do, in place of timers. |
//! | `elections` | Orders and throttles campaigns when thousands of replicas want to elect at once. |
//! | `heartbeat` | The core's periodic work, and the heartbeats of individual groups. |
//! | `pauses` | Warns peers before the core applies a large entry. |
//! | `transfers` | Transfers leaderships away from a core that is stopping or unhealthy, or when the placement driver asks. |
//! | `stall` | Gives up leadership when the WAL's disk stalls, provided that other nodes can still commit. |
//! | `apply_stall` | Keeps a replica that cannot apply committed entries from leading. |
//!
//! `crate::state::peer_cores` records which cores are reachable, when each was last heard, and how healthy it is.
//!
//! The safety of leases depends on the rules of `support` and `passes`. The other modules affect only liveness.
//!
//! `MultiRaft` reports events to its `Leadership`, and lends it the [`ReplicaTable`] of replicas for each call. An
//! event that concerns only one component goes directly to that component.

mod apply_stall;
mod elections;
mod heartbeat;
mod lists;
mod passes;
mod pauses;
mod planted;
mod stall;
pub mod support;
mod transfers;

pub(crate) use elections::yield_to_first_voter;
pub(crate) use heartbeat::send_raft_message;
pub(crate) use stall::probe_wal;
pub(crate) use transfers::{LeaderTransfers, Successor, successors};

use crate::message::ids::{CoreAddr, NodeId, ShardId};
use crate::replica::table::ReplicaTable;
use crate::state::peer_cores::{CoreHealth, HealthSampler, Peers};
use apply_stall::ApplyStalls;
use elections::{Elections, may_use_head_start};
use floe_raft::{Entries, Nanos};
use lists::LeaderLists;
use pauses::Pauses;
use stall::WalStall;
use support::{Boot, Supports};

/// Counters of a core's support, and the lengths of its leaders' lists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Liveness {
    /// How often this core's support for a peer has lapsed.
    pub lapses: u64,
    /// How many support epochs this core has seen from its peers.
    pub epochs: u64,
    /// The length of the retry list: leaders that send heartbeats of their own, usually because they are waiting
    /// for their followers.
    pub retrying: usize,
    /// The length of the settle list: leaders that still have to confirm or update a follower, with nobody waiting
    /// for it.
    pub settling: usize,
    /// The health that the core announces to its peers.
    pub health: CoreHealth,
    /// Whether the core accepts leadership transfers. It does unless its node is stopping or its disk has stalled.
    pub accepts_transfers: bool,
}

/// One core's state for failure detection, elections and leadership transfers.
pub struct Leadership {
    boot_epoch: u64,
    pub(crate) peers: Peers,
    supports: Supports,
    /// When the next heartbeat is due.
    heartbeat_at: Nanos,
    /// Whether the next tick must visit all replicas: see `passes.rs`.
    is_pass_due: bool,
    /// How many replicas lead.
    leading: usize,
    lists: LeaderLists,
    pub(crate) elections: Elections,
    pauses: Pauses,
    health_sampler: HealthSampler,
    pub(crate) transfers: LeaderTransfers,
    pub(crate) apply_stalls: ApplyStalls,
    /// Present while the WAL's disk is not responding.
    stall: Option<WalStall>,
    /// Whether the core has given up leading because of a disk stall.
    is_wedged: bool,
}

impl Leadership {
    pub(crate) fn new(me: CoreAddr, cores: u16, boot: Boot) -> Self {
        Self {
            boot_epoch: boot.epoch,
            peers: Peers::new(me, cores),
            supports: Supports::new(boot),
            heartbeat_at: 0,
            is_pass_due: false,
            leading: 0,
            lists: LeaderLists::default(),
            elections: Elections::default(),
            pauses: Pauses::default(),
            health_sampler: HealthSampler::default(),
            transfers: LeaderTransfers::default(),
            apply_stalls: ApplyStalls::default(),
            stall: None,
            is_wedged: false,
        }
    }

    // --- accessors

    /// Transfers each of these shards to the node that the placement driver prefers, provided that writers will not
    /// have to wait for it.
    pub fn prefer_leaders(&mut self, preferred: impl Iterator<Item = (ShardId, NodeId)>) {
        self.transfers.preferred.extend(preferred);
    }

    /// Whether every leadership transfer has finished or been given up.
    pub fn has_retired(&self) -> bool {
        !self.transfers.has_pending()
    }

    pub(crate) fn supports(&self) -> &Supports {
        &self.supports
    }

    pub(crate) fn boot_epoch(&self) -> u64 {
        self.boot_epoch
    }

    /// The number of replicas on this core that are leaders.
    pub fn leading(&self) -> usize {
        self.leading
    }

    /// Counters of the support protocol, and the lengths of the lists of leaders with pending work.
    pub fn liveness(&self) -> Liveness {
        let (lapses, epochs) = self.supports.counts();
        let (retrying, settling) = self.lists.lengths();
        Liveness {
            lapses,
            epochs,
            retrying,
            settling,
            health: self.health_sampler.announced(),
            accepts_transfers: self.accepts_transfers(),
        }
    }

    /// Whether the core's next turn has leadership transfers to start.
    pub(crate) fn has_work(&self) -> bool {
        self.transfers.may_start_next()
    }

    // --- peers

    /// Handles a new connection to one core of a node with `cores` cores.
    pub(crate) fn on_peer_up(&mut self, now: Nanos, peer: CoreAddr, cores: u16) {
        self.peers.up(peer.node, cores);
        self.supports.connect(peer, now);
        self.is_pass_due = true;
    }

    /// The shortest heartbeat round trip to each peer core since the last call.
    pub fn take_round_trips(&mut self) -> impl Iterator<Item = (NodeId, Nanos)> {
        self.supports.take_round_trips()
    }

    pub(crate) fn on_peer_down(&mut self, peer: CoreAddr) {
        self.peers.down(peer);
        self.supports.disconnect(peer);
    }

    // --- one replica

    /// Handles a replica that has just been added to this core.
    pub(crate) fn on_added(&mut self, slot: usize, table: &mut ReplicaTable) {
        let now = table.now();
        let replica = &mut table[slot];
        replica.raft.set_wedged(now, self.is_wedged || replica.has_missed_split());
        if replica.head_starts > 0 {
            self.elections.add_head_start(slot);
        }
    }

    /// Queues the replica's campaign if it has a head start to use (see `elections.rs`).
    pub(crate) fn maybe_use_head_start(&mut self, slot: usize, table: &ReplicaTable) {
        if may_use_head_start(&table[slot]) {
            self.elections.on_due(slot);
        }
    }

    /// Handles entries that were appended to the replica's log, and announces a pause if one of them is large.
    #[inline]
    pub(crate) fn on_appended(&mut self, slot: usize, entries: Entries<'_>, table: &ReplicaTable) {
        if self.pauses.record(slot, entries) {
            self.supports.announce_pause(self.pauses.longest_ahead(table));
        }
    }

    /// Records the replica's progress after its turn. A stalled replica that applies entries again may also lead
    /// again.
    #[inline]
    pub(crate) fn record_progress(&mut self, slot: usize, table: &mut ReplicaTable) {
        if self.apply_stalls.record_progress(table.now(), slot, &table[slot]) {
            set_wedged(slot, self.is_wedged, table);
        }
    }

    // --- giving up leading

    /// Whether this core accepts leadership transfers. It does not while its node is stopping or its disk is
    /// stalled, and the sender then soon abandons the transfer.
    pub(crate) fn accepts_transfers(&self) -> bool {
        !self.transfers.is_leaving() && self.stall.is_none()
    }

    /// Records a sample of the core's health, which says what currently keeps it from writing. Called with each
    /// heartbeat.
    pub(crate) fn sample_health(&mut self, latest: CoreHealth, table: &ReplicaTable) {
        self.health_sampler.sample(table.now(), table.config().raft.heartbeat_interval_ns, latest);
    }

    /// Checks the outcome of the leadership transfers in progress, and starts the next queued ones.
    pub(crate) fn advance_transfers(&mut self, table: &mut ReplicaTable) {
        if self.transfers.has_pending() {
            self.transfers.advance(&self.peers, table);
        }
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stall.is_some()
    }

    /// Handles the start or the end of a stall of the WAL's disk.
    pub(crate) fn set_stalled(&mut self, is_stalled: bool, timeout_ns: Nanos, table: &mut ReplicaTable) {
        self.stall = is_stalled.then(|| WalStall::new(table.now(), timeout_ns));
        if self.is_wedged && !is_stalled {
            self.set_wedged(false, table);
        }
    }

    pub(crate) fn is_wedged(&self) -> bool {
        self.is_wedged
    }

    /// Makes all replicas give up leading, or lets them lead again. O(shards of this core).
    pub(crate) fn set_wedged(&mut self, is_wedged: bool, table: &mut ReplicaTable) {
        self.is_wedged = is_wedged;
        for slot in 0..table.slot_count() {
            set_wedged(slot, !self.may_lead(slot), table);
        }
    }

    /// Lets the replica campaign, unless it or the core has given up leading.
    pub(crate) fn maybe_allow_leading(&self, slot: usize, table: &mut ReplicaTable) {
        if self.may_lead(slot) {
            set_wedged(slot, false, table);
        }
    }

    fn may_lead(&self, slot: usize) -> bool {
        !self.is_wedged && !self.apply_stalls.is_barred(slot)
    }

    /// Makes replicas that cannot apply entries give up leading. Called with each heartbeat.
    pub(crate) fn check_apply_stalls(&mut self, table: &mut ReplicaTable) {
        self.apply_stalls.tick(self.stall.is_some(), table);
    }
}

/// Makes one replica give up leading, or lets it lead again. A replica that has missed a split stays wedged.
fn set_wedged(slot: usize, is_wedged: bool, table: &mut ReplicaTable) {
    let now = table.now();
    let replica = &mut table[slot];
    replica.raft.set_wedged(now, is_wedged || replica.has_missed_split());
    table.touch(slot);
}
