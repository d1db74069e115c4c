//! Puts load on a cluster in this process, and verifies every value.
//!
//! A benchmark opens a [`testbed`]: the nodes ([`members`]) and a book of what each key may hold ([`workload`]). It
//! runs one [`phase`] after another on it. In a phase, each thread works a [`shift`]: its [`executor`] drives many a
//! [`caller`], or one [`flood`], and its [`tally`] counts the outcomes. The callers of [`ycsb`] share their keys,
//! so a [`ledger`] judges what they read.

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
