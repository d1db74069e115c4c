//! Accounting for requests that have not been answered yet.

use crate::message::config::MemoryLimits;
use crate::message::request::{BusyReason, Rejection, RequestId, ShardResponse};
use std::collections::BTreeSet;

/// Counts the open requests, and drops the answers that nobody waits for any longer.
///
/// An abandoned request stays in whatever queue it is in, because finding it would cost more than completing it.
/// Its answer is discarded here.
///
/// Invariant: `abandoned` is empty whenever no request is open, so stale ids cannot accumulate.
#[derive(Default)]
pub(crate) struct Callers {
    open: usize,
    abandoned: BTreeSet<RequestId>,
    /// The number of requests that wait for a lock or a pause, and the size of their commands.
    blocked: usize,
    blocked_bytes: usize,
    pub(crate) blocked_max: usize,
    pub(crate) limits: MemoryLimits,
}

impl Callers {
    pub(crate) fn opened(&mut self) {
        debug_assert!(
            self.open > 0 || self.abandoned.is_empty(),
            "stale abandoned requests: {:?}",
            self.abandoned
        );
        self.open += 1;
    }

    pub(crate) fn abandon(&mut self, id: RequestId) {
        if self.open > 0 {
            self.abandoned.insert(id);
        }
    }

    /// Whether anybody still waits for the answer to `id`.
    pub(crate) fn wants(&self, id: RequestId) -> bool {
        self.abandoned.is_empty() || !self.abandoned.contains(&id)
    }

    /// Marks a request as finished.
    pub(crate) fn close(&mut self, id: RequestId) {
        assert!(self.open > 0, "{id:?} is answered, but no request is open");
        self.open -= 1;
        if !self.abandoned.is_empty() {
            self.abandoned.remove(&id);
            if self.open == 0 {
                self.abandoned.clear();
            }
        }
    }

    pub(crate) fn answer(
        &mut self,
        id: RequestId,
        answer: ShardResponse,
        answers: &mut Vec<(RequestId, ShardResponse)>,
    ) {
        if self.wants(id) {
            answers.push((id, answer));
        }
        self.close(id);
    }

    /// Counts a request that is about to wait for a lock or a pause, or rejects it if too many are waiting.
    pub(crate) fn block(&mut self, bytes: usize) -> Result<(), Rejection> {
        if self.blocked >= self.blocked_max || self.blocked_bytes + bytes > self.limits.blocked_bytes {
            return Err(Rejection::Busy(BusyReason::Requests));
        }
        self.blocked += 1;
        self.blocked_bytes += bytes;
        Ok(())
    }

    pub(crate) fn unblock(&mut self, bytes: usize) {
        self.blocked -= 1;
        self.blocked_bytes -= bytes;
    }

    pub(crate) fn blocked(&self) -> usize {
        self.blocked
    }

    pub(crate) fn open(&self) -> usize {
        self.open
    }
}
