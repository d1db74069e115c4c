//! The simulated administrator, who changes the cluster while faults strike.
//!
//! | module | purpose |
//! |---|---|
//! | `members`, `tuning` | membership changes; live changes of settings |
//! | `elastic`, `splits`, `merges` | nodes that join and leave; shards that move, split and merge |
//! | `disaster`, `upgrade` | the loss of a majority and its recovery; a rolling upgrade |

pub(crate) mod disaster;
pub(crate) mod elastic;
pub(crate) mod members;
pub(crate) mod merges;
pub(crate) mod splits;
pub(crate) mod tuning;
pub(crate) mod upgrade;
