//! Sends a client's requests to the leader of the meta shard, which is the placement driver.

use super::{Backend, Call, Client};
use crate::dispatch::change;
use crate::error::ClusterError;
use floe_core::op::Response;
use floe_core::placement::{Change, MetaRequest};
use floe_core::routing::slot::{Slot, Wait};

impl Client {
    pub(super) fn change(&self, change: Change) -> Call<(), ClusterError> {
        self.ask(MetaRequest::ChangeAt(None, change), |response| response.into_admin_result().map(drop))
    }

    /// Records a version floor in the meta shard. This must happen before any range's versions are raised to it.
    pub(crate) fn record_versions(&self, floor: u64) -> Call<(), ClusterError> {
        self.ask(MetaRequest::RecordVersions(floor), |response| response.into_admin_result().map(drop))
    }

    pub(super) fn ask<T>(
        &self,
        request: MetaRequest,
        decide: fn(Response) -> Result<T, ClusterError>,
    ) -> Call<T, ClusterError> {
        let slot = Slot::new();
        let deadline = self.deadline();
        match &self.backend {
            Backend::Node(shared) => change::ask(shared, request, deadline, slot.clone()),
            Backend::Remote(remote) => change::ask(remote, request, deadline, slot.clone()),
        }
        Call::new(Ok(Wait { slot, deadline }), decide)
    }
}

pub(super) fn mismatched_response() -> ClusterError {
    ClusterError::Unanswered("the response does not match the request".into())
}
