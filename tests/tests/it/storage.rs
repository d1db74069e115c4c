//! Tests a node's files: corruption, disk space and maintenance.

mod checks;
mod corrupt_metadata;
pub mod corruption;
mod data_directory;
pub mod disk_space;
pub mod full_disk;
mod full_leader;
mod log_space;
mod lost_wal;
mod maintenance;
mod many_shards;
mod other_store;
mod salvage;
mod stalled_journal;
mod with_files_mismatch;
