//! Holds back the writes of a burst until the writes ahead of them have completed.
//!
//! A leader can propose much faster than its followers can accept entries. Tens of thousands of simultaneous writes
//! would queue up in the connections, and a follower would hear nothing from some of its Raft groups for longer
//! than an election timeout. A burst is therefore passed to the worker a few thousand writes at a time, in order.

use floe_core::seam::Input;
use std::collections::VecDeque;

/// The most bytes of writes in the backlog, between a core's mailbox and its worker, however much memory the node has.
const BYTES_MAX: usize = if cfg!(test) { 8 << 10 } else { 64 << 20 };

/// The queue of admitted writes that have not been passed to the worker yet.
#[derive(Default)]
pub(super) struct Backlog {
    /// The writes and their sizes, oldest first.
    writes: VecDeque<(Input, usize)>,
    bytes: usize,
    /// How many more writes may go to the worker in this turn. It is 0 while any are queued, so new writes cannot
    /// overtake them.
    room: usize,
}

impl Backlog {
    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    pub(super) fn is_full(&self, bytes_max: usize) -> bool {
        self.bytes >= bytes_max.min(BYTES_MAX)
    }

    /// Allows the worker `room` writes in this turn, and passes it the queued ones first.
    pub(super) fn release(&mut self, room: usize, inputs: &mut Vec<Input>) {
        let count = room.min(self.writes.len());
        for (write, bytes) in self.writes.drain(..count) {
            self.bytes -= bytes;
            inputs.push(write);
        }
        self.room = room - count;
        debug_assert!(
            !self.writes.is_empty() || self.bytes == 0,
            "an empty backlog has {} bytes",
            self.bytes
        );
    }

    /// Passes a new write to the worker if there is room, and otherwise queues it.
    pub(super) fn pass(&mut self, write: Input, bytes: usize, inputs: &mut Vec<Input>) {
        if self.room > 0 {
            debug_assert!(self.writes.is_empty(), "a new write overtakes {} queued ones", self.writes.len());
            self.room -= 1;
            inputs.push(write);
        } else {
            self.bytes += bytes;
            self.writes.push_back((write, bytes));
        }
    }
}
