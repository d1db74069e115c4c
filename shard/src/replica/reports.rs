//! Builds what a replica reports about itself: its status, and its state at the entry of a consistency check.

use super::state::Replica;
use crate::message::check::{CheckedState, check_id};
use crate::message::descriptor::ReplicaRole;
use crate::message::status::{Glance, Readable, ShardStatus};
use floe_raft::{Config, Entry, LATE_MAX, Nanos};
use std::sync::Arc;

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
        // Raft forgets a silent leader only when it campaigns, which a learner never does.
        let is_long_ago = |at| now.saturating_sub(at) > LATE_MAX * config.election_timeout_max_ns;
        let is_leader_silent = !raft.is_supporting() && raft.leader_heard_at().is_some_and(is_long_ago);

        let newcomer = self.work.current_move.and_then(|order| self.descriptor.replica_on(order.to?));
        let percent =
            |id| if raft.matched(id) > 0 { Some(100) } else { self.work.outgoing.percent_sent_to(id) };
        Glance {
            descriptor: &self.descriptor,
            leads_in: self.is_leading().then(|| raft.term()),
            knows_leader: raft.leader().is_some() && !is_leader_silent,
            bytes: if self.is_leading() { self.machine.size_bytes() } else { 0 },
            percent: newcomer.and_then(|place| percent(place.replica)).unwrap_or(0),
            split_at,
        }
    }

    pub(crate) fn readable(&self) -> Option<Readable> {
        let range_epoch = self.descriptor.epoch.range;
        let applied = self.applied.index;
        let lease = self.raft.lease();
        let fresh_at = self.raft.fresh_at();
        let is_readable = self.has_state() && !self.is_corrupt() && self.serves(range_epoch);
        is_readable.then_some(Readable { lease, fresh_at, range_epoch, applied })
    }

    /// The state of a replica that has just applied `entry`, or `None` if the entry is not a check.
    pub(crate) fn checked_state(&self, entry: &Entry) -> Option<CheckedState> {
        let check = check_id(entry)?;
        let is_built_in = self.machine.internals().supports_transactions();
        let hash = if is_built_in { self.machine.state_hash() } else { 0 };
        let view = self.view();
        let rows = if view.is_some() && self.machine.has_rows() { view } else { None };
        let voters = self.descriptor.replicas.iter().filter(|place| place.role != ReplicaRole::Learner);
        Some(CheckedState {
            check,
            shard: self.shard,
            index: entry.mark.index,
            voters: voters.map(|place| place.node).collect(),
            hash,
            rows,
        })
    }
}
