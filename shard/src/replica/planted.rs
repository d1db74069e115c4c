//! The deliberately wrong logic of a planted bug. `raft/src/planted.rs` lists them.

use crate::descriptor::KeyRange;
use crate::machine::{CommandResult, StateMachine};
use crate::replica_context::ApplyOutcome;
use floe_raft::Mark;

/// Applies a command without checking that its keys are in the shard's range.
pub(crate) fn execute_in_any_range(machine: &mut dyn StateMachine, at: Mark, payload: &[u8]) -> ApplyOutcome {
    match machine.apply(at, payload, &KeyRange::all()) {
        CommandResult::Pending => ApplyOutcome::NeedsRows(machine.fetch()),
        result => ApplyOutcome::Command(result),
    }
}
