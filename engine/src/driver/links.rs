//! The table of a core's connections to cores on other nodes. It queues the worker's frames, and tells the worker
//! when a peer connects, disconnects or falls behind. Each driver supplies its own connection type, a [`Link`].

use super::assembler::Assembler;
use super::core_host::CoreHost;
use super::send_queue::SendQueue;
use crate::mailbox::PeerSocket;
use floe_core::seam::{Effects, Input, OutFrame};
use floe_os::sys;
use floe_os::throttled;
use floe_shard::CoreAddr;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// A live connection. Dropping it closes its socket.
pub(super) trait Link {
    /// Queues a frame. Returns false if the queue is full and the frame was dropped.
    fn queue(&mut self, frame: OutFrame, is_urgent: bool) -> bool;

    /// Returns the bytes that are queued or being sent.
    fn queued_bytes(&self) -> usize;
}

/// Identifies one connection, so that a late completion cannot be attributed to the connection that replaced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConnectionId {
    pub(super) peer: CoreAddr,
    /// Unique per core.
    number: u64,
}

/// The parts from which a driver builds a [`Link`]: a socket whose hellos are complete, and its send and receive
/// state.
pub(super) struct Opened {
    pub(super) id: ConnectionId,
    pub(super) socket: OwnedFd,
    pub(super) queue: SendQueue,
    pub(super) assembler: Assembler,
}

/// A core's live connections, by peer.
pub(super) struct Links<L> {
    open: BTreeMap<CoreAddr, LinkEntry<L>>,
    connections_opened: u64,
    send_queue_bytes_max: usize,
}

struct LinkEntry<L> {
    id: ConnectionId,
    link: L,
    /// The number of frames that did not fit into the queue.
    dropped: u64,
    /// The queue size that was last reported to the worker.
    reported_bytes: usize,
}

impl<L: Link> Links<L> {
    pub(super) fn new(send_queue_bytes_max: usize) -> Self {
        Self { open: BTreeMap::new(), connections_opened: 0, send_queue_bytes_max }
    }

    /// Adds new connections and reports changed queue sizes to the worker. If `disconnects_all` is set, then closes
    /// all connections.
    pub(super) fn update(
        &mut self,
        host: &mut CoreHost,
        accepted: Vec<PeerSocket>,
        disconnects_all: bool,
        mut make: impl FnMut(Opened) -> io::Result<L>,
    ) {
        for PeerSocket { socket, cipher, peer, cores } in accepted {
            // An existing connection to this peer has either died unnoticed or belongs to the peer's previous
            // process.
            self.disconnect(host, peer, "replaced by a new connection");
            self.connections_opened += 1;
            let id = ConnectionId { peer, number: self.connections_opened };
            let queue = SendQueue::new(self.send_queue_bytes_max, cipher.clone());
            let opened = Opened { id, socket, queue, assembler: Assembler::new(cipher) };
            match sys::configure_connection(opened.socket.as_fd()).and_then(|()| make(opened)) {
                Ok(link) => {
                    self.open.insert(peer, LinkEntry { id, link, dropped: 0, reported_bytes: 0 });
                    host.on_connected(peer, cores);
                }
                Err(error) => host.on_unusable(peer, &error),
            }
        }

        for (&peer, entry) in &mut self.open {
            // Round down to whole MiB, so that only significant changes are reported.
            let bytes = entry.link.queued_bytes() >> 20 << 20;
            if entry.reported_bytes != bytes {
                entry.reported_bytes = bytes;
                host.inputs.insert(0, Input::SendQueue { peer, bytes });
            }
        }

        while disconnects_all && let Some(&peer) = self.open.keys().next() {
            self.disconnect(host, peer, "this node runs on an older copy");
        }
    }

    /// Queues a turn's frames. Frames for peers without a connection are discarded.
    pub(super) fn queue_frames(&mut self, host: &mut CoreHost) {
        let Effects { urgent_sends, sends, .. } = &mut host.effects;
        let mut dropped = Vec::new();
        for (frames, is_urgent) in [(urgent_sends, true), (sends, false)] {
            for (peer, frame) in frames.drain(..) {
                let Some(entry) = self.open.get_mut(&peer) else { continue };
                if !entry.link.queue(frame, is_urgent) {
                    entry.dropped += 1;
                    if entry.dropped.is_power_of_two() {
                        throttled!(
                            WARN,
                            "dropping frames because the queue to a peer is full",
                            peer = peer.node.0,
                            dropped = entry.dropped
                        );
                    }
                    dropped.push(peer);
                }
            }
        }
        host.on_dropped(dropped);
    }

    /// Closes the connections that the worker asked to close.
    pub(super) fn close_requested(&mut self, host: &mut CoreHost) {
        for (peer, reason) in std::mem::take(&mut host.effects.disconnects) {
            throttled!(WARN, "disconnecting", peer = peer.node.0, %reason);
            self.disconnect(host, peer, &reason.to_string());
        }
    }

    /// Closes a connection that has failed, unless it was already closed or replaced.
    pub(super) fn on_ended(&mut self, host: &mut CoreHost, id: ConnectionId, reason: &str) {
        if self.get(id).is_some() {
            self.disconnect(host, id.peer, reason);
        }
    }

    fn disconnect(&mut self, host: &mut CoreHost, peer: CoreAddr, reason: &str) {
        if let Some(entry) = self.open.remove(&peer) {
            host.on_disconnected(peer, reason, entry.dropped);
        }
    }

    /// Returns the connection, unless it was closed or replaced.
    pub(super) fn get(&mut self, id: ConnectionId) -> Option<&mut L> {
        self.open.get_mut(&id.peer).filter(|entry| entry.id == id).map(|entry| &mut entry.link)
    }

    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut L> {
        self.open.values_mut().map(|entry| &mut entry.link)
    }

    /// Whether any bytes are queued or being sent.
    pub(super) fn has_queued_bytes(&self) -> bool {
        self.open.values().any(|entry| entry.link.queued_bytes() > 0)
    }

    /// Closes all connections without notifying the worker.
    pub(super) fn clear(&mut self) {
        self.open.clear();
    }
}
