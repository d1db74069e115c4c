//! States of shards that threads read without asking a core.
//!
//! A core publishes each shard's newest state in a [`read_cell`]. Scans and snapshots read [`held_views`], backups read
//! [`checkpoints`], and [`checks`] sum the rows of a replica.

pub mod checkpoints;
pub mod checks;
pub mod held_views;
pub mod page_size;
pub mod read_cell;
