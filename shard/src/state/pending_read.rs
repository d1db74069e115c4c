//! [`PendingRead`] is a read that has been accepted but not served. It may wait for a read index, for a lock, or for
//! memory.

use crate::message::leader_request::LeaderRequest;
use crate::message::query::Query;
use crate::message::request::{Consistency, RequestId};
use bytes::Bytes;
use std::sync::Arc;

/// The content of a read.
pub(crate) enum ReadKind {
    Query(Query),
    /// A custom query of the state machine.
    Custom {
        key: Bytes,
        payload: Bytes,
    },
    Leader(Arc<LeaderRequest>),
}

impl ReadKind {
    /// Whether the result may be large, so that the read needs budget.
    pub(crate) fn returns_rows(&self) -> bool {
        match self {
            Self::Query(_) | Self::Custom { .. } => true,
            Self::Leader(request) => {
                matches!(
                    **request,
                    LeaderRequest::Read { .. } | LeaderRequest::ReadMany(_) | LeaderRequest::Changes(_)
                )
            }
        }
    }
}

/// A read that has not been answered yet.
pub(crate) struct PendingRead {
    pub(crate) id: RequestId,
    pub(crate) kind: ReadKind,
    /// The range epoch that the caller used to choose the shard. It is checked again when the read is served.
    pub(crate) range_epoch: u64,
    pub(crate) consistency: Consistency,
}
