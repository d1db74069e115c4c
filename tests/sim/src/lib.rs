//! The simulator: whole clusters in one thread, on a simulated disk, network and clock.
//!
//! ```text
//! plan       what a seed means: cluster, load, mix of faults
//! theme      what it is about
//! run        load and faults, healing, demands, judgement
//! cluster    the queue of events, cores' steps, what they want done
//! node       a disk that stays, processes that come and go
//! lifecycle  how processes start, end, and fail where that is explained
//! disk       live and durable bytes apart       content    bytes by sectors
//! damage     what becomes of stored bytes       network    connections, blocks, cuts
//! clock      virtual time, drifting clocks      client     operations and their history
//! fault      what goes wrong                    coverage   what it met
//! members    who is asked to be a member        watch      what is checked after each step
//! machine    state machines, and their files    load       what clients ask for
//! trace      the hash that makes runs comparable
//! hellos     what nodes note of each other      wipe       directories that are lost
//! older_copy directories that are put back      leaks      files that nothing names
//! addresses  who answers where, and nodes of another cluster
//! elastic    nodes that join and leave, and replicas that move
//! splits     shards that split
//! routed_requests  calls that follow splits, and exactly-once writes
//! transactions  coordinators, and clients that work across shards
//! counter    a state machine of a user's own    tuning     settings that change while nodes run
//! support    what must hold of leases           trial      one more fault, in an idle cluster
//! ```
//!
//! Everything is a function of the seed: one generator per part, ordered maps only, and no clock but
//! the queue's. The workers, replicas, codec, log and recovery are the production code.

mod addresses;
mod calls;
pub mod checker;
pub mod client;
pub mod clock;
pub mod cluster;
mod content;
mod counter;
pub mod coverage;
pub mod damage;
mod disaster;
pub mod disk;
mod elastic;
mod event;
pub mod fault;
mod found;
mod hash;
mod hellos;
mod idle;
mod leaks;
mod lifecycle;
pub mod load;
pub mod machine;
mod members;
mod merges;
pub mod network;
pub mod node;
mod older_copy;
pub mod plan;
mod routed_requests;
pub mod run;
mod splits;
pub mod support;
#[cfg(test)]
mod tests;
mod theme;
pub mod trace;
mod transactions;
pub mod trial;
mod tuning;
mod upgrade;
mod watch;
pub mod wipe;

/// The released way to plant a bug. The program that pins the API is built without the feature.
#[cfg(feature = "planted")]
const _: fn(Option<floe_raft::Planted>) = floe_raft::plant;
