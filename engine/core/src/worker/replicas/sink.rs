//! Connects the output of the replicas to the WAL and the outbox.

use crate::worker::peers::outbox::PeerOutbox;
use floe_raft::{Ack, Entries, LentAppend, ReplicaId};
use floe_shard::{CoreAddr, Epoch, PeerMessage, ShardId, Sink};
use floe_wal::{Record, Wal};

/// Encodes a turn's records and messages as the replicas produce them, so that log entries need not be cloned.
pub(crate) struct EncodingSink<'a> {
    pub wal: &'a mut Wal,
    pub outbox: &'a mut PeerOutbox,
}

impl Sink for EncodingSink<'_> {
    fn write(&mut self, record: Record) {
        self.wal.append(record);
    }

    fn write_entries(&mut self, shard: ShardId, replica: ReplicaId, entries: Entries<'_>) {
        self.wal.append_entries(shard, replica, entries);
    }

    fn last_frame(&self) -> u64 {
        self.wal.barrier()
    }

    fn prefetch(&self, shard: ShardId, depth: u8) {
        self.wal.prefetch(shard, depth);
    }

    fn send(&mut self, peer: CoreAddr, message: PeerMessage) {
        self.outbox.send(peer, message);
    }

    fn send_ack(&mut self, peer: CoreAddr, shard: ShardId, epoch: Epoch, ack: Ack) {
        self.outbox.send_ack(peer, shard, epoch, ack);
    }

    fn send_append(&mut self, peer: CoreAddr, shard: ShardId, epoch: Epoch, append: LentAppend<'_>) {
        self.outbox.send_append(peer, shard, epoch, append);
    }
}
