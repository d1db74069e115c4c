//! The clusters and child processes that several benchmarks run on.
//!
//! [`processes`] runs nodes as child processes, so that they can be killed, and [`traffic`] puts a steady load on them.
//! [`kills`] provides the cluster for the transaction benchmarks, and [`records`] maps relational tables onto it.
//! [`program`] runs third-party programs, such as etcd.

pub mod kills;
pub mod processes;
pub mod program;
pub mod records;
pub mod traffic;
