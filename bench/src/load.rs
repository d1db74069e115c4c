//! The load generator, which also verifies every value that it reads.
//!
//! A benchmark opens a [`testbed`], which combines the nodes with a record of the values that each key may hold
//! ([`workload`]). The nodes either run in this process ([`local_cluster`]) or belong to an existing cluster
//! ([`external`]). The benchmark then runs one [`phase`] after another on the testbed.
//!
//! A phase runs on several threads, each of which is a [`worker`]. The thread's [`executor`] drives
//! either many callers that each wait for their response ([`caller`]), or one open loop that doesn't wait
//! ([`flood`]). Callers run puts and gets, or [`transactions`]. A [`tally`] counts the outcomes and the [`stalls`].
//!
//! Normally each key belongs to one caller, which makes reads easy to verify. The callers of [`ycsb`] share their
//! keys, so a [`ledger`] verifies their reads instead.

pub mod additions;
pub mod caller;
pub mod executor;
pub mod external;
pub mod flood;
pub mod ledger;
pub mod local_cluster;
pub mod nodes;
pub mod phase;
pub mod prefix;
pub mod stalls;
pub mod tally;
pub mod testbed;
pub mod transactions;
pub mod worker;
pub mod workload;
pub mod ycsb;
