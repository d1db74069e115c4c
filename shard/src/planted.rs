//! The deliberately wrong logic of planted bugs, which check that the simulator finds such bugs.
//! `raft/src/planted.rs` lists them.

use crate::group::{ApplyOutcome, Replica};
use crate::split::SavedState;
use crate::table::ReplicaTable;
use crate::transaction::Change;
use crate::{CommandResult, KeyRange, QueryResult, StateMachine};
use floe_raft::Mark;

/// Omits a row from a page.
pub(crate) fn skip_row(found: &mut QueryResult, key: &[u8]) {
    if let QueryResult::Rows(rows, _) = found {
        rows.retain(|row| row.key != key);
    }
}

/// Applies a command without checking that its keys are in the shard's range.
pub(crate) fn execute_in_any_range(machine: &mut dyn StateMachine, at: Mark, payload: &[u8]) -> ApplyOutcome {
    match machine.apply(at, payload, &KeyRange::all()) {
        CommandResult::Pending => ApplyOutcome::NeedsRows(machine.fetch()),
        result => ApplyOutcome::Command(result),
    }
}

/// The mark before the applied one, if the log still has it.
pub(crate) fn older_mark(replica: &Replica) -> Mark {
    let before = replica.applied.index - 1;
    replica.raft.term_at(before).map_or(replica.applied, |term| Mark::new(term, before))
}

/// Replaces a running replica's machine with that of a split child. Returns the child if there is no such replica.
pub(crate) fn replace(child: SavedState, table: &mut ReplicaTable) -> Option<SavedState> {
    let Some(slot) = table.running(child.descriptor.shard) else { return Some(child) };
    table[slot].machine = child.machine.into_inner().expect("nobody has locked it");
    None
}

/// Clips each range delete to a shard's range, without merging those that overlap.
pub(crate) fn clip_singly(changes: Vec<Change>, range: &KeyRange) -> Vec<Change> {
    let clip = |change: Change| match change.span().copied().clip(range) {
        Some(own) if matches!(change, Change::DeleteRange(..)) => {
            Change::DeleteRange(own.start.into(), own.end.into())
        }
        _ => change,
    };
    changes.into_iter().map(clip).collect()
}
