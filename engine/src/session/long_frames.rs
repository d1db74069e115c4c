//! A session's side of the budget for long frames (`memory.rs`).
//!
//! The length of a frame is known from its header. If it is more than one read can deliver, the session needs room for
//! all of it before it reads on, so every frame that was begun can also be finished.

use super::Session;
use super::frames::{BUFFER_BYTES, FrameProgress};
use super::memory::{FrameRoom, STALLED_AFTER_NS};
use floe_os::clock;
use floe_raft::Nanos;

/// The long frame that a client is sending.
pub(super) enum LongFrame {
    /// Nothing is read until there is room for it.
    Waiting,
    Arriving {
        _room: FrameRoom,
        /// How many times [`BUFFER_BYTES`] have arrived, and since when. Less than that does not count as progress.
        pieces: usize,
        since: Nanos,
    },
}

impl Session {
    /// Records how much of a long frame has arrived, and asks for room if it is a new one. Returns whether it has room.
    pub(super) fn on_long_frame(&self, progress: FrameProgress, now: Nanos) -> bool {
        let mut state = self.state.lock();
        let arrived = progress.received / BUFFER_BYTES;
        match &mut state.long_frame {
            Some(LongFrame::Waiting) => {}
            Some(LongFrame::Arriving { pieces, since, .. }) => {
                if std::mem::replace(pieces, arrived) != arrived {
                    *since = now;
                }
            }
            None => {
                let room = state.charge.memory.reserve_frame(self.number, progress.len);
                let arriving = room.map(|_room| LongFrame::Arriving { _room, pieces: arrived, since: now });
                state.long_frame = Some(arriving.unwrap_or(LongFrame::Waiting));
            }
        }
        matches!(state.long_frame, Some(LongFrame::Arriving { .. }))
    }

    /// Frees the room of a frame that is complete.
    pub(super) fn end_long_frame(&self) {
        self.state.lock().long_frame = None;
    }

    /// Continues to read the frame that has waited for this room.
    pub(super) fn resume_frame(&self, _room: FrameRoom) {
        self.queue(|state| {
            if let Some(waiting @ LongFrame::Waiting) = &mut state.long_frame {
                *waiting = LongFrame::Arriving { _room, pieces: 0, since: clock::now() };
            }
        });
    }

    /// Whether the client holds room for a frame that it has stopped sending.
    pub(super) fn has_stalled_frame(&self) -> bool {
        let state = self.state.lock();
        let Some(LongFrame::Arriving { since, .. }) = state.long_frame else { return false };
        // If data is waiting in the socket, it is the node that is late.
        let is_node_late =
            || state.accepts_more_input() && self.socket.peek(&mut [0]).is_ok_and(|got| got > 0);
        clock::now().saturating_sub(since) >= STALLED_AFTER_NS && !is_node_late()
    }
}
