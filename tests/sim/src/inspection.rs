//! The code that inspects a running cluster, and feeds the checkers in `checker`.
//!
//! | module | purpose |
//! |---|---|
//! | `step_checks` | feeds the checkers after each step of a core |
//! | `support`, `idle` | leases, and the behavior of idle Raft groups |
//! | `leaks` | no orphaned file is left at the end |
//! | `offline` | the offline checks of the WAL and the SSTables raise no false alarm |

pub(crate) mod idle;
pub(crate) mod leaks;
pub(crate) mod offline;
pub mod step_checks;
pub(crate) mod support;
