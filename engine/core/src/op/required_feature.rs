//! Says which [`ClusterFeature`] a request needs. The node that receives a request from a client checks this when it
//! admits the request. Shard leaders do not check again, because their copy of the registry may be older.
//!
//! | feature | checked by | if the cluster is not known to have it |
//! |---|---|---|
//! | `Transactions` | `Service::serve` | The node asks the placement driver to enable transactions. |
//! | `ExtendedTransactions` | `Coordinator::serve` | The request is rejected as `Disabled`. |
//! | `Mutations` | `Service::check_mutations` | The node asks for the cluster version, and rejects if it is too low. |
//!
//! Two kinds of request have other checks. Commands of version 2 depend on the releases of the nodes instead of the
//! cluster version (`CommandGate`), and the placement driver checks its own requests against the registry.

use super::{HolderRequest, Op};
use crate::placement::ClusterFeature;
use floe_shard::transaction::{Part, STEP_VERSION_MUTATIONS};
use floe_shard::{CommandHead, LeaderRequest};

impl Op {
    /// The newest feature without which the op cannot be served, if any. Optional parts of an op do not count, such as
    /// a commit's ticket, because [`Op::for_0_3`] removes them for an older cluster.
    #[inline]
    pub fn required_feature(&self) -> Option<ClusterFeature> {
        match self {
            // The only step that a client may write is a batch with mutations.
            Self::Write { command, .. } if CommandHead::version_of(command) >= STEP_VERSION_MUTATIONS => {
                Some(ClusterFeature::Mutations)
            }
            Self::Transact(transact, _) => Some(feature_of_batch(&transact.batch)),
            Self::Leader(_, request) => Some(feature_of_leader_request(request)),
            Self::Holder(_, HolderRequest::Renew(_) | HolderRequest::Share(..)) => {
                Some(ClusterFeature::ExtendedTransactions)
            }
            Self::Holder(..) | Self::Snapshot { .. } => Some(ClusterFeature::Transactions),
            Self::Write { .. }
            | Self::Read { .. }
            | Self::Query { .. }
            | Self::TransferLeadership { .. }
            | Self::ChangeMembers { .. }
            | Self::Meta(_) => None,
        }
    }
}

/// The newest feature that a commit of this batch needs.
pub(crate) fn feature_of_batch(batch: &Part) -> ClusterFeature {
    if batch.requires_mutations() {
        ClusterFeature::Mutations
    } else if batch.requires_extended_transactions() {
        ClusterFeature::ExtendedTransactions
    } else {
        ClusterFeature::Transactions
    }
}

fn feature_of_leader_request(request: &LeaderRequest) -> ClusterFeature {
    match request {
        // An older cluster serves this as a `Read` of the first span.
        LeaderRequest::ReadMany(reads) if !reads.spans.is_empty() => ClusterFeature::Transactions,
        _ if request.requires_extended_transactions() => ClusterFeature::ExtendedTransactions,
        _ => ClusterFeature::Transactions,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::op::{QueueEntry, Transact};
    use crate::placement::MetaRequest;
    use ClusterFeature::{ExtendedTransactions, Mutations, Transactions};
    use bytes::Bytes;
    use floe_shard::transaction::{
        Access, Append, Change, Cleanup, LOCKED_PART_BYTES_MAX, Reads, Span, Ticket, TransactionId,
        TransactionStep, with_precise_mutations,
    };
    use floe_shard::{Consistency, NodeId, Route, ShardId};
    use std::sync::Arc;

    const SHARD: ShardId = ShardId(1);
    const ROUTE: Route = Route { shard: SHARD, range_epoch: 1 };
    const TICKET: Ticket = Ticket { number: 1, call: 1 };

    fn batch(changes: &[Change]) -> Part {
        Part { checks: Vec::new(), changes: changes.to_vec() }
    }

    fn commit(changes: &[Change], queue_entry: Option<QueueEntry>) -> Op {
        let transact = Transact { batch: batch(changes), primary: "a".into(), stamp: None };
        Op::Transact(Arc::new(transact), queue_entry)
    }

    fn step(change: Change) -> Bytes {
        let id = TransactionId::default();
        let part = batch(&[change]);
        TransactionStep::Commit { id, primary: "a".into(), others: Vec::new(), part }.encode(1, None)
    }

    fn write(command: Bytes) -> Op {
        Op::Write { shard: SHARD, command }
    }

    fn to_leader(request: LeaderRequest) -> Op {
        Op::Leader(ROUTE, Arc::new(request))
    }

    fn read_many(keys: usize) -> Op {
        to_leader(LeaderRequest::ReadMany(Box::new(Reads {
            reader: None,
            ticket: Some(TICKET),
            spans: vec![(Span::Key("a".into()), Access::Read); keys],
            limit: 0,
            reverse: false,
            is_keys_only: false,
            begins_retry: false,
            accepts_decided: false,
            accepts_unlocked: false,
        })))
    }

    fn put(bytes: usize) -> Change {
        Change::Put("a".into(), Bytes::from(vec![0; bytes]).into())
    }

    fn mutation() -> Change {
        Change::Mutate("a".into(), Vec::new())
    }

    fn range_deletes(count: usize) -> Vec<Change> {
        vec![Change::DeleteRange("a".into(), "b".into()); count]
    }

    #[test]
    fn each_kind_of_request_requires_its_feature() {
        let node = NodeId(1);
        let wants_reply = CommandHead { wants_reply: true, ..CommandHead::default() };
        let consistency = Consistency::Linearizable;
        let ungated = vec![
            write(CommandHead::default().join(b"")),
            write(wants_reply.join(b"")),
            write(step(put(1))),
            write(step(put(LOCKED_PART_BYTES_MAX + 1))),
            Op::Query { route: ROUTE, key: Bytes::new(), payload: Bytes::new(), consistency },
            Op::TransferLeadership { shard: SHARD, to: node },
            Op::ChangeMembers { shard: SHARD, changes: Vec::new(), force: false },
            Op::Meta(MetaRequest::Status.into()),
        ];
        let transactions = vec![
            commit(&[put(1)], None),
            commit(&[put(1)], Some(QueueEntry { ticket: TICKET, has_joined: true })),
            commit(&range_deletes(256), None),
            Op::Snapshot { spans: Vec::new(), backup: None, accepts_list: true },
            read_many(2),
            to_leader(LeaderRequest::Ping),
            to_leader(LeaderRequest::Release { reader: 1 }),
            to_leader(LeaderRequest::Cleanup(Cleanup::Forget(Vec::new()))),
            Op::Holder(node, HolderRequest::Release(1)),
            Op::Holder(node, HolderRequest::ListCheckpoints(1)),
            Op::Holder(node, HolderRequest::DropCheckpoints(1, None)),
        ];
        let extended = vec![
            commit(&[put(LOCKED_PART_BYTES_MAX + 1)], None),
            read_many(0),
            to_leader(LeaderRequest::RaiseVersions(1)),
            to_leader(LeaderRequest::Size(Vec::new(), Vec::new())),
            to_leader(LeaderRequest::Propose(TICKET, step(mutation()))),
            to_leader(LeaderRequest::Leave(TICKET)),
            to_leader(LeaderRequest::Renew(TICKET)),
            to_leader(LeaderRequest::Cleanup(Cleanup::CommitAll(Vec::new()))),
            Op::Holder(node, HolderRequest::Renew(1)),
            Op::Holder(node, HolderRequest::Share(1, Vec::new())),
        ];
        let mutations = vec![
            write(step(mutation())),
            write(with_precise_mutations(&step(mutation()))),
            commit(&[mutation()], None),
            commit(&[Change::Append(Box::new(Append::new("a".into(), "b".into())))], None),
            commit(&range_deletes(257), None),
            commit(&[mutation(), put(LOCKED_PART_BYTES_MAX + 1)], None),
        ];

        for (feature, ops) in [
            (None, ungated),
            (Some(Transactions), transactions),
            (Some(ExtendedTransactions), extended),
            (Some(Mutations), mutations),
        ] {
            for (at, op) in ops.iter().enumerate() {
                assert_eq!(op.required_feature(), feature, "request {at} of its list");
                if feature != Some(Mutations) {
                    let is_translated = feature != Some(ExtendedTransactions);
                    assert_eq!(op.for_0_3().is_some(), is_translated, "request {at} of {feature:?}");
                }
            }
        }
    }
}
