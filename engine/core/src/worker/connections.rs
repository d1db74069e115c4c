//! The connections of a core, and the search for those that are stuck.
//!
//! Frames come in on every sound connection all the time: a core sends heartbeats to each core that it is connected to.
//! If it has given up leading, it sends an older node an empty frame now and then instead. A connection that is silent
//! for five election timeouts is closed, and the dialing side makes a new one.
//!
//! TCP notices a peer that is gone, but not a stuck connection. Linux doesn't send a segment that is larger than the
//! window of a receiver that was short of buffers (on a loopback device segments have up to 64 KiB). And it tries no
//! smaller segment as long as the other direction is busy. So the listener also bounds the size of segments
//! (`sys::bound_segments`).
//!
//! Silence is measured in regular looks, not in time. A process that was stopped, or a thread that had no processor,
//! has heard nothing for long either, but its sockets hold what was sent meanwhile.

use crate::protocol::control::CONTROL_VERSION;
use floe_raft::Nanos;
use floe_shard::{BusyReason, CoreAddr, NodeId, Refusal, ShardId};
use std::collections::BTreeMap;

/// The connections of a core.
pub(crate) struct Connections {
    up: BTreeMap<CoreAddr, Connection>,
    /// After so many looks without input a connection counts as stuck.
    looks_max: u64,
}

#[derive(Default)]
struct Connection {
    /// How many cores the peer's node has.
    cores: u16,
    /// The newest protocol version that the peer speaks.
    version: u16,
    /// Whether a frame has come in. Until then the peer may still refuse this node.
    is_heard: bool,
    /// Looks since something came in.
    silent_looks: u64,
    /// Looks since something was sent.
    unsaid_looks: u64,
    /// The peer takes no requests any more.
    stops: bool,
    /// A frame for the peer was dropped: it may lack answers.
    lacks: bool,
    /// Bytes that wait in the driver's queue.
    queued_bytes: usize,
    /// Bytes that callers' requests and answers have reserved for the next frames.
    reserved_bytes: usize,
}

/// What a look found.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Overdue {
    /// Nothing has come in for long. Reported once per silence.
    pub(crate) stuck: Vec<CoreAddr>,
    /// Nothing has been sent for so long that the peer could soon take the connection for stuck.
    pub(crate) owed: Vec<CoreAddr>,
}

impl Connections {
    /// No connections yet. [`Connections::look`] is called every `interval_ns`. A connection counts as stuck after a
    /// silence of five election timeouts.
    pub(crate) fn new(election_timeout_max_ns: Nanos, interval_ns: Nanos) -> Self {
        let looks_max = (5 * election_timeout_max_ns).div_ceil(interval_ns).max(4);
        Self { up: BTreeMap::new(), looks_max }
    }

    /// Takes another election timeout. Silences count anew, since a peer may have sent fewer heartbeats until now.
    pub(crate) fn set_timeout(&mut self, election_timeout_max_ns: Nanos, interval_ns: Nanos) {
        let Self { looks_max, .. } = Self::new(election_timeout_max_ns, interval_ns);
        if std::mem::replace(&mut self.looks_max, looks_max) != looks_max {
            self.up.values_mut().for_each(|connection| connection.silent_looks = 0);
        }
    }

    pub(crate) fn up(&mut self, peer: CoreAddr, cores: u16, version: u16) {
        self.up.insert(peer, Connection { cores, version, ..Connection::default() });
    }

    pub(crate) fn down(&mut self, peer: CoreAddr) {
        self.up.remove(&peer);
    }

    /// A frame has come in.
    pub(crate) fn heard(&mut self, peer: CoreAddr) {
        if let Some(connection) = self.up.get_mut(&peer) {
            (connection.is_heard, connection.silent_looks) = (true, 0);
        }
    }

    /// A frame leaves.
    pub(crate) fn said(&mut self, peer: CoreAddr) {
        if let Some(connection) = self.up.get_mut(&peer) {
            (connection.unsaid_looks, connection.reserved_bytes) = (0, 0);
        }
    }

    pub(crate) fn on_send_queue(&mut self, peer: CoreAddr, bytes: usize) {
        if let Some(connection) = self.up.get_mut(&peer) {
            connection.queued_bytes = bytes;
        }
    }

    /// Reserves room in the queue to a peer, for a caller's request or answer. Nobody would repeat one whose frame is
    /// dropped. The last quarter of the queue is left to Raft and to short messages, such as refusals.
    pub(crate) fn reserve(
        &mut self,
        peer: CoreAddr,
        bytes: usize,
        queue_bytes_max: usize,
    ) -> Result<(), Refusal> {
        let Some(connection) = (bytes > 0).then(|| self.up.get_mut(&peer)).flatten() else { return Ok(()) };
        if connection.queued_bytes + connection.reserved_bytes + bytes > queue_bytes_max / 4 * 3 {
            return Err(Refusal::Busy(BusyReason::Transport));
        }
        connection.reserved_bytes += bytes;
        Ok(())
    }

    /// Whether the peer should get a frame even if there is nothing to say.
    pub(crate) fn is_owed(&self, peer: CoreAddr) -> bool {
        self.up.get(&peer).is_some_and(|connection| connection.unsaid_looks >= self.looks_max / 4)
    }

    /// By how many looks a core may be late, and still show its peers in time that it lives.
    pub(crate) fn looks_to_spare(&self) -> u64 {
        (self.looks_max / 8).min(4)
    }

    /// Counts a look at each connection, and returns the overdue ones. Called regularly.
    pub(crate) fn look(&mut self) -> Overdue {
        let mut found = Overdue::default();
        for (peer, connection) in &mut self.up {
            connection.silent_looks += 1;
            connection.unsaid_looks += 1;
            if connection.silent_looks == self.looks_max {
                found.stuck.push(*peer);
            }
            if connection.unsaid_looks >= self.looks_max / 4 {
                found.owed.push(*peer);
            }
        }
        found
    }

    /// The peer has said that it closes the connection soon.
    pub(crate) fn stops(&mut self, peer: CoreAddr) {
        if let Some(connection) = self.up.get_mut(&peer) {
            connection.stops = true;
        }
    }

    /// Whether requests can be sent there.
    pub(crate) fn takes_requests(&self, peer: CoreAddr) -> bool {
        self.up.get(&peer).is_some_and(|connection| !connection.stops)
    }

    /// A frame for the peer was dropped.
    pub(crate) fn lacks(&mut self, peer: CoreAddr) {
        if let Some(connection) = self.up.get_mut(&peer) {
            connection.lacks = true;
        }
    }

    /// Peers that got every frame, and so each answer.
    pub(crate) fn complete(&self) -> impl Iterator<Item = CoreAddr> {
        self.up.iter().filter(|(_, connection)| !connection.lacks).map(|(peer, _)| *peer)
    }

    /// The newest protocol version that the peer speaks; 0 if it isn't connected.
    pub(crate) fn version(&self, peer: CoreAddr) -> u16 {
        self.up.get(&peer).map_or(0, |connection| connection.version)
    }

    pub(crate) fn has_control_frames(&self, peer: CoreAddr) -> bool {
        self.version(peer) >= CONTROL_VERSION
    }

    pub(crate) fn is_up(&self, peer: CoreAddr) -> bool {
        self.up.contains_key(&peer)
    }

    /// Whether the core of `node` that owns the shard has sent a frame since it was connected.
    pub(crate) fn hears_of(&self, node: NodeId, shard: ShardId) -> bool {
        let home = self.cores_of(node).map(|cores| CoreAddr { node, core: shard.core(cores) });
        home.and_then(|peer| self.up.get(&peer)).is_some_and(|connection| connection.is_heard)
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = CoreAddr> {
        self.up.keys().copied()
    }

    /// The nodes that a connection leads to, ascending.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let mut last = None;
        self.up.keys().map(|peer| peer.node).filter(move |&node| last.replace(node) != Some(node))
    }

    pub(crate) fn reaches(&self, node: NodeId) -> bool {
        self.cores_of(node).is_some()
    }

    /// How many cores a node has; `None` if no connection leads to it.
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
    fn a_connection_that_is_silent_beyond_a_lowered_timeout_is_still_found() {
        let (mut connections, peer) = (Connections::new(100, 1), CoreAddr { node: NodeId(2), core: 0 });
        connections.up(peer, 1, CONTROL_VERSION);
        assert!((0..100).all(|_| connections.look().stuck.is_empty()));
        connections.set_timeout(2, 1);
        assert_eq!((1..1000).find(|_| connections.look().stuck == [peer]), Some(10));
    }

    #[test]
    fn what_brings_nothing_is_stuck_and_what_gets_nothing_is_owed_something() {
        let [silent, working] = [(NodeId(2), 1), (NodeId(3), 0)].map(|(node, core)| CoreAddr { node, core });
        let mut connections = Connections::new(800, 500);
        connections.up(silent, 4, CONTROL_VERSION);
        let hears = |connections: &Connections| connections.hears_of(working.node, ShardId(1));
        connections.up(working, 1, CONTROL_VERSION);
        assert!(!hears(&connections), "it may refuse this node yet");
        for look in 1..10 {
            connections.heard(working);
            connections.said(silent);
            let stuck = if look == 8 { vec![silent] } else { vec![] };
            let owed = if look >= 2 { vec![working] } else { vec![] };
            assert_eq!(connections.look(), Overdue { stuck, owed }, "look {look}");
        }
        assert!(hears(&connections));
        connections.lacks(silent);
        assert!(
            connections.complete().eq([working]),
            "whoever lacks an answer can't be told that there are no others"
        );
        assert_eq!((connections.cores_of(NodeId(2)), connections.cores_of(NodeId(1))), (Some(4), None));
        connections.down(silent);
        assert!(connections.is_up(working) && !connections.is_up(silent) && !connections.reaches(NodeId(2)));
    }
}
