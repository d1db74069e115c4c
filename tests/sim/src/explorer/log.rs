//! [`Log`] is what a shard's next leader starts from: the Raft log, and the snapshots that it refers to.

use bytes::Bytes;
use floe_raft::{Entries, Index, LentAppend, ReplicaId};
use floe_shard::{CoreAddr, Epoch, PeerMessage, Record, ShardId, ShardState, Sink};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Log {
    /// `None` before the shard's first record, and after its tombstone.
    pub state: Option<ShardState>,
    /// The snapshot files, by generation.
    pub snapshots: BTreeMap<u64, Bytes>,
}

impl Log {
    /// Drops the entries after this index.
    pub fn truncate(&mut self, last: Index) {
        self.state_mut().entries.retain(|entry| entry.mark.index <= last);
    }

    fn state_mut(&mut self) -> &mut ShardState {
        self.state.as_mut().expect("a shard's first record is its whole state")
    }
}

impl Sink for Log {
    fn write(&mut self, write: Record) {
        match write {
            Record::ShardReset(state) => self.state = Some(*state),
            Record::ShardTombstone { .. } => self.state = None,
            Record::HardState { state, .. } => self.state_mut().hard_state = state,
            Record::Entries { entries, .. } => {
                self.truncate(entries[0].mark.index - 1);
                self.state_mut().entries.extend(entries);
            }
            Record::TruncatePrefix { flushed, generation, .. } => {
                let state = self.state_mut();
                state.flushed = flushed;
                state.generation = generation;
                state.entries.retain(|entry| entry.mark.index > flushed.index);
            }
            Record::SnapshotInstall { .. } | Record::SnapshotReset(..) | Record::Promise { .. } => {
                unreachable!("there are no followers, and no snapshots in the WAL")
            }
        }
    }

    fn last_frame(&self) -> u64 {
        0
    }

    fn write_entries(&mut self, shard: ShardId, replica: ReplicaId, entries: Entries<'_>) {
        self.write(Record::Entries { shard, replica, entries: entries.to_vec() });
    }

    fn send(&mut self, _: CoreAddr, message: PeerMessage) {
        unreachable!("there is no peer for {message:?}")
    }

    fn send_append(&mut self, _: CoreAddr, _: ShardId, _: Epoch, _: LentAppend<'_>) {
        unreachable!("there are no followers")
    }
}
