//! What released programs and peers are told in place of the refusals that they don't know.

use crate::request::{Answer, BusyReason, Refusal};

/// The text that stands for [`Refusal::Stopped`].
pub const NODE_STOPPED: &str =
    "the node has shut down, or its core has failed: open it again, and use a new client";

impl Refusal {
    /// Replaces a refusal that no release has by the one that the releases give in its case.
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
