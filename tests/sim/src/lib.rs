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
//! Start reading at `run::run`, which drives one run. `Cluster` owns the parts of a run and dispatches events to them.
//! One part is the `World`, with the nodes, disks, network and clock. The others are workloads, faults and checkers,
//! which own their state and borrow the world. A function's signature names every part that it reads or changes. Only
//! code that runs the event loop, starts a node, dispatches a fault or drives a transaction takes the whole `Cluster`.
//!
//! | module | purpose | state |
//! |---|---|---|
//! | `plan` | derives the cluster, the workload and the fault mix from a seed | `RunPlan` |
//! | `run` | the phases of a run: load with faults, healing, final checks | |
//! | `cluster` | the event loop, which steps cores and executes their effects | `Cluster` |
//! | `world` | nodes, disks, the network and the clock | `World` |
//! | `record` | the trace, and counts of faults and rare events | in `World` |
//! | `workload` | plain clients, transactions, watches and expiry | `Workload`, `Transactions` |
//! | `fault` | fault injection and healing | `FaultInjector`, `Wipes` |
//! | `operator` | moves, splits, merges, upgrades and recoveries | `Elastic`, `Splits`, `Merges`, `Upgrade`, `Disaster` |
//! | `checker` | the properties that every run must have | |
//! | `inspection` | inspects the running cluster, and feeds the checkers | `ReplicaCheckers` |
//! | `explorer` | a second harness: the protocols of transactions in small scenarios, without a cluster | |
//!
//! # Terms
//!
//! - A *node* is usually identified by a `usize`, its index in `World::nodes`. That is its `NodeId` minus one.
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
