//! States of shards that threads read without asking a core.
//!
//! A core publishes each shard's newest state in a [`read_cell`]. Scans and snapshots read [`held_views`], backups read
//! [`checkpoints`], and [`checks`] sum the rows of a replica. [`compactions`] are shared in the same way as checks.

pub mod checkpoints;
pub mod checks;
pub mod compactions;
pub mod held_views;
pub mod read_cell;
mod snapshots;

/// Most bytes of rows in one page.
pub const PAGE_BYTES_MAX: u32 = 1 << 20;
