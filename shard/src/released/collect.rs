//! [`MultiRaft::collect`]: the released way to take a turn's output.

use crate::{CoreAddr, Epoch, LogWrite, MultiRaft, Output, PeerMessage, ShardId, Sink};
use floe_raft::{Entries, LentAppend, Nanos, ReplicaId};

impl MultiRaft {
    /// Steps the replicas that are ready, each once at the most, and adds what they want done to `out`. What the caps
    /// leave over waits for the next call: see [`MultiRaft::has_work`].
    pub fn collect(&mut self, now: Nanos, out: &mut Output) {
        let mut sink = Cloning::default();
        self.collect_into(now, out, &mut sink);
        out.writes.append(&mut sink.writes);
        for (peer, message) in sink.sends {
            out.sends.entry(peer).or_default().messages.push(message);
        }
        out.answers.iter_mut().for_each(|(_, answer)| answer.make_released());
    }
}

/// The sink that keeps everything as plain data.
#[derive(Default)]
struct Cloning {
    writes: Vec<LogWrite>,
    sends: Vec<(CoreAddr, PeerMessage)>,
}

impl Sink for Cloning {
    fn write(&mut self, write: LogWrite) {
        self.writes.push(write);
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
