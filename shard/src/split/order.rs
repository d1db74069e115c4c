//! The log entries of a split, and the leader's decision when to propose them. Both have kind `Admin` and version
//! 2.
//!
//! ```text
//! Preflush: no bytes
//! Split:    parent u64 | range epoch u64 | child u64 | key           numbers are little-endian
//! ```
//!
//! Requests for the child's keys have to wait for the child's first flush. `Preflush` makes all replicas flush in
//! advance, so that this flush is small.
//!
//! A split is cancelled with an entry of version 1, which holds the parent's descriptor with the same range and the
//! next range epoch. Both that entry and the `Split` raise the epoch, so whichever is applied first invalidates the
//! other.

use bytes::Bytes;
use floe_raft::{Entry, EntryKind, Nanos};

use crate::cursor::Cursor;
use crate::descriptor::{Descriptor, KeyRange};
use crate::group::ADMIN_VERSION;
use crate::ids::{Epoch, ShardId};
use crate::table::ReplicaTable;

pub(crate) const SPLIT_VERSION: u8 = 2;
/// A shard with more unflushed data than this flushes before it splits.
const UNFLUSHED_BYTES_MAX: u64 = 256 << 10;
/// The most `Preflush` entries per split. Each flush is smaller than the previous one, unless writers outpace the
/// disk.
const PREFLUSHES_MAX: u8 = 3;
/// How long a split waits for flushes and for outgoing snapshot transfers.
const TIMEOUT_NS: Nanos = 5_000_000_000;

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

/// A split that a leader is about to propose.
pub(crate) struct SplitOrder {
    split: Split,
    preflushes: u8,
    wait_until: Nanos,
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

    fn encode(&self) -> Bytes {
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

pub(super) fn is_split_entry(entry: &Entry) -> bool {
    entry.kind == EntryKind::Admin && entry.version == SPLIT_VERSION
}

impl SplitOrder {
    pub(crate) fn new(now: Nanos, split: Split) -> Box<Self> {
        Box::new(Self { split, preflushes: 0, wait_until: now.saturating_add(TIMEOUT_NS) })
    }
}

/// Cancels a split: drops the leader's order, and proposes the next range epoch.
pub(crate) fn cancel_order(slot: usize, table: &mut ReplicaTable) {
    let now = table.now();
    let replica = &mut table[slot];
    replica.work.split_order = None;
    let epoch = Epoch { range: replica.descriptor.epoch.range + 1, ..replica.descriptor.epoch };
    let data = Descriptor { epoch, ..replica.descriptor.clone() }.encode();
    if replica.has_final_descriptor()
        && replica.raft.propose(now, EntryKind::Admin, ADMIN_VERSION, data).is_ok()
    {
        table.touch(slot);
    }
}

/// Proposes the next `Preflush` or the `Split` itself, if the replica is ready. `is_held` blocks the split, and is
/// set while the shard waits for the meta shard to be created.
pub(crate) fn advance_order(slot: usize, is_held: bool, table: &mut ReplicaTable) {
    let now = table.now();
    let replica = &mut table[slot];
    let Some(order) = &replica.work.split_order else { return };
    if !replica.is_leading()
        || !replica.serves(order.split.range_epoch)
        || order.split.halves(&replica.descriptor).is_none()
    {
        replica.work.split_order = None;
        return;
    }

    let may_wait = now < order.wait_until;
    let is_busy_with_snapshot = replica.save.is_in_progress() || replica.work.outgoing.has_transfers();
    // The split must start from a settled descriptor, with no earlier split unfinished. Unlike the wait for
    // snapshots, this one has no time limit.
    let may_split = replica.work.splitting.is_none() && replica.has_final_descriptor();
    if (may_wait && is_busy_with_snapshot) || !may_split || is_held {
        return;
    }

    let needs_preflush = may_wait
        && order.preflushes < PREFLUSHES_MAX
        && replica.machine.unflushed_bytes() > UNFLUSHED_BYTES_MAX;
    let data = if needs_preflush { Bytes::new() } else { order.split.encode() };
    if replica.raft.propose(now, EntryKind::Admin, SPLIT_VERSION, data).is_ok() {
        if let Some(order) = &mut replica.work.split_order {
            order.preflushes += u8::from(needs_preflush);
        }
        table.touch(slot);
    }
}
