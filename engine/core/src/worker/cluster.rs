//! A core's part in cluster management. The decisions are made in `crate::placement`, and carried out here.
//!
//! | module | runs on | responsibility |
//! |---|---|---|
//! | `agent` | every core | reports to the placement driver, and executes its orders |
//! | `splits` | every core | passes on the children of splits, and keeps the routing table up to date |
//! | `ownership` | every core | follows merges and recoveries |
//! | `driver_host` | the meta shard's leader | runs the placement driver, and proposes its changes |
//! | `expiry` | the meta shard's leader | runs the expiry of rows |

pub(super) mod agent;
pub(super) mod driver_host;
mod expiry;
pub(super) mod ownership;
pub(super) mod splits;
