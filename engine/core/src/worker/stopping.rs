//! Stops a core so that callers hardly notice.
//!
//! 1. The core hands its leaderships over ([`floe_shard::MultiRaft::retire`]). Meanwhile it goes on serving: it carries
//!    requests out or forwards them to the next leader. This step ends when no leadership is left, or when nobody takes
//!    the rest: the other nodes may stop as well.
//! 2. The core takes no new requests, and waits for those under way, for [`DRAIN_NS`] at most. Its refusals make
//!    callers and peers ask another node.
//! 3. After its last answers the core sends each peer a farewell: all other requests of that peer were
//!    refused. So even a request that is on its way into a closing connection has an outcome. A peer for which a frame
//!    was dropped may lack an answer. It gets no farewell, and the outcome of its requests stays unknown. Peers return
//!    the farewell, since frames that a connection still holds when it is closed may get lost. Then the core seals its
//!    log.

use super::context::Context;
use super::core::{MS, Progress};
use super::routing::Router;
use crate::protocol::control::ControlMessage;
use floe_raft::Nanos;
use floe_shard::CoreAddr;

/// How long the core waits for requests under way, and again as long for the end of its log.
const DRAIN_NS: Nanos = 3_000 * MS;
/// How long the core waits for the peers' farewells. Peers of an older build send none.
const FAREWELL_NS: Nanos = 1_000 * MS;

/// A core that is to stop.
pub(crate) struct Stopping {
    /// How many leaderships are left. The next one must be handed over by `next_until`.
    leads: usize,
    next_until: Nanos,
    /// When requests under way are given up. Set once the core takes no new ones.
    requests_until: Option<Nanos>,
    /// When the log is sealed at the latest. Set once the peers were sent their farewells.
    seal_at: Option<Nanos>,
    sealed: bool,
}

impl Stopping {
    /// When a turn is wanted without input.
    pub(crate) fn deadline(&self) -> Nanos {
        match (self.requests_until, self.seal_at) {
            (None, _) => self.next_until,
            (Some(until), _) if self.sealed => until + DRAIN_NS,
            (Some(until), seal_at) => seal_at.unwrap_or(until),
        }
    }

    /// Begins to hand the leaderships over.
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

    /// Goes on, at the end of a turn.
    pub(super) fn go_on(
        &mut self,
        router: &mut Router,
        are_snapshots_idle: bool,
        cx: &mut Context,
    ) -> Progress {
        let now = cx.now;
        if cx.multi.leaders() < self.leads {
            (self.leads, self.next_until) = (cx.multi.leaders(), next_until(cx));
        }
        if self.requests_until.is_none() && !cx.multi.has_retired() && now < self.next_until {
            return Progress::Running;
        }
        router.close(cx);
        let until = *self.requests_until.get_or_insert(now + DRAIN_NS);
        if now >= until {
            router.answer_all(cx);
        }
        if !router.requests().is_empty() {
            return Progress::Running;
        }
        if self.seal_at.is_none() {
            self.seal_at = Some(now + FAREWELL_NS);
            cx.connections.complete().for_each(|peer| cx.outbox.send_control(peer, ControlMessage::Farewell));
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

/// The next handover gets two attempts, each of an election timeout.
fn next_until(cx: &Context) -> Nanos {
    cx.now + 2 * cx.config.shard.raft.election_timeout_max_ns
}

/// Takes a peer's farewell: the peer has answered the requests that it took, and has refused all others. Or the peer
/// returns the farewell of this core.
pub(super) fn on_farewell(peer: CoreAddr, own: Option<&Stopping>, router: &mut Router, cx: &mut Context) {
    cx.connections.stops(peer);
    if own.is_none_or(|stopping| stopping.seal_at.is_none()) {
        cx.outbox.send_control(peer, ControlMessage::Farewell);
    }
    router.peer_stops(peer);
}
