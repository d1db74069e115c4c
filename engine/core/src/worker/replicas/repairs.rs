//! A core's part in the repair of corrupt replicas (`shard/src/multi_raft/repair.rs`). It sends their messages, logs
//! what happens, and routes reads to healthy replicas.

use crate::metrics::{add, set};
use crate::op::{Op, Response};
use crate::protocol::control::ControlMessage;
use crate::worker::context::Context;
use floe_os::throttled;
use floe_shard::{Rejection, RepairEvent};

/// The number of corruption reports that a core keeps for its metrics.
const FINDINGS_MAX: usize = 16;

pub(crate) fn tick_repairs(cx: &mut Context) {
    let metrics = &cx.config.metrics;
    let node = cx.config.me.node.0;
    for event in cx.multi.tick_repairs(cx.now) {
        match event {
            RepairEvent::Found(shard, reason) => {
                throttled!(ERROR, "replica is corrupt", node, shard = shard.0, reason);
                let mut findings = metrics.corruption_found.lock();
                findings.retain(|(other, _)| *other != shard);
                findings.insert(0, (shard, reason));
                findings.truncate(FINDINGS_MAX);
            }
            RepairEvent::Repaired(shard) => {
                throttled!(WARN, "replica repaired from its leader's snapshot", node, shard = shard.0);
                add(&metrics.replicas_repaired, 1);
            }
            RepairEvent::IoErrorsBegan(shard, error) => {
                throttled!(
                    ERROR,
                    "replica has I/O errors; other replicas will serve its shard if they can",
                    node,
                    shard = shard.0,
                    error
                );
            }
            RepairEvent::IoErrorsCleared(shard) => {
                throttled!(WARN, "replica no longer has I/O errors", node, shard = shard.0)
            }
            RepairEvent::Send(peer, message) if cx.connections.is_up(peer) => {
                cx.outbox.send_control(peer, ControlMessage::Repair(message));
            }
            // That core is not connected yet. The replica will ask again.
            RepairEvent::Send(..) => {}
        }
    }
    set(&metrics.replicas_damaged, cx.multi.corrupt_replicas() as u64);
    set(&metrics.replicas_with_io_errors, cx.multi.replicas_with_io_errors() as u64);
}

/// If a local read has failed because of corruption or an I/O error, returns the rejection that sends it to a healthy
/// replica.
#[inline]
pub(crate) fn redirect_failed_read(op: &Op, answer: &Response, cx: &Context) -> Option<Response> {
    if !matches!(answer, Response::Rejected(Rejection::Unavailable { .. })) {
        return None;
    }
    let shard = op.shard();
    let views = &cx.config.cells.views;
    if op.has_side_effects() || cx.multi.is_last_resort(shard) {
        return None;
    }
    let defers = cx.multi.defers_to_others(shard);
    let Some(view) = op.view() else {
        return defers.then_some(Response::Rejected(Rejection::AskAnother { shard }));
    };
    let has_io_errors = defers && !cx.multi.is_corrupt(shard);
    let is_view_corrupt = views.get(cx.now, view)?.view.is_corrupt();
    if !is_view_corrupt && !has_io_errors {
        return None;
    }
    views.let_go(view);
    Some(Response::Rejected(Rejection::ViewGone))
}
