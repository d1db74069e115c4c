//! A core's part in merges and recoveries, which change the owner of keys. It destroys superseded replicas,
//! redirects callers to the new owner, and executes the orders of a recovery.

use crate::op::Response;
use crate::worker::context::Context;
use crate::worker::routing::Router;
use floe_os::throttled;
use floe_shard::ownership::RecoveryOrder;
use floe_shard::{CoreAddr, Rejection, ShardId};

use crate::placement::ClusterState;
use crate::placement::recovery::Survey;
use crate::seam::DisconnectReason;

/// Destroys the local replica of a shard if the routing table has a newer owner of its start key.
pub(crate) fn destroy_if_superseded(shard: ShardId, cx: &mut Context) {
    let map = cx.config.cells.routing_table.map();
    if let Some(owner) = cx.multi.replicas().descriptor(shard).and_then(|own| map.locate(&own.range.start)) {
        cx.multi.maybe_leave_if_superseded(shard, owner);
    }
}

/// Updates the routing table from a rejection. If the shard has a successor, returns a response that redirects the
/// caller there. If none is known although shards may have merged, it has the peers asked for newer ranges.
pub(crate) fn successor_of(
    shard: ShardId,
    rejection: &Rejection,
    has_merges: bool,
    cx: &Context,
) -> Option<Response> {
    let table = &cx.config.cells.routing_table;
    match rejection {
        Rejection::WrongEpoch { descriptor } => table.learn([&**descriptor]),
        Rejection::NotLeader { leader: None }
        | Rejection::NoSuchShard { .. }
        | Rejection::AskAnother { .. }
            if shard != ShardId::META => {}
        _ => return None,
    }
    let successor = table.map().successor(shard).cloned().map(Box::new);
    if successor.is_none() && has_merges {
        table.request_refresh();
    }
    successor.map(|descriptor| Response::Rejected(Rejection::WrongEpoch { descriptor }))
}

/// Closes the connection if the peer is a lost node, and returns whether it did. Such a node may have passed the
/// handshake just before it was barred.
pub(crate) fn disconnect_if_barred(peer: CoreAddr, cx: &mut Context) -> bool {
    let is_barred =
        cx.config.cluster_state.as_ref().is_some_and(|state| state.locked().recovery.bars(peer.node));
    if is_barred {
        cx.effects.disconnects.push((peer, DisconnectReason::DeclaredLost));
    }
    is_barred
}

/// Stops serving, after this node has learned that a recovery declared it lost.
pub(crate) fn leave_as_lost(router: &mut Router, cx: &mut Context) {
    cx.config.cells.close(cx.multi.replicas().shards());
    cx.config.metrics.change_leaders().clear();
    router.answer_all(cx);
    cx.effects.disconnects.extend(cx.connections.peers().map(|peer| (peer, DisconnectReason::DeclaredLost)));
}

/// If a survey is waiting for this core, executes the core's recovery orders and reports its replicas.
pub(crate) fn maybe_survey(cluster_state: &ClusterState, cx: &mut Context) {
    let CoreAddr { node: me, core } = cx.config.me;
    let Some((survey_id, plan)) = cluster_state.locked().recovery.work_for(core) else { return };
    for peer in Vec::from_iter(cx.connections.peers()) {
        disconnect_if_barred(peer, cx);
    }

    let version_floor = plan.as_ref().and_then(|plan| plan.version_floor());
    for (_, shard, order) in plan.iter().flat_map(|plan| &plan.orders).filter(|(node, ..)| *node == me.0) {
        if cx.config.owns(ShardId(*shard)) {
            // The order itself is not logged, because it contains keys.
            let step = match order {
                RecoveryOrder::ForceQuorum(_) => "force a quorum",
                RecoveryOrder::CreateEmpty(_) => "recreate empty",
                RecoveryOrder::Release(_) => "resume serving",
                RecoveryOrder::RescueRows(_) => "rescue rows",
            };
            throttled!(WARN, "recovering a shard at an operator's request", node = me.0, shard, step);
            cx.multi.recover(cx.now, ShardId(*shard), order, version_floor, || {
                cx.config.machine(ShardId(*shard))
            });
        }
    }

    let (replicas, mut tombstones) = cx.multi.survey();
    let connected = cx.connections.nodes().map(|node| node.0).collect();
    let mut locked = cluster_state.locked();
    // The recovery would otherwise expect these voters to be created on demand.
    let refused = locked.missed.iter().filter(|(shard, missed)| missed.is_refused && cx.config.owns(**shard));
    tombstones.extend(refused.map(|(shard, _)| (shard.0, u64::MAX)));
    locked.recovery.add(survey_id, core, Survey { connected, replicas, tombstones, ..Survey::default() });
}
