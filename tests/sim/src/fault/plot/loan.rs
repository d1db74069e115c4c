//! A multi-stage fault that transfers a shard's leadership away and back again. The original leader must not
//! mistake the state from its earlier term for the current one.

use super::{Act, Plot};
use crate::cluster::{Cluster, Event};
use floe_raft::{Index, Raft};
use floe_shard::ShardId;

/// The number of entries that the other leader commits before the transfer back: its first entry and some writes.
const ENTRIES: Index = 4;

/// A leadership that was transferred away from `owner`.
#[derive(Clone, Debug)]
pub(crate) struct Loan {
    shard: ShardId,
    owner: usize,
    /// The commit index before the transfer.
    commit: Index,
}

impl Cluster {
    /// Arranges for the transfer that was just requested to be reversed, once the new leader has committed some
    /// writes.
    pub(crate) fn want_back(&mut self, shard: ShardId) {
        let Some(owner) = self.leader(shard).filter(|_| self.plot.is_none()) else { return };
        let commit = self.raft_on(owner, shard).map_or(0, Raft::commit);
        let until = self.now() + 2 * self.plan.election_timeout_ns();
        self.plot = Some(Plot { act: Act::Lent(Loan { shard, owner, commit }), until });
        self.queue.after(0, Event::Plot);
    }

    pub(super) fn take_back(&mut self, loan: Loan) -> Option<Act> {
        let Loan { shard, owner, commit } = loan;
        let other = self.leader(shard).filter(|leader| *leader != owner);
        let has_written =
            |node: &usize| self.raft_on(*node, shard).is_some_and(|raft| raft.commit() >= commit + ENTRIES);
        let Some(other) = other.filter(has_written) else { return Some(Act::Lent(loan)) };
        self.hand_over_to(other, shard, self.nodes[owner].id);
        None
    }
}
