//! The settings of one core. They cross the seam as `Input::Tune`.

use floe_raft::Nanos;
use floe_shard::changes::WatchLimits;
use floe_shard::{BatchLimits, SessionLimits, ShardConfig};
use floe_wal::WalSettings;

/// The highest limit K on a log's frames in flight. Segments state this K, and each frame states the K in force. So the
/// next boot skips the sequences of all lost frames, however K was tuned.
pub const FRAMES_IN_FLIGHT_MAX: u32 = 64;

/// Valid settings of one core. Those that can't change while it runs are as at its start.
#[derive(Clone, Debug)]
pub struct CoreTuning {
    /// Raft and shard settings.
    pub shard: ShardConfig,
    /// Bounds on the replicas' batches.
    pub limits: BatchLimits,
    /// Bounds on the results of exactly-once writes.
    pub sessions: SessionLimits,
    /// Bounds on what is kept for watches. `buffer_bytes` is that of the whole node.
    pub watch: WatchLimits,
    /// The log's settings. `bytes_max` is this core's part of the node's bound.
    pub wal: WalSettings,
    /// The log is sealed after this time without a write.
    pub seal_after_ns: Nanos,
    /// A small frame waits for the one before it, but only until that one has been in flight for this long.
    pub frame_gap_ns: Nanos,
    /// Requests that the driver takes from the mailbox for one turn.
    pub turn_requests_max: usize,
    /// While many writes are under way, new ones gather for at most this long.
    pub write_wait_ns_max: Nanos,
}

impl Default for CoreTuning {
    fn default() -> Self {
        Self {
            shard: ShardConfig::default(),
            limits: BatchLimits::default(),
            sessions: SessionLimits::default(),
            watch: WatchLimits::default(),
            wal: WalSettings::default(),
            seal_after_ns: 10_000_000,
            frame_gap_ns: 1_000_000,
            turn_requests_max: 4096,
            write_wait_ns_max: 10_000_000,
        }
    }
}
