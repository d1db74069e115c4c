//! The commands that diagnose and repair a lost disk, a lost majority or corrupt files.

pub mod members;
pub mod recover;
pub mod salvage;
pub mod wal;
