//! The leader's side of a transfer. `transfer.rs` shows how it goes.

use super::transfer::{ChunkRead, Outgoing, OutgoingState};
use crate::config::DUMP_PULL_BYTES_MAX;
use crate::group::Base;
use crate::multi_raft::MultiRaft;
use crate::output::DumpRead;
use crate::peer::PeerMessage;
use bytes::Bytes;
use floe_raft::{Mark, ReplicaId};

/// Chunks being read for one follower. Further pulls are dropped, and the follower asks again.
const READS_MAX: usize = 4;

impl MultiRaft {
    /// A chunk of a snapshot was read, or couldn't be.
    pub fn dump_read(&mut self, token: u64, part: Result<Bytes, String>) {
        let Some(ChunkRead { slot, to, generation, offset }) = self.snapshots.reads.remove(&token) else {
            return;
        };
        let now = self.now;
        let outgoing = &mut self.replicas[slot].work.outgoing;
        let Some(at) = outgoing.iter().position(|one| one.to == to && one.sends(generation)) else {
            return;
        };
        if let OutgoingState::Offered { heard_at, .. } = &mut outgoing[at].state {
            *heard_at = now;
        }
        let data = part.unwrap_or_default();
        if data.is_empty() {
            self.end_outgoing_at(slot, at, Some(false));
        }
        self.send_chunk(slot, to, generation, offset, data);
    }

    /// A follower needs the state. It is offered the newest snapshot, if that is of use to another node and the log
    /// goes on from there; else one is made.
    pub(crate) fn begin_transfer(&mut self, slot: usize, to: ReplicaId) {
        if let Some(at) = self.replicas[slot].work.outgoing.iter().position(|outgoing| outgoing.to == to) {
            self.end_outgoing_at(slot, at, None);
        }
        let replica = &mut self.replicas[slot];
        if replica.route(to).is_none() {
            return replica.raft.report_snapshot(to, false);
        }
        let state = OutgoingState::AwaitsSnapshot;
        replica.work.outgoing.push(Outgoing { to, state, remove_after: false });
        let reaches_log = replica.base.flushed.index + 1 >= replica.raft.first_index();
        let has_snapshot = replica.base.snapshot_len.is_some();
        self.watched.insert(slot);
        if has_snapshot && reaches_log {
            self.offer_base_or_give_up(slot);
        } else {
            self.want_snapshot(slot);
        }
    }

    /// Followers that wait for a snapshot are offered the one that the log names. If that is of no use to them, they
    /// are given up for now.
    pub(super) fn offer_base_or_give_up(&mut self, slot: usize) {
        let Base { generation, flushed, snapshot_len, .. } = self.replicas[slot].base;
        self.offer_or_give_up(slot, snapshot_len.map(|len| (generation, flushed, len.get())));
    }

    /// Followers that wait for a snapshot are offered this one (number, mark, length), or given up for now.
    pub(super) fn offer_or_give_up(&mut self, slot: usize, snapshot: Option<(u64, Mark, u64)>) {
        while let Some(at) = self.replicas[slot].work.outgoing.iter().position(Outgoing::awaits_snapshot) {
            match snapshot {
                Some(snapshot) => self.offer(slot, at, snapshot),
                None => self.end_outgoing_at(slot, at, Some(false)),
            }
        }
    }

    fn offer(&mut self, slot: usize, at: usize, (generation, mark, len): (u64, Mark, u64)) {
        let replica = &mut self.replicas[slot];
        let outgoing = &mut replica.work.outgoing[at];
        outgoing.state = OutgoingState::Offered { generation, mark, len, heard_at: self.now, pulled: 0 };
        let to = outgoing.to;
        if replica.route(to).is_none() {
            return self.end_outgoing_at(slot, at, Some(false));
        }
        self.send_offer(slot, at);
    }

    /// Sends the offer, unless the follower has accepted it.
    fn send_offer(&mut self, slot: usize, at: usize) {
        let replica = &self.replicas[slot];
        let Outgoing { to, ref state, .. } = replica.work.outgoing[at];
        if let OutgoingState::Offered { generation, mark, len, pulled: 0, .. } = *state
            && let Some(addr) = replica.route(to)
        {
            let (shard, from, term) = (replica.shard, replica.id, replica.raft.term());
            let offer = PeerMessage::DumpOffer { shard, from, to, term, generation, mark, len };
            self.next_output.send(addr, offer);
        }
    }

    /// Once per heartbeat: a follower that lags in many shards accepts a few snapshots at a time.
    pub(super) fn repeat_offers(&mut self, slot: usize) {
        (0..self.replicas[slot].work.outgoing.len()).for_each(|at| self.send_offer(slot, at));
    }

    /// A follower asks for a chunk. With `len` 0 it says how far it is.
    pub(crate) fn on_snapshot_pull(
        &mut self,
        slot: usize,
        from: ReplicaId,
        generation: u64,
        offset: u64,
        len: u32,
    ) {
        let outgoing = &mut self.replicas[slot].work.outgoing;
        let at = outgoing.iter().position(|one| one.to == from && one.sends(generation));
        let Some(at) = at else {
            if len > 0 {
                self.send_chunk(slot, from, generation, offset, Bytes::new());
            }
            return;
        };
        let OutgoingState::Offered { len: total, heard_at, pulled, .. } = &mut outgoing[at].state else {
            return;
        };
        *heard_at = self.now;
        *pulled = offset.saturating_add(len.into()).max(*pulled);
        let total = *total;
        if offset >= total {
            return self.end_outgoing_at(slot, at, Some(true));
        }
        // All reads for this follower count: those of an earlier offer may still be under way.
        let reads = self.snapshots.reads.values().filter(|read| read.slot == slot && read.to == from).count();
        if len > 0 && len <= DUMP_PULL_BYTES_MAX && offset.is_multiple_of(4096) && reads < READS_MAX {
            let len = u64::from(len).min(total - offset) as u32;
            self.read_chunk(ChunkRead { slot, to: from, generation, offset }, len);
        }
    }

    fn read_chunk(&mut self, read: ChunkRead, len: u32) {
        let token = self.snapshots.read_next;
        self.snapshots.read_next += 1;
        let replica = &self.replicas[read.slot];
        self.next_output.dump_reads.push(DumpRead {
            token,
            shard: replica.shard,
            replica: replica.id,
            generation: read.generation,
            offset: read.offset,
            len,
        });
        self.snapshots.reads.insert(token, read);
    }

    fn send_chunk(&mut self, slot: usize, to: ReplicaId, generation: u64, offset: u64, data: Bytes) {
        let replica = &self.replicas[slot];
        let (shard, from) = (replica.shard, replica.id);
        if let Some(addr) = replica.route(to) {
            let chunk = PeerMessage::DumpChunk { shard, from, to, generation, offset, data };
            self.next_output.send(addr, chunk);
        }
    }

    /// Leadership is lost: the new leader's Raft asks for what is needed.
    pub(crate) fn end_outgoing(&mut self, slot: usize) {
        while !self.replicas[slot].work.outgoing.is_empty() {
            self.end_outgoing_at(slot, 0, None);
        }
    }

    /// A transfer is over. Raft is told whether the follower has the snapshot, unless `delivered` is `None`.
    pub(super) fn end_outgoing_at(&mut self, slot: usize, at: usize, delivered: Option<bool>) {
        let replica = &mut self.replicas[slot];
        let ended = replica.work.outgoing.remove(at);
        if let Some(delivered) = delivered {
            replica.raft.report_snapshot(ended.to, delivered);
        }
        if let OutgoingState::Offered { generation, .. } = ended.state
            && ended.remove_after
        {
            self.remove_snapshot(slot, generation);
        }
        self.touch(slot);
    }
}
