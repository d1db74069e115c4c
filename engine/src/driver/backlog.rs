//! Writes of a burst that wait outside the worker until the writes before them are done.
//!
//! A leader proposes much faster than its followers take. Tens of thousands of writes at once would queue up in the
//! connections, and a follower would hear nothing of some of its groups for longer than an election timeout. So a burst
//! enters the replicas a few thousand writes at a time.

use crate::mailbox::load_shedder::BACKLOG_BYTES_MAX;
use floe_core::seam::Input;
use std::collections::VecDeque;

/// The queue of admitted writes that the worker hasn't been given yet.
#[derive(Default)]
pub(super) struct Backlog {
    /// From old to new, each with its bytes.
    writes: VecDeque<(Input, usize)>,
    bytes: usize,
    /// Writes that may still go to the worker in this turn. It is 0 while any wait.
    room: usize,
}

impl Backlog {
    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BACKLOG_BYTES_MAX
    }

    /// The worker takes `room` writes in this turn. Those that wait go first.
    pub(super) fn release(&mut self, room: usize, inputs: &mut Vec<Input>) {
        let count = room.min(self.writes.len());
        for (write, bytes) in self.writes.drain(..count) {
            self.bytes -= bytes;
            inputs.push(write);
        }
        self.room = room - count;
    }

    /// Passes a new write on, or keeps it.
    pub(super) fn pass(&mut self, write: Input, bytes: usize, inputs: &mut Vec<Input>) {
        if self.room > 0 {
            self.room -= 1;
            inputs.push(write);
        } else {
            self.bytes += bytes;
            self.writes.push_back((write, bytes));
        }
    }
}
