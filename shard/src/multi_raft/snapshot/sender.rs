//! The leader's side of a snapshot transfer: lends a replica to its [`Outgoing`], and reads the chunks that followers
//! pull. `multi_raft/snapshot.rs` shows the messages.

use crate::message::peer::ChunkPosition;
use crate::replica::Replica;
use crate::replica::table::ReplicaTable;
use crate::state::outbox::TurnOutbox;
use crate::state::output::SnapshotRead;
use crate::state::snapshot::{ChunkId, LeaderContext, Outgoing, READS_MAX, Transfer, TransferOutcome};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Runs `call` on a replica's [`Outgoing`], and schedules a turn for the replica if a transfer has ended.
pub(crate) fn with_outgoing<T>(
    slot: usize,
    table: &mut ReplicaTable,
    outbox: &mut TurnOutbox,
    call: impl FnOnce(&mut Outgoing, &mut LeaderContext<'_>) -> T,
) -> T {
    let now = table.now();
    let Replica { shard, id, raft, base, routes, work, .. } = &mut table[slot];
    let mut leader =
        LeaderContext { now, shard: *shard, id: *id, raft, base, routes, outbox, needs_turn: false };
    let result = call(&mut work.outgoing, &mut leader);
    if leader.needs_turn {
        table.touch(slot);
    }
    result
}

/// Fails the selected transfers of a replica. Raft requests them again later.
pub(super) fn fail(
    slot: usize,
    is_selected: impl Fn(&Transfer) -> bool,
    reason: &'static str,
    table: &mut ReplicaTable,
    outbox: &mut TurnOutbox,
) {
    if table[slot].work.outgoing.has_transfers() {
        with_outgoing(slot, table, outbox, |outgoing, leader| {
            outgoing.end(is_selected, TransferOutcome::Failed(reason), leader)
        });
    }
}

/// Ends all transfers of a replica that has lost its leadership. The new leader starts its own if needed.
pub(crate) fn end_transfers(
    slot: usize,
    reason: &'static str,
    table: &mut ReplicaTable,
    outbox: &mut TurnOutbox,
) {
    if !table[slot].work.outgoing.is_idle() {
        with_outgoing(slot, table, outbox, |outgoing, leader| {
            outgoing.drop_manifest(leader);
            outgoing.end(|_| true, TransferOutcome::Cancelled(reason), leader);
        });
    }
}

/// The chunks that are being read for followers.
#[derive(Default)]
pub(crate) struct SnapshotSender {
    /// The slot and the chunk of each read, by the token that the worker reports back.
    reads: BTreeMap<u64, (usize, ChunkId)>,
    token_next: u64,
}

impl SnapshotSender {
    /// Handles a follower's request for a chunk. A `len` of 0 only reports the follower's progress.
    pub(super) fn on_pull(
        &mut self,
        slot: usize,
        chunk: ChunkId,
        len: u32,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        let ChunkId { peer, generation, position } = chunk;
        let len = with_outgoing(slot, table, outbox, |outgoing, leader| outgoing.on_pull(chunk, len, leader));
        // Count all reads for this follower, because those for an earlier offer may still be in flight.
        let reads = self.reads.values().filter(|(other, read)| *other == slot && read.peer == peer);
        if let ChunkPosition::Snapshot(offset) = position
            && len > 0
            && reads.count() < READS_MAX
        {
            let token = self.token_next;
            let shard = table[slot].shard;
            let replica = table[slot].id;
            outbox.read_snapshot(SnapshotRead { token, shard, replica, generation, offset, len });
            self.reads.insert(token, (slot, chunk));
            self.token_next += 1;
        }
    }

    /// Handles a chunk that was read from the snapshot file. `data` is empty if the read failed.
    pub(crate) fn on_read(
        &mut self,
        token: u64,
        data: Bytes,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        if let Some((slot, chunk)) = self.reads.remove(&token) {
            with_outgoing(slot, table, outbox, |outgoing, leader| outgoing.on_read(chunk, data, leader));
        }
    }
}
