//! The log entry of a consistency check.
//!
//! Every replica that applies the entry reports its state at that index, so that the engine can compare the
//! replicas. The entry changes no state. It has kind `Admin` and version 5.
//!
//! ```text
//! kind 0 u8 | the check's id u128, little-endian
//! ```

use crate::message::ids::{NodeId, ShardId};
use crate::message::view::StateView;
use bytes::Bytes;
use floe_raft::{Entry, EntryKind, Index};

pub(crate) const CHECK_VERSION: u8 = 5;
const KIND: u8 = 0;

/// A replica's state at the entry of a check.
pub struct CheckedState {
    /// The check's id.
    pub check: u128,
    /// The shard.
    pub shard: ShardId,
    /// The entry's index.
    pub index: Index,
    /// The nodes of the shard's voters.
    pub voters: Vec<NodeId>,
    /// The state hash of a built-in store. It is 0 for other machines, whose hash may take as long to compute as a
    /// snapshot.
    pub hash: u64,
    /// A view of the rows, or `None` if the machine has no views or no rows.
    pub rows: Option<StateView>,
}

pub(crate) fn encode(check: u128) -> Bytes {
    [&[KIND][..], &check.to_le_bytes()].concat().into()
}

/// The id of the check, or `None` if the entry is not a check.
pub(crate) fn check_id(entry: &Entry) -> Option<u128> {
    if entry.kind != EntryKind::Admin || entry.version != CHECK_VERSION {
        return None;
    }
    let id = entry.data.strip_prefix(&[KIND])?;
    Some(u128::from_le_bytes(id.try_into().ok()?))
}
