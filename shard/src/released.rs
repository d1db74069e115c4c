//! The released forms of what the replicas do in other types. Programs of earlier releases use them, and so does the
//! codec of the released protocol.

mod offsets;
mod request;

pub use request::Request;
