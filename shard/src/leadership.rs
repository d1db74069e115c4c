//! [`Leadership`]: who leads which shard, and whether that node lives. A group costs time only for a request or a
//! failure.
//!
//! - `support`: heartbeats between cores, on which leases and election timers rest;
//! - `passes`: what a lapse, a return or the end of a leadership means for the replicas;
//! - `lists`: the leaders that have something left to do;
//! - `elections`: who campaigns when thousands want to;
//! - `heartbeat`: what a core does when time passes, and the heartbeats of single groups;
//! - `pauses`: a core that is about to apply a long entry asks for patience;
//! - `peers`: which cores can be reached, and when each was last heard;
//! - `fitness`: how well each core can do a leader's work;
//! - `hand_overs`: leaderships leave a node that stops, is unfit, or that the placement driver doesn't prefer;
//! - `spreading`: evens leaders out where no placement driver does;
//! - `stall`: a core whose disk doesn't answer gives up leading, if others do better;
//! - `apply_stall`: a replica that can't apply what is committed leaves leading to others;
//! - `older`: groups with a member on a node that takes no part in support.
//!
//! Leases depend on the rules of `support` and `passes`. Only liveness depends on the rest.
//!
//! The core tells its `Leadership` what happens, and lends it the [`Table`] of replicas. An event that concerns
//! only one part goes straight to that.

mod apply_stall;
mod elections;
mod fitness;
mod hand_overs;
mod heartbeat;
mod lists;
mod older;
mod passes;
mod pauses;
mod peers;
mod planted;
mod spreading;
mod stall;
pub mod support;

pub use fitness::Fitness;
pub(crate) use hand_overs::{Successor, successors};
pub(crate) use heartbeat::post;
pub(crate) use peers::Peers;

use crate::ids::{CoreAddr, NodeId};
use crate::table::Table;
use apply_stall::ApplyStalls;
use elections::Elections;
use fitness::Gauge;
use floe_raft::{Entries, Nanos, ReplicaId};
use hand_overs::HandOvers;
use lists::Lists;
use older::Older;
use pauses::Pauses;
use spreading::Spreading;
use stall::Stall;
use support::{Boot, Supports};

/// Counters of a core's support, and the lengths of its leaders' lists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Liveness {
    /// How often the support for a peer has lapsed.
    pub lapses: u64,
    /// How many epochs of peers' support were seen.
    pub epochs: u64,
    /// Length of the retry list.
    pub retrying: usize,
    /// Length of the settle list.
    pub settling: usize,
    /// The shortage that the core announces, if any.
    pub fitness: Fitness,
    /// Its node doesn't stop, and its disk answers.
    pub takes_hand_overs: bool,
}

/// What one core knows of its peers, its leaders and its elections.
pub(crate) struct Leadership {
    boot_epoch: u64,
    pub(crate) peers: Peers,
    supports: Supports,
    /// When the next heartbeat is due.
    heartbeat_at: Nanos,
    /// The next tick looks at all replicas: see `passes.rs`.
    is_pass_due: bool,
    /// How many replicas lead.
    leading: usize,
    lists: Lists,
    pub(crate) elections: Elections,
    pauses: Pauses,
    gauge: Gauge,
    pub(crate) hand_overs: HandOvers,
    pub(crate) spreading: Spreading,
    pub(crate) apply_stalls: ApplyStalls,
    pub(crate) older: Older,
    /// Is there while the log's disk doesn't answer.
    stall: Option<Stall>,
    /// The core has given up leading.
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
            lists: Lists::default(),
            elections: Elections::default(),
            pauses: Pauses::default(),
            gauge: Gauge::default(),
            hand_overs: HandOvers::default(),
            spreading: Spreading::default(),
            apply_stalls: ApplyStalls::default(),
            older: Older::default(),
            stall: None,
            is_wedged: false,
        }
    }

    // --- looking at it

    pub(crate) fn supports(&self) -> &Supports {
        &self.supports
    }

    pub(crate) fn boot_epoch(&self) -> u64 {
        self.boot_epoch
    }

    pub(crate) fn leading(&self) -> usize {
        self.leading
    }

    pub(crate) fn liveness(&self) -> Liveness {
        let ((lapses, epochs), (retrying, settling)) = (self.supports.counts(), self.lists.lengths());
        Liveness {
            lapses,
            epochs,
            retrying,
            settling,
            fitness: self.gauge.announced(),
            takes_hand_overs: self.takes_hand_overs(),
        }
    }

    /// Whether the core's next turn has something to send or to hand over.
    pub(crate) fn has_work(&self) -> bool {
        self.older.is_heartbeat_due() || self.hand_overs.may_hand_over()
    }

    // --- peers

    /// A node is connected. It counts as an older one, unless [`Leadership::on_supporting_peer_up`] follows.
    pub(crate) fn on_peer_up(&mut self, now: Nanos, node: NodeId, cores: u16) {
        self.peers.up(node, cores);
        self.older.note(node);
        self.is_pass_due = true;
        self.spreading.on_unrest(now);
    }

    pub(crate) fn on_supporting_peer_up(&mut self, now: Nanos, peer: CoreAddr) {
        self.older.forget(peer.node);
        self.supports.connect(peer, now);
    }

    pub(crate) fn take_round_trips(&mut self) -> impl Iterator<Item = (NodeId, Nanos)> {
        self.supports.take_round_trips()
    }

    pub(crate) fn on_peer_down(&mut self, peer: CoreAddr) {
        self.peers.down(peer);
        self.supports.disconnect(peer);
    }

    // --- one replica

    /// The replica has just come to this core.
    pub(crate) fn on_added(&mut self, slot: usize, table: &mut Table) {
        let (now, replica) = (table.now(), &mut table[slot]);
        replica.raft.set_wedged(now, self.is_wedged || replica.has_missed_split());
        if replica.head_starts > 0 {
            self.elections.add_starter(slot);
        }
    }

    /// Queues the replica's election, if it has a head start to use.
    pub(crate) fn maybe_start_ahead(&mut self, slot: usize, table: &Table) {
        if table[slot].may_start_ahead() {
            self.elections.on_due(slot);
        }
    }

    /// Wakes a quiet replica before it gets a message of `from`, or a read.
    pub(crate) fn wake_by(&self, slot: usize, from: ReplicaId, table: &mut Table) {
        self.older.wake_by(slot, from, &self.peers, table);
    }

    /// A peer has told the replica to go quiet, in a heartbeat under `boot_epoch`.
    pub(crate) fn on_quiesce(&mut self, slot: usize, peer: CoreAddr, boot_epoch: u64, table: &mut Table) {
        self.older.depend_on(slot, (peer, boot_epoch), &self.peers, table);
    }

    /// The group of a leader was written or read.
    pub(crate) fn note_use(&mut self, slot: usize, is_write: bool, table: &Table) {
        self.older.note_use(slot, table.now(), is_write, table.config().quiet_after_ns);
    }

    /// These entries have entered the replica's log.
    pub(crate) fn on_appended(&mut self, slot: usize, entries: Entries<'_>, table: &Table) {
        if self.pauses.note(slot, entries) {
            self.supports.announce_pause(self.pauses.longest_ahead(table));
        }
    }

    /// The replica has had its turn. If it was stalled and applies again, it may lead again.
    pub(crate) fn note_progress(&mut self, slot: usize, table: &mut Table) {
        if self.apply_stalls.note_progress(table.now(), slot, &table[slot]) {
            set_wedged(slot, self.is_wedged, table);
        }
    }

    // --- giving up leading

    /// A node that stops, or whose disk stalls, takes no leadership. Whoever offers one gives up soon.
    pub(crate) fn takes_hand_overs(&self) -> bool {
        !self.hand_overs.is_leaving() && self.stall.is_none()
    }

    /// Takes what keeps the core from writing at this moment. Called with each heartbeat.
    pub(crate) fn sample_fitness(&mut self, latest: Fitness, table: &Table) {
        self.gauge.sample(table.now(), table.config().raft.heartbeat_interval_ns, latest);
    }

    /// Sees what has come of hand-overs, and begins the next ones that wait.
    pub(crate) fn hand_over_next(&mut self, table: &mut Table) {
        if self.hand_overs.is_handing_over() {
            self.hand_overs.hand_over_next(&self.peers, table);
        }
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stall.is_some()
    }

    /// A stall of the log's disk begins or ends.
    pub(crate) fn set_stalled(&mut self, is_stalled: bool, patience_ns: Nanos, table: &mut Table) {
        self.stall = is_stalled.then(|| Stall::new(table.now(), patience_ns));
        if self.is_wedged && !is_stalled {
            self.set_wedged(false, table);
        }
    }

    pub(crate) fn is_wedged(&self) -> bool {
        self.is_wedged
    }

    /// The core gives up leading, or may lead again. O(shards of this core).
    pub(crate) fn set_wedged(&mut self, is_wedged: bool, table: &mut Table) {
        self.is_wedged = is_wedged;
        for slot in 0..table.slot_count() {
            set_wedged(slot, !self.may_lead(slot), table);
        }
    }

    /// Lets the replica campaign, unless it or the core has given up leading.
    pub(crate) fn maybe_let_lead(&self, slot: usize, table: &mut Table) {
        if self.may_lead(slot) {
            set_wedged(slot, false, table);
        }
    }

    fn may_lead(&self, slot: usize) -> bool {
        !self.is_wedged && !self.apply_stalls.is_benched(slot)
    }

    /// Stalled replicas leave leading to others. Called with each heartbeat.
    pub(crate) fn check_apply_stalls(&mut self, table: &mut Table) {
        self.apply_stalls.look_after(self.stall.is_some(), table);
    }
}

/// Has the replica leave leading to others, or lets it lead again.
fn set_wedged(slot: usize, is_wedged: bool, table: &mut Table) {
    let (now, replica) = (table.now(), &mut table[slot]);
    replica.raft.set_wedged(now, is_wedged || replica.has_missed_split());
    table.touch(slot);
}
