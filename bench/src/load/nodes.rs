//! [`Nodes`]: what a measurement needs of its nodes, in this process or elsewhere.

use crate::load::shift::Site;
use crate::measure::latency::histogram;
use hdrhistogram::Histogram;
use std::time::Duration;

pub trait Nodes: Sync {
    fn counters(&self) -> Counters;

    /// The driver that the nodes run on.
    fn driver(&self) -> String;

    /// How many shards each node leads.
    fn spread(&self) -> Vec<usize>;

    /// The place of the key's shard in the site's table of leaders. Remote clients need none.
    fn shard_of(&self, _key: &[u8]) -> u32 {
        0
    }

    /// Brings that table up to date.
    fn refresh(&self, _site: &Site) {}
}

/// What nodes have done so far.
pub struct Counters {
    /// Synced writes of their logs, and the bytes and entries in them.
    pub writes: u64,
    pub bytes: u64,
    pub entries: u64,
    /// Nanoseconds per write.
    pub latency: Histogram<u64>,
    /// Nanoseconds per command that the durable store applied, of a sample.
    pub apply: Histogram<u64>,
    /// Leaderships that began, hand-overs included.
    pub leaderships: u64,
    /// Elections that a leader asked for.
    pub hand_overs: u64,
    /// Of nodes in other processes.
    pub cpu: Duration,
    pub rss_bytes: u64,
}

impl Counters {
    pub fn none() -> Self {
        let (latency, apply, cpu) = (histogram(), histogram(), Duration::ZERO);
        Self {
            writes: 0,
            bytes: 0,
            entries: 0,
            latency,
            apply,
            leaderships: 0,
            hand_overs: 0,
            cpu,
            rss_bytes: 0,
        }
    }

    /// Adds one node's metrics, by their names.
    pub fn add(&mut self, metric: impl Fn(&str) -> u64) {
        self.writes += metric("wal_writes");
        self.bytes += metric("wal_bytes");
        self.entries += metric("wal_entries");
        self.leaderships += metric("elections");
        self.hand_overs += metric("hand_overs");
    }

    /// What was added since `before`.
    pub fn since(mut self, before: &Self) -> Self {
        self.writes -= before.writes;
        self.bytes -= before.bytes;
        self.entries -= before.entries;
        self.leaderships -= before.leaderships;
        self.hand_overs -= before.hand_overs;
        self.cpu -= before.cpu;
        self.latency.subtract(&before.latency).expect("an earlier reading of the same histogram");
        self.apply.subtract(&before.apply).expect("an earlier reading of the same histogram");
        self
    }

    /// Elections that no leader asked for.
    pub fn elections(&self) -> u64 {
        self.leaderships.saturating_sub(self.hand_overs)
    }
}
