//! Translates newer refusals into ones that released applications and peers understand.

use crate::request::{Answer, BusyReason, Refusal};

/// The `Unavailable` reason that stands for [`Refusal::Stopped`].
pub const NODE_STOPPED: &str =
    "the node has shut down, or its core has failed: open it again, and use a new client";

impl Refusal {
    /// Replaces an internal refusal with the one that released versions return in the same situation.
    #[doc(hidden)]
    pub fn make_released(&mut self) {
        *self = match *self {
            Self::AskAnother { shard } => Self::NoSuchShard { shard },
            Self::Merging => Self::Busy(BusyReason::MemberChange),
            Self::Stopped => Self::Unavailable { reason: NODE_STOPPED.into() },
            _ => return,
        };
    }
}

impl Answer {
    pub(super) fn make_released(&mut self) {
        if let Self::Refused(refusal) = self {
            refusal.make_released();
        }
    }
}
