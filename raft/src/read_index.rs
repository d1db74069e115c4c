//! ReadIndex (thesis §6.4): linearizable reads that need neither a log entry nor a clock.
//!
//! The leader records its commit index, and *then* starts a round of heartbeats to prove that it still leads. Once
//! a quorum has responded, the read may be served from any state that has applied that index. All reads that were
//! requested before the next `ready` share one round. Rounds are numbered within a term. A heartbeat carries the
//! newest round's number, and its response confirms that round and all older ones.
//!
//! A new leader's commit index may be stale until the first entry of its term is committed (paper §8), so reads
//! wait until then.

use crate::lazy::Lazy;
use crate::types::{Index, Nanos, ReplicaId};
use std::collections::{BTreeMap, VecDeque};

/// A pending read request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadRequest {
    /// The requester's id for the read.
    pub(crate) context: u64,
    /// The follower that forwarded the read, or `None` if it was requested on the leader.
    pub(crate) from: Option<ReplicaId>,
}

/// Reads that share one round of heartbeats.
#[derive(Debug)]
pub(crate) struct ReadRound {
    number: u64,
    /// The commit index when the round began.
    pub(crate) index: Index,
    /// The reads of this round.
    pub(crate) requests: Vec<ReadRequest>,
}

/// A leader's pending reads.
#[derive(Debug, Default)]
pub(crate) struct PendingReads {
    /// Reads that are not in a round yet.
    waiting: Lazy<Vec<ReadRequest>>,
    /// Rounds that are waiting for confirmation, oldest first.
    rounds: Lazy<VecDeque<ReadRound>>,
    /// Number of the newest round; 0 = none yet.
    newest: u64,
    /// How many reads each follower has in `waiting` and `rounds`. A follower without any has no entry.
    forwarded: BTreeMap<ReplicaId, usize>,
}

impl PendingReads {
    /// Queues a read for the next round.
    pub(crate) fn push(&mut self, request: ReadRequest) {
        if let Some(from) = request.from {
            *self.forwarded.entry(from).or_default() += 1;
        }
        self.waiting.push(request);
    }

    /// Returns how many reads of this follower are pending.
    pub(crate) fn pending_count_of(&self, from: ReplicaId) -> usize {
        self.forwarded.get(&from).copied().unwrap_or(0)
    }

    /// Whether a round should begin.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether no read is pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.rounds.is_empty()
    }

    /// Frees the buffers that are empty.
    pub(crate) fn shrink(&mut self) {
        self.waiting.give_back();
        self.rounds.give_back();
    }

    /// Begins the next round at this commit index.
    pub(crate) fn begin_round(&mut self, index: Index) {
        self.newest += 1;
        debug_assert!(
            self.rounds.back().is_none_or(|round| round.index <= index),
            "the read index fell to {index}: {:?}",
            self.rounds.back()
        );
        let requests = std::mem::take(&mut *self.waiting);
        self.rounds.push_back(ReadRound { number: self.newest, index, requests });
    }

    /// Returns the number of the newest unconfirmed round, or 0 if there is none.
    pub(crate) fn pending_round(&self) -> u64 {
        if self.rounds.is_empty() { 0 } else { self.newest }
    }

    /// Number of the newest round, waiting or not.
    pub(crate) fn newest_round(&self) -> u64 {
        self.newest
    }

    /// Removes and returns the oldest round, if a quorum's confirmation of `round` covers it.
    pub(crate) fn pop_confirmed(&mut self, round: u64) -> Option<ReadRound> {
        if self.rounds.is_empty() {
            return None;
        }
        let confirmed = self.rounds.pop_front_if(|oldest| oldest.number <= round)?;
        for from in confirmed.requests.iter().filter_map(|request| request.from) {
            let waiting = self.forwarded.get_mut(&from).expect("a forwarded read is counted on arrival");
            *waiting -= 1;
            if *waiting == 0 {
                self.forwarded.remove(&from);
            }
        }
        Some(confirmed)
    }

    /// Returns the contexts of the reads that were requested on this replica, to report them as dropped when it
    /// steps down.
    pub(crate) fn own_contexts(&self) -> impl Iterator<Item = u64> {
        let in_rounds = self.rounds.iter().flat_map(|round| &round.requests);
        in_rounds
            .chain(&*self.waiting)
            .filter(|request| request.from.is_none())
            .map(|request| request.context)
    }
}

/// A read that a follower has forwarded to its leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardedRead {
    /// The caller's id for the read.
    pub(crate) context: u64,
    /// When the read was requested. It is dropped after the maximum election timeout.
    pub(crate) requested_at: Nanos,
}
