//! The settings of one core. The driver passes them to the core in `Input::Tune`.

use floe_raft::Nanos;
use floe_shard::watch::WatchLimits;
use floe_shard::{BatchLimits, MemoryLimits, SessionLimits, ShardConfig};
use floe_wal::WalSettings;

/// The highest allowed value of K, the limit on a WAL's frames in flight. Segment headers record this maximum, and
/// each frame records the K that was in force. The next start can therefore skip the sequence numbers of all lost
/// frames, however K was changed at runtime.
pub const FRAMES_IN_FLIGHT_MAX: u32 = 64;

/// The validated settings of one core. Settings that cannot change at runtime keep the values they had at startup.
#[derive(Clone, Debug)]
pub struct CoreTuning {
    /// Raft and shard settings.
    pub shard: ShardConfig,
    /// Limits on the replicas' batches.
    pub limits: BatchLimits,
    /// Limits on the stored results of exactly-once writes.
    pub sessions: SessionLimits,
    /// Limits on the changes that are buffered for watches. `buffer_bytes` applies to the whole node.
    pub watch: WatchLimits,
    /// This core's share of the memory that no setting names.
    pub memory: CoreMemory,
    /// The WAL's settings. `bytes_max` is this core's share of the node's limit.
    pub wal: WalSettings,
    /// The WAL is sealed after this long without a write.
    pub seal_after_ns: Nanos,
    /// The group commit delay: a small WAL frame waits for the previous one, but only until that one has been in
    /// flight for this long.
    pub frame_gap_ns: Nanos,
    /// The maximum number of requests that the driver takes from the mailbox for one turn.
    pub turn_requests_max: usize,
    /// While many writes are in flight, new ones are held back for at most this long to form a larger batch.
    pub write_wait_ns_max: Nanos,
}

/// One core's limits on the memory for requests and transactions. The defaults are those of a large node.
#[derive(Clone, Copy, Debug)]
pub struct CoreMemory {
    /// The limits that the replicas enforce.
    pub transactions: MemoryLimits,
    /// The size of the long commands in flight, wherever they wait: for a leader, a lock, a peer or the log.
    pub command_bytes: usize,
    /// The memory for the long polls of watches.
    pub poll_bytes: usize,
    /// Rows for peers are rejected while the core's send queues have this size together.
    pub peer_bytes: usize,
    /// The memory for the large reads that are in progress on other threads.
    pub large_read_bytes: usize,
}

impl Default for CoreMemory {
    fn default() -> Self {
        Self {
            transactions: MemoryLimits::default(),
            command_bytes: 128 << 20,
            poll_bytes: 64 << 20,
            peer_bytes: 128 << 20,
            large_read_bytes: 512 << 20,
        }
    }
}

/// Optimizations that are not settings. Nodes use the defaults, and the simulator varies them.
#[derive(Clone, Copy, Debug)]
pub struct Shortcuts {
    /// Whether steady replicas take the fast path (`shard/src/multi_raft/facade/steady.rs`).
    pub fast_path: bool,
    /// A shard's view is withdrawn after this many consecutive publications that nobody has read.
    pub unread_views_max: u8,
    /// Whether the WAL is kept shorter than its limit while that is cheap (`worker/admission/backpressure.rs`).
    pub shortens_wal: bool,
    /// A clean shutdown trims a WAL of at least this size. A smaller one is replayed in a moment anyway.
    pub trimmed_wal_bytes_min: u64,
    /// An estimate of how much WAL can be replayed in the time that the syncs of one snapshot file take.
    pub snapshot_cost_bytes: u64,
    /// A snapshot of at most this size is stored in the WAL instead of a file (`shard/src/replica/wal_snapshot.rs`).
    pub wal_snapshot_bytes_max: usize,
    /// Caps a core's share of the log that a restart may replay (`worker/admission/replay_budget.rs`).
    pub replay_bytes_max: u64,
    /// Whether transactions may read decided parts and published views (`shard/src/multi_raft/facade/transactions.rs`).
    pub transactions: bool,
}

impl Default for Shortcuts {
    fn default() -> Self {
        Self {
            fast_path: true,
            unread_views_max: 8,
            shortens_wal: true,
            trimmed_wal_bytes_min: 32 << 20,
            snapshot_cost_bytes: 128 << 10,
            wal_snapshot_bytes_max: 128 << 10,
            replay_bytes_max: u64::MAX,
            transactions: true,
        }
    }
}

impl Default for CoreTuning {
    fn default() -> Self {
        Self {
            shard: ShardConfig::default(),
            limits: BatchLimits::default(),
            sessions: SessionLimits::default(),
            watch: WatchLimits::default(),
            memory: CoreMemory::default(),
            wal: WalSettings::default(),
            seal_after_ns: 10_000_000,
            frame_gap_ns: 1_000_000,
            turn_requests_max: 4096,
            write_wait_ns_max: 10_000_000,
        }
    }
}
