//! [`ReadBudget`] limits the memory of read results that a core has built but not yet delivered.
//!
//! A short request can have a large result, so limiting the number of requests does not limit memory. A read
//! therefore has to obtain budget before its result is built. Reads wait for that in arrival order, and are never
//! rejected here.
//!
//! | result is built by | budget |
//! |---|---|
//! | the core | what the turn has left of [`TURN_BYTES_MAX`]; the last result may exceed it |
//! | a job | one of [`JOBS_MAX`] places, until the core has taken the result |

use crate::machine::Job;
use crate::message::ids::ShardId;
use crate::state::pending_read::PendingRead;
use floe_raft::Index;
use std::collections::VecDeque;

/// The most bytes of rows that the core reads from one turn to the next.
const TURN_BYTES_MAX: usize = 8 << 20;
/// Reading an SSTable block from the caches counts as this many bytes of rows, which allows 512 blocks per turn.
const BYTES_PER_BLOCK: usize = 16 << 10;
/// The most read jobs that run at once. Each returns one page or one value.
const JOBS_MAX: usize = 64;

/// A read that was ready to be served, but waits for a turn with budget left.
pub(crate) struct DeferredRead {
    pub(crate) shard: ShardId,
    /// The state at this index was fresh enough for the read, and so is any later state.
    pub(crate) applied: Index,
    pub(crate) read: PendingRead,
}

/// The budget that a core's reads have used, and the reads that are waiting for more.
#[derive(Default)]
pub(crate) struct ReadBudget {
    turn_bytes: usize,
    deferred: VecDeque<DeferredRead>,
    jobs_running: usize,
    jobs_waiting: VecDeque<(u64, Job)>,
}

impl ReadBudget {
    pub(crate) fn begin_turn(&mut self) {
        self.turn_bytes = 0;
    }

    pub(crate) fn has_room(&self) -> bool {
        self.turn_bytes < TURN_BYTES_MAX
    }

    pub(crate) fn spend(&mut self, bytes: usize) {
        self.turn_bytes += bytes;
    }

    /// Charges the time that the core has spent on reading SSTable blocks from the caches.
    pub(crate) fn spend_blocks(&mut self, blocks: u32) {
        self.spend(blocks as usize * BYTES_PER_BLOCK);
    }

    pub(crate) fn defer(&mut self, read: DeferredRead) {
        self.deferred.push_back(read);
    }

    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Returns the oldest waiting read, if there is budget for it.
    pub(crate) fn next_deferred(&mut self) -> Option<DeferredRead> {
        if self.has_room() { self.deferred.pop_front() } else { None }
    }

    /// Returns the job if it may start now, and otherwise queues it.
    pub(super) fn admit_job(&mut self, job: (u64, Job)) -> Option<(u64, Job)> {
        if self.jobs_running == JOBS_MAX {
            self.jobs_waiting.push_back(job);
            return None;
        }
        debug_assert!(
            self.jobs_waiting.is_empty(),
            "a job overtakes {} waiting ones",
            self.jobs_waiting.len()
        );
        self.jobs_running += 1;
        Some(job)
    }

    /// Returns the queued job that takes the place of a finished one.
    pub(super) fn on_job_done(&mut self) -> Option<(u64, Job)> {
        let next = self.jobs_waiting.pop_front();
        if next.is_none() {
            self.jobs_running -= 1;
        }
        next
    }
}
