//! What clients of a run ask for, how much of it, and how fast.

use crate::clock::MS;
use floe_checker::random::Random;
use floe_raft::Nanos;

/// The load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Load {
    /// Clients, each with one operation at a time.
    pub clients: u32,
    /// Keys, spread evenly over the shards.
    pub keys: u32,
    /// Operations to begin before the faults end.
    pub operations: u64,
    /// Usual time between an answer and the next operation.
    pub think_ns: Nanos,
    /// Longest value.
    pub value_bytes_max: u64,
    /// How many more of the operations are reads that may be stale within a bound, in percent.
    pub stale_percent: u64,
    /// How many of the writes have several effects, and several conditions if they have any, in percent.
    pub several_percent: u64,
    /// Whether all writes are additions to counters (`counter.rs`).
    pub counts: bool,
    /// Further clients make transactions. The others leave ranges and exactly-once writes to them.
    pub transacts: bool,
}

impl Load {
    /// The swarm's.
    pub(crate) fn draw(random: &mut Random) -> Self {
        Self {
            clients: random.between(10, 50) as u32,
            keys: random.between(6, 40) as u32,
            operations: 2_000,
            think_ns: *random.pick(&[MS, 10 * MS, 50 * MS]),
            value_bytes_max: *random.pick(&[16, 200, 2_000, 20_000]),
            stale_percent: 0,
            several_percent: *random.pick(&[0, 20, 50]),
            counts: random.percent(8),
            transacts: false,
        }
    }

    /// A small one, for scenarios.
    pub(crate) fn quiet() -> Self {
        Self {
            clients: 20,
            keys: 16,
            operations: 1_000,
            think_ns: MS,
            value_bytes_max: 200,
            stale_percent: 0,
            several_percent: 0,
            counts: false,
            transacts: false,
        }
    }
}
