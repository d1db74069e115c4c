//! Sends the requests of a shard merge between the two leaders. `shard/src/state/merge.rs` describes the
//! protocol.
//!
//! Both functions run as background tasks and make one short attempt. They do not need to retry, because the
//! placement driver or the frozen shard's leader starts them again until the merge is done.

use crate::op::{Op, Response};
use crate::placement::{FreezeOutcome, MergeOrder};
use crate::routing::port::{MS, Port};
use crate::routing::routing_table::Position;
use floe_shard::ownership::{Frozen, MergeRequest};
use floe_shard::{Descriptor, LeaderRequest, Rejection};
use std::sync::Arc;

/// Asks the right shard to freeze, provided that the left one could absorb it, and records the result in the order.
pub async fn freeze(port: Arc<dyn Port>, order: Arc<MergeOrder>) {
    let MergeOrder { left, right, deadline, outcome } = &*order;
    let send = |shard: &Descriptor, request| {
        port.send_to_leader(shard.route(), LeaderRequest::Merge(request), *deadline)
    };
    port.routing_table().learn([left, right]);

    // Ask the left shard first, because a frozen shard never resumes automatically. Freezing raises the right shard's
    // range epoch by one, so the request names that future epoch.
    let mut result =
        send(left, MergeRequest::MayAbsorb(right.range.start.clone(), right.epoch.range + 1)).await.outcome();
    if result.is_ok() {
        result = send(right, MergeRequest::Freeze).await.outcome();
    }

    // `BadCommand` is a permanent rejection. After any other failure the placement driver may order the merge
    // again.
    outcome.get_or_init(|| match result {
        Err(Response::Rejected(Rejection::BadCommand { reason })) => FreezeOutcome::Rejected(reason),
        Err(_) => FreezeOutcome::Failed,
        Ok(_) => FreezeOutcome::Frozen,
    });
}

/// Sends a frozen shard's state to its left neighbor, and then updates this node's routing table with the result.
pub async fn absorb(port: Arc<dyn Port>, Frozen { descriptor: right, snapshot }: Frozen) {
    let left = Position::Below(right.range.start.clone());
    let deadline = port.now() + 1_000 * MS;
    // `MayAbsorb` is a small request. It finds the leader before the state is sent, and fetches the left shard's
    // new descriptor afterwards.
    let may_absorb =
        Arc::new(LeaderRequest::Merge(MergeRequest::MayAbsorb(right.range.start, right.epoch.range)));
    let mut route = None;
    let op_for = |shard: &Descriptor| Op::Leader(*route.insert(shard.route()), may_absorb.clone());
    if port.route(left.clone(), deadline, op_for).await.outcome().is_ok()
        && let Some(route) = route
    {
        port.send_to_leader(route, LeaderRequest::Merge(MergeRequest::Absorb(snapshot)), deadline).await;
        port.route(left, deadline, |shard| Op::Leader(shard.route(), may_absorb.clone())).await;
    }
}
