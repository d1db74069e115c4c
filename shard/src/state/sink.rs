//! [`Sink`] receives the log records and messages of a turn.
//!
//! All that the engine does with a turn's entries is to encode them, once for the WAL and once for each follower.
//! The turn therefore lends them to the sink while it steps their replica. At that point they are in the CPU cache,
//! and cannot have been dropped from the log. No entry is cloned, and no vector is allocated for a range of
//! entries.

use crate::message::ids::{CoreAddr, Epoch, ShardId};
use crate::message::peer::PeerMessage;
use crate::message::record::Record;
use floe_raft::{Ack, Entries, LentAppend, ReplicaId};

/// Receives the records and messages of a turn, each in the order in which they must be written or sent.
pub trait Sink {
    /// Appends a record to the core's WAL.
    fn write(&mut self, record: Record);

    /// Appends a [`Record::Entries`]. There is at least one entry.
    fn write_entries(&mut self, shard: ShardId, replica: ReplicaId, entries: Entries<'_>);

    /// The number of the WAL frame that holds the last record, counted from 1.
    fn last_frame(&self) -> u64;

    /// Hints that a record of this shard may follow soon. `depth` is the number of pointers to follow, first 1 and
    /// then 2.
    fn prefetch(&self, _shard: ShardId, _depth: u8) {}

    /// Sends a message.
    fn send(&mut self, peer: CoreAddr, message: PeerMessage);

    /// Sends a [`PeerMessage::Raft`] that contains an acknowledgement.
    fn send_ack(&mut self, peer: CoreAddr, shard: ShardId, epoch: Epoch, ack: Ack) {
        self.send(peer, PeerMessage::Raft { shard, epoch, message: ack.to_message() });
    }

    /// Sends a [`PeerMessage::Raft`] that contains an append.
    fn send_append(&mut self, peer: CoreAddr, shard: ShardId, epoch: Epoch, append: LentAppend<'_>);
}
