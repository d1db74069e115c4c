//! Puts load on a cluster in this process, and verifies every value.
//!
//! A benchmark opens a [`testbed`]: the nodes ([`members`]) and the values that each key may hold ([`workload`]). It
//! runs one [`phase`] after another there. [`shift`] is one thread's part of a phase. The thread's [`executor`] drives
//! many closed-loop callers ([`caller`]) or one open loop ([`flood`]), and its [`tally`] counts the outcomes. The
//! callers of [`ycsb`] share their keys, so a [`ledger`] checks what they read.

pub mod caller;
pub mod executor;
pub mod flood;
pub mod ledger;
pub mod members;
pub mod phase;
pub mod shift;
pub mod tally;
pub mod testbed;
pub mod workload;
pub mod ycsb;
