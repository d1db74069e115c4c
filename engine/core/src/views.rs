//! Views of shards, which are immutable states that any thread can read without involving a core.
//!
//! A core publishes the latest view of each shard in a [`read_cell`], which also serves the [`unlocked_reads`] of
//! transactions. Scans and snapshots read [`held_views`], backups read [`checkpoints`], and [`checks`] compute the
//! checksum of a replica's rows. [`compactions`] has no views, but is here because requests share it with the cores in
//! the same way as checks.

pub mod checkpoints;
pub mod checks;
pub mod compactions;
pub mod held_views;
pub mod read_cell;
pub(crate) mod snapshots;
pub mod unlocked_reads;

use crate::protocol::control::check::SHARDS_MAX;

/// The maximum size of the rows in one page.
pub const PAGE_BYTES_MAX: u32 = 1 << 20;

/// Why a node rejects a step of a backup, a consistency check or a manual compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MaintenanceError {
    #[error("another backup is in progress: let it finish")]
    BackupRunning,
    #[error("another backup has left its checkpoints, and may still be running")]
    BackupMayBeRunning,
    #[error("a node runs at most {} checks at once, each of at most {SHARDS_MAX} shards", checks::CHECKS_MAX)]
    TooManyChecks,
    #[error("unknown check: the node has restarted, or the check has timed out")]
    UnknownCheck,
    #[error("a node accepts at most {} compaction requests at once", compactions::ORDERS_MAX)]
    TooManyCompactions,
}
