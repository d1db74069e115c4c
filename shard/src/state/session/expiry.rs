//! The log entry that ends client sessions. It has kind `Admin` and version 3.
//!
//! ```text
//! through u64 | bound u32           numbers are little-endian
//! ```

use bytes::Bytes;
use floe_raft::{Entry, EntryKind, Index};

use super::BOUND_MAX;
use crate::message::cursor::Cursor;

pub(crate) const EXPIRY_VERSION: u8 = 3;

/// A log entry that ends the sessions that have not been used after a log index, and sets the size limit of the
/// shard's session table.
///
/// It refers to an index and not to a time, so a duplicate or a late commit does not end any additional session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// Sessions whose last write is at or before this index end.
    pub(super) through: Index,
    /// The table's size limit in bytes, from 1 to [`BOUND_MAX`].
    pub(super) bound: u32,
}

impl Expiry {
    pub(crate) fn new(through: Index, bound: usize) -> Self {
        Self { through, bound: bound.clamp(1, BOUND_MAX as usize) as u32 }
    }

    /// Decodes a log entry. Returns `None` if it is not an expiry.
    pub fn of(entry: &Entry) -> Option<Self> {
        if entry.kind != EntryKind::Admin || entry.version != EXPIRY_VERSION {
            return None;
        }
        let mut cursor = Cursor::new(&entry.data);
        Some(Self::new(cursor.u64()?, cursor.len32()?))
    }

    pub(crate) fn encode(self) -> Bytes {
        [&self.through.to_le_bytes()[..], &self.bound.to_le_bytes()].concat().into()
    }
}
