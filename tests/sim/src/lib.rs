//! Deterministic simulation testing: whole Floe clusters run in one thread, on a simulated disk, network and clock.
//!
//! The workers, replicas, codec, WAL, crash recovery and store are the production code. The simulator takes the place
//! of the I/O driver, injects faults, and checks invariants after every step of a core. `tests/sim/README.md` lists
//! the faults, the modes and the checks.
//!
//! A run is a pure function of its seed, so a failure can be replayed exactly at the same commit. To keep it that
//! way, each component has its own random generator, all maps are ordered, and the only source of time is the event
//! queue.
//!
//! Start reading at `run::run`, which drives one run, and at `Cluster`, which owns all of its state. Most other
//! modules add methods to `Cluster`.
//!
//! | area | module | purpose |
//! |---|---|---|
//! | setup | `plan`, `theme`, `load` | derive the cluster, the workload and the fault mix from a seed |
//! | main loop | `run` | the phases of a run: load with faults, healing, final checks |
//! | | `cluster`, `event` | the event loop, which steps cores and executes their effects |
//! | | `trace`, `hash` | the trace hash, which shows whether two runs were identical |
//! | | `coverage`, `found` | count the faults that struck and the rare paths that were taken |
//! | environment | `clock`, `network` | virtual time and drifting clocks; connections and partitions |
//! | | `disk`, `content`, `damage` | files with separate live and durable contents; corruption |
//! | | `node`, `lifecycle` | nodes, and how their processes start, stop and fail |
//! | | `addresses`, `hellos` | peer discovery and the connection handshake |
//! | | `store`, `directory`, `environment` | the real store and start, on a simulated file system |
//! | | `machine`, `counter` | a model of the durable store; a custom state machine |
//! | clients | `client`, `calls` | plain operations, their history, and how they reach a node |
//! | | `routed_requests` | routing across splits, and exactly-once writes |
//! | | `transactions` | transactions, cross-shard snapshots, watches and expiry |
//! | faults | `fault`, `members`, `tuning` | fault injection, membership changes, live changes of settings |
//! | | `wipe`, `older_copy` | data directories that are lost, or replaced by an older copy |
//! | | `elastic`, `splits`, `merges` | nodes that join and leave; shards that move, split and merge |
//! | | `disaster`, `upgrade` | the loss of a majority and its recovery; a rolling upgrade |
//! | checks | `checker`, `step_checks` | the checkers, and the code that feeds them after each step |
//! | | `support`, `idle`, `trial` | leases, and the behavior of idle Raft groups |
//! | | `leaks` | no orphaned file is left at the end |
//! | | `offline` | the offline checks of the WAL and the SSTables raise no false alarm |
//! | second harness | `explorer` | the protocols of transactions in small scenarios, without a cluster |
//!
//! # Terms
//!
//! - A *node* is usually identified by a `usize`, its index in `Cluster::nodes`. That is its `NodeId` minus one.
//! - An *incarnation* numbers the processes of one node. Events carry it, so that a restarted process does not
//!   receive events that were meant for its predecessor.
//! - *True time* is the time of the event queue. Nodes see only their own drifting clocks.
//! - To *heal* the cluster is to end all faults.
//! - A `require_*` method runs the cluster until some condition holds, and returns a `Violation` if that takes too
//!   long.
//! - The *operator* is the simulated administrator, who asks for moves, splits, membership changes and recoveries.
//! - A *retired* node is permanently gone, for example because its disk is corrupt or because it was drained.
//! - A *planted* bug is a deliberate one, behind the Cargo feature `planted`, that tests the checkers themselves.

pub mod checker;
pub mod cluster;
pub mod explorer;
pub mod fault;
pub mod inspection;
mod operator;
pub mod plan;
pub mod record;
pub mod run;
#[cfg(test)]
mod tests;
pub mod workload;
pub mod world;

/// Pins the signature of the released function that plants a bug. The program that pins the rest of the API cannot
/// do so, because it is built without this feature.
#[cfg(feature = "planted")]
const _: fn(Option<floe_raft::Planted>) = floe_raft::plant;
