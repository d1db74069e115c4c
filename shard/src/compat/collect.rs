//! [`MultiRaft::collect`] is the released way to run a turn. It wraps `collect_into` with a sink that clones the
//! output.

use crate::ids::{CoreAddr, Epoch, ShardId};
use crate::multi_raft::MultiRaft;
use crate::output::{LogWrite, Output, ShardState};
use crate::peer::PeerMessage;
use crate::sink::Sink;
use bytes::Bytes;
use floe_raft::{Entries, LentAppend, Nanos, ReplicaId};

impl MultiRaft {
    /// Runs one turn: steps each replica that has work at most once, and appends the resulting output to `out`.
    ///
    /// The work per turn is limited, so call this again while [`MultiRaft::has_work`] is true.
    pub fn collect(&mut self, now: Nanos, out: &mut Output) {
        let mut sink = CloningSink::default();
        self.collect_into(now, out, &mut sink);
        self.discard_activities();
        out.writes.append(&mut sink.writes);
        for (peer, message) in sink.sends {
            out.sends.entry(peer).or_default().messages.push(message);
        }
        for (_, answer) in out.answers.iter_mut() {
            answer.make_released();
        }
    }
}

/// A sink that stores everything as owned data.
#[derive(Default)]
struct CloningSink {
    writes: Vec<LogWrite>,
    sends: Vec<(CoreAddr, PeerMessage)>,
}

impl Sink for CloningSink {
    fn write(&mut self, write: LogWrite) {
        self.writes.push(write);
    }

    fn write_with_snapshot(&mut self, state: Box<ShardState>, _: Bytes) {
        panic!("{}: snapshots in the WAL need `collect_into`", state.shard);
    }

    fn write_entries(&mut self, shard: ShardId, replica: ReplicaId, entries: Entries<'_>) {
        self.write(LogWrite::Entries { shard, replica, entries: entries.to_vec() });
    }

    fn send(&mut self, peer: CoreAddr, message: PeerMessage) {
        self.sends.push((peer, message));
    }

    fn send_append(&mut self, peer: CoreAddr, shard: ShardId, epoch: Epoch, append: LentAppend<'_>) {
        self.send(peer, PeerMessage::Raft { shard, epoch, message: append.to_message() });
    }
}
