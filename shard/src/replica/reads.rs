//! The linearizable reads of one replica that are waiting for ReadIndex (§6.4 of the Raft thesis).
//!
//! All reads that arrive between two turns share one round. A leader confirms the round's index with heartbeats to
//! a quorum. A follower or learner asks its leader for an index, which the leader confirms in the same way. Each
//! read is served once that index is applied locally. If a round gets no response within an election timeout, its
//! reads are rejected.
//!
//! A read never joins a round that has already started, because that round's index might miss a write that
//! completed before the read began.

use crate::state::pending_read::PendingRead;
use floe_raft::{Index, Nanos, Raft};
use std::collections::VecDeque;

/// The status of a ReadIndex round.
pub(super) enum RoundStatus {
    Pending,
    /// The reads may be served once this index is applied.
    ConfirmedAt(Index),
    Dropped,
}

struct ReadRound {
    context: u64,
    /// Number of reads that share the round: they are the next ones in `reads`, after those of earlier rounds.
    reads: usize,
    status: RoundStatus,
}

/// A replica's waiting reads, in order.
#[derive(Default)]
pub(crate) struct Reads {
    reads: VecDeque<PendingRead>,
    rounds: VecDeque<ReadRound>,
    /// Number of reads at the back that belong to no round yet.
    without_round: usize,
}

impl Reads {
    pub(crate) const fn new() -> Self {
        Self { reads: VecDeque::new(), rounds: VecDeque::new(), without_round: 0 }
    }

    pub(crate) fn push(&mut self, read: PendingRead) {
        self.reads.push_back(read);
        self.without_round += 1;
    }

    /// Removes all reads without answering them.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = PendingRead> {
        self.rounds.clear();
        self.without_round = 0;
        self.reads.drain(..)
    }

    /// Whether reads have arrived since the last round began.
    pub(crate) fn needs_round(&self) -> bool {
        self.without_round > 0
    }

    /// Starts a round for all reads that arrived since the last one, and returns whether that succeeded. It fails
    /// if there is no leader to ask or too many rounds are pending, and these reads are then rejected.
    pub(crate) fn start_round(&mut self, raft: &mut Raft, now: Nanos, context_next: &mut u64) -> bool {
        debug_assert!(self.without_round > 0, "a round without reads would never end");
        let context = *context_next;
        *context_next += 1;
        let has_started = raft.read_index(now, context).is_ok();
        let status = if has_started { RoundStatus::Pending } else { RoundStatus::Dropped };
        self.rounds.push_back(ReadRound { context, reads: self.without_round, status });
        self.without_round = 0;
        has_started
    }

    /// Returns the next read that can be answered, and whether to serve it. It must be rejected if its round was
    /// dropped. Call this until it returns `None`.
    pub(crate) fn pop(&mut self, applied: Index) -> Option<(PendingRead, bool)> {
        let round = self.rounds.front_mut()?;
        let may_serve = match round.status {
            RoundStatus::ConfirmedAt(index) if index <= applied => true,
            RoundStatus::Dropped => false,
            RoundStatus::ConfirmedAt(_) | RoundStatus::Pending => return None,
        };
        let read = self.reads.pop_front().expect("a round has as many reads as it counts");
        round.reads -= 1;
        if round.reads == 0 {
            self.rounds.pop_front();
        }
        debug_assert!(
            self.reads.len() >= self.without_round + self.rounds.len(),
            "{} reads for {} rounds, and {} without a round",
            self.reads.len(),
            self.rounds.len(),
            self.without_round
        );
        Some((read, may_serve))
    }

    pub(crate) fn len(&self) -> usize {
        self.reads.len()
    }

    /// Records the outcome of a round. A linear search is enough, because there are few rounds, and the one in
    /// question is nearly always the first unconfirmed one.
    pub(super) fn set_status(&mut self, context: u64, status: RoundStatus) {
        if let Some(round) = self.rounds.iter_mut().find(|round| round.context == context) {
            round.status = status;
        }
    }
}
