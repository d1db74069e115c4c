//! The work of both logs: each Raft group appends a batch of entries, waits until it is durable, and appends the next.

use bytes::Bytes;
use floe_os::clock;
use floe_raft::Nanos;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

/// Raft groups that share the log.
pub const GROUPS: u64 = 64;
/// Entries that each group has outstanding.
pub const BATCH: u64 = 16;
/// Old entries are given up beyond this size of the log, so that files are used again.
pub const LOG_BYTES_MAX: u64 = 512 << 20;

/// Nanoseconds from append to durability, of each entry that became durable in the measured time.
pub type Latencies = floe::Histogram<u64>;
/// A result, or why a run failed.
pub type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// What is written, and for how long.
pub struct Work {
    /// The bytes of every entry.
    pub payload: Bytes,
    warmup: Nanos,
    length: Nanos,
}

impl Work {
    /// Entries of `bytes` random bytes; the times are seconds.
    pub fn new(bytes: u32, warmup: u16, length: u16) -> Self {
        let random = RandomState::new();
        let [warmup, length] = [warmup, length].map(|seconds| u64::from(seconds) * 1_000_000_000);
        Self { payload: (0..bytes).map(|place| random.hash_one(place) as u8).collect(), warmup, length }
    }

    /// The measured time of a run that starts now.
    pub fn window(&self) -> Range<Nanos> {
        let begin = clock::now() + self.warmup;
        begin..begin + self.length
    }
}
