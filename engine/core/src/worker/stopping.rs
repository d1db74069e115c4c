//! Shuts a core down gracefully, so that callers hardly notice.
//!
//! 1. The core transfers its leaderships ([`floe_shard::MultiRaft::retire`]). Meanwhile it keeps serving, by
//!    executing requests or forwarding them to the new leaders. This step ends when no leadership is left, or when
//!    nobody takes the rest, because the other nodes may be stopping too.
//! 2. It trims a large WAL by saving snapshots, for up to [`TRIM_NS`], so that the next start has almost nothing to
//!    replay. It skips this if saving would take longer than replaying, or if its disk is short of space or stalled.
//! 3. The core stops accepting requests, and waits up to [`DRAIN_NS`] for those in flight. Its rejections make
//!    callers and peers try another node.
//! 4. After its last responses, the core sends each peer a *farewell*, which says that all other requests from that
//!    peer were rejected. So even a request that is in transit on a closing connection has a known outcome. A peer
//!    for which a frame was dropped may have missed a response, so it gets no farewell and the outcome of its
//!    requests stays unknown.
//! 5. The core waits for its peers to echo the farewell, because frames that are still buffered when a connection
//!    closes can be lost. Then it seals its WAL.

use super::context::Context;
use super::core::{HOUSEKEEPING_NS, MS, Progress};
use super::routing::Router;
use crate::protocol::control::ControlMessage;
use crate::tuning::Shortcuts;
use floe_os::space::Fill;
use floe_raft::Nanos;
use floe_shard::CoreAddr;

/// How long the core waits for requests in flight. It waits as long again for its WAL to be sealed.
const DRAIN_NS: Nanos = 3_000 * MS;
/// How long the core waits for its peers' farewells. A peer that has crashed sends none.
const FAREWELL_NS: Nanos = 1_000 * MS;

/// How long the core may spend on trimming its WAL.
const TRIM_NS: Nanos = 5_000 * MS;
/// Trimming is abandoned when a WAL write has been waiting for this long.
const TRIM_STALL_NS: Nanos = 1_000 * MS;

/// The progress of trimming the WAL.
struct WalTrim {
    check_at: Nanos,
    give_up_at: Nanos,
}

impl WalTrim {
    fn begin(cx: &Context) -> Self {
        let Shortcuts { trimmed_wal_bytes_min, snapshot_cost_bytes, .. } = cx.config.shortcuts;
        let wal_bytes = cx.wal.bytes_in_use();
        let costs =
            cx.multi.replicas().shards().map(|shard| cx.multi.rebase_bytes(shard, snapshot_cost_bytes));
        let is_worthwhile = wal_bytes >= trimmed_wal_bytes_min && costs.sum::<u64>() < wal_bytes;
        Self { check_at: cx.now, give_up_at: if is_worthwhile { cx.now + TRIM_NS } else { cx.now } }
    }

    /// Continues to trim. Returns false once that is finished or abandoned.
    fn advance(&mut self, cx: &mut Context) -> bool {
        // Trimming replaces the spare segments, which a node with a full disk needs for its next start.
        let has_room = cx.config.disk.fill() == Fill::Sufficient && !cx.wal.is_tight();
        let is_stalled = cx.wal.waiting_since().is_some_and(|since| cx.now > since + TRIM_STALL_NS);
        if cx.now >= self.give_up_at || !has_room || is_stalled {
            return false;
        }
        if cx.now >= self.check_at {
            self.check_at = cx.now + HOUSEKEEPING_NS;
            let Some(shards) = cx.wal.trim() else { return false };
            cx.multi.free_bases(&shards);
        }
        true
    }
}

/// The progress of a core's shutdown.
pub(crate) struct Stopping {
    /// The number of leaderships that remain. The next one must be transferred by `transfer_until`.
    leaderships: usize,
    transfer_until: Nanos,
    /// It is set once the transfers are over.
    trim: Option<WalTrim>,
    /// When to give up on the requests in flight. It is set once the core stops accepting new ones.
    drain_until: Option<Nanos>,
    /// When to seal the WAL at the latest. It is set once the farewells have been sent.
    seal_at: Option<Nanos>,
    is_sealing: bool,
}

impl Stopping {
    /// When the shutdown needs a turn even if there is no input.
    pub(crate) fn deadline(&self) -> Nanos {
        match (self.drain_until, self.seal_at) {
            (None, _) => self.trim.as_ref().map_or(self.transfer_until, |trim| trim.check_at),
            (Some(until), _) if self.is_sealing => until + DRAIN_NS,
            (Some(until), seal_at) => seal_at.unwrap_or(until),
        }
    }

    /// Starts to transfer the leaderships.
    pub(crate) fn begin(cx: &mut Context) -> Self {
        cx.multi.retire(cx.now);
        Self {
            leaderships: cx.multi.leadership().leading(),
            transfer_until: next_transfer_deadline(cx),
            trim: None,
            drain_until: None,
            seal_at: None,
            is_sealing: false,
        }
    }

    /// Advances the shutdown. Called at the end of each turn.
    pub(crate) fn advance(
        &mut self,
        router: &mut Router,
        are_files_saved: bool,
        cx: &mut Context,
    ) -> Progress {
        let now = cx.now;
        // Wait for the leadership transfers for as long as they make progress.
        if cx.multi.leadership().leading() < self.leaderships {
            self.leaderships = cx.multi.leadership().leading();
            self.transfer_until = next_transfer_deadline(cx);
        }
        if self.trim.is_none() && !cx.multi.leadership().has_retired() && now < self.transfer_until {
            return Progress::Running;
        }

        if self.drain_until.is_none() && self.trim.get_or_insert_with(|| WalTrim::begin(cx)).advance(cx) {
            return Progress::Running;
        }
        cx.wal.stop_trimming();

        // Drain the requests in flight.
        router.close(cx);
        let until = *self.drain_until.get_or_insert(now + DRAIN_NS);
        if now >= until {
            router.answer_all(cx);
        }
        if !router.requests().is_empty() {
            return Progress::Running;
        }

        // Every accepted request has been answered, so the farewell is now true.
        if self.seal_at.is_none() {
            debug_assert_eq!(router.in_flight(), 0, "a farewell would overtake delayed responses");
            self.seal_at = Some(now + FAREWELL_NS);
            for peer in cx.connections.peers_without_drops() {
                cx.outbox.send_control(peer, ControlMessage::Farewell);
            }
        }
        let is_awaited = |peer| cx.connections.accepts_requests(peer);
        if self.seal_at.is_some_and(|at| now < at) && cx.connections.peers_without_drops().any(is_awaited) {
            return Progress::Running;
        }

        if !std::mem::replace(&mut self.is_sealing, true) {
            cx.wal.seal(now, &mut cx.effects.disk);
        }
        let is_quiet = cx.wal.is_sealed() && are_files_saved;
        if is_quiet || now >= until + DRAIN_NS { Progress::Stopped } else { Progress::Running }
    }
}

/// The deadline for the next leadership transfer, which allows two attempts of one election timeout each.
fn next_transfer_deadline(cx: &Context) -> Nanos {
    cx.now + 2 * cx.config.shard.raft.election_timeout_max_ns
}

/// Handles a peer's farewell, and echoes it unless this core has already sent its own. The peer has answered every
/// request that it accepted, and all others count as rejected.
pub(crate) fn on_farewell(peer: CoreAddr, own: Option<&Stopping>, router: &mut Router, cx: &mut Context) {
    cx.connections.record_farewell(peer);
    if own.is_none_or(|stopping| stopping.seal_at.is_none()) {
        cx.outbox.send_control(peer, ControlMessage::Farewell);
    }
    router.on_peer_farewell(peer);
}
