//! The released forms of what the replicas do in other types. Programs of earlier releases use them, and so does the
//! codec of the released protocol.

mod collect;
pub(crate) mod job;
mod offsets;
mod refusals;
mod request;
pub(crate) mod results;

pub use refusals::NODE_STOPPED;
pub use request::Request;
