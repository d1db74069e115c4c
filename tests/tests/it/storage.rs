//! Tests a node's files: corruption, disk space and maintenance.

mod checks;
pub mod damage;
mod damaged_notes;
mod data_directory;
pub mod disk_space;
mod forgotten_files;
pub mod full_disk;
mod full_leader;
mod log_space;
mod lost_wal;
mod other_store;
mod salvage;
mod stalled_journal;
mod upkeep;
