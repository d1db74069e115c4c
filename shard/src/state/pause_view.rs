//! The state of a shard that a pause has captured for a snapshot across shards or for a backup.

use crate::machine::{DumpHead, StateMachine};
use crate::message::view::StateView;
use floe_raft::Index;
use std::sync::{Arc, Mutex};

/// The view from a pause that stayed unbroken until it was resumed.
pub struct PauseView {
    /// The id of the snapshot that it belongs to.
    pub snapshot: u128,
    /// The index of the last log entry that it includes.
    pub index: Index,
    /// Its rows.
    pub state: StateView,
    /// For a backup, a copy of the same state that can be made durable.
    pub checkpoint: Option<Checkpoint>,
}

/// A copy of a shard's state that shares the shard's files until it is flushed.
pub struct Checkpoint {
    /// The log position and the descriptor of the state.
    pub head: DumpHead,
    /// The state. The mutex only serves to make it `Sync`.
    pub machine: Mutex<Box<dyn StateMachine>>,
    /// The shard does not flush until this is dropped, because the copy would then link files with newer rows.
    pub flush_guard: Arc<()>,
}
