//! The linearizable reads of one replica that are waiting for ReadIndex (§6.4 of the Raft thesis).
//!
//! All reads that arrive between two turns share one round. A leader confirms the round's index with heartbeats to
//! a quorum. A follower or learner asks its leader for an index, which the leader confirms in the same way. Each
//! read is served once that index is applied locally. If a round gets no response within an election timeout, its
//! reads are rejected.
//!
//! A read never joins a round that has already started, because that round's index might miss a write that
//! completed before the read began.

use crate::LeaderRequest;
use crate::request::{Consistency, Query, RequestId};
use bytes::Bytes;
use floe_raft::{Index, Nanos, Raft};
use std::collections::VecDeque;
use std::sync::Arc;

/// The content of a read.
pub(crate) enum Reading {
    Query(Query),
    /// A custom query of the state machine.
    Own {
        key: Bytes,
        payload: Bytes,
    },
    Leader(Arc<LeaderRequest>),
}

impl Reading {
    /// Whether the result may be large, so that the read needs budget.
    pub(crate) fn brings_rows(&self) -> bool {
        match self {
            Self::Query(_) | Self::Own { .. } => true,
            Self::Leader(request) => {
                matches!(
                    **request,
                    LeaderRequest::Read { .. } | LeaderRequest::ReadMany(_) | LeaderRequest::Changes(_)
                )
            }
        }
    }
}

/// A read that has not been answered yet.
pub(crate) struct PendingRead {
    pub(crate) id: RequestId,
    pub(crate) reading: Reading,
    /// The range epoch that the caller used to choose the shard. It is checked again when the read is served.
    pub(crate) range_epoch: u64,
    pub(crate) consistency: Consistency,
}

/// The status of a ReadIndex round.
pub(super) enum Confirmed {
    NotYet,
    At(Index),
    Dropped,
}

struct Round {
    context: u64,
    /// Number of reads that share the round: they are the next ones in `reads`, after those of earlier rounds.
    reads: usize,
    confirmed: Confirmed,
}

/// A replica's waiting reads, in order.
#[derive(Default)]
pub(crate) struct Reads {
    reads: VecDeque<PendingRead>,
    rounds: VecDeque<Round>,
    /// Number of reads at the back that belong to no round yet.
    unasked: usize,
}

impl Reads {
    pub(crate) const fn new() -> Self {
        Self { reads: VecDeque::new(), rounds: VecDeque::new(), unasked: 0 }
    }

    pub(crate) fn push(&mut self, read: PendingRead) {
        self.reads.push_back(read);
        self.unasked += 1;
    }

    /// Removes all reads without answering them.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = PendingRead> {
        self.rounds.clear();
        self.unasked = 0;
        self.reads.drain(..)
    }

    /// Whether reads have arrived since the last round began.
    pub(crate) fn are_unasked(&self) -> bool {
        self.unasked > 0
    }

    /// Starts a round for all reads that arrived since the last one, and returns whether that succeeded. It fails
    /// if there is no leader to ask or too many rounds are pending, and these reads are then rejected.
    pub(crate) fn ask(&mut self, raft: &mut Raft, now: Nanos, context_next: &mut u64) -> bool {
        let context = *context_next;
        *context_next += 1;
        let asked = raft.read_index(now, context).is_ok();
        let confirmed = if asked { Confirmed::NotYet } else { Confirmed::Dropped };
        self.rounds.push_back(Round { context, reads: self.unasked, confirmed });
        self.unasked = 0;
        asked
    }

    /// Returns the next read that can be answered, and whether to serve it. It must be rejected if its round was
    /// dropped. Call this until it returns `None`.
    pub(crate) fn pop(&mut self, applied: Index) -> Option<(PendingRead, bool)> {
        let round = self.rounds.front_mut()?;
        let may_serve = match round.confirmed {
            Confirmed::At(index) if index <= applied => true,
            Confirmed::Dropped => false,
            Confirmed::At(_) | Confirmed::NotYet => return None,
        };
        let read = self.reads.pop_front().expect("a round has as many reads as it counts");
        round.reads -= 1;
        if round.reads == 0 {
            self.rounds.pop_front();
        }
        Some((read, may_serve))
    }

    pub(crate) fn len(&self) -> usize {
        self.reads.len()
    }

    /// Records the outcome of a round. A linear search is enough, because there are few rounds, and the one in
    /// question is nearly always the first unconfirmed one.
    pub(super) fn set(&mut self, context: u64, confirmed: Confirmed) {
        if let Some(round) = self.rounds.iter_mut().find(|round| round.context == context) {
            round.confirmed = confirmed;
        }
    }
}
