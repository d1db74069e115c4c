//! The log entry that ends sessions. It is of kind `Admin`, version 3.
//!
//! ```text
//! through u64 | bound u32           numbers are little-endian
//! ```

use bytes::Bytes;
use floe_raft::{Entry, EntryKind, Index};

use super::BOUND_MAX;
use crate::cursor::Cursor;

pub(crate) const EXPIRY_VERSION: u8 = 3;

/// Ends the sessions that weren't used since a log index, and sets the bound of the shard's table. It names an index
/// and no time, so a second proposal of it, or a late commit, ends no further session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// Sessions end whose last write is at this index or before.
    pub(super) through: Index,
    /// From 1 to [`BOUND_MAX`].
    pub(super) bound: u32,
}

impl Expiry {
    pub(crate) fn new(through: Index, bound: usize) -> Self {
        Self { through, bound: bound.clamp(1, BOUND_MAX as usize) as u32 }
    }

    /// The expiry that an entry holds, if it holds one.
    pub fn of(entry: &Entry) -> Option<Self> {
        let is_one = entry.kind == EntryKind::Admin && entry.version == EXPIRY_VERSION;
        let mut cursor = is_one.then(|| Cursor::new(&entry.data))?;
        Some(Self::new(cursor.u64()?, cursor.len32()?))
    }

    pub(crate) fn encode(self) -> Bytes {
        [&self.through.to_le_bytes()[..], &self.bound.to_le_bytes()].concat().into()
    }
}
