//! Shuts a core down gracefully, so that callers hardly notice.
//!
//! 1. The core transfers its leaderships ([`floe_shard::MultiRaft::retire`]). Meanwhile it keeps serving, by
//!    executing requests or forwarding them to the new leaders. This step ends when no leadership is left, or when
//!    nobody takes the rest, because the other nodes may be stopping too.
//! 2. The core stops accepting requests, and waits up to [`DRAIN_NS`] for those in flight. Its refusals make
//!    callers and peers try another node.
//! 3. After its last responses, the core sends each peer a *farewell*, which says that all other requests from that
//!    peer were rejected. So even a request that is in transit on a closing connection has a known outcome. A peer
//!    for which a frame was dropped may have missed a response, so it gets no farewell and the outcome of its
//!    requests stays unknown.
//! 4. The core waits for its peers to echo the farewell, because frames that are still buffered when a connection
//!    closes can be lost. Then it seals its WAL.

use super::context::Context;
use super::core::{MS, Progress};
use super::routing::Router;
use crate::protocol::control::ControlMessage;
use floe_raft::Nanos;
use floe_shard::CoreAddr;

/// How long the core waits for requests in flight. It waits as long again for its WAL to be sealed.
const DRAIN_NS: Nanos = 3_000 * MS;
/// How long the core waits for its peers' farewells. Peers of older builds send none.
const FAREWELL_NS: Nanos = 1_000 * MS;

/// The progress of a core's shutdown.
pub(crate) struct Stopping {
    /// The number of leaderships that remain. The next one must be transferred by `next_until`.
    leads: usize,
    next_until: Nanos,
    /// When to give up on the requests in flight. It is set once the core stops accepting new ones.
    requests_until: Option<Nanos>,
    /// When to seal the WAL at the latest. It is set once the farewells have been sent.
    seal_at: Option<Nanos>,
    sealed: bool,
}

impl Stopping {
    /// When the shutdown needs a turn even if there is no input.
    pub(crate) fn deadline(&self) -> Nanos {
        match (self.requests_until, self.seal_at) {
            (None, _) => self.next_until,
            (Some(until), _) if self.sealed => until + DRAIN_NS,
            (Some(until), seal_at) => seal_at.unwrap_or(until),
        }
    }

    /// Starts to transfer the leaderships.
    pub(super) fn begin(cx: &mut Context) -> Self {
        cx.multi.retire(cx.now);
        Self {
            leads: cx.multi.leaders(),
            next_until: next_until(cx),
            requests_until: None,
            seal_at: None,
            sealed: false,
        }
    }

    /// Advances the shutdown. Called at the end of each turn.
    pub(super) fn go_on(
        &mut self,
        router: &mut Router,
        are_snapshots_idle: bool,
        cx: &mut Context,
    ) -> Progress {
        let now = cx.now;
        // Wait for the leadership transfers for as long as they make progress.
        if cx.multi.leaders() < self.leads {
            self.leads = cx.multi.leaders();
            self.next_until = next_until(cx);
        }
        if self.requests_until.is_none() && !cx.multi.has_retired() && now < self.next_until {
            return Progress::Running;
        }

        // Drain the requests in flight.
        router.close(cx);
        let until = *self.requests_until.get_or_insert(now + DRAIN_NS);
        if now >= until {
            router.answer_all(cx);
        }
        if !router.requests().is_empty() {
            return Progress::Running;
        }

        // Every accepted request has been answered, so the farewell is now true.
        if self.seal_at.is_none() {
            self.seal_at = Some(now + FAREWELL_NS);
            for peer in cx.connections.complete() {
                cx.outbox.send_control(peer, ControlMessage::Farewell);
            }
        }
        let is_awaited = |peer| cx.connections.takes_requests(peer);
        if self.seal_at.is_some_and(|at| now < at) && cx.connections.complete().any(is_awaited) {
            return Progress::Running;
        }

        if !std::mem::replace(&mut self.sealed, true) {
            cx.wal.seal(now, &mut cx.effects.disk);
        }
        let is_quiet = cx.wal.is_sealed() && are_snapshots_idle;
        if is_quiet || now >= until + DRAIN_NS { Progress::Stopped } else { Progress::Running }
    }
}

/// The deadline for the next leadership transfer, which allows two attempts of one election timeout each.
fn next_until(cx: &Context) -> Nanos {
    cx.now + 2 * cx.config.shard.raft.election_timeout_max_ns
}

/// Handles a peer's farewell, and echoes it unless this core has already sent its own. The peer has answered every
/// request that it accepted, and all others count as rejected.
pub(super) fn on_farewell(peer: CoreAddr, own: Option<&Stopping>, router: &mut Router, cx: &mut Context) {
    cx.connections.stops(peer);
    if own.is_none_or(|stopping| stopping.seal_at.is_none()) {
        cx.outbox.send_control(peer, ControlMessage::Farewell);
    }
    router.peer_stops(peer);
}
