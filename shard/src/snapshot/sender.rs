//! The leader's side of a transfer; `snapshot.rs` draws the messages.
//!
//! The follower pulls by generation and offset. So the leader only keeps the snapshot's file, and its log from the
//! snapshot's mark on, until the transfer ends.

use crate::config::DUMP_PULL_BYTES_MAX;
use crate::group::{Base, Replica};
use crate::outbox::Outbox;
use crate::output::DumpRead;
use crate::peer::PeerMessage;
use crate::table::Table;
use bytes::Bytes;
use floe_raft::{Index, Mark, Nanos, ReplicaId};
use std::collections::BTreeMap;

/// Chunks being read for one follower. Further pulls are dropped, and the follower asks again.
const READS_MAX: usize = 4;

/// A snapshot on its way to a follower.
pub(crate) struct Outgoing {
    to: ReplicaId,
    /// `None` = there is no snapshot from which the log goes on, and one is being made.
    offered: Option<Offered>,
}

/// The offer is repeated with each heartbeat until the follower has pulled a chunk.
struct Offered {
    generation: u64,
    mark: Mark,
    len: u64,
    heard_at: Nanos,
    /// The follower has asked for the bytes up to here.
    pulled: u64,
    /// No record names the snapshot any more: it is removed when the transfer ends.
    remove_after: bool,
}

impl Outgoing {
    pub(super) fn to(&self) -> ReplicaId {
        self.to
    }

    /// From here on the follower is going to need the log; `None` = that isn't known yet.
    pub(super) fn holds_from(&self) -> Option<Index> {
        self.offered.as_ref().map(|offered| offered.mark.index)
    }

    /// How much of the snapshot was sent, if it goes to `follower`.
    pub(crate) fn percent_sent_to(&self, follower: ReplicaId) -> Option<u8> {
        let Offered { len, pulled, .. } = *self.offered.as_ref()?;
        (self.to == follower).then(|| (pulled.min(len) * 100 / len.max(1)) as u8)
    }

    fn sending(&mut self, generation: u64) -> Option<&mut Offered> {
        self.offered.as_mut().filter(|offered| offered.generation == generation)
    }
}

/// Names a chunk of a transfer.
#[derive(Clone, Copy)]
pub(super) struct Chunk {
    /// The replica at the other end.
    pub(super) peer: ReplicaId,
    pub(super) generation: u64,
    pub(super) offset: u64,
}

/// The chunks that are being read for followers.
#[derive(Default)]
pub(crate) struct Sender {
    /// Slot and chunk, by the token that the worker reports.
    reads: BTreeMap<u64, (usize, Chunk)>,
    token_next: u64,
}

impl Sender {
    /// A follower asks for a chunk. With `len` 0 it says how far it is.
    pub(super) fn on_pull(
        &mut self,
        slot: usize,
        chunk: Chunk,
        len: u32,
        table: &mut Table,
        outbox: &mut Outbox,
    ) {
        let (Chunk { peer, generation, offset }, now) = (chunk, table.now());
        let Some((at, offered)) = table[slot].transfer_of(chunk) else {
            if len > 0 {
                table[slot].send_chunk(chunk, Bytes::new(), outbox);
            }
            return;
        };
        offered.heard_at = now;
        offered.pulled = offset.saturating_add(len.into()).max(offered.pulled);
        let total = offered.len;
        if offset >= total {
            return end(slot, at, Some(true), table, outbox);
        }
        // All reads for this follower count: those of an earlier offer may still be under way.
        let reads = self.reads.values().filter(|(other, read)| *other == slot && read.peer == peer).count();
        if len > 0 && len <= DUMP_PULL_BYTES_MAX && offset.is_multiple_of(4096) && reads < READS_MAX {
            let len = u64::from(len).min(total - offset) as u32;
            let (token, shard, replica) = (self.token_next, table[slot].shard, table[slot].id);
            outbox.read_snapshot(DumpRead { token, shard, replica, generation, offset, len });
            self.reads.insert(token, (slot, chunk));
            self.token_next += 1;
        }
    }

    /// A chunk was read. It is empty if that has failed.
    pub(crate) fn on_read(&mut self, token: u64, data: Bytes, table: &mut Table, outbox: &mut Outbox) {
        let now = table.now();
        let Some((slot, chunk)) = self.reads.remove(&token) else { return };
        let Some((at, offered)) = table[slot].transfer_of(chunk) else { return };
        offered.heard_at = now;
        if data.is_empty() {
            end(slot, at, Some(false), table, outbox);
        }
        table[slot].send_chunk(chunk, data, outbox);
    }
}

/// Offers a follower the newest snapshot, if that is of use to another node and the log goes on from there. Returns
/// whether a new one must be made.
pub(super) fn begin(slot: usize, to: ReplicaId, table: &mut Table, outbox: &mut Outbox) -> bool {
    if let Some(at) = table[slot].work.outgoing.iter().position(|outgoing| outgoing.to == to) {
        end(slot, at, None, table, outbox);
    }
    let replica = &mut table[slot];
    if replica.route(to).is_none() {
        replica.raft.report_snapshot(to, false);
        return false;
    }
    replica.work.outgoing.push(Outgoing { to, offered: None });
    let reaches_log = replica.base.flushed.index + 1 >= replica.raft.first_index();
    table.watch(slot);
    !(reaches_log && offer_base(slot, table, outbox))
}

/// Offers waiting followers the snapshot that the log names. Returns false if that is of no use to another node.
pub(super) fn offer_base(slot: usize, table: &mut Table, outbox: &mut Outbox) -> bool {
    let Base { generation, flushed, snapshot_len: Some(len), .. } = table[slot].base else { return false };
    offer(slot, (generation, flushed, len.get()), table, outbox);
    true
}

/// Offers waiting followers this snapshot.
pub(super) fn offer(slot: usize, snapshot: (u64, Mark, u64), table: &mut Table, outbox: &mut Outbox) {
    let ((generation, mark, len), heard_at) = (snapshot, table.now());
    while let Some(at) = table[slot].work.outgoing.iter().position(|outgoing| outgoing.offered.is_none()) {
        let replica = &mut table[slot];
        let offered = Offered { generation, mark, len, heard_at, pulled: 0, remove_after: false };
        replica.work.outgoing[at].offered = Some(offered);
        match replica.route(replica.work.outgoing[at].to) {
            Some(_) => replica.send_offer(&replica.work.outgoing[at], outbox),
            None => end(slot, at, Some(false), table, outbox),
        }
    }
}

/// Fails the transfers of silent followers, and repeats offers: a follower accepts a few snapshots at a time.
pub(super) fn check(slot: usize, silent_since: Nanos, table: &mut Table, outbox: &mut Outbox) {
    let is_silent = |it: &Outgoing| it.offered.as_ref().is_some_and(|it| it.heard_at < silent_since);
    fail(slot, is_silent, table, outbox);
    table[slot].work.outgoing.iter().for_each(|outgoing| table[slot].send_offer(outgoing, outbox));
}

/// Fails the transfers that wait for a snapshot to be made.
pub(super) fn fail_waiting(slot: usize, table: &mut Table, outbox: &mut Outbox) {
    fail(slot, |outgoing| outgoing.offered.is_none(), table, outbox);
}

/// Ends some of a replica's transfers. Raft asks for them again later.
pub(super) fn fail(slot: usize, which: impl Fn(&Outgoing) -> bool, table: &mut Table, outbox: &mut Outbox) {
    while let Some(at) = table[slot].work.outgoing.iter().position(&which) {
        end(slot, at, Some(false), table, outbox);
    }
}

/// The replica leads no more. The new leader's Raft asks for what is needed.
pub(crate) fn end_transfers(slot: usize, table: &mut Table, outbox: &mut Outbox) {
    while !table[slot].work.outgoing.is_empty() {
        end(slot, 0, None, table, outbox);
    }
}

/// Ends one transfer. Raft is told whether the follower has the snapshot, unless `delivered` is `None`.
fn end(slot: usize, at: usize, delivered: Option<bool>, table: &mut Table, outbox: &mut Outbox) {
    let replica = &mut table[slot];
    let ended = replica.work.outgoing.remove(at);
    if let Some(delivered) = delivered {
        replica.raft.report_snapshot(ended.to, delivered);
    }
    if let Some(Offered { generation, remove_after: true, .. }) = ended.offered {
        replica.release_snapshot(generation, outbox);
    }
    table.touch(slot);
}

impl Replica {
    /// Whether a follower waits for a snapshot to be made.
    pub(super) fn awaits_snapshot(&self) -> bool {
        self.work.outgoing.iter().any(|outgoing| outgoing.offered.is_none())
    }

    /// No record names the snapshot any more. It is removed at once, or when the last follower has it.
    pub(crate) fn release_snapshot(&mut self, generation: u64, outbox: &mut Outbox) {
        match self.work.outgoing.iter_mut().find_map(|outgoing| outgoing.sending(generation)) {
            Some(offered) => offered.remove_after = true,
            None => outbox.remove_snapshot(self.shard, self.id, generation),
        }
    }

    fn transfer_of(&mut self, chunk: Chunk) -> Option<(usize, &mut Offered)> {
        let (at, outgoing) = self.work.outgoing.iter_mut().enumerate().find(|(_, it)| it.to == chunk.peer)?;
        Some((at, outgoing.sending(chunk.generation)?))
    }

    /// Sends the offer, unless the follower has accepted it.
    fn send_offer(&self, outgoing: &Outgoing, outbox: &mut Outbox) {
        if let Some(Offered { generation, mark, len, pulled: 0, .. }) = outgoing.offered {
            let (shard, from, to, term) = (self.shard, self.id, outgoing.to, self.raft.term());
            outbox.send(
                self.route(to),
                PeerMessage::DumpOffer { shard, from, to, term, generation, mark, len },
            );
        }
    }

    fn send_chunk(&self, Chunk { peer: to, generation, offset }: Chunk, data: Bytes, outbox: &mut Outbox) {
        let (shard, from) = (self.shard, self.id);
        outbox.send(self.route(to), PeerMessage::DumpChunk { shard, from, to, generation, offset, data });
    }
}
