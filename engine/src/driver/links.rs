//! A core's connections with the cores of other nodes. A driver brings its own kind of connection, a [`Link`].

use super::assembler::Assembler;
use super::core_host::CoreHost;
use super::send_queue::SendQueue;
use crate::mailbox::PeerSocket;
use floe_core::protocol::codec::PIECES_VERSION;
use floe_core::seam::{Effects, Input, OutFrame};
use floe_os::sys;
use floe_shard::CoreAddr;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// A live connection. Dropping it closes its socket.
pub(super) trait Link {
    /// Takes a frame. Returns false if the queue is full and the frame was dropped.
    fn queue(&mut self, frame: OutFrame, is_urgent: bool) -> bool;

    /// Bytes that wait to be sent or are being sent.
    fn queued_bytes(&self) -> usize;
}

/// Names a connection in news that may come when it has been replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConnectionId {
    pub(super) peer: CoreAddr,
    /// Unique per core.
    number: u64,
}

/// What a driver makes a [`Link`] of: a socket after the hellos, and its two directions.
pub(super) struct Opened {
    pub(super) id: ConnectionId,
    pub(super) socket: OwnedFd,
    pub(super) queue: SendQueue,
    pub(super) assembler: Assembler,
}

/// A core's live connections, by peer.
pub(super) struct Links<L> {
    open: BTreeMap<CoreAddr, Entry<L>>,
    made: u64,
    send_queue_bytes_max: usize,
}

struct Entry<L> {
    id: ConnectionId,
    link: L,
    /// Frames that didn't fit into the queue.
    dropped: u64,
    /// The length of the queue that the worker knows.
    told_bytes: usize,
}

impl<L: Link> Links<L> {
    pub(super) fn new(send_queue_bytes_max: usize) -> Self {
        Self { open: BTreeMap::new(), made: 0, send_queue_bytes_max }
    }

    /// Takes new connections in, and tells the worker of long queues. With `leaves_peers` it closes all afterwards.
    pub(super) fn update(
        &mut self,
        host: &mut CoreHost,
        accepted: Vec<PeerSocket>,
        leaves_peers: bool,
        mut make: impl FnMut(Opened) -> io::Result<L>,
    ) {
        for PeerSocket { socket, cipher, peer, cores, version } in accepted {
            // If there is an old connection, it is dead without anybody having noticed, or the peer has restarted.
            self.disconnect(host, peer, "replaced by a new connection");
            self.made += 1;
            let id = ConnectionId { peer, number: self.made };
            let queue = SendQueue::new(self.send_queue_bytes_max, version >= PIECES_VERSION, cipher.clone());
            let opened = Opened { id, socket, queue, assembler: Assembler::new(cipher) };
            match sys::watch_connection(opened.socket.as_fd()).and_then(|()| make(opened)) {
                Ok(link) => {
                    self.open.insert(peer, Entry { id, link, dropped: 0, told_bytes: 0 });
                    host.on_connected(peer, cores, version);
                }
                Err(error) => host.on_unusable(peer, &error),
            }
        }
        for (&peer, entry) in &mut self.open {
            let bytes = entry.link.queued_bytes() >> 20 << 20;
            if std::mem::replace(&mut entry.told_bytes, bytes) != bytes {
                host.inputs.insert(0, Input::SendQueue { peer, bytes });
            }
        }
        while leaves_peers && let Some(&peer) = self.open.keys().next() {
            self.disconnect(host, peer, "this node runs on an older copy");
        }
    }

    /// Queues a turn's frames.
    pub(super) fn queue_frames(&mut self, host: &mut CoreHost) {
        let Effects { urgent_sends, sends, .. } = &mut host.effects;
        let mut dropped = Vec::new();
        for (frames, is_urgent) in [(urgent_sends, true), (sends, false)] {
            for (peer, frame) in frames.drain(..) {
                let Some(entry) = self.open.get_mut(&peer) else { continue };
                if !entry.link.queue(frame, is_urgent) {
                    entry.dropped += 1;
                    if entry.dropped.is_power_of_two() {
                        tracing::warn!(%peer, dropped = entry.dropped, "queue to a peer is full: frames dropped");
                    }
                    dropped.push(peer);
                }
            }
        }
        host.on_dropped(dropped);
    }

    /// Closes the connections that a turn has given up.
    pub(super) fn close_unwanted(&mut self, host: &mut CoreHost) {
        for (peer, reason) in std::mem::take(&mut host.effects.disconnects) {
            tracing::warn!(%peer, %reason, "disconnecting");
            self.disconnect(host, peer, &reason.to_string());
        }
    }

    /// Closes a connection that has ended, unless it is gone.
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

    /// The connection, unless it is gone.
    pub(super) fn get(&mut self, id: ConnectionId) -> Option<&mut L> {
        self.open.get_mut(&id.peer).filter(|entry| entry.id == id).map(|entry| &mut entry.link)
    }

    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut L> {
        self.open.values_mut().map(|entry| &mut entry.link)
    }

    /// Whether something waits to be sent or is being sent.
    pub(super) fn have_queue(&self) -> bool {
        self.open.values().any(|entry| entry.link.queued_bytes() > 0)
    }

    /// Closes all connections, and tells nobody.
    pub(super) fn clear(&mut self) {
        self.open.clear();
    }
}
