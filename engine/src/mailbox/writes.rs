//! [`Writes`] is a batch of short writes for one core. Their commands share one buffer, which saves an allocation
//! per write.

use crate::mailbox::Recipient;
use bytes::Bytes;
use floe_core::op::{Op, Response};
use floe_core::seam::SHARED_COMMAND_BYTES_MAX;
use floe_raft::{Nanos, prefetch};
use floe_shard::{Rejection, ShardId};
use std::sync::Arc;

/// The maximum number of writes in a batch. The core tracks them with one bit each in a `u64`.
pub const WRITES_MAX: usize = u64::BITS as usize;
/// The buffer is kept small, because any one command keeps all of it allocated.
const BUFFER_BYTES_MAX: usize = 32 << 10;
const PREFETCHED_BYTES: usize = 384;
/// Commands are aligned, because they are read in place.
const ALIGNMENT: usize = 8;

struct Write {
    shard: ShardId,
    deadline: Nanos,
    /// The offset in the buffer at which this write's command ends.
    end: usize,
}

/// A batch of writes for one core, whose responses go to consecutive places of one recipient.
pub struct Writes {
    /// Receives the responses.
    pub recipient: Arc<dyn Recipient>,
    /// The place of the first write's response.
    pub first: u32,
    /// As in a [`Post`](crate::mailbox::Post).
    pub park_until: Nanos,
    writes: Vec<Write>,
    commands: Vec<u8>,
}

impl Writes {
    pub(crate) fn new(recipient: Arc<dyn Recipient>, first: u32, park_until: Nanos) -> Self {
        Self { recipient, first, park_until, writes: Vec::new(), commands: Vec::new() }
    }

    /// Reserves capacity for `writes` commands of `command_bytes` each.
    pub(crate) fn reserve(&mut self, writes: usize, command_bytes: usize) {
        self.writes.reserve_exact(writes);
        self.commands.reserve_exact(BUFFER_BYTES_MAX.min(writes * command_bytes.next_multiple_of(ALIGNMENT)));
    }

    /// Whether another write might not fit.
    pub(crate) fn is_full(&self) -> bool {
        self.writes.len() == WRITES_MAX || self.commands.len() + SHARED_COMMAND_BYTES_MAX > BUFFER_BYTES_MAX
    }

    /// Adds a write with a copy of its command.
    pub(crate) fn push(&mut self, shard: ShardId, deadline: Nanos, command: &[u8]) {
        self.push_with(shard, deadline, |buffer| buffer.extend_from_slice(command));
    }

    /// Adds a write whose command `append` encodes at the end of the buffer.
    pub(super) fn push_with(&mut self, shard: ShardId, deadline: Nanos, append: impl FnOnce(&mut Vec<u8>)) {
        debug_assert!(self.writes.len() < WRITES_MAX, "a batch already has {} writes", self.writes.len());
        self.commands.resize(self.commands.len().next_multiple_of(ALIGNMENT), 0);
        append(&mut self.commands);
        self.writes.push(Write { shard, deadline, end: self.commands.len() });
        // Prefetch the next bytes, so that the next caller does not take a cache miss while holding the mailbox's
        // lock.
        let spare = self.commands.spare_capacity_mut();
        prefetch(&spare[..spare.len().min(PREFETCHED_BYTES)]);
    }

    /// Keeps the first `count` writes and rejects the rest.
    pub fn reject_from(&mut self, count: usize, rejection: &Rejection) {
        for place in self.first + count as u32..self.first + self.writes.len() as u32 {
            self.recipient.receive(place, Response::Rejected(rejection.clone()));
        }
        self.writes.truncate(count);
    }

    /// The number of writes in the batch.
    pub fn count(&self) -> usize {
        self.writes.len()
    }

    /// Returns the recipient, and the requests with their deadlines.
    pub fn unpack(self) -> (Arc<dyn Recipient>, impl ExactSizeIterator<Item = (Op, Nanos)>) {
        let commands = Bytes::from(self.commands);
        let mut start = 0;
        let requests = self.writes.into_iter().map(move |Write { shard, deadline, end }| {
            let start = std::mem::replace(&mut start, end.next_multiple_of(ALIGNMENT));
            (Op::Write { shard, command: commands.slice(start..end) }, deadline)
        });
        (self.recipient, requests)
    }
}
