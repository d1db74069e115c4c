//! Tracks which entries have been handed out to be persisted, and which of them are known to be durable.
//!
//! Writes complete in order, but many may be in flight, and an index may be overwritten while an older write of it
//! is still in flight. The completion of that older write says nothing about the entry that is in the log now. So
//! when the log is truncated at index `i`, every write in flight is truncated too: it only *vouches* for the
//! entries below `i`, and the write that carries the replacement vouches for the rest.
//!
//! The caller acknowledges a write by its [`WriteId`] rather than by a mark, because of this ABA case:
//!
//! ```text
//! write 1   entries 5 and 6 of term 2
//! write 2   entry 5 of term 3, from a new leader; it truncates the log at 5
//! write 3   entries 5 and 6 of term 2 again, from a third leader that still had them
//! ```
//!
//! When write 1 completes, its last mark equals the log's. Entry 6 is not safe yet, though, because after a crash
//! between writes 2 and 3 the replica would recover the shorter log of write 2.
//!
//! Invariants: `durable <= handed_out`, and no write in flight vouches for more than `handed_out`.

use crate::lazy::Lazy;
use crate::short_queue::ShortQueue;
use crate::types::{Index, ReplicaId, Term, WriteId};
use std::collections::VecDeque;

/// The part of the hard state that elections depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ballot {
    pub(crate) term: Term,
    pub(crate) vote: Option<ReplicaId>,
}

/// One write in flight.
#[derive(Clone, Copy, Debug)]
struct InFlightWrite {
    id: WriteId,
    /// When this write completes, the current log is durable up to this index. It may be 0.
    durable_through: Index,
}

/// Tracks writes from `ready` to `persisted`.
#[derive(Debug)]
pub(crate) struct Writes {
    last_id: WriteId,
    in_flight: ShortQueue<InFlightWrite>,
    /// For each write in flight that carries a ballot, the previous ballot. That one remains the durable ballot
    /// until the write completes.
    replaced: Lazy<VecDeque<(WriteId, Ballot)>>,
    handed_out: Index,
    durable: Index,
    handed_out_ballot: Ballot,
}

impl Writes {
    /// Creates the state at startup, when the log up to `last` and the ballot are durable.
    pub(crate) fn new(last: Index, ballot: Ballot) -> Self {
        Self {
            last_id: WriteId(0),
            in_flight: ShortQueue::default(),
            replaced: Lazy::default(),
            handed_out: last,
            durable: last,
            handed_out_ballot: ballot,
        }
    }

    /// Highest index that is durable and not replaced since.
    pub(crate) fn durable(&self) -> Index {
        self.durable
    }

    /// Highest index that was handed out and not replaced since.
    pub(crate) fn handed_out(&self) -> Index {
        self.handed_out
    }

    /// The newest write that was handed out.
    pub(crate) fn last_id(&self) -> WriteId {
        self.last_id
    }

    /// The last ballot that was handed out.
    pub(crate) fn handed_out_ballot(&self) -> Ballot {
        self.handed_out_ballot
    }

    /// The newest ballot that is durable.
    #[inline]
    pub(crate) fn durable_ballot(&self) -> Ballot {
        self.replaced.front().map_or(self.handed_out_ballot, |&(_, ballot)| ballot)
    }

    /// Handles a truncation of the log from index `from` on.
    pub(crate) fn truncated(&mut self, from: Index) {
        let last_kept = from - 1;
        self.handed_out = self.handed_out.min(last_kept);
        self.durable = self.durable.min(last_kept);
        for write in self.in_flight.iter_mut() {
            write.durable_through = last_kept.min(write.durable_through);
        }
    }

    /// Handles an installed snapshot at `index`, after which the log up to there needs no write. With
    /// `is_log_dropped`, the entries after it were dropped too.
    pub(crate) fn installed(&mut self, index: Index, is_log_dropped: bool) {
        if is_log_dropped {
            self.truncated(index + 1);
        }
        self.handed_out = self.handed_out.max(index);
        self.durable = self.durable.max(index);
    }

    /// Hands out a write that makes the log durable up to `last` and carries `ballot`, if any.
    #[inline]
    pub(crate) fn begin(&mut self, last: Index, ballot: Option<Ballot>) -> WriteId {
        assert!(last >= self.handed_out, "write up to {last} after {} was handed out", self.handed_out);
        self.last_id.0 += 1;
        self.handed_out = last;
        if let Some(ballot) = ballot {
            self.replaced.push_back((self.last_id, std::mem::replace(&mut self.handed_out_ballot, ballot)));
        }
        self.in_flight.push(InFlightWrite { id: self.last_id, durable_through: last });
        self.last_id
    }

    /// Records that all writes up to and including `id` are durable.
    #[inline]
    pub(crate) fn complete(&mut self, id: WriteId) {
        assert!(id <= self.last_id, "write {id:?} was never handed out; the last was {:?}", self.last_id);
        if self.replaced.is_there() {
            self.replaced.retain(|(write, _)| *write > id);
            self.replaced.give_back();
        }
        while let Some(write) = self.in_flight.pop_if(|write| write.id <= id) {
            self.durable = self.durable.max(write.durable_through);
        }
        assert!(
            self.durable <= self.handed_out,
            "durable {} is above handed out {}",
            self.durable,
            self.handed_out
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completed_write_does_not_make_overwritten_entries_durable() {
        let ballot = Ballot { term: 1, vote: None };
        let mut writes = Writes::new(4, ballot);
        let first = writes.begin(6, None);
        writes.truncated(5); // Entries 5 and 6 are overwritten.
        let second = writes.begin(5, None);
        writes.truncated(5); // Index 5 is overwritten again, with its original entry.
        let third = writes.begin(6, None);
        writes.complete(first);
        assert_eq!(writes.durable(), 4);
        writes.complete(second);
        assert_eq!(writes.durable(), 4);
        writes.complete(third);
        assert_eq!(writes.durable(), 6);
    }

    #[test]
    fn completion_covers_all_earlier_writes() {
        let ballot = Ballot { term: 1, vote: None };
        let mut writes = Writes::new(0, ballot);
        writes.begin(1, Some(Ballot { term: 2, vote: None }));
        let second = writes.begin(3, None);
        writes.complete(second);
        assert_eq!((writes.durable(), writes.durable_ballot().term), (3, 2));
    }

    #[test]
    fn ballot_becomes_durable_only_when_its_own_write_completes() {
        let of_term = |term| Ballot { term, vote: None };
        let mut writes = Writes::new(0, of_term(1));
        let ballots = [None, Some(2), None, Some(3), None];
        let ids = ballots.map(|term| writes.begin(0, term.map(of_term)));
        assert_eq!((writes.handed_out_ballot().term, writes.durable_ballot().term), (3, 1));
        for (id, term) in ids.into_iter().zip([1, 2, 2, 3, 3]) {
            writes.complete(id);
            assert_eq!(writes.durable_ballot().term, term, "after {id:?}");
        }
    }
}
