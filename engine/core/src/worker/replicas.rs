//! The services that a core provides to its replicas, which do no I/O themselves.
//!
//! | module | responsibility |
//! |---|---|
//! | `sink` | passes their records to the WAL, and their messages to the outbox |
//! | `snapshots` | saves and reads their snapshots, and runs their background jobs |
//! | `promise` | persists the longest lease promise that they may make |
//! | `transactions` | holds views for snapshots across shards, and ends lock waits |
//! | `checks`, `repairs` | takes part in finding corrupt replicas, and in repairing them |

pub(super) mod checks;
pub(super) mod events;
pub(super) mod promise;
pub(super) mod repairs;
pub(super) mod sink;
pub mod snapshots;
pub(super) mod transactions;
