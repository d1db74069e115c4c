//! The parameters of the plain clients' workload.

use crate::world::clock::MS;
use floe_checker::random::Random;
use floe_raft::Nanos;

/// The workload of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Load {
    /// The number of clients. Each has one operation in flight at a time.
    pub clients: u32,
    /// The number of keys, which are spread evenly over the shards.
    pub keys: u32,
    /// The minimum number of operations to begin before the faults end.
    pub operations: u64,
    /// The typical time between a response and the client's next operation.
    pub think_ns: Nanos,
    /// The approximate maximum length of a value.
    pub value_bytes_max: u64,
    /// The percentage of bounded-staleness reads, on top of those in the basic mix.
    pub stale_percent: u64,
    /// The percentage of writes with several effects. If they are conditional, they may also have several
    /// conditions.
    pub batch_percent: u64,
    /// The percentage of effects that delete a range.
    pub range_delete_percent: u64,
    /// Whether all writes are additions to counters (`counter.rs`).
    pub uses_counters: bool,
    /// Whether additional clients run transactions. The plain clients then leave scans, range deletes and
    /// exactly-once writes to them.
    pub has_transactions: bool,
    /// Whether those clients also call `read` and `snapshot_all`, and write in transactions on snapshots.
    pub has_snapshot_calls: bool,
}

impl Load {
    /// Draws a random workload.
    pub(crate) fn draw(random: &mut Random) -> Self {
        Self {
            clients: random.between(10, 50) as u32,
            keys: random.between(6, 40) as u32,
            operations: 2_000,
            think_ns: *random.pick(&[MS, 10 * MS, 50 * MS]),
            value_bytes_max: *random.pick(&[16, 200, 2_000, 20_000]),
            stale_percent: 0,
            batch_percent: *random.pick(&[0, 20, 50]),
            range_delete_percent: 3,
            uses_counters: random.percent(8),
            has_transactions: false,
            has_snapshot_calls: false,
        }
    }

    /// Returns a small workload for scenario tests.
    pub(crate) fn quiet() -> Self {
        Self {
            clients: 20,
            keys: 16,
            operations: 1_000,
            think_ns: MS,
            value_bytes_max: 200,
            stale_percent: 0,
            batch_percent: 0,
            range_delete_percent: 3,
            uses_counters: false,
            has_transactions: false,
            has_snapshot_calls: false,
        }
    }
}
