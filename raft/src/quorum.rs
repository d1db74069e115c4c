//! Quorum arithmetic for simple and joint configurations (paper §6), as pure functions over lists of voters.
//!
//! A quorum of `n` voters is `n / 2 + 1` of them. In a joint configuration, a decision needs a quorum of *each*
//! half. An empty list agrees to everything: its committed index is [`Index::MAX`], and its vote is won. An empty
//! outgoing half therefore has no effect on the result.

use crate::membership::Membership;
use crate::types::{Index, ReplicaId};
use crate::{if_planted, planted::wrong};

/// The outcome of a vote so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteResult {
    /// Neither side has a quorum yet.
    Pending,
    /// A quorum has voted yes.
    Won,
    /// So many have voted no that a quorum can no longer be reached.
    Lost,
}

/// The size of a majority of `n` voters.
pub const fn majority(n: usize) -> usize {
    n / 2 + 1
}

/// The highest index that a quorum of `voters` has acknowledged. `acked` gives 0 for a voter that has
/// acknowledged nothing. O(n log n); no allocation up to 8 voters.
pub fn committed_index(voters: &[ReplicaId], acked: impl Fn(ReplicaId) -> Index) -> Index {
    const ON_STACK: usize = 8;
    let count = voters.len();
    if count == 0 {
        return Index::MAX;
    }

    // The common case of three voters needs no sorting: the result is the median.
    if let &[a, b, c] = voters {
        return median(acked(a), acked(b), acked(c));
    }

    let mut stack = [0; ON_STACK];
    let mut heap = Vec::new();
    let acks = if count <= ON_STACK {
        &mut stack[..count]
    } else {
        heap.resize(count, 0);
        &mut heap[..]
    };
    for (ack, &voter) in acks.iter_mut().zip(voters) {
        *ack = acked(voter);
    }

    acks.sort_unstable();
    acks[count - majority(count)]
}

/// The highest value that two of three voters have reached.
#[inline]
pub(crate) fn median(a: u64, b: u64, c: u64) -> u64 {
    c.max(a.min(b)).min(a.max(b))
}

/// The outcome of the vote among `voters`; `vote` gives `None` for one that hasn't voted.
pub fn vote_result(voters: &[ReplicaId], vote: impl Fn(ReplicaId) -> Option<bool>) -> VoteResult {
    if voters.is_empty() {
        return VoteResult::Won;
    }
    let mut yes = 0;
    let mut no = 0;
    for &voter in voters {
        match vote(voter) {
            Some(true) => yes += 1,
            Some(false) => no += 1,
            None => {}
        }
    }
    if yes >= majority(voters.len()) {
        VoteResult::Won
    } else if voters.len() - no < majority(voters.len()) {
        VoteResult::Lost
    } else {
        VoteResult::Pending
    }
}

/// Like [`committed_index`], for a membership: the highest index that a quorum of each half has acknowledged.
pub fn committed_index_joint(membership: &Membership, acked: impl Fn(ReplicaId) -> Index) -> Index {
    if_planted!(Bug::JointAsUnion => return committed_index(&wrong::union(membership), acked));
    committed_index(&membership.voters, &acked).min(committed_index(&membership.voters_outgoing, &acked))
}

/// Like [`vote_result`], for a membership: the vote is won if it is won in both halves, and lost if it is lost in
/// either.
pub fn vote_result_joint(membership: &Membership, vote: impl Fn(ReplicaId) -> Option<bool>) -> VoteResult {
    if_planted!(Bug::JointAsUnion => return vote_result(&wrong::union(membership), vote));
    let incoming = vote_result(&membership.voters, &vote);
    let outgoing = vote_result(&membership.voters_outgoing, &vote);
    match (incoming, outgoing) {
        (VoteResult::Won, VoteResult::Won) => VoteResult::Won,
        (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
        _ => VoteResult::Pending,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_outgoing_half_does_not_affect_commit_or_vote() {
        let id = ReplicaId::new(1).expect("not 0");
        let alone = Membership::of_voters([id]);
        assert_eq!(committed_index_joint(&alone, |_| 7), 7);
        assert_eq!(vote_result_joint(&alone, |_| Some(true)), VoteResult::Won);
        assert_eq!(vote_result_joint(&alone, |_| Some(false)), VoteResult::Lost);
    }
}
