//! [`ReadBudget`]: bounds the answers to reads that a core has built and not yet handed on.
//!
//! A request is short and its answer may be long, so the bound on requests bounds no memory. A read therefore gets its
//! room before its answer is built. It waits for that in order of its arrival, and is never refused here.
//!
//! | the answer is built | its room |
//! |---|---|
//! | by the core | what the turn has left of [`TURN_BYTES_MAX`]; the last answer may exceed that |
//! | by a job | one of [`JOBS_MAX`] places, until the core has taken the result |

use crate::group::PendingRead;
use crate::ids::ShardId;
use crate::machine::Job;
use floe_raft::Index;
use std::collections::VecDeque;

/// Bytes of rows that the core reads from one turn to the next.
const TURN_BYTES_MAX: usize = 8 << 20;
/// Reads that jobs do at once. Each brings one page or one value.
const JOBS_MAX: usize = 64;

/// A read that could have been served, and waits for a turn with room.
pub(crate) struct DeferredRead {
    pub(crate) shard: ShardId,
    /// The state at this index was new enough for it, and so is any later one.
    pub(crate) applied: Index,
    pub(crate) read: PendingRead,
}

/// What a core's reads have taken, and those that wait.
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

    pub(crate) fn defer(&mut self, read: DeferredRead) {
        self.deferred.push_back(read);
    }

    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// The read that has waited longest, if there is room for it.
    pub(crate) fn next_deferred(&mut self) -> Option<DeferredRead> {
        self.has_room().then(|| self.deferred.pop_front())?
    }

    /// Returns the job with its token if it may start now.
    pub(super) fn admit_job(&mut self, job: (u64, Job)) -> Option<(u64, Job)> {
        if self.jobs_running == JOBS_MAX {
            self.jobs_waiting.push_back(job);
            return None;
        }
        self.jobs_running += 1;
        Some(job)
    }

    /// Returns the job that takes the place of one that is done.
    pub(super) fn on_job_done(&mut self) -> Option<(u64, Job)> {
        let next = self.jobs_waiting.pop_front();
        self.jobs_running -= usize::from(next.is_none());
        next
    }
}
