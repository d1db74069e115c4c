//! The shard's side of watches (change feeds) and of TTL expiry.
//!
//! Both rely on one property: once a serving shard has reached some version, every later write to any of its keys
//! gets a higher one, even after splits, merges and recoveries. A span and a version therefore identify a point in
//! history, without a shard id or a clock.
//!
//! The first watch request to a shard turns on *recording* with a log entry. From then on every replica copies its
//! writes into a bounded buffer, and consumers poll the leader for the changes above the version that they have.
//!
//! | state | location | module |
//! |---|---|---|
//! | whether the shard is recording | replicated, and saved with the rows | `replica/changes.rs` |
//! | its recent writes | each replica's memory | `buffer` |
//! | long polls that wait for a write | the leader's memory | `../parked_polls.rs` |
//! | the memory budget and the timers | the core | `multi_raft/watch.rs` |
//!
//! `message/command/changes.rs` encodes the changes, and `message/leader_request/changes.rs` defines the requests. This
//! module re-exports their types for the engine.
//!
//! Invariants:
//!
//! - A buffer contains all changes above its *floor*. A consumer below the floor is told that it has a gap.
//! - Writes never wait for a consumer.

mod buffer;
#[cfg(test)]
mod tests;

pub use crate::message::command::changes::{ChangeRecord, ChangeRecords, RecordedChange};
pub use crate::message::leader_request::{
    ChangesFound, ChangesRequest, ChangesResponse, PIECES_MAX, PollPiece, SHORT_RESPONSE_BYTES, WaitPolicy,
};
pub use buffer::WatchLimits;
pub(crate) use buffer::{CHUNK_BYTES, ChangeBuffer};
