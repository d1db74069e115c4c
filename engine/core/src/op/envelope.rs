//! An op or a response on its way between two processes.

use super::{Op, OpClass, Response};
use floe_raft::Nanos;

/// A request or a response, with the id that the requester has given to both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Envelope {
    /// The op shares its keys, commands and batches, so the sender can cheaply keep a copy for a retry.
    Request { id: u64, remaining_ns: Nanos, op: Op },
    /// `class` is that of the request.
    Response { id: u64, class: OpClass, response: Response },
}

impl Envelope {
    pub fn class(&self) -> OpClass {
        match self {
            Self::Request { op, .. } => op.class(),
            Self::Response { class, .. } => *class,
        }
    }
}
