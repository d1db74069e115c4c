//! The form that the ops of transactions and snapshots have in release 0.3.

use crate::op::Op;
use crate::placement::ClusterFeature;
use floe_shard::LeaderRequest;

impl Op {
    /// Converts the op to its equivalent in release 0.3, or returns `None` if there is none. That release has no
    /// tickets, and only the first of several reads is sent to it.
    pub fn for_0_3(&self) -> Option<Self> {
        Some(match self {
            // Mutations do not count here, because they have their own check.
            Self::Transact(transact, _) if transact.batch.requires_extended_transactions() => return None,
            Self::Transact(transact, _) => Self::Transact(transact.clone(), None),
            _ if self.required_feature() == Some(ClusterFeature::ExtendedTransactions) => return None,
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
            other => other.clone(),
        })
    }
}
