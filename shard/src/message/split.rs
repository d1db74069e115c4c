//! The log entries of a split. Both have kind `Admin` and version 2. `multi_raft/split/order.rs` proposes them.
//!
//! ```text
//! Preflush: no bytes
//! Split:    parent u64 | range epoch u64 | child u64 | key           numbers are little-endian
//! ```

use crate::message::cursor::Cursor;
use crate::message::descriptor::{Descriptor, KeyRange};
use crate::message::ids::{Epoch, ShardId};
use bytes::Bytes;
use floe_raft::{Entry, EntryKind};

pub(crate) const SPLIT_VERSION: u8 = 2;

/// An order to split a shard.
///
/// It takes effect only at its range epoch. It can therefore be proposed repeatedly, and the child's id is still
/// given to only one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Split {
    /// The parent.
    pub shard: ShardId,
    /// The parent's range epoch that the order was made for.
    pub range_epoch: u64,
    /// The child's id, which must not appear in any other order.
    pub child: ShardId,
    /// The child's first key.
    pub key: Bytes,
}

impl Split {
    /// Decodes a log entry. Returns `None` if it is not a split.
    pub fn of(entry: &Entry) -> Option<Self> {
        if !is_split_entry(entry) {
            return None;
        }
        let mut cursor = Cursor::new(&entry.data);
        let shard = ShardId(cursor.u64()?);
        let range_epoch = cursor.u64()?;
        let child = ShardId(cursor.u64()?);
        Some(Self { shard, range_epoch, child, key: Bytes::copy_from_slice(cursor.rest()) })
    }

    pub(crate) fn encode(&self) -> Bytes {
        [[self.shard.0, self.range_epoch, self.child.0].map(u64::to_le_bytes).as_flattened(), &self.key]
            .concat()
            .into()
    }

    /// Returns the descriptors of the parent and the child after the split, or `None` if the split does not apply
    /// to a shard with the descriptor `before`.
    #[doc(alias = "children")]
    pub fn halves(&self, before: &Descriptor) -> Option<[Descriptor; 2]> {
        let applies = (before.shard, before.epoch.range) == (self.shard, self.range_epoch)
            && ShardId::META < self.shard
            && self.shard < self.child
            && before.range.is_parted_by(&self.key);
        let epoch = Epoch { range: before.epoch.range + 1, ..before.epoch };
        let lower = KeyRange { start: before.range.start.clone(), end: self.key.clone() };
        let upper = KeyRange { start: self.key.clone(), end: before.range.end.clone() };
        let child = Descriptor { shard: self.child, range: upper, epoch, feature_level: 0, ..before.clone() };
        applies.then(|| [Descriptor { range: lower, epoch, ..before.clone() }, child])
    }
}

pub(crate) fn is_split_entry(entry: &Entry) -> bool {
    entry.kind == EntryKind::Admin && entry.version == SPLIT_VERSION
}
