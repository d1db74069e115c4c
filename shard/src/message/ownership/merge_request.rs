//! What the leaders of two neighbours exchange in a merge. `state/merge.rs` at the crate's root describes the protocol.

use crate::message::descriptor::Descriptor;
use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};
use std::io;
use std::sync::{Arc, OnceLock};

/// The largest snapshot of a shard that can merge into its left neighbour.
pub const MERGE_BYTES_MAX: usize = 8 << 20;

/// A request to a leader during a merge. All of them are safe to retry.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MergeRequest {
    /// Asks whether the shard could absorb a neighbour that starts at this key and freezes at this range epoch.
    MayAbsorb(Bytes, u64),
    /// Freezes the shard, if its state is small enough.
    Freeze,
    /// Absorbs this snapshot of the frozen right neighbour.
    Absorb(Bytes),
}

/// The state of a frozen shard, to be sent to its left neighbour.
#[derive(Clone)]
pub struct Frozen {
    /// The frozen shard's descriptor.
    pub descriptor: Descriptor,
    /// A complete snapshot of it.
    pub snapshot: Bytes,
}

/// The result of the job that serializes the state. An error of kind `Interrupted` means that another replica may
/// succeed.
pub(crate) type SerializedState = Arc<OnceLock<io::Result<Bytes>>>;
