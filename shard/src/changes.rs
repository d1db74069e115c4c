//! A shard's part in watches and in expiry. Both rest on one fact: once a serving shard is at some version, every later
//! write to any of its keys gets a higher one, also after splits, merges and recoveries. So a span and a version mark a
//! point in history, without a shard's id or a clock.
//!
//! | state | where | module |
//! |---|---|---|
//! | whether the shard records | replicated, and saved with the rows | `replica` |
//! | what it has written lately | each replica's memory | `buffer`, `records`, `net_effect` |
//! | polls that wait for a write | the leader's memory | `parked` |
//! | the memory and the timers of all these | the core | `recorders` |
//!
//! Invariant: a buffer has all changes above its floor. Nothing waits for a consumer.

mod buffer;
mod net_effect;
mod parked;
mod recorders;
mod records;
mod replica;
mod request;
#[cfg(test)]
mod tests;

pub(crate) use buffer::Buffer;
pub use parked::PARKED_NS_MAX;
pub(crate) use parked::ParkedPolls;
pub(crate) use recorders::Recorders;
pub use recorders::WatchLimits;
pub use records::{Record, Records, Written};
pub(crate) use replica::note_write;
pub use request::{ChangesReply, ChangesRequest, Found, PIECES_MAX, Patience, Piece, SHORT_REPLY_BYTES};
