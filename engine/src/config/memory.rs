//! [`MemoryPlan`] divides `memory_bytes` among everything in a node that no setting sizes.
//!
//! A node's memory has three parts:
//!
//! 1. A *reserve* for threads, buffers, and the copies of the request that each core is working on. A limit below must
//!    admit the largest legal request however small its share is, and the reserve covers that too.
//! 2. The limits in this file. Each is a fixed share of the rest, up to a size beyond which more would not help.
//! 3. The write buffer, the Raft logs and the block cache, which get what is left (`budgets.rs`).
//!
//! For example, a node with one core and 1 GiB has a reserve of 64 MiB, 390 MiB in these limits, and 570 MiB for the
//! third part. On a large node, the first two parts are a quarter or less.

use floe_core::tuning::CoreMemory;
use floe_shard::MemoryLimits;

const MIB: u64 = 1 << 20;
/// The reserve is at most half of the memory.
const RESERVE_BYTES_PER_CORE: u64 = 64 * MIB;
const PARTS: u64 = 64;
/// A batch may have one write per this much memory. Applying it then takes less than half of `memory_bytes`.
const BYTES_PER_WRITE: u64 = 640;
/// A connection can hold up to 80 KiB that no budget counts, so `clients_max = "auto"` allows one per this much memory.
const BYTES_PER_CLIENT: u64 = 256 << 10;

/// The limits of one node, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryPlan {
    /// `memory_bytes`, or what "auto" stands for.
    pub memory_bytes: u64,
    /// The reserve and all shares together.
    pub planned_bytes: u64,
    /// The requests and responses of all remote clients.
    pub client_bytes: usize,
    /// The long frames that are being received from them.
    pub frame_bytes: usize,
    /// The overwritten and flushed rows that only snapshots hold.
    pub snapshot_bytes: u64,
    /// The transactions and snapshots that the node coordinates.
    pub coordinator_bytes: usize,
    /// What `watch.buffer_bytes` and `sessions.core_bytes_max` are lowered to, if they have their defaults.
    pub watch_bytes: u64,
    pub core_session_bytes: u64,
    pub core: CoreMemory,
}

impl MemoryPlan {
    pub(super) fn new(memory_bytes: u64, cores: u16) -> Self {
        let cores = u64::from(cores);
        let reserve = (RESERVE_BYTES_PER_CORE * cores).min(memory_bytes / 2);
        let mut planned_bytes = reserve;
        let mut share = |parts: u64, mib_max: u64| {
            let bytes = ((memory_bytes - reserve) / PARTS * parts).min(mib_max.saturating_mul(MIB));
            planned_bytes += bytes;
            bytes
        };
        let at_least = |mib: u64, bytes: u64| bytes.max(mib * MIB) as usize;

        // A batch has up to 16 MiB. A limit that can hold one for long leaves room for others beside it.
        let client_bytes = at_least(24, share(4, 256 * cores));
        let frame_bytes = at_least(20, share(1, 64 * cores));
        let coordinator_bytes = at_least(20, share(1, 64));
        let command_bytes = at_least(24, share(2, 128 * cores) / cores);
        let transactions = MemoryLimits {
            lock_table_bytes: at_least(2, share(2, 256) / cores),
            optimistic_lock_bytes: at_least(1, share(1, 64) / cores),
            blocked_bytes: command_bytes / 4 * 3,
            command_writes_max: (memory_bytes / BYTES_PER_WRITE) as usize,
        };
        let core = CoreMemory {
            transactions,
            command_bytes,
            poll_bytes: at_least(1, share(1, 64) / cores),
            peer_bytes: at_least(4, share(1, 128 * cores) / cores),
            large_read_bytes: (share(3, 512 * cores) / cores) as usize,
        };
        let snapshot_bytes = share(6, u64::MAX);
        let watch_bytes = share(2, 64).max(MIB);
        let core_session_bytes = (share(2, 64 * cores) / cores).max(MIB);
        Self {
            memory_bytes,
            planned_bytes,
            client_bytes,
            frame_bytes,
            snapshot_bytes,
            coordinator_bytes,
            watch_bytes,
            core_session_bytes,
            core,
        }
    }

    pub(super) fn clients_max(&self) -> u64 {
        self.memory_bytes / BYTES_PER_CLIENT
    }
}
