//! [`Nodes`] is the interface through which a measurement observes the cluster, whether its nodes run in this
//! process or elsewhere.

use crate::load::worker::Target;
use crate::measure::latency::histogram;
use hdrhistogram::Histogram;
use std::collections::BTreeMap;
use std::time::Duration;

/// The counters of the store's background work. Older releases lack some of them.
const BACKGROUND_COUNTERS: [&str; 5] =
    ["store_flushes", "store_flushed_bytes", "store_compactions", "store_merged_bytes", "store_checkpoints"];

pub trait Nodes: Sync {
    /// Returns the cumulative counters, summed over all nodes.
    fn counters(&self) -> Counters;

    /// The name of the nodes' I/O driver.
    fn driver(&self) -> String;

    /// How many shards each node leads.
    fn leaders_per_node(&self) -> Vec<usize>;

    /// The index of the key's shard in the leader table of `Target`. Remote clients don't use that table.
    fn shard_of(&self, _key: &[u8]) -> u32 {
        0
    }

    /// Updates the leader table of `Target`.
    fn refresh(&self, _site: &Target) {}
}

/// Cumulative metrics, summed over all nodes.
pub struct Counters {
    /// The number of synced WAL writes. `bytes` and `entries` count their contents.
    pub writes: u64,
    pub bytes: u64,
    pub entries: u64,
    /// The latency of WAL writes, in nanoseconds.
    pub latency: Histogram<u64>,
    /// The time that the durable store took to apply a command, in nanoseconds. Only a sample is timed.
    pub apply: Histogram<u64>,
    /// The number of elections that were started, including those for leadership transfers.
    pub elections_started: u64,
    /// The number of elections that a leader requested in order to transfer its leadership.
    pub leadership_transfers: u64,
    /// Those of [`BACKGROUND_COUNTERS`] that the nodes have, by name.
    pub background: BTreeMap<&'static str, u64>,
    /// The current size of the memtables.
    pub write_buffer_bytes: u64,
    /// The CPU time of nodes in other processes. Like `rss_bytes`, it is 0 for nodes in this process.
    pub cpu: Duration,
    pub rss_bytes: u64,
}

impl Counters {
    pub fn none() -> Self {
        let latency = histogram();
        let apply = histogram();
        let cpu = Duration::ZERO;
        Self {
            writes: 0,
            bytes: 0,
            entries: 0,
            latency,
            apply,
            elections_started: 0,
            leadership_transfers: 0,
            background: BTreeMap::new(),
            write_buffer_bytes: 0,
            cpu,
            rss_bytes: 0,
        }
    }

    /// Adds one node's metrics. `look_up` returns a counter by its name.
    pub fn add(&mut self, look_up: impl Fn(&str) -> Option<u64>) {
        for name in BACKGROUND_COUNTERS {
            if let Some(value) = look_up(name) {
                *self.background.entry(name).or_default() += value;
            }
        }
        let metric = |name| look_up(name).unwrap_or(0);
        self.writes += metric("wal_writes");
        self.bytes += metric("wal_bytes");
        self.entries += metric("wal_entries");
        self.elections_started += metric("elections");
        self.leadership_transfers += metric("hand_overs");
        self.write_buffer_bytes += metric("write_buffer_bytes");
    }

    /// Returns the increase since the earlier reading `before`.
    pub fn since(mut self, before: &Self) -> Self {
        self.writes -= before.writes;
        self.bytes -= before.bytes;
        self.entries -= before.entries;
        self.elections_started -= before.elections_started;
        self.leadership_transfers -= before.leadership_transfers;
        self.cpu -= before.cpu;
        for (name, value) in &mut self.background {
            *value -= before.background.get(name).unwrap_or(&0);
        }
        self.latency.subtract(&before.latency).expect("an earlier reading of the same histogram");
        self.apply.subtract(&before.apply).expect("an earlier reading of the same histogram");
        self
    }

    /// The number of elections that were not leadership transfers.
    pub fn elections(&self) -> u64 {
        self.elections_started.saturating_sub(self.leadership_transfers)
    }
}
