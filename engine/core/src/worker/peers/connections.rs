//! Tracks a core's connections to the cores of other nodes, and detects connections that are stuck.
//!
//! A healthy connection is never silent, because a core sends heartbeats to every core that it is connected to. A
//! connection
//! that has been silent for five election timeouts is closed, and the dialing side opens a new one.
//!
//! This is needed because TCP detects a dead peer, but not a stuck connection. If a receiver was short of buffers,
//! Linux does not send a segment that is larger than its window (loopback segments have up to 64 KiB), and it does
//! not try a smaller one while the other direction is busy. For the same reason the listener limits the segment
//! size (`sys::limit_tcp_segment_size`).
//!
//! Silence is measured in periodic checks instead of elapsed time. A process that was suspended or got no CPU has also
//! received nothing for a long time, but the data is waiting in its sockets and its connections are healthy.

use floe_raft::Nanos;
use floe_shard::{BusyReason, CoreAddr, NodeId, Rejection, ShardId};
use std::collections::BTreeMap;

/// Rows up to this size are limited only by their own send queue, so that small reads continue beside large writes.
const SHORT_ROWS_BYTES_MAX: usize = 1 << 10;
const SHORT_QUEUE_BYTES_MAX: usize = 256 << 10;

/// The connections of a core.
pub(crate) struct Connections {
    up: BTreeMap<CoreAddr, Connection>,
    /// A connection is considered stuck after this many checks without input.
    silent_checks_max: u64,
    /// Rows for peers are rejected while all send queues together have this size.
    pub(crate) queued_bytes_max: usize,
}

#[derive(Default)]
struct Connection {
    /// How many cores the peer's node has.
    cores: u16,
    /// Whether a frame has been received. Until then, the peer may still reject this node.
    has_received: bool,
    /// The number of checks since anything was received.
    checks_since_received: u64,
    /// The number of checks since anything was sent.
    checks_since_sent: u64,
    /// The peer is shutting down and accepts no more requests.
    is_stopping: bool,
    /// A frame for the peer was dropped, so it may have missed responses.
    has_dropped_frame: bool,
    /// The number of bytes in the driver's send queue.
    queued_bytes: usize,
    /// The bytes that requests and responses have reserved for the next frames.
    reserved_bytes: usize,
}

/// The result of one periodic check.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Overdue {
    /// Peers from which nothing has arrived for too long. Each period of silence is reported once.
    pub(crate) stuck: Vec<CoreAddr>,
    /// Peers that need a keepalive frame, because they could soon consider the connection stuck.
    pub(crate) need_keepalive: Vec<CoreAddr>,
}

impl Connections {
    /// Creates an empty set. [`Connections::check`] must be called every `interval_ns`.
    pub(crate) fn new(election_timeout_max_ns: Nanos, interval_ns: Nanos) -> Self {
        let silent_checks_max = (5 * election_timeout_max_ns).div_ceil(interval_ns).max(4);
        Self { up: BTreeMap::new(), silent_checks_max, queued_bytes_max: usize::MAX }
    }

    /// Applies a new election timeout. The silence counters restart, because peers may have been sending heartbeats
    /// less often until now.
    pub(crate) fn set_timeout(&mut self, election_timeout_max_ns: Nanos, interval_ns: Nanos) {
        let Self { silent_checks_max, .. } = Self::new(election_timeout_max_ns, interval_ns);
        if std::mem::replace(&mut self.silent_checks_max, silent_checks_max) != silent_checks_max {
            for connection in self.up.values_mut() {
                connection.checks_since_received = 0;
            }
        }
    }

    pub(crate) fn on_up(&mut self, peer: CoreAddr, cores: u16) {
        self.up.insert(peer, Connection { cores, ..Connection::default() });
    }

    pub(crate) fn on_down(&mut self, peer: CoreAddr) {
        self.up.remove(&peer);
    }

    /// Records that data was received from the peer.
    pub(crate) fn record_received(&mut self, peer: CoreAddr) {
        if let Some(connection) = self.up.get_mut(&peer) {
            connection.has_received = true;
            connection.checks_since_received = 0;
        }
    }

    /// Records that a frame was sent to the peer.
    pub(crate) fn record_sent(&mut self, peer: CoreAddr) {
        if let Some(connection) = self.up.get_mut(&peer) {
            connection.checks_since_sent = 0;
            connection.reserved_bytes = 0;
        }
    }

    pub(crate) fn on_send_queue(&mut self, peer: CoreAddr, bytes: usize) {
        if let Some(connection) = self.up.get_mut(&peer) {
            connection.queued_bytes = bytes;
        }
    }

    /// Reserves space in a peer's send queue for a caller's request or response, because nobody would resend it if
    /// its frame were dropped. The last quarter of the queue is kept for Raft and for short messages such as
    /// rejections.
    pub(crate) fn reserve(
        &mut self,
        peer: CoreAddr,
        bytes: usize,
        queue_bytes_max: usize,
    ) -> Result<(), Rejection> {
        if bytes == 0 {
            return Ok(());
        }
        let Some(connection) = self.up.get_mut(&peer) else { return Ok(()) };
        if connection.queued_bytes + connection.reserved_bytes + bytes > queue_bytes_max / 4 * 3 {
            return Err(Rejection::Busy(BusyReason::Transport));
        }
        connection.reserved_bytes += bytes;
        Ok(())
    }

    /// Like [`Connections::reserve`], for rows. Unlike requests and log entries, they count against no other budget. A
    /// peer whose own queue is short gets its rows in any case, so that a slow peer cannot starve the others.
    pub(crate) fn reserve_rows(
        &mut self,
        peer: CoreAddr,
        bytes: usize,
        queue_bytes_max: usize,
    ) -> Result<(), Rejection> {
        let total_bytes = || self.up.keys().map(|&other| self.backlog_bytes(other)).sum::<usize>();
        let is_short = bytes <= SHORT_ROWS_BYTES_MAX || self.backlog_bytes(peer) <= SHORT_QUEUE_BYTES_MAX;
        if !is_short && total_bytes() >= self.queued_bytes_max {
            return Err(Rejection::Busy(BusyReason::Transport));
        }
        self.reserve(peer, bytes, queue_bytes_max)
    }

    /// The bytes that are queued for a peer, or reserved for its next frames.
    pub(crate) fn backlog_bytes(&self, peer: CoreAddr) -> usize {
        self.up.get(&peer).map_or(0, |connection| connection.queued_bytes + connection.reserved_bytes)
    }

    /// Whether the peer needs a keepalive frame even if there is nothing to send.
    pub(crate) fn needs_keepalive(&self, peer: CoreAddr) -> bool {
        self.up
            .get(&peer)
            .is_some_and(|connection| connection.checks_since_sent >= self.silent_checks_max / 4)
    }

    /// The number of checks that an idle core may skip while still sending its keepalives in time.
    pub(crate) fn skippable_checks(&self) -> u64 {
        (self.silent_checks_max / 8).min(4)
    }

    /// Advances each connection's counters by one check, and returns the overdue connections.
    pub(crate) fn check(&mut self) -> Overdue {
        let mut overdue = Overdue::default();
        for (peer, connection) in &mut self.up {
            connection.checks_since_received += 1;
            connection.checks_since_sent += 1;
            if connection.checks_since_received == self.silent_checks_max {
                overdue.stuck.push(*peer);
            }
            if connection.checks_since_sent >= self.silent_checks_max / 4 {
                overdue.need_keepalive.push(*peer);
            }
        }
        overdue
    }

    /// Records that the peer has announced its shutdown.
    pub(crate) fn record_farewell(&mut self, peer: CoreAddr) {
        if let Some(connection) = self.up.get_mut(&peer) {
            connection.is_stopping = true;
        }
    }

    /// Whether requests can be sent to the peer.
    pub(crate) fn accepts_requests(&self, peer: CoreAddr) -> bool {
        self.up.get(&peer).is_some_and(|connection| !connection.is_stopping)
    }

    /// Records that a frame for the peer was dropped.
    pub(crate) fn record_dropped_frame(&mut self, peer: CoreAddr) {
        if let Some(connection) = self.up.get_mut(&peer) {
            connection.has_dropped_frame = true;
        }
    }

    /// The peers for which no frame was dropped, and which were therefore sent every response.
    pub(crate) fn peers_without_drops(&self) -> impl Iterator<Item = CoreAddr> {
        self.up.iter().filter(|(_, connection)| !connection.has_dropped_frame).map(|(peer, _)| *peer)
    }

    pub(crate) fn is_up(&self, peer: CoreAddr) -> bool {
        self.up.contains_key(&peer)
    }

    /// Whether the core of `node` that owns the shard has sent a frame since it was connected.
    pub(crate) fn has_received_from(&self, node: NodeId, shard: ShardId) -> bool {
        let owner = self.cores_of(node).map(|cores| CoreAddr { node, core: shard.core(cores) });
        owner.and_then(|peer| self.up.get(&peer)).is_some_and(|connection| connection.has_received)
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = CoreAddr> {
        self.up.keys().copied()
    }

    /// The connected nodes, in ascending order.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let mut last = None;
        self.up.keys().map(|peer| peer.node).filter(move |&node| last.replace(node) != Some(node))
    }

    pub(crate) fn reaches(&self, node: NodeId) -> bool {
        self.cores_of(node).is_some()
    }

    /// The number of cores of a node, or `None` if it is not connected.
    pub(crate) fn cores_of(&self, node: NodeId) -> Option<u16> {
        let first = CoreAddr { node, core: 0 };
        let (peer, connection) = self.up.range(first..).next()?;
        (peer.node == node).then_some(connection.cores)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_connection_is_reported_stuck_after_timeout_is_lowered() {
        let mut connections = Connections::new(100, 1);
        let peer = CoreAddr { node: NodeId(2), core: 0 };
        connections.on_up(peer, 1);
        assert!((0..100).all(|_| connections.check().stuck.is_empty()));
        connections.set_timeout(2, 1);
        assert_eq!((1..1000).find(|_| connections.check().stuck == [peer]), Some(10));
    }

    #[test]
    fn silent_peer_is_reported_stuck_and_unaddressed_peer_needs_keepalive() {
        let [silent, working] = [(NodeId(2), 1), (NodeId(3), 0)].map(|(node, core)| CoreAddr { node, core });
        let mut connections = Connections::new(800, 500);
        connections.on_up(silent, 4);
        let hears = |connections: &Connections| connections.has_received_from(working.node, ShardId(1));
        connections.on_up(working, 1);
        assert!(!hears(&connections), "a peer that has sent nothing may still reject this node");
        for check in 1..10 {
            connections.record_received(working);
            connections.record_sent(silent);
            let stuck = if check == 8 { vec![silent] } else { vec![] };
            let need_keepalive = if check >= 2 { vec![working] } else { vec![] };
            assert_eq!(connections.check(), Overdue { stuck, need_keepalive }, "check {check}");
        }
        assert!(hears(&connections));
        connections.record_dropped_frame(silent);
        assert!(
            connections.peers_without_drops().eq([working]),
            "a peer that may have missed a response must not get a farewell"
        );
        assert_eq!((connections.cores_of(NodeId(2)), connections.cores_of(NodeId(1))), (Some(4), None));
        connections.on_down(silent);
        assert!(connections.is_up(working) && !connections.is_up(silent) && !connections.reaches(NodeId(2)));
    }
}
