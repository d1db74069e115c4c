//! What a node tells `floe status` and `floe-bench` of its load. The archived layouts are part of protocol 7.

use floe_raft::Nanos;
use rkyv::{Archive, Deserialize, Serialize};

/// A node's counts since its start, and the recent load of its cores.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFigures {
    pub boot_epoch: u64,
    /// The cores' metrics, by their names.
    pub counters: Vec<(String, u64)>,
    /// Of the whole process.
    pub cpu_ns: Nanos,
    pub resident_bytes: u64,
    /// How often a write of the log took how long.
    pub log_writes: Vec<(Nanos, u64)>,
    /// With a longer round trip, a lease ends before the next answer renews it.
    pub round_trip_ns_max: Nanos,
    pub cores: Vec<CoreLoad>,
}

impl NodeFigures {
    pub fn counter(&self, name: &str) -> u64 {
        self.counters.iter().find(|it| it.0 == name).map_or(0, |it| it.1)
    }
}

/// What a core has measured in the last few seconds.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CoreLoad {
    /// The share of the time that its turns took.
    pub busy_percent: u8,
    /// Commands and reads that its replicas have taken.
    pub requests_per_second: u64,
    /// The mean time of a log write; `None` if there were too few to tell.
    pub log_write_ns: Option<Nanos>,
    /// The shortest round trip of a heartbeat to each peer core, by that core's node.
    pub round_trips: Vec<(u64, Nanos)>,
    /// The busiest shards that it leads, with their requests per second.
    pub hot_shards: Vec<(u64, u64)>,
}
