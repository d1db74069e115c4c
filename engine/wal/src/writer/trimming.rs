//! Empties the WAL before a clean shutdown, so that the next start has almost nothing to read.
//!
//! A start reads every segment in use, and also searches the spare segments for frames. So trimming has three steps:
//!
//! 1. The allocator replaces its spares with small ones, as for a log at rest.
//! 2. The writer moves on to the first of them.
//! 3. Every shard writes a new base there, after which the older segments are freed and removed.
//!
//! All of these also happen during normal operation. The log is therefore valid wherever trimming is interrupted,
//! and records may be appended throughout.

use super::Wal;
use floe_shard::ShardId;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trimming {
    Off,
    AwaitingSpares,
    /// The segments below this id are being freed.
    Below(u64),
}

impl Wal {
    /// Starts or continues to trim the log. Returns the shards that need a new base now, or `None` when it is done.
    pub fn trim(&mut self) -> Option<Vec<ShardId>> {
        let first_kept = match self.trimming {
            Trimming::Below(id) => id,
            _ if !self.allocator.is_small() => {
                self.trimming = Trimming::AwaitingSpares;
                return Some(Vec::new());
            }
            _ => {
                // Treat the current segment as full, so that the next frame goes to a small one.
                if let Some(current) = &mut self.current {
                    current.offset = current.file.bytes;
                }
                self.segments.back().map_or(0, |file| file.id + 1)
            }
        };
        self.trimming = Trimming::Below(first_kept);

        let are_freed = self.segments.front().is_none_or(|file| file.id >= first_kept);
        if are_freed && self.allocator.is_small() && !self.allocator.has_freed_files() {
            return None;
        }
        let pinning = self.pins.bases.below(first_kept);
        Some(pinning.filter(|shard| !self.resets_pending.contains_key(shard)).collect())
    }

    /// Returns to normal operation, whether or not trimming has finished.
    pub fn stop_trimming(&mut self) {
        self.trimming = Trimming::Off;
    }

    /// Whether trimming waits for the first frame in the new segment. A core without shards would never write one.
    pub(super) fn trimming_needs_frame(&self) -> bool {
        matches!(self.trimming, Trimming::Below(id) if self.segments.back().is_some_and(|file| file.id < id))
    }
}
