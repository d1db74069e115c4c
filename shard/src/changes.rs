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
//! | whether the shard is recording | replicated, and saved with the rows | `replica` |
//! | its recent writes | each replica's memory | `buffer`, `records`, `net_effect` |
//! | long polls that wait for a write | the leader's memory | `parked` |
//! | the memory budget and the timers | the core | `recorders` |
//!
//! Invariants:
//!
//! - A buffer contains all changes above its *floor*. A consumer below the floor is told that it has a gap.
//! - Writes never wait for a consumer.

mod buffer;
mod net_effect;
mod parked;
mod recorders;
mod records;
mod replica;
mod request;
#[cfg(test)]
mod tests;

pub(crate) use buffer::ChangeBuffer;
pub(crate) use net_effect::separate_range_deletes;
pub use parked::PARKED_NS_MAX;
pub(crate) use parked::ParkedPolls;
pub(crate) use recorders::Recorders;
pub use recorders::WatchLimits;
pub use records::{ChangeRecord, ChangeRecords, RecordedChange};
pub(crate) use replica::record_write;
pub use request::{
    ChangesFound, ChangesReply, ChangesRequest, PIECES_MAX, PollPiece, SHORT_REPLY_BYTES, WaitPolicy,
};
