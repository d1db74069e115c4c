//! The clients of a run.
//!
//! | module | purpose |
//! |---|---|
//! | `client`, `calls` | plain operations, their history, and how they reach a node |
//! | `routed_requests` | routing across splits, and exactly-once writes |
//! | `transactions` | transactions, cross-shard snapshots, watches and expiry |

pub(crate) mod calls;
pub mod client;
pub(crate) mod routed_requests;
pub(crate) mod transactions;
