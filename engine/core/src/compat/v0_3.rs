//! The form that the ops of transactions and snapshots have in release 0.3.

use crate::op::{HolderRequest, Op};
use floe_shard::LeaderRequest;

impl Op {
    /// Converts the op to its equivalent in release 0.3, or returns `None` if there is none. That release has no
    /// tickets, and only the first of several reads is sent to it.
    pub fn for_0_3(&self) -> Option<Self> {
        Some(match self {
            Self::Leader(route, request) if let LeaderRequest::ReadMany(reads) = &**request => {
                let reader = reads.reader.unwrap_or(0);
                let span = reads.spans.first()?.0.clone();
                let read = LeaderRequest::Read {
                    reader,
                    lock: None,
                    span,
                    limit: reads.limit,
                    reverse: reads.reverse,
                };
                Self::Leader(*route, read.into())
            }
            Self::Leader(_, request) if request.is_of_0_4() => return None,
            Self::Holder(_, HolderRequest::Renew(_) | HolderRequest::Share(..)) => return None,
            Self::Transact(transact, _) if transact.batch.is_of_0_4() => return None,
            Self::Transact(transact, _) => Self::Transact(transact.clone(), None),
            other => other.clone(),
        })
    }
}
