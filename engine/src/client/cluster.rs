//! How a client asks the leader of the meta shard.

use super::{Backend, Call, Client};
use crate::access::change;
use crate::access::mailbox::{Slot, Wait};
use crate::control::{ControlError, MetaResult};
use crate::error::ClusterError;
use crate::meta::{Change, MetaRequest};

impl Client {
    pub(super) fn change(&self, change: Change) -> Call<(), ClusterError> {
        self.ask(MetaRequest::ChangeAt(None, change), |reply| Ok(reply.map(drop)?))
    }

    pub(super) fn ask<T>(
        &self,
        request: MetaRequest,
        decide: fn(MetaResult) -> Result<T, ClusterError>,
    ) -> Call<T, ClusterError> {
        let (slot, deadline) = (Slot::new(), self.deadline());
        match &self.backend {
            Backend::Node(shared) => change::ask(shared, request, deadline, slot.clone()),
            Backend::Remote(remote) => change::ask(remote, request, deadline, slot.clone()),
        }
        Call::asking(Wait { slot, deadline }, decide)
    }
}

#[doc(hidden)]
impl From<ControlError> for ClusterError {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::Refused(reason) => Self::Refused(reason),
            ControlError::Denied(reason) => Self::Denied(reason),
            ControlError::Unsupported => {
                Self::Refused("the meta shard's leader doesn't know this question: upgrade its node".into())
            }
            ControlError::NoMetaShard => {
                Self::NoMetaShard("a node runs an older release; upgrade all nodes".into())
            }
            ControlError::NotLeader(_) => Self::Unanswered(ControlError::NO_LEADER.into()),
            ControlError::Unavailable(reason) | ControlError::Unanswered(reason) => Self::Unanswered(reason),
        }
    }
}

pub(super) fn misfit() -> ClusterError {
    ClusterError::Unanswered("the answer doesn't fit the question".into())
}
