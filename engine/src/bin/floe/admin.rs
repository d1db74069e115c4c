//! The commands that monitor and maintain a running cluster, and control its shards and their placement.

pub mod check;
pub mod compact;
pub mod may_stop;
pub mod pin;
pub mod placement;
pub mod ranges;
pub mod status;
pub mod tune;
pub mod upgrade;
