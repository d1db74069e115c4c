//! The deliberately wrong logic of a planted bug. `raft/src/planted.rs` lists them.

use crate::replica::table::ReplicaTable;
use crate::state::split::SavedState;

/// Replaces a running replica's machine with that of a split child. Returns the child if there is no such replica.
pub(crate) fn replace(child: SavedState, table: &mut ReplicaTable) -> Option<SavedState> {
    let Some(slot) = table.running(child.descriptor.shard) else { return Some(child) };
    table[slot].machine = child.machine.into_inner().expect("nobody has locked it");
    None
}
