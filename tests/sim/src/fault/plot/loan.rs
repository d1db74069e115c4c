//! Leadership that another node has for a moment, and gives back: what was read before must not pass for newer.

use super::{Act, Plot};
use crate::cluster::{Cluster, Event};
use floe_raft::{Index, Raft};
use floe_shard::ShardId;

/// Entries that the other leader commits before it gives the leadership back: its own first one, and some writes.
const ENTRIES: Index = 4;

/// A leadership that was handed over.
#[derive(Clone, Debug)]
pub(crate) struct Loan {
    shard: ShardId,
    owner: usize,
    /// What was committed before.
    commit: Index,
}

impl Cluster {
    /// What was just asked for, to hand over a shard, is to be undone when others have written.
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
