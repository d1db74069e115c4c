//! The settings of one core's replicas. The engine derives them from the node's configuration.

use floe_raft::{ConfigError, Nanos};

/// The maximum size of one chunk that a follower may pull from a snapshot.
pub const SNAPSHOT_PULL_BYTES_MAX: u32 = 4 << 20;

/// The default size at which a shard is worth saving.
const FLUSH_BYTES: usize = 4 << 20;

/// The settings of one core's [`crate::MultiRaft`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardConfig {
    /// The settings of every Raft group.
    pub raft: floe_raft::Config,
    /// The number of cores of this node.
    pub cores: u16,
    /// A shard saves a snapshot when it has applied this many bytes since its last one. The default is 4 MiB.
    ///
    /// The threshold rises to half the size of the state if that is larger, so that large states are not saved
    /// constantly. It never exceeds `log_bytes_max`.
    ///
    /// With 0, shards are saved on demand. A machine with files is then flushed according to the memory that a
    /// flush would free, and each replica has its own threshold of at least 4 MiB. The limits that are derived from
    /// this setting then assume 4 MiB.
    pub flush_log_bytes: usize,
    /// When a shard's in-memory log exceeds both this size and half the size of its state, the shard drops the
    /// entries that a snapshot covers, even if a follower still needs them. That follower gets a snapshot instead.
    /// The default is 32 MiB.
    pub log_bytes_max: usize,
    /// The limit on the in-memory logs of all shards of this core together. It is the core's share of the node's
    /// budget (see `multi_raft/snapshot/log_budget.rs`), and must be at least twice `flush_log_bytes`. The default is
    /// 256 MiB.
    pub core_log_bytes_max: usize,
    /// The size of one chunk of a snapshot transfer. It must be a multiple of 4096, and at most
    /// [`SNAPSHOT_PULL_BYTES_MAX`]. The default is 1 MiB.
    pub snapshot_chunk_bytes: u32,
    /// The number of snapshots that are saved concurrently. A machine with files may save one more for followers.
    /// The durable store's flushes of less than 1 MiB do not count. The default is 2.
    pub snapshots_in_flight: usize,
    /// The time within which the followers of an idle group learn its last commit. It is capped at 1 s, which is also
    /// the default.
    pub quiet_after_ns: Nanos,
    /// The bytes of proposals that one replica may add in one turn. The first proposal is always admitted. The
    /// default is 1 MiB.
    pub turn_bytes_max: usize,
    /// A turn of the core ends after applying this many bytes, so that heartbeats are not delayed when many
    /// replicas have a lot to apply. A turn can exceed this by one replica's limit
    /// ([`floe_raft::Config::apply_bytes_max`]). The default is 1 MiB.
    pub turn_apply_bytes_max: usize,
    /// The number of campaigns that may start in one turn. It also limits the campaigns in progress, not counting
    /// those that cannot reach a majority. The default is 64.
    pub campaigns_per_turn_max: usize,
}

impl Default for ShardConfig {
    fn default() -> Self {
        Self {
            raft: floe_raft::Config::default(),
            cores: 1,
            flush_log_bytes: FLUSH_BYTES,
            log_bytes_max: 32 << 20,
            core_log_bytes_max: 256 << 20,
            snapshot_chunk_bytes: 1 << 20,
            snapshots_in_flight: 2,
            quiet_after_ns: 1_000_000_000,
            turn_bytes_max: 1 << 20,
            turn_apply_bytes_max: 1 << 20,
            campaigns_per_turn_max: 64,
        }
    }
}

/// Limits on the number of items in a batch, which complement the byte limits in [`ShardConfig`]. Set them with
/// [`crate::MultiRaft::tune`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchLimits {
    /// The most entries in one append message. It must be above 0. The default is 65,536.
    pub append_entries_max: u32,
    /// The most replicas that one turn steps. It must be above 0. The default is 512, which take a millisecond or
    /// two.
    ///
    /// When thousands of replicas have work, as after a restart, this lets the core send heartbeats and read
    /// messages between turns.
    pub turn_replicas_max: usize,
}

impl Default for BatchLimits {
    fn default() -> Self {
        Self { append_entries_max: 1 << 16, turn_replicas_max: 512 }
    }
}

/// Limits on how long, and in how much memory, session tables keep the results of exactly-once writes. Set them
/// with `Sessions::set_limits`. Sizes are measured by [`crate::Results::memory_bytes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionLimits {
    /// A client session is kept for at least this long after its last write to the shard. The default is 60 s.
    pub expire_after_ns: Nanos,
    /// The size limit for the table of each shard that this core leads, capped at 32 MiB. New writes are rejected
    /// from three quarters of it on. The default is 8 MiB.
    pub shard_bytes_max: usize,
    /// When the tables of all replicas of the core reach this size, its leaders reject writes that would only add
    /// to them. The default is 64 MiB.
    pub core_bytes_max: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self { expire_after_ns: 60_000_000_000, shard_bytes_max: 8 << 20, core_bytes_max: 64 << 20 }
    }
}

/// One core's limits on the memory for transactions and batches. Set it with [`crate::MultiRaft::limit_memory`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimits {
    /// Leaders reject `Prepare`, `Stage` and `Commit` while the core's lock tables have this size.
    pub lock_table_bytes: usize,
    /// The memory for optimistic locks and claims. Beyond it, each shard that has any is limited to an equal part.
    pub optimistic_lock_bytes: usize,
    /// The most bytes of commands that may wait for locks and pauses.
    pub blocked_bytes: usize,
    /// Leaders refuse a command with more writes than this, because applying it would exhaust the node.
    pub command_writes_max: usize,
}

impl Default for MemoryLimits {
    fn default() -> Self {
        Self {
            lock_table_bytes: 256 << 20,
            optimistic_lock_bytes: 64 << 20,
            blocked_bytes: 64 << 20,
            command_writes_max: usize::MAX,
        }
    }
}

impl ShardConfig {
    /// The smallest size at which a shard is saved with this `flush_log_bytes`.
    #[doc(hidden)]
    pub fn flush_bytes_min(flush_log_bytes: usize) -> usize {
        if flush_log_bytes == 0 { FLUSH_BYTES } else { flush_log_bytes }
    }

    /// Checks that all settings are within their limits.
    ///
    /// # Errors
    /// The first field that is not, and the reason.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.raft.validate()?;
        let fail = |field, reason: String| Err(ConfigError { field, reason });
        let chunk = self.snapshot_chunk_bytes;
        if chunk == 0 || !chunk.is_multiple_of(4096) || chunk > SNAPSHOT_PULL_BYTES_MAX {
            return fail(
                "dump_chunk_bytes",
                format!("{chunk} must be a multiple of 4096, from 4096 to {SNAPSHOT_PULL_BYTES_MAX}"),
            );
        }
        let flush_bytes = Self::flush_bytes_min(self.flush_log_bytes);
        if flush_bytes > self.log_bytes_max {
            return fail(
                "flush_log_bytes",
                format!("{flush_bytes} must not exceed log_bytes_max ({})", self.log_bytes_max),
            );
        }
        if self.core_log_bytes_max / 2 < flush_bytes {
            return fail(
                "core_log_bytes_max",
                format!("{} must be at least twice {flush_bytes}", self.core_log_bytes_max),
            );
        }
        for (field, value) in [
            ("cores", usize::from(self.cores)),
            ("dumps_in_flight", self.snapshots_in_flight),
            ("turn_bytes_max", self.turn_bytes_max),
            ("turn_apply_bytes_max", self.turn_apply_bytes_max),
            ("campaigns_per_turn_max", self.campaigns_per_turn_max),
        ] {
            if value == 0 {
                return fail(field, "must be above 0".into());
            }
        }
        Ok(())
    }
}
