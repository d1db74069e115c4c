//! Tests reads, writes, watches, expiry and custom state machines.

mod cancelled_calls;
mod cold_reads;
mod conditions;
mod counting;
mod deleted_rows;
mod expiry;
mod machines;
mod scans;
mod sessions;
pub mod watches;
