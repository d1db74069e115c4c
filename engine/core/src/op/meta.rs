//! What comes of a request to the placement driver. The archived layout is part of protocol 6.

use super::{NODE_STOPPED, Reply};
use crate::placement::MetaReply;
use floe_shard::{NodeId, Refusal, ShardId};
use rkyv::{Archive, Deserialize, Serialize};

/// Why a control request, or a meta request, has no reply.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ControlError {
    /// Surely not done, for this reason.
    Refused(String),
    /// Surely not done: the client's certificate lacks what the text names.
    Denied(String),
    /// Surely not done: the node that should reply runs a release that doesn't know the request.
    Unsupported,
    /// Surely not done: the node has no replica of the meta shard. To a client: the cluster has no meta shard.
    NoMetaShard,
    /// The node doesn't lead the meta shard; the node that does, if it is known. Another node may reply.
    NotLeader(Option<u64>),
    /// The node can't serve, for this reason. Another node may.
    Unavailable(String),
    /// The placement driver hasn't replied, for this reason. A change may have been made.
    Unanswered(String),
}

/// What comes of a meta request.
pub type MetaResult = Result<MetaReply, ControlError>;

impl ControlError {
    /// What a caller hears if no leader of the meta shard was found in time.
    pub const NO_LEADER: &str = "the meta shard has no leader in reach; it needs a majority of its nodes";
}

impl Reply {
    /// What the reply means to the sender of an [`Op::Meta`](super::Op::Meta).
    pub fn into_meta(self) -> MetaResult {
        Err(match self {
            Self::Meta(result) => return *result,
            Self::Refused(Refusal::NoSuchShard { .. }) => ControlError::NoMetaShard,
            Self::Refused(Refusal::NotLeader { leader }) => {
                ControlError::NotLeader(leader.map(|node| node.0))
            }
            Self::Refused(Refusal::Unavailable { reason }) => ControlError::Unavailable(reason),
            Self::Refused(Refusal::Stopped) => ControlError::Unavailable(NODE_STOPPED.into()),
            Self::Refused(Refusal::Disabled { reason }) => ControlError::Refused(reason),
            Self::Refused(Refusal::Denied { reason }) => ControlError::Denied(reason),
            Self::Refused(Refusal::Busy(reason)) => ControlError::Unanswered(reason.to_string()),
            _ => ControlError::Unanswered(ControlError::NO_LEADER.into()),
        })
    }
}

/// An error becomes a refusal if another node may reply.
impl From<MetaResult> for Reply {
    fn from(result: MetaResult) -> Self {
        Self::Refused(match result {
            Err(ControlError::NoMetaShard) => Refusal::NoSuchShard { shard: ShardId::META },
            Err(ControlError::NotLeader(leader)) => Refusal::NotLeader { leader: leader.map(NodeId) },
            Err(ControlError::Unavailable(reason)) => Refusal::Unavailable { reason },
            result => return Self::Meta(Box::new(result)),
        })
    }
}
