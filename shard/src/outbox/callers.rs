//! Callers that wait for an answer.

use crate::output::Output;
use crate::request::{Answer, BusyReason, Refusal, RequestId};
use std::collections::BTreeSet;

/// Bytes of the commands that may wait for locks and pauses at one core.
const BLOCKED_BYTES_MAX: usize = 64 << 20;

/// Counts open requests and forgets those that nobody waits for any more.
///
/// An abandoned request stays where it waits, since finding it would cost more than answering it. Its answer is
/// dropped here.
///
/// Invariant: when nothing is open, nothing is abandoned.
#[derive(Default)]
pub(crate) struct Callers {
    open: usize,
    abandoned: BTreeSet<RequestId>,
    /// Requests that wait for a lock or a pause, and the bytes of their commands.
    blocked: usize,
    blocked_bytes: usize,
    pub(crate) blocked_max: usize,
}

impl Callers {
    pub(crate) fn opened(&mut self) {
        self.open += 1;
    }

    pub(crate) fn abandon(&mut self, id: RequestId) {
        if self.open > 0 {
            self.abandoned.insert(id);
        }
    }

    /// Whether anybody waits for `id`.
    pub(crate) fn wants(&self, id: RequestId) -> bool {
        self.abandoned.is_empty() || !self.abandoned.contains(&id)
    }

    /// The request is over.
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

    pub(crate) fn answer(&mut self, id: RequestId, answer: Answer, out: &mut Output) {
        if self.wants(id) {
            out.answers.push((id, answer));
        }
        self.close(id);
    }

    /// Counts a request that is to wait for a lock or a pause, if one more may.
    pub(crate) fn block(&mut self, bytes: usize) -> Result<(), Refusal> {
        if self.blocked >= self.blocked_max || self.blocked_bytes + bytes > BLOCKED_BYTES_MAX {
            return Err(Refusal::Busy(BusyReason::Requests));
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
