//! The results of requests to the placement driver, and their conversion to and from `Response`. The archived layout
//! is on the wire.

use super::Response;
use crate::placement::MetaResponse;
use floe_shard::{NodeId, Rejection, ShardId};
use rkyv::{Archive, Deserialize, Serialize};

/// Why a control request or a meta request failed.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ControlError {
    /// Rejected for this reason, without any effect.
    Refused(String),
    /// Rejected without any effect, because the client's certificate lacks the permission that the text names.
    Denied(String),
    /// Rejected without any effect, because the responding node runs a release that does not know the request.
    Unsupported,
    /// Rejected without any effect, because the node has no replica of the meta shard. When a client gets this
    /// error, it means that the cluster has no meta shard.
    NoMetaShard,
    /// The node does not lead the meta shard. The value is the leader, if it is known. Another node may be able to
    /// respond.
    NotLeader(Option<u64>),
    /// The node cannot serve the request, for this reason. Another node may be able to.
    Unavailable(String),
    /// The placement driver did not respond, for this reason. A requested change may have been made.
    Unanswered(String),
}

/// The result of a meta request.
pub type MetaResult = Result<MetaResponse, ControlError>;

impl ControlError {
    /// The error text for a request that found no leader of the meta shard before its deadline.
    pub const NO_LEADER: &str = "the meta shard has no reachable leader; it needs a majority of its nodes";

    /// Converts a typed error into the rejection that is sent to the caller.
    pub fn refused(error: impl std::error::Error) -> Self {
        Self::Refused(error.to_string())
    }
}

impl Response {
    /// Interprets this as the response to an [`Op::Meta`](super::Op::Meta).
    pub fn into_meta(self) -> MetaResult {
        Err(match self {
            Self::Meta(result) => return *result,
            Self::Rejected(Rejection::NoSuchShard { .. } | Rejection::AskAnother { .. }) => {
                ControlError::NoMetaShard
            }
            Self::Rejected(Rejection::NotLeader { leader }) => {
                ControlError::NotLeader(leader.map(|node| node.0))
            }
            Self::Rejected(Rejection::Unavailable { reason }) => ControlError::Unavailable(reason),
            Self::Rejected(Rejection::Stopped) => ControlError::Unavailable("the node has shut down".into()),
            Self::Rejected(Rejection::Denied { reason }) => ControlError::Denied(reason),
            Self::Rejected(Rejection::Busy(reason)) => ControlError::Unanswered(reason.to_string()),
            _ => ControlError::Unanswered(ControlError::NO_LEADER.into()),
        })
    }
}

/// An error that another node might not return becomes a rejection, so that routing can try elsewhere.
impl From<MetaResult> for Response {
    fn from(result: MetaResult) -> Self {
        Self::Rejected(match result {
            Err(ControlError::NoMetaShard) => Rejection::NoSuchShard { shard: ShardId::META },
            Err(ControlError::NotLeader(leader)) => Rejection::NotLeader { leader: leader.map(NodeId) },
            Err(ControlError::Unavailable(reason)) => Rejection::Unavailable { reason },
            result => return Self::Meta(Box::new(result)),
        })
    }
}
