//! Builds refusals from a replica's descriptor, so that the caller learns where to try next.

use super::{BusyReason, Refusal};
use crate::message::descriptor::Descriptor;
use floe_raft::{ChangeError, Refused, ReplicaId};

impl Descriptor {
    pub(crate) fn wrong_epoch(&self) -> Refusal {
        Refusal::WrongEpoch { descriptor: Box::new(self.clone()) }
    }

    pub(crate) fn out_of_range(&self) -> Refusal {
        Refusal::OutOfRange { descriptor: Box::new(self.clone()) }
    }

    /// A `NotLeader` refusal with the leader's node as a hint.
    pub(crate) fn not_leader(&self, leader: Option<ReplicaId>) -> Refusal {
        Refusal::NotLeader { leader: leader.and_then(|id| self.node_of(id)) }
    }

    /// Translates an error of the Raft group into the refusal that the caller sees.
    pub(crate) fn refusal(&self, why: Refused) -> Refusal {
        match why {
            Refused::NotLeader { leader } => self.not_leader(leader),
            Refused::TransferInProgress { .. } => Refusal::Busy(BusyReason::Transfer),
            Refused::TooManyUncommittedBytes => Refusal::Busy(BusyReason::UncommittedBytes),
            Refused::TooManyReads => Refusal::Busy(BusyReason::Requests),
            Refused::ChangePending { .. } | Refused::NothingCommittedYet | Refused::VotersUnheard => {
                Refusal::Busy(BusyReason::MemberChange)
            }
            Refused::Change(ChangeError::AlreadyJoint { .. })
            | Refused::LosesQuorum
            | Refused::PromotesTooEarly => Refusal::BadChange { reason: why.to_string() },
            Refused::Change(_) => Refusal::BadCommand { reason: why.to_string() },
            why => Refusal::Unavailable { reason: why.to_string() },
        }
    }
}
