//! The leader's decision when to propose the log entries of a split, `Preflush` and `Split` (`message/split.rs`).
//!
//! Requests for the child's keys have to wait for the child's first flush. `Preflush` makes all replicas flush in
//! advance, so that this flush is small.
//!
//! A split is cancelled with an entry of version 1, which holds the parent's descriptor with the same range and the
//! next range epoch. Both that entry and the `Split` raise the epoch, so whichever is applied first invalidates the
//! other.

use crate::message::descriptor::Descriptor;
use crate::message::ids::Epoch;
use crate::message::split::SPLIT_VERSION;
use crate::replica::ADMIN_VERSION;
use crate::replica::table::ReplicaTable;
use bytes::Bytes;
use floe_raft::EntryKind;

/// A shard with more unflushed data than this flushes before it splits.
const UNFLUSHED_BYTES_MAX: u64 = 256 << 10;
/// The most `Preflush` entries per split. Each flush is smaller than the previous one, unless writers outpace the
/// disk.
const PREFLUSHES_MAX: u8 = 3;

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
