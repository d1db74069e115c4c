//! Adapters between the crate's internal types and its released API.
//!
//! The released enums and structs cannot get new variants or fields, because applications built against earlier
//! releases use them, and so does the codec of the released protocol. The replicas therefore work with internal
//! types that may grow, and these modules convert them.

mod collect;
pub(crate) mod job;
mod offsets;
mod refusals;
mod request;
pub(crate) mod results;

pub use refusals::NODE_STOPPED;
pub use request::Request;
