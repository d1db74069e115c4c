//! What a run records about itself.
//!
//! | module | purpose |
//! |---|---|
//! | `trace`, `hash` | the trace hash, which shows whether two runs were identical |
//! | `coverage`, `found` | count the faults that struck and the rare paths that were taken |

pub mod coverage;
pub mod found;
pub(crate) mod hash;
pub mod trace;
