//! Carries the requests of a merge between two leaders: `shard/src/ownership/merge.rs` draws them. Nothing here is
//! tried for long. The placement driver, or the frozen shard's leader, asks again.

use crate::op::Reply;
use crate::placement::MergeOrder;
use crate::routing::port::{MS, Port};
use crate::routing::routing_table::Position;
use floe_shard::ownership::{Frozen, MergeRequest};
use floe_shard::{Descriptor, LeaderRequest, Refusal};
use std::sync::Arc;

/// Has the right shard freeze, if the left one could take it in.
pub async fn freeze(port: Arc<dyn Port>, order: Arc<MergeOrder>) {
    let MergeOrder { left, right, deadline, outcome } = &*order;
    let ask = |shard: &Descriptor, request| {
        port.ask_leader(shard.route(), LeaderRequest::Merge(request), *deadline)
    };
    port.routing_table().learn([left, right]);
    let mut result =
        ask(left, MergeRequest::MayAbsorb(right.range.start.clone(), right.epoch.range + 1)).await.outcome();
    if result.is_ok() {
        result = ask(right, MergeRequest::Freeze).await.outcome();
    }
    outcome.get_or_init(|| match result {
        Err(Reply::Refused(Refusal::BadCommand { reason })) => Err(reason),
        _ => Ok(result.is_ok()),
    });
}

/// Sends a frozen shard to its left neighbour, and has this node learn what has come of it.
pub async fn absorb(port: Arc<dyn Port>, Frozen { descriptor: right, snapshot }: Frozen) {
    let (left, deadline) = (Position::Below(right.range.start.clone()), port.now() + 1_000 * MS);
    // The short question finds the leader, and afterwards its new descriptor.
    let question = LeaderRequest::Merge(MergeRequest::MayAbsorb(right.range.start, right.epoch.range));
    let ask =
        || port.route(&left, deadline, |shard| port.ask_leader(shard.route(), question.clone(), deadline));
    if let Ok((route, _)) = ask().await {
        drop(port.ask_leader(route, LeaderRequest::Merge(MergeRequest::Absorb(snapshot)), deadline).await);
        drop(ask().await);
    }
}
