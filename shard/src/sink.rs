//! [`Sink`]: where a turn puts its log records and its messages.
//!
//! The engine only encodes the entries of a turn: once for the log, and once for each follower. So the turn lends them
//! while it steps their replica. They are in the processor's cache then, and nothing can have dropped them from the
//! log. No entry is cloned, and no run of entries needs a vector.
//!
//! There is one way through a turn. [`MultiRaft::collect`](crate::MultiRaft::collect) takes it with a sink that clones.

use crate::ids::{CoreAddr, Epoch, ShardId};
use crate::output::LogWrite;
use crate::peer::PeerMessage;
use floe_raft::{Entries, LentAppend, ReplicaId};

/// Takes what would go into `Output::writes` and into the messages of `Output::sends`, in the same order.
pub trait Sink {
    /// Appends a record to the core's log.
    fn write(&mut self, write: LogWrite);

    /// Appends a [`LogWrite::Entries`]. There is at least one entry.
    fn write_entries(&mut self, shard: ShardId, replica: ReplicaId, entries: Entries<'_>);

    /// Says that a record of this shard may follow soon. `depth` counts the pointers to follow: first 1, then 2.
    fn prefetch(&self, _shard: ShardId, _depth: u8) {}

    /// Sends a message.
    fn send(&mut self, peer: CoreAddr, message: PeerMessage);

    /// Sends a [`PeerMessage::Raft`] with an append.
    fn send_append(&mut self, peer: CoreAddr, shard: ShardId, epoch: Epoch, append: LentAppend<'_>);
}
