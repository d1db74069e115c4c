//! Puts load on a cluster, and verifies every value.
//!
//! A benchmark opens a [`testbed`]: the nodes ([`members`] in this process, or a [`visit`] to running ones) and the
//! values that each key may hold ([`workload`]). It runs one [`phase`] after another there. [`shift`] is one thread's
//! part of a phase. The thread's [`executor`] drives many closed-loop callers ([`caller`]) or one open loop
//! ([`flood`]), and its [`tally`] counts the outcomes. The callers of [`ycsb`] share their keys, so a [`ledger`] checks
//! what they read.

pub mod caller;
pub mod executor;
pub mod flood;
pub mod ledger;
pub mod members;
pub mod nodes;
pub mod phase;
pub mod prefix;
pub mod shift;
pub mod tally;
pub mod testbed;
pub mod visit;
pub mod workload;
pub mod ycsb;
