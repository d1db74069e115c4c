//! Builds rejections from a replica's descriptor, so that the caller learns where to try next.

use super::{BusyReason, Rejection};
use crate::message::descriptor::Descriptor;
use floe_raft::{ChangeError, Rejected, ReplicaId};

impl Descriptor {
    pub(crate) fn wrong_epoch(&self) -> Rejection {
        Rejection::WrongEpoch { descriptor: Box::new(self.clone()) }
    }

    pub(crate) fn out_of_range(&self) -> Rejection {
        Rejection::OutOfRange { descriptor: Box::new(self.clone()) }
    }

    /// A `NotLeader` rejection with the leader's node as a hint.
    pub(crate) fn not_leader(&self, leader: Option<ReplicaId>) -> Rejection {
        Rejection::NotLeader { leader: leader.and_then(|id| self.node_of(id)) }
    }

    /// Translates an error of the Raft group into the rejection that the caller sees.
    pub(crate) fn rejection(&self, why: Rejected) -> Rejection {
        match why {
            Rejected::NotLeader { leader } => self.not_leader(leader),
            Rejected::TransferInProgress { .. } => Rejection::Busy(BusyReason::Transfer),
            Rejected::TooManyUncommittedBytes => Rejection::Busy(BusyReason::UncommittedBytes),
            Rejected::TooManyReads => Rejection::Busy(BusyReason::Requests),
            Rejected::ChangePending { .. } | Rejected::NothingCommittedYet | Rejected::VotersUnheard => {
                Rejection::Busy(BusyReason::MemberChange)
            }
            Rejected::Change(ChangeError::AlreadyJoint { .. })
            | Rejected::LosesQuorum
            | Rejected::PromotesTooEarly => Rejection::BadChange { reason: why.to_string() },
            Rejected::Change(_) => Rejection::BadCommand { reason: why.to_string() },
            why => Rejection::Unavailable { reason: why.to_string() },
        }
    }
}
