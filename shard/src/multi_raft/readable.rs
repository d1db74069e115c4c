//! What readers on other threads may read without asking the core: a view of a shard's state, linearizably for as
//! long as a lease runs, or as of some time.

use super::MultiRaft;
use crate::group::Replica;
use crate::ids::ShardId;
use crate::machine::StateView;
use floe_raft::{Index, Lease, Nanos, Support, Term};
use std::sync::Arc;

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

/// What a lease rests on: see [`MultiRaft::lease_supports`].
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
    /// The state as it is now; `None` if the machine has no views.
    pub(crate) fn view(&self) -> Option<StateView> {
        Some(StateView { view: self.machine.view()?, range: self.descriptor.range.clone() })
    }
}

impl MultiRaft {
    /// How the shard may be read without the core; `None` if no replica with a state takes part here.
    pub fn readable(&self, shard: ShardId) -> Option<Readable> {
        let replica = Some(&self.replicas[self.running(shard)?]).filter(|replica| replica.is_fed())?;
        let (lease, fresh_at) = (replica.raft.lease(), replica.raft.fresh_at());
        let (range_epoch, applied) = (replica.descriptor.epoch.range, replica.applied.index);
        Some(Readable { lease, fresh_at, range_epoch, applied })
    }

    /// The lease also holds whenever so many of these supports run. They change only with a turn of the replica.
    #[doc(hidden)]
    pub fn lease_supports(
        &self,
        shard: ShardId,
    ) -> Option<LeaseSupports<impl Iterator<Item = &Arc<Support>> + Clone>> {
        let raft = &self.replicas[self.running(shard)?].raft;
        raft.lease_supports().map(|(needed, supports)| LeaseSupports { term: raft.term(), needed, supports })
    }

    /// The shard's state as it is now; `None` if it isn't here, or its machine has no views.
    pub fn view(&self, shard: ShardId) -> Option<StateView> {
        self.replicas[self.running(shard)?].view()
    }
}
