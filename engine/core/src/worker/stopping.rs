//! Stops a core so that callers hardly notice.
//!
//! 1. The core hands its leaderships over ([`floe_shard::MultiRaft::retire`]). Meanwhile it goes on serving: it carries
//!    requests out or forwards them to the next leader. This step ends when no leadership is left, or when nobody takes
//!    the rest: the other nodes may stop as well.
//! 2. The core takes no new requests, and waits for those under way, for [`DRAIN_NS`] at most. Its refusals make
//!    callers and peers ask another node.
//! 3. After its last answers the core sends each peer a farewell : all other requests of that peer were
//!    refused. So even a request that is on its way into a closing connection has an outcome. A peer for which a frame
//!    was dropped may lack an answer. It gets no farewell, and the outcome of its requests stays unknown. Peers return
//!    the farewell, since frames that a connection still holds when it is closed may get lost. Then the core seals its
//!    log.

use crate::protocol::control::ControlMessage;
use crate::seam::Effects;
use crate::worker::backpressure::lacks_segments;
use crate::worker::core::{Core, Progress};
use floe_raft::Nanos;
use floe_shard::CoreAddr;

const MS: Nanos = 1_000_000;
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
    /// Whether requests are still taken.
    pub(crate) fn serves(&self) -> bool {
        self.requests_until.is_none()
    }

    /// When a turn is wanted without input.
    pub(crate) fn deadline(&self) -> Nanos {
        match (self.requests_until, self.seal_at) {
            (None, _) => self.next_until,
            (Some(until), _) if self.sealed => until + DRAIN_NS,
            (Some(until), seal_at) => seal_at.unwrap_or(until),
        }
    }
}

impl Core {
    /// Begins to stop the core.
    pub(crate) fn stop(&mut self, now: Nanos) {
        if self.stopping.is_none() {
            if lacks_segments(&self.config, &self.wal) {
                // The next start needs a segment of its own, however short this run was.
                self.backpressure.free_space(now, &self.config, &mut self.wal, &mut self.multi);
            }
            self.multi.retire(now);
            let (leads, next_until) = (self.multi.leaders(), now + self.patience_ns());
            let (requests_until, seal_at, sealed) = (None, None, false);
            self.stopping = Some(Stopping { leads, next_until, requests_until, seal_at, sealed });
        }
    }

    /// How long to wait for the next handover: two attempts, each of an election timeout.
    fn patience_ns(&self) -> Nanos {
        2 * self.config.shard.raft.election_timeout_max_ns
    }

    /// Goes on stopping, at the end of a turn.
    pub(crate) fn go_on_stopping(&mut self, now: Nanos, effects: &mut Effects) -> Progress {
        let patience = self.patience_ns();
        let Some(stopping) = &mut self.stopping else { return Progress::Running };
        if self.multi.leaders() < stopping.leads {
            (stopping.leads, stopping.next_until) = (self.multi.leaders(), now + patience);
        }
        if stopping.serves() && !self.multi.has_retired() && now < stopping.next_until {
            return Progress::Running;
        }
        let until = *stopping.requests_until.get_or_insert(now + DRAIN_NS);
        if !self.requests.is_empty() && now >= until {
            self.answer_all(effects);
        }
        if !self.requests.is_empty() {
            return Progress::Running;
        }
        self.seal(now, until, effects)
    }

    fn seal(&mut self, now: Nanos, until: Nanos, effects: &mut Effects) -> Progress {
        let Some(stopping) = &mut self.stopping else { return Progress::Running };
        if stopping.seal_at.is_none() {
            stopping.seal_at = Some(now + FAREWELL_NS);
            self.connections
                .complete()
                .for_each(|peer| self.outbox.send_control(peer, ControlMessage::Farewell));
        }
        let is_awaited = |peer| self.connections.takes_requests(peer);
        if stopping.seal_at.is_some_and(|at| now < at) && self.connections.complete().any(is_awaited) {
            return Progress::Running;
        }
        if !std::mem::replace(&mut stopping.sealed, true) {
            self.wal.seal(now, &mut effects.disk);
        }
        let quiet = self.wal.is_sealed() && self.snapshots.is_idle();
        if quiet || now >= until + DRAIN_NS { Progress::Stopped } else { Progress::Running }
    }

    /// A frame for a peer was dropped, and with it perhaps answers. So a farewell that hasn't left yet is taken back:
    /// it would say that those requests were refused.
    pub(crate) fn frame_dropped(&mut self, peer: CoreAddr) {
        self.connections.lacks(peer);
        self.outbox.withdraw_farewell(peer);
    }

    /// Takes a peer's farewell: the peer has answered the requests that it took, and has refused all others. Or the
    /// peer returns the farewell of this core.
    pub(crate) fn peer_stops(&mut self, peer: CoreAddr) {
        self.connections.stops(peer);
        if self.stopping.as_ref().is_none_or(|stopping| stopping.seal_at.is_none()) {
            self.outbox.send_control(peer, ControlMessage::Farewell);
        }
        for id in self.forwarded_to(peer) {
            self.park(id);
        }
    }
}
