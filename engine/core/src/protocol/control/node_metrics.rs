//! The counters and load that a node reports to `floe status` and `floe-bench`. The archived layouts are part of
//! the protocol.

use floe_raft::Nanos;
use rkyv::{Archive, Deserialize, Serialize};

/// A node's counters since it started, and the recent load of its cores.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeMetrics {
    pub boot_epoch: u64,
    /// The cores' metrics, by name.
    pub counters: Vec<(String, u64)>,
    /// The CPU time of the whole process.
    pub cpu_ns: Nanos,
    pub resident_bytes: u64,
    /// A histogram of WAL write latencies, as pairs of latency and count.
    pub log_writes: Vec<(Nanos, u64)>,
    /// The longest round trip with which a lease is still renewed before it expires.
    pub round_trip_ns_max: Nanos,
    pub cores: Vec<CoreLoad>,
}

impl NodeMetrics {
    pub fn counter(&self, name: &str) -> u64 {
        self.counters.iter().find(|(counter, _)| counter == name).map_or(0, |(_, value)| *value)
    }
}

/// A core's load over the last few seconds.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CoreLoad {
    /// The percentage of time that the core spent in turns.
    pub busy_percent: u8,
    /// The rate of commands and reads on its replicas.
    pub requests_per_second: u64,
    /// The mean latency of a WAL write, or `None` if there were too few writes.
    pub log_write_ns: Option<Nanos>,
    /// The shortest heartbeat round trip to each peer core, with that core's node.
    pub round_trips: Vec<(u64, Nanos)>,
    /// The busiest shards that it leads, with their requests per second.
    pub hot_shards: Vec<(u64, u64)>,
}
