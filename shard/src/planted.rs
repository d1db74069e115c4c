//! The wrong logic of planted bugs. `raft/src/planted.rs` lists them.

use crate::group::Replica;
use crate::table::Table;
use crate::{QueryResult, ShardId, StateMachine};
use floe_raft::Mark;

/// Leaves a row out of a page.
pub(crate) fn skip_row(found: &mut QueryResult, key: &[u8]) {
    if let QueryResult::Rows(rows, _) = found {
        rows.retain(|row| row.key != key);
    }
}

/// The mark before the applied one, if the log still has it.
pub(crate) fn older_mark(replica: &Replica) -> Mark {
    let before = replica.applied.index - 1;
    replica.raft.term_at(before).map_or(replica.applied, |term| Mark::new(term, before))
}

/// Puts the machine in the place of a running replica's. Hands it back if there is none.
pub(crate) fn replace(
    shard: ShardId,
    machine: Box<dyn StateMachine>,
    table: &mut Table,
) -> Option<Box<dyn StateMachine>> {
    let Some(slot) = table.running(shard) else { return Some(machine) };
    table[slot].machine = machine;
    None
}
