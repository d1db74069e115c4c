//! The checkers, which state the properties that every run must have.
//!
//! They live outside the production code, and rely on what Floe promises rather than on how it works. Some inspect
//! the replicas after every step (see `step_checks.rs`), some check each response, and some check the whole history at
//! the end. Linearizability is checked by the separate crate `floe-checker`.

pub mod ages;
pub mod durability;
pub mod gaps;
pub mod intent;
pub mod mirrors;
pub mod moves;
pub(crate) mod protocol;
pub mod raft_safety;
pub mod ranges;
pub mod recovery;
pub mod snapshots;
pub mod totals;
pub mod transactions;
pub mod votes;

use std::fmt;

/// A violation of one of Floe's promises.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// A short name for the property, which is the same however it was violated.
    pub property: &'static str,
    /// A description of what was observed.
    pub detail: String,
}

impl Violation {
    /// A violation of `property`.
    pub fn new(property: &'static str, detail: impl Into<String>) -> Self {
        Self { property, detail: detail.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.detail)
    }
}
