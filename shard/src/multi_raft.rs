//! The top layer: the per-core components, and `MultiRaft` (`facade`), which passes each input to those that it
//! concerns.
//!
//! | component | module | its state |
//! |---|---|---|
//! | `Leadership` | `leadership` | heartbeats between cores, elections, and leadership transfers |
//! | `Snapshots` | `snapshot` | snapshots being saved, sent and received; the `LogBudget` for Raft logs in memory |
//! | `Repairs` | `repair` | corrupt replicas, until snapshots have replaced them |
//! | `Splits` | `split` | unfinished splits, and the `SplitKeyFinder` of split keys |
//! | `Placement` | `placement` | tombstones, membership changes and moves |
//! | `Sessions` | `session` | memory accounting and expiry of the session tables for exactly-once writes |
//! | `LockMonitor` | `transaction` | memory accounting of locks, and the age of prepared parts and commit records |
//! | `Recorders` | `watch` | the budget for the change buffers that watches read, and the timers of their polls |
//!
//! Each borrows the `ReplicaTable` and the `TurnOutbox` for the duration of a call, and holds no reference to another
//! component.

pub(crate) mod facade;
pub(crate) mod leadership;
pub(crate) mod placement;
pub(crate) mod repair;
pub(crate) mod session;
pub(crate) mod snapshot;
pub(crate) mod split;
pub(crate) mod transaction;
pub(crate) mod watch;
