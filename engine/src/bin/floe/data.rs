//! The commands that read and write rows, one at a time or in bulk.

pub mod backup;
pub mod export;
mod formats;
pub mod import;
pub mod rows;
pub mod ttl;
pub mod watch;
