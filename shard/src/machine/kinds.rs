//! The names and snapshot magic numbers of the built-in state machines.
//!
//! They let a node tell a directory that belongs to another kind of state machine from a corrupt one, and explain
//! the difference to the operator.

use crate::machine::{MEMORY_KIND, MEMORY_SNAPSHOT_MAGIC};

/// The durable store's `StateMachine::kind_name`.
pub const LSM_KIND: &str = "floe/lsm";
/// The first bytes of a checkpoint of the durable store.
pub const CHECKPOINT_MAGIC: &[u8; 8] = b"FLOELSM3";
/// The first bytes of a snapshot of the durable store.
pub const LSM_SNAPSHOT_MAGIC: &[u8; 8] = b"FLOELSM2";

/// Why a node rejects a transaction if its state machine is not built in. Clients recognize the two reasons, so they
/// are part of the protocol.
pub const NODE_WITHOUT_TRANSACTIONS: &str =
    "only the built-in stores support transactions, and this cluster has a custom state machine";
/// The same as [`NODE_WITHOUT_TRANSACTIONS`], from a shard.
pub const SHARD_WITHOUT_TRANSACTIONS: &str = "the state machine does not support transactions";

/// Whether a kind of state machine is one of Floe's own stores.
pub fn is_built_in(kind: &str) -> bool {
    [MEMORY_KIND, LSM_KIND].contains(&kind)
}

/// Explains why a state machine of the kind `opened_with` cannot restore a snapshot whose checksum is valid.
/// Returns `None` if the snapshot is of that kind, in which case a file that it refers to must be corrupt.
pub fn explain_unreadable(body: &[u8], opened_with: &str) -> Option<String> {
    let kinds =
        [(MEMORY_SNAPSHOT_MAGIC, MEMORY_KIND), (LSM_SNAPSHOT_MAGIC, LSM_KIND), (CHECKPOINT_MAGIC, LSM_KIND)];
    match kinds.into_iter().find(|(magic, _)| body.starts_with(*magic)) {
        Some((_, written_by)) if written_by == opened_with => None,
        Some((_, written_by)) => Some(mismatch_message(written_by, opened_with)),
        None if is_built_in(opened_with) => Some(mismatch_message("", opened_with)),
        None => Some(
            "the snapshot itself is intact, so another state machine wrote it, or the machine's own files are corrupt"
                .into(),
        ),
    }
}

/// The error message for opening a directory of the kind `written_by` with a state machine of the kind `opened_with`.
pub fn mismatch_message(written_by: &str, opened_with: &str) -> String {
    format!(
        "this directory holds the state of {}, and was opened with {}. Open it with the store that it belongs to, or \
         check `dir`. Nothing is corrupt; a node's kind of store never changes",
        describe(written_by),
        describe(opened_with)
    )
}

fn describe(kind: &str) -> String {
    match kind {
        MEMORY_KIND => "`store.kind = \"memory\"`".into(),
        LSM_KIND => "`store.kind = \"lsm\"`".into(),
        "" => "a custom state machine (`Engine::open_with`)".into(),
        name => format!("a custom state machine `{name}` (`Engine::open_with`)"),
    }
}
