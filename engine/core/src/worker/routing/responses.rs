//! What the router does to a response before it passes it on, and the responses that it takes from a view.

use super::requests::{Origin, Pending};
use crate::metrics::add;
use crate::op::{Op, OpClass, Response};
use crate::views::unlocked_reads;
use crate::worker::WorkerConfig;
use crate::worker::context::Context;
use floe_os::throttled;
use floe_raft::Nanos;
use floe_shard::CoreAddr;
use floe_shard::request::{Rejection, UnknownReason};

/// While a peer has this much waiting to be sent, its reads go to the replicas, which limit the bytes read per turn.
const VIEW_BACKLOG_BYTES_MAX: usize = 4 << 20;
/// So do the reads beyond this many keys in one turn, because each key may cost an SSTable block from the page cache.
const VIEW_KEYS_PER_TURN: usize = 4096;

/// Serves the reads of transactions and snapshots that peers have forwarded, from views.
#[derive(Default)]
pub(super) struct ViewResponder {
    /// The time of the turn that `key_count` belongs to.
    turn: Nanos,
    key_count: usize,
}

impl ViewResponder {
    /// Returns the response, or `None` if the request must go to the replica.
    ///
    /// The turn's time precedes loading the view, but that is safe here: only this core publishes the shard's views,
    /// and it has received the request before that time.
    #[inline]
    pub(super) fn respond(&mut self, peer: CoreAddr, op: &Op, cx: &mut Context) -> Option<Response> {
        let requested_keys =
            if op.as_snapshot_get().is_some() { 1 } else { op.as_unlocked_read()?.1.spans.len() };
        let is_own_shard = op.shard().core(cx.config.cores) == cx.config.me.core;
        if !is_own_shard || cx.connections.backlog_bytes(peer) >= VIEW_BACKLOG_BYTES_MAX {
            return None;
        }
        if self.turn != cx.now {
            *self = Self { turn: cx.now, key_count: 0 };
        }
        if self.key_count >= VIEW_KEYS_PER_TURN {
            return None;
        }
        self.key_count += requested_keys;

        let (response, key_count) = unlocked_reads::serve(&cx.config.cells, op, || cx.now)?;
        cx.connections.reserve_rows(peer, response.row_bytes(), cx.config.send_queue_bytes_max).ok()?;
        cx.config.cells.served.count_forwarded_keys(key_count);
        Some(response)
    }
}

/// Prepares a response of the local replicas for sending. For a peer, space in the send queue is reserved first, so
/// that a rejected page neither holds a view nor releases one.
#[inline]
pub(super) fn prepare_local_response(pending: &Pending, mut answer: Response, cx: &mut Context) -> Response {
    let op = &pending.op;
    let may_have_rows = op.is_read() || (op.class() == OpClass::Coordination && answer.row_bytes() > 0);
    if !may_have_rows {
        return answer;
    }
    if let Origin::Peer(peer, _) = pending.origin {
        if op.is_keys_only() {
            answer.drop_values();
        }
        if let Err(rejection) =
            cx.connections.reserve_rows(peer, answer.row_bytes(), cx.config.send_queue_bytes_max)
        {
            return Response::Rejected(rejection);
        }
    }
    cx.config.cells.views.hold_rest(cx.now, op.view(), answer)
}

/// The response for the caller when a peer's response does not match the request. It is unknown what the peer did with
/// the request, and asking again would give the same result.
pub(super) fn reject_mismatched_response(
    config: &WorkerConfig,
    peer: CoreAddr,
    op: &Op,
    answer: &Response,
) -> Response {
    add(&config.metrics.answers_refused, 1);
    throttled!(
        WARN,
        "a response does not match its request; the peer may be faulty",
        node = config.me.node.0,
        shard = op.shard().0,
        peer = peer.node.0,
        response = kind_of(answer)
    );
    if op.has_side_effects() {
        return Response::Unknown(UnknownReason::BadAnswer);
    }
    let reason = format!("the response from node {} does not match the request; check its log", peer.node);
    Response::Rejected(Rejection::Unavailable { reason })
}

/// The kind of a response, for logging without revealing user data.
fn kind_of(answer: &Response) -> &'static str {
    match answer {
        Response::Written { .. } => "written",
        Response::ConditionFailed { .. } => "condition failed",
        Response::Value(_) => "value",
        Response::Rows { .. } => "rows",
        Response::Done => "done",
        Response::Rejected(_) => "refused",
        Response::Unknown(_) => "unknown",
        _ => "other",
    }
}
