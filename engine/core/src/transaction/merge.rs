//! Carries the requests of a merge between two leaders: `shard/src/ownership/merge.rs` draws them. Nothing here is
//! tried for long. The placement driver, or the frozen shard's leader, asks again.

use floe_shard::ownership::{Frozen, MergeRequest};
use floe_shard::transaction::LeaderRequest;

use crate::placement::MergeOrder;
use crate::protocol::transaction::Failure;
use crate::routing::port::{MS, Port, route_of};
use crate::routing::routing_table::Position;

/// Has the right shard freeze, if the left one could take it in.
pub(super) async fn freeze(port: &dyn Port, MergeOrder { left, right, deadline, outcome }: &MergeOrder) {
    let ask = |shard, request| port.ask_leader(route_of(shard), LeaderRequest::Merge(request), *deadline);
    port.routing_table().learn([left, right]);
    let mut result =
        ask(left, MergeRequest::MayAbsorb(right.range.start.clone(), right.epoch.range + 1)).await;
    if result.is_ok() {
        result = ask(right, MergeRequest::Freeze).await;
    }
    outcome
        .get_or_init(|| if let Err(Failure::Refused(why)) = result { Err(why) } else { Ok(result.is_ok()) });
}

/// Sends a frozen shard to its left neighbour, and has this node learn what has come of it.
pub(super) async fn absorb(port: &dyn Port, Frozen { descriptor: right, snapshot }: Frozen) {
    let (left, deadline) = (Position::Below(right.range.start.clone()), port.now() + 1_000 * MS);
    // The short question finds the leader, and afterwards its new descriptor.
    let question = LeaderRequest::Merge(MergeRequest::MayAbsorb(right.range.start, right.epoch.range));
    let ask =
        || port.route(&left, deadline, |shard| port.ask_leader(route_of(shard), question.clone(), deadline));
    if let Ok((route, _)) = ask().await {
        drop(port.ask_leader(route, LeaderRequest::Merge(MergeRequest::Absorb(snapshot)), deadline).await);
        drop(ask().await);
    }
}
