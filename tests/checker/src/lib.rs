//! A linearizability checker for histories of reads, writes and conditional writes.
//!
//! A history is linearizable if every operation appears to take effect at a single instant between its call and its
//! response. Floe's simulator checks its histories with [`linearizability`]. The crate does not depend on Floe, so
//! it can also check histories that were recorded from another store, for example by Jepsen ([`history`]).
//!
//! In this example, a write of 7 completes before a read begins. The read must therefore return 7:
//!
//! ```
//! use floe_checker::linearizability::{Action, BUDGET, Operation, Verdict, check};
//!
//! let write = Operation { client: 1, called: 0, answered: Some(10), action: Action::Write(Some(7)) };
//! let read = |value| Operation { client: 2, called: 20, answered: Some(30), action: Action::Read(value) };
//! assert_eq!(check(&[write, read(Some(7))], BUDGET), Verdict::Linearizable);
//! assert!(matches!(check(&[write, read(None)], BUDGET), Verdict::NotLinearizable { .. }));
//! ```
//!
//! The modules are:
//!
//! ```text
//! linearizability   the entry points, and the types for operations and verdicts
//! model             the sequential specification of one key
//! search            the depth-first search for a valid order of the operations
//! reductions        the pruning rules that keep the search tractable
//! zones             narrows the operations' time intervals before the search
//! history           checks recorded histories, and finds the shortest prefix that fails
//! edn               a parser for EDN and JSON
//! random_history    generates valid and invalid histories to test the checker
//! random            a seeded random number generator
//! ```
//!
//! The checker does not support transactions over several keys. Its only models are a register and a map of
//! strings.

pub mod edn;
pub mod history;
pub mod linearizability;
pub mod model;
pub mod random;
pub mod random_history;
mod reductions;
mod search;
mod zones;
