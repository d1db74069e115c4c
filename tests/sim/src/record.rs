//! What a run records about itself.
//!
//! | module | purpose |
//! |---|---|
//! | `trace`, `hash` | the trace hash, which shows whether two runs were identical |
//! | `coverage`, `rare_events` | count the faults that struck and the rare paths that were taken |

pub mod coverage;
pub(crate) mod hash;
pub mod rare_events;
pub mod trace;
