//! Views of shards, which are immutable states that any thread can read without involving a core.
//!
//! A core publishes the latest view of each shard in a [`read_cell`]. Scans and snapshots read [`held_views`],
//! backups read [`checkpoints`], and [`checks`] compute the checksum of a replica's rows. [`compactions`] has no
//! views, but is here because requests share it with the cores in the same way as checks.

pub mod checkpoints;
pub mod checks;
pub mod compactions;
pub mod held_views;
pub mod read_cell;
mod snapshots;

/// The maximum size of the rows in one page.
pub const PAGE_BYTES_MAX: u32 = 1 << 20;
