//! The deliberately wrong logic of a planted bug. `raft/src/planted.rs` lists them.

use crate::replica::Replica;
use floe_raft::Mark;

/// The mark before the applied one, if the log still has it.
pub(crate) fn older_mark(replica: &Replica) -> Mark {
    let before = replica.applied.index - 1;
    replica.raft.term_at(before).map_or(replica.applied, |term| Mark::new(term, before))
}
