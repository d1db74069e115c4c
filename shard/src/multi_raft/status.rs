//! How a core's replicas stand, for operators, metrics and checkers.

use super::MultiRaft;
use crate::descriptor::ReplicaPlace;
use crate::group::Replica;
use crate::ids::{Epoch, NodeId, ShardId};
use floe_raft::{Index, Mark, Raft, ReplicaId, Term};
use std::ops::Bound;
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
    pub bad_dumps: u64,
    /// Flushes that machines put off: their files waited for something else.
    pub flushes_postponed: u64,
    /// Messages of peers that no working replica sends.
    pub messages_refused: u64,
}

/// How one replica stands.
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
    /// Where the state machine stands.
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

impl Replica {
    fn status(&self, fault: Option<String>) -> ShardStatus {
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
}

impl MultiRaft {
    /// How the shard's replica here stands.
    pub fn status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.slots.get(&shard).map(|&slot| self.replicas[slot].status(self.fault(slot)))
    }

    /// How every replica here stands, in order of shard.
    pub fn statuses(&self) -> impl Iterator<Item = ShardStatus> {
        self.slots.values().map(|&slot| self.replicas[slot].status(self.fault(slot)))
    }

    /// How the replicas after `shard` stand, in order of shard, `limit` of them at most.
    pub fn statuses_after(&self, shard: Option<ShardId>, limit: usize) -> impl Iterator<Item = ShardStatus> {
        let from = shard.map_or(Bound::Unbounded, Bound::Excluded);
        let slots = self.slots.range((from, Bound::Unbounded)).take(limit);
        slots.map(|(_, &slot)| self.replicas[slot].status(self.fault(slot)))
    }

    /// How many replicas here lead.
    pub fn leaders(&self) -> usize {
        self.leadership.leading()
    }

    /// How many replicas here are quiet: they are on no list and have no timer. O(shards of this core).
    pub fn quiet_replicas(&self) -> usize {
        let is_quiet = |slot: usize| match &self.replicas[slot].raft {
            raft if raft.is_leader() => {
                raft.is_quiet() || self.replicas[slot].leads && !self.leadership.is_listed(slot)
            }
            raft => raft.is_quiet() || raft.is_supporting() && raft.leader().is_some(),
        };
        self.slots.values().filter(|&&slot| self.replicas[slot].takes_part() && is_quiet(slot)).count()
    }

    /// What the states take, in memory and in files. O(shards of this core).
    pub fn size_bytes(&self) -> u64 {
        self.slots.values().map(|&slot| self.replicas[slot].machine.size_bytes()).sum()
    }

    /// Requests without an answer.
    pub fn open_requests(&self) -> usize {
        self.callers.open()
    }

    /// What has been done since the start.
    pub fn stats(&self) -> Stats {
        self.stats
    }

    /// The shard's Raft group, to look at.
    pub fn raft(&self, shard: ShardId) -> Option<&Raft> {
        self.slots.get(&shard).map(|&slot| &self.replicas[slot].raft)
    }

    /// Where the shard's state stands, and its hash there: equal on every replica at the same mark.
    pub fn state_hash(&self, shard: ShardId) -> Option<(Mark, u64)> {
        let replica = &self.replicas[*self.slots.get(&shard)?];
        Some((replica.applied, replica.machine.state_hash() ^ replica.results.summary()))
    }
}
