//! The workload for both logs. Each Raft group appends a batch of entries, waits until it is durable, and then
//! appends the next.

use bytes::Bytes;
use floe_os::clock;
use floe_raft::Nanos;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

/// The number of Raft groups that share the log.
pub const GROUPS: u64 = 64;
/// The number of entries that each group has in flight.
pub const BATCH: u64 = 16;
/// When the log exceeds this size, old entries are discarded so that files can be reused.
pub const LOG_BYTES_MAX: u64 = 512 << 20;

/// The time from append to durability in nanoseconds, for each entry that became durable in the measured window.
pub type Latencies = floe::Histogram<u64>;
/// The result of a fallible step of a run.
pub type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// What is written, and for how long.
pub struct Work {
    /// The bytes of every entry.
    pub payload: Bytes,
    warmup: Nanos,
    length: Nanos,
}

impl Work {
    /// Creates a workload whose entries have `bytes` random bytes. The durations are in seconds.
    pub fn new(bytes: u32, warmup: u16, length: u16) -> Self {
        let random = RandomState::new();
        let [warmup, length] = [warmup, length].map(|seconds| u64::from(seconds) * 1_000_000_000);
        Self { payload: (0..bytes).map(|place| random.hash_one(place) as u8).collect(), warmup, length }
    }

    /// Returns the measured window of a run that starts now.
    pub fn window(&self) -> Range<Nanos> {
        let begin = clock::now() + self.warmup;
        begin..begin + self.length
    }
}
