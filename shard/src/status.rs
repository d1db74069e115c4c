//! What a core reports of its replicas: to operators, to the placement driver, and to readers on other threads.

use crate::descriptor::{Descriptor, ReplicaPlace};
use crate::group::Replica;
use crate::ids::{Epoch, NodeId, ShardId};
use floe_raft::{Config, Index, LATE_MAX, Lease, Mark, Nanos, ReplicaId, Term};
use std::sync::Arc;

/// Counts of what a core has done since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Commands that entered a log here.
    pub proposals: u64,
    /// Own proposals that were committed and applied here.
    pub commits: u64,
    /// Entries applied, of all kinds.
    pub applied: u64,
    /// Campaigns begun here: because an election timer ran out, or with a head start.
    pub campaigns: u64,
    /// Elections won here, without the meta shard's.
    pub elections: u64,
    /// Elections begun here because the leader handed over.
    pub hand_overs: u64,
    /// Reads served.
    pub reads: u64,
    /// ReadIndex rounds asked for.
    pub read_rounds: u64,
    /// Snapshots installed that came from a leader.
    pub installs: u64,
    /// Received snapshots that were not what their leader had offered.
    #[doc(alias = "bad_snapshots")]
    pub bad_dumps: u64,
    /// Flushes that machines put off: their files waited for something else.
    pub flushes_postponed: u64,
    /// Messages of peers that no working replica sends.
    pub messages_refused: u64,
}

/// The status of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardStatus {
    /// The shard.
    pub shard: ShardId,
    /// Its replica here.
    pub replica: ReplicaId,
    /// Epoch of its descriptor.
    pub epoch: Epoch,
    /// The shard's members, as in the descriptor that was applied here last.
    pub members: Arc<[ReplicaPlace]>,
    /// Its term.
    pub term: Term,
    /// Who leads, if known.
    pub leader: Option<ReplicaId>,
    /// The leader's node.
    pub leader_node: Option<NodeId>,
    /// Whether this replica leads.
    pub is_leader: bool,
    /// Highest index known to be committed.
    pub commit: Index,
    /// The last entry that is applied.
    pub applied: Mark,
    /// End of the log.
    pub last: Mark,
    /// First index of the log in memory.
    pub first: Index,
    /// Mark of the newest snapshot.
    pub flushed: Mark,
    /// Its number; 0 = there is none.
    pub generation: u64,
    /// Bytes of log in memory.
    pub log_bytes: usize,
    /// Size of the state, roughly.
    pub size_bytes: u64,
    /// Proposals and reads without an answer.
    pub waiting: usize,
    /// Why the replica takes no part, or applies nothing although entries are committed; `None` = all is well.
    pub fault: Option<String>,
}

/// A replica summary: what those who plan moves and splits need to know.
#[doc(alias = "ReplicaSummary")]
pub struct Glance<'a> {
    /// The descriptor that the replica has applied.
    pub descriptor: &'a Descriptor,
    /// The replica's term, if it leads.
    pub leads_in: Option<Term>,
    /// Whether the replica knows who leads.
    pub knows_leader: bool,
    /// The size of its state, if it leads.
    pub bytes: u64,
    /// How much of the state it has sent to the newcomer of a move.
    pub percent: u8,
    /// The key at which the shard should split, if it leads and is too large or too busy.
    pub split_at: Option<&'a [u8]>,
}

/// How a replica's newest view may be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Readable {
    /// A linearizable read may use the view while this lease runs; `None` = never.
    pub lease: Option<Lease>,
    /// The view holds everything that had been acknowledged at this time; 0 = nothing is known.
    pub fresh_at: Nanos,
    /// Range version of the descriptor that is in force.
    pub range_epoch: u64,
    /// The view holds the entries up to here.
    pub applied: Index,
}

/// What a lease rests on: see [`crate::MultiRaft::lease_supports`].
#[non_exhaustive]
pub struct LeaseSupports<I> {
    /// The term in which the replica leads.
    pub term: Term,
    /// How many of the supports must run.
    pub needed: usize,
    /// One for each confirmed voter.
    pub supports: I,
}

impl Replica {
    pub(crate) fn status(&self, fault: Option<String>) -> ShardStatus {
        let leader = self.raft.leader();
        ShardStatus {
            shard: self.shard,
            replica: self.id,
            epoch: self.descriptor.epoch,
            members: Arc::clone(&self.descriptor.replicas),
            term: self.raft.term(),
            leader,
            leader_node: leader.and_then(|leader| self.descriptor.node_of(leader)),
            is_leader: self.raft.is_leader(),
            commit: self.raft.commit(),
            applied: self.applied,
            last: self.raft.last_mark(),
            first: self.raft.first_index(),
            flushed: self.base.flushed,
            generation: self.base.generation,
            log_bytes: self.raft.log_bytes(),
            size_bytes: self.machine.size_bytes(),
            waiting: self.proposals.len() + self.work.held.len() + self.work.reads.len(),
            fault,
        }
    }

    pub(crate) fn summary<'a>(
        &'a self,
        now: Nanos,
        config: &Config,
        split_at: Option<&'a [u8]>,
    ) -> Glance<'a> {
        let raft = &self.raft;
        // Only a campaign makes Raft forget a silent leader, and a learner makes none.
        let is_long_ago = |at| now.saturating_sub(at) > LATE_MAX * config.election_timeout_max_ns;
        let is_forsaken =
            !raft.is_quiet() && !raft.is_supporting() && raft.leader_heard_at().is_some_and(is_long_ago);
        let newcomer = self.work.moving.and_then(|order| self.descriptor.replica_on(order.to?));
        let percent =
            |id| if raft.matched(id) > 0 { Some(100) } else { self.work.outgoing.percent_sent_to(id) };
        Glance {
            descriptor: &self.descriptor,
            leads_in: self.is_leading().then(|| raft.term()),
            knows_leader: raft.leader().is_some() && !is_forsaken,
            bytes: if self.is_leading() { self.machine.size_bytes() } else { 0 },
            percent: newcomer.and_then(|place| percent(place.replica)).unwrap_or(0),
            split_at,
        }
    }

    pub(crate) fn readable(&self) -> Option<Readable> {
        let (range_epoch, applied) = (self.descriptor.epoch.range, self.applied.index);
        let (lease, fresh_at) = (self.raft.lease(), self.raft.fresh_at());
        let is_readable = self.is_fed() && !self.is_damaged() && self.serves(range_epoch);
        is_readable.then_some(Readable { lease, fresh_at, range_epoch, applied })
    }
}
