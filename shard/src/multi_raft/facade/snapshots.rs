//! The calls that save snapshots, in order to free memory, WAL segments or disk space.

use super::MultiRaft;
use crate::machine::Compacting;
use crate::message::ids::ShardId;
use crate::multi_raft::snapshot::rebase_bytes;
use bytes::Bytes;

impl MultiRaft {
    /// Reports the result of a `SnapshotRead`: the chunk of the snapshot, or the error.
    pub fn snapshot_read(&mut self, token: u64, part: Result<Bytes, String>) {
        self.snapshots.sender.on_read(token, part.unwrap_or_default(), &mut self.table, &mut self.outbox);
    }

    /// The total size of the in-memory Raft logs of this core, in bytes.
    pub fn log_bytes(&self) -> usize {
        self.snapshots.log_budget.bytes()
    }

    /// Lets the Raft logs exceed [`crate::ShardConfig::core_log_bytes_max`] by `bytes`, which other cores are not
    /// using.
    pub fn lend_log_memory(&mut self, bytes: usize) {
        self.snapshots.log_budget.borrowed = bytes;
    }

    /// Unpins the oldest WAL segment, which still holds records of these shards. It takes O(shards given).
    ///
    /// If a shard has little log since its last snapshot, and that log has not been copied before, it is rewritten
    /// at the end of the WAL. Otherwise the shard saves a snapshot first. The work per call is limited, so that
    /// many cold shards are not rewritten in one burst. Call it again for the rest.
    pub fn free_bases(&mut self, pinning: &[ShardId]) {
        self.snapshots.schedule.free_bases(pinning, &mut self.table);
    }

    /// Estimates the bytes that [`MultiRaft::free_bases`] would write for a shard, counting `file_cost_bytes` for
    /// the syncs of a snapshot file.
    pub fn rebase_bytes(&self, shard: ShardId, file_cost_bytes: u64) -> u64 {
        let in_wal_max = self.snapshots.schedule.wal_snapshot_bytes_max;
        self.table.get(shard).map_or(0, |replica| rebase_bytes(replica, file_cost_bytes, in_wal_max))
    }

    /// Flushes the state machines with the most unflushed data on this core, up to one in 64. It takes O(shards of
    /// this core), unless that many are still queued from earlier calls.
    pub fn flush_largest(&mut self) {
        self.snapshots.schedule.request_largest_unflushed(&mut self.table);
    }

    /// Like [`MultiRaft::flush_largest`], for the shards that contribute the most to `ReplicaTable::replay_bytes`.
    pub fn shorten_replay(&mut self) {
        self.snapshots.schedule.request_longest_replays(&mut self.table);
    }

    /// Starts or polls a manual compaction ([`crate::StoreInternals::compact`]). Pass `None` in `up_to` at first. The
    /// call sets it to the applied index, which later calls reuse.
    pub fn compact(&mut self, shard: ShardId, up_to: &mut Option<floe_raft::Index>) -> Compacting {
        let Some(slot) = self.table.running(shard) else { return Compacting::Done };
        let replica = &mut self.table[slot];
        if replica.is_corrupt() {
            return Compacting::Failed("the replica is damaged; see `floe status`".into());
        }
        let up_to = *up_to.get_or_insert(replica.applied.index);
        let progress = replica.machine.internals_mut().compact(up_to);
        if progress == Compacting::NeedsFlush && self.table[slot].save.may_queue(self.table.now()) {
            self.snapshots.schedule.request(slot, &mut self.table);
        }
        progress
    }

    /// Snapshots shards whose snapshot or files consist mostly of deleted data. Without this, a shard that is never
    /// written again would never free that space. Call it regularly: each call examines a few shards, in a periodic
    /// pass over the core.
    pub fn maybe_flush_deleted(&mut self) {
        self.snapshots.schedule.request_mostly_deleted(&mut self.table);
    }
}
