//! [`ReplayBudget`] keeps the Raft log that a restart would replay within `log_memory_bytes`.
//!
//! A running shard with files drops its entries from memory once they are applied and replicated. A start after a crash
//! loads all those that no snapshot covers. Each shard limits its own (`shard/src/multi_raft/snapshot/schedule.rs`),
//! but never to less than 4 MiB, so thousands of shards and a long WAL could still exhaust the memory of every start.
//! The core therefore adds them up, and saves the shards with the most while the sum is too high.

use floe_raft::Nanos;
use floe_shard::MultiRaft;

/// The sum takes O(shards), so it is recomputed only when the WAL has grown by the limit divided by this.
const RECOUNT_DIVISOR: u64 = 64;
/// A sum that limits what other cores may borrow is also recomputed this often, because flushes lower it.
const RECOUNT_INTERVAL_NS: Nanos = 5_000_000_000;

pub(crate) struct ReplayBudget {
    /// The size of the entries that a restart would replay, as of the last count.
    pub(crate) bytes: u64,
    /// The core's share of the budget, including what it borrows.
    pub(crate) bytes_max: u64,
    /// The total bytes that the WAL had written at the last count.
    counted_at_wal_bytes: u64,
    recount_at: Nanos,
}

impl ReplayBudget {
    /// Creates a budget that has no limit until the core's first housekeeping.
    pub(crate) fn new() -> Self {
        Self { bytes: 0, bytes_max: u64::MAX, counted_at_wal_bytes: 0, recount_at: 0 }
    }

    /// Updates the sum if it may be outdated, and saves shards if it exceeds the limit. `reserve_bytes` is the part of
    /// the core's share that it never lends.
    pub(crate) fn enforce(&mut self, now: Nanos, wal_bytes: u64, reserve_bytes: u64, multi: &mut MultiRaft) {
        let has_grown = wal_bytes > self.counted_at_wal_bytes + self.bytes_max / RECOUNT_DIVISOR;
        let may_have_shrunk =
            self.bytes > self.bytes_max || self.bytes > reserve_bytes && now >= self.recount_at;
        if has_grown || may_have_shrunk {
            self.bytes = multi.replicas().replay_bytes();
            self.counted_at_wal_bytes = wal_bytes;
            self.recount_at = now + RECOUNT_INTERVAL_NS;
        }
        if self.bytes > self.bytes_max {
            multi.shorten_replay();
        }
    }
}
