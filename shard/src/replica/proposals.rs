//! Matches proposals to the log entries that decide their outcome.
//!
//! Applying an entry settles two kinds of proposals:
//!
//! - A proposal at the same index has succeeded if the terms are equal. Otherwise it was overwritten and will never
//!   succeed.
//! - A proposal of an earlier term at a later index will never succeed either. Terms never decrease along a log,
//!   and the log of every later leader contains all committed entries (§5.4.3 of the Raft paper).
//!
//! Losing the leadership does not settle a proposal, because a later leader may still have the entry and commit it.
//! One replica can therefore hold several proposals of different terms at the same index, of which at most one
//! succeeds.
//!
//! For example, a leader proposes entries 10 and 11 in term 3, and is deposed. If it then applies entry 10 with
//! term 4, both proposals have definitely failed, and their callers can safely retry.

use crate::message::request::RequestId;
use floe_raft::{Index, Mark, Part, ShortQueue, Term};

/// The outcome of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProposalOutcome {
    /// Its own entry was applied.
    Applied,
    /// Another leader's entry took its index.
    Overwritten,
}

/// Proposals without an answer, in order of index.
#[derive(Default)]
pub(crate) struct Proposals {
    waiting: ShortQueue<(Mark, RequestId)>,
    /// No proposal of a term before this one is still waiting.
    settled_before: Term,
}

impl Part for Proposals {
    fn empty() -> &'static Self {
        const { &Self { waiting: ShortQueue::new(), settled_before: 0 } }
    }

    fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

impl Proposals {
    /// Adds a proposal. It takes O(1), except for the first proposals after the leadership was lost and regained.
    pub(crate) fn push(&mut self, mark: Mark, id: RequestId) {
        debug_assert!(
            mark.term >= self.settled_before,
            "proposal {mark} in a term before {}",
            self.settled_before
        );
        let is_in_order = self.waiting.last().is_none_or(|(last, _)| last.index <= mark.index);
        if is_in_order {
            self.waiting.push((mark, id));
            return;
        }

        // Proposals of an earlier leadership are still waiting at later indexes, so insert this one before them.
        let position = self.waiting.partition_point(|(other, _)| other.index <= mark.index);
        self.waiting.push((mark, id));
        self.waiting[position..].rotate_right(1);
    }

    /// Returns the next proposal that the applied entry settles. Call it until it returns `None`.
    pub(crate) fn settle(&mut self, applied: Mark) -> Option<(RequestId, ProposalOutcome)> {
        let Some((mark, id)) = self.waiting.pop_if(|(mark, _)| mark.index <= applied.index) else {
            return self.settle_older_term(applied.term).map(|id| (id, ProposalOutcome::Overwritten));
        };
        assert!(mark.index == applied.index, "proposal {mark} was skipped: {applied} is applied");
        if mark == applied {
            return Some((id, ProposalOutcome::Applied));
        }
        Some((id, ProposalOutcome::Overwritten))
    }

    /// Removes one proposal of an earlier term. `settled_before` avoids searching the queue again once none is
    /// left.
    fn settle_older_term(&mut self, term: Term) -> Option<RequestId> {
        if term <= self.settled_before {
            return None;
        }
        let Some(position) = self.waiting.iter().position(|(mark, _)| mark.term < term) else {
            self.settled_before = term;
            return None;
        };
        // Move it to the front, which keeps the others in order.
        self.waiting[..=position].rotate_right(1);
        self.waiting.pop_if(|(mark, _)| mark.term < term).map(|(_, id)| id)
    }

    /// Returns the next proposal at or below `to`, whose entry a leader's snapshot has skipped. Call it until it
    /// returns `None`.
    pub(crate) fn skip(&mut self, to: Index) -> Option<RequestId> {
        self.waiting.pop_if(|(mark, _)| mark.index <= to).map(|(_, id)| id)
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_of_later_term_settles_all_proposals_of_earlier_terms() {
        let mut proposals = Proposals::default();
        for (term, index) in [(2, 9), (2, 10), (2, 11), (2, 12), (5, 10), (5, 11)] {
            proposals.push(Mark::new(term, index), RequestId(term * 100 + index));
        }
        let mut settle = |applied| {
            let settled = std::iter::from_fn(|| proposals.settle(applied));
            settled.map(|(id, outcome)| (id.0, outcome)).collect::<Vec<_>>()
        };
        assert_eq!(settle(Mark::new(2, 9)), [(209, ProposalOutcome::Applied)]);
        let replaced = [210, 211, 212].map(|id| (id, ProposalOutcome::Overwritten));
        let mut at_10 = settle(Mark::new(5, 10));
        at_10.sort_unstable_by_key(|(id, _)| *id);
        assert_eq!(at_10, [&replaced[..], &[(510, ProposalOutcome::Applied)]].concat());
        assert_eq!(settle(Mark::new(5, 11)), [(511, ProposalOutcome::Applied)]);
        assert_eq!(proposals.len(), 0);
    }
}
