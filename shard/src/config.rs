//! Settings of one core's replicas.

use floe_raft::{ConfigError, Nanos};

/// Most bytes that a follower may ask for in one pull of a snapshot.
#[doc(alias = "SNAPSHOT_PULL_BYTES_MAX")]
pub const DUMP_PULL_BYTES_MAX: u32 = 4 << 20;

/// The size from which on a shard is worth saving, unless `flush_log_bytes` says otherwise.
const FLUSH_BYTES: usize = 4 << 20;

/// Settings of one core's [`crate::MultiRaft`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardConfig {
    /// Settings of every group.
    pub raft: floe_raft::Config,
    /// Cores of this node.
    pub cores: u16,
    /// A shard is saved when this much was applied since its last snapshot, or half of its state's size, if
    /// that is more (big states aren't saved all the time), but never more than `log_bytes_max`.
    /// Default 4 MiB.
    ///
    /// 0 = by need: a machine with files is flushed by the memory that this frees, and each replica at a size of its
    /// own, from 4 MiB on. Other bounds then take this one for 4 MiB.
    pub flush_log_bytes: usize,
    /// A shard whose log in memory takes more than this, and more than half of its state, drops what is saved, even
    /// if a follower still needs it. That follower gets the snapshot. Default 32 MiB.
    pub log_bytes_max: usize,
    /// What the logs in memory of all shards of this core may take together. It is a part of the node's budget: see
    /// `snapshot/log_budget.rs`. At least twice `flush_log_bytes`. Default 256 MiB.
    pub core_log_bytes_max: usize,
    /// Bytes of one chunk of a transfer; a multiple of 4096, at most [`DUMP_PULL_BYTES_MAX`]. Default 1 MiB.
    pub dump_chunk_bytes: u32,
    /// Snapshots that are saved at the same time. One more may be for followers, if a machine with files makes it.
    /// Default 2.
    pub dumps_in_flight: usize,
    /// A group in which nothing was written or read for so long goes quiet; `Nanos::MAX` = never. Between cores that
    /// support each other it is the time within which idle groups are settled, and 1 s at most. Default 1 s.
    pub quiet_after_ns: Nanos,
    /// Bytes of proposals that one replica may put into one turn; one is always admitted. Default 1 MiB.
    pub turn_bytes_max: usize,
    /// Bytes of committed entries after which a turn of the core ends, so that heartbeats aren't late where many
    /// replicas have much to apply. A turn goes beyond by one replica's part at the most
    /// ([`floe_raft::Config::apply_bytes_max`]). Default 1 MiB.
    pub turn_apply_bytes_max: usize,
    /// Campaigns that may begin in one turn. As many may be under way at a time, not counting those that reach no
    /// majority. Default 64.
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
            dump_chunk_bytes: 1 << 20,
            dumps_in_flight: 2,
            quiet_after_ns: 1_000_000_000,
            turn_bytes_max: 1 << 20,
            turn_apply_bytes_max: 1 << 20,
            campaigns_per_turn_max: 64,
        }
    }
}

/// Bounds on batches by count, beside those by bytes in [`ShardConfig`]. [`crate::MultiRaft::tune`] takes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchLimits {
    /// Entries in one append message; above 0. Default 65,536.
    pub append_entries_max: u32,
    /// Replicas that one turn steps; above 0. Where thousands have something to do, as after the start of a node, the
    /// core sends heartbeats and reads messages between these turns. Default 512, which take a millisecond or two.
    pub turn_replicas_max: usize,
}

impl Default for BatchLimits {
    fn default() -> Self {
        Self { append_entries_max: 1 << 16, turn_replicas_max: 512 }
    }
}

/// For how long, and up to which size, session tables keep the outcomes of exactly-once writes.
/// [`crate::MultiRaft::limit_sessions`] takes them. Sizes are those of [`crate::Results::memory_bytes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionLimits {
    /// A client session is kept for at least this long after its last write to the shard. Default 60 s.
    pub expire_after_ns: Nanos,
    /// The bound of the table of each shard that is led here; more than 32 MiB count as that much. New writes are
    /// refused from three quarters of it on. Default 8 MiB.
    pub shard_bytes_max: usize,
    /// When the tables of all replicas of the core take this much, its leaders refuse writes that would only add to
    /// them. Default 64 MiB.
    pub core_bytes_max: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self { expire_after_ns: 60_000_000_000, shard_bytes_max: 8 << 20, core_bytes_max: 64 << 20 }
    }
}

impl ShardConfig {
    /// The least size at which a shard is saved under this `flush_log_bytes`.
    #[doc(hidden)]
    pub fn flush_bytes_min(flush_log_bytes: usize) -> usize {
        if flush_log_bytes == 0 { FLUSH_BYTES } else { flush_log_bytes }
    }

    /// Checks every bound.
    ///
    /// # Errors
    /// Names the first field that breaks its bound.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.raft.validate()?;
        let fail = |field, reason: String| Err(ConfigError { field, reason });
        let chunk = self.dump_chunk_bytes;
        if chunk == 0 || !chunk.is_multiple_of(4096) || chunk > DUMP_PULL_BYTES_MAX {
            return fail(
                "dump_chunk_bytes",
                format!("{chunk} must be a multiple of 4096, from 4096 to {DUMP_PULL_BYTES_MAX}"),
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
            ("dumps_in_flight", self.dumps_in_flight),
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
