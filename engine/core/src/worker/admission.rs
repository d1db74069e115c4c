//! Decides when a write may enter a core, and how fast.
//!
//! A write passes these checks in order. Each guards a different resource:
//!
//! | check | guards | what happens to the write |
//! |---|---|---|
//! | `request_limits` | the table of requests, their memory, and the WAL's queue | rejected as `Busy` on arrival |
//! | `backpressure` | disk space, memtables and the WAL's size | rejected as `Busy` by its replica |
//! | `write_throttle` | flushes, compactions and WAL truncation that fall behind | applied, but its response is delayed |
//!
//! The first three are hard limits, and a write that they reject has had no effect. The throttle is the soft limit. It
//! slows writers down early, so that `backpressure` rarely has to reject anything. `node_budgets` rejects nothing
//! itself, but computes this core's share of the node's limits, including the WAL size that `backpressure` enforces.
//! `replay_budget` has shards saved so that a restart's replay fits into memory.
//!
//! Writes from this node's callers have already passed `mailbox/admission.rs`, which is in the crate `floe` because it
//! involves threads. It rejects writes under sustained overload, briefly leaves them in the mailbox so that they form
//! larger batches, and passes a burst to the core a few thousand writes at a time.

pub(super) mod backpressure;
pub mod node_budgets;
pub(super) mod replay_budget;
pub(super) mod request_limits;
pub(super) mod write_throttle;
