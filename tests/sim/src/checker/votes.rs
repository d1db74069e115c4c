//! Checks that a replica votes at most once per term, and that each leader was elected by a majority of the voters,
//! in both halves of a joint membership (§5.2 and §6 of the Raft paper).
//!
//! The checker sees each replica only after a step. It therefore misses a vote that a replica casts in the same
//! step in which it moves on to a later term. Such a voter counts as having voted for any candidate in the terms
//! that it passed.

use crate::checker::Violation;
use crate::checker::raft_safety::is_quorum;
use floe_raft::{Membership, ReplicaId, Term};
use floe_shard::ShardId;
use std::collections::BTreeMap;

/// A replica's election state after a step.
#[derive(Clone, Copy, Debug)]
pub struct Ballot<'a> {
    /// The replica's id.
    pub replica: ReplicaId,
    /// The incarnation of its node. State that is not durable may change between two incarnations.
    pub incarnation: u64,
    /// Its term.
    pub term: Term,
    /// Its vote in that term.
    pub vote: Option<ReplicaId>,
    /// Its membership, if it is the leader.
    pub leader_membership: Option<&'a Membership>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct VoteState {
    incarnation: u64,
    term: Term,
    vote: Option<ReplicaId>,
}

#[derive(Debug, Default)]
struct ShardVotes {
    seen: BTreeMap<ReplicaId, VoteState>,
    votes: BTreeMap<(Term, ReplicaId), ReplicaId>,
    /// The half-open ranges of terms that each replica passed without being seen to vote.
    unobserved_terms: BTreeMap<ReplicaId, Vec<(Term, Term)>>,
    /// The terms whose election has been checked, with their leaders.
    checked_elections: BTreeMap<Term, ReplicaId>,
}

/// The checker.
#[derive(Debug, Default)]
pub struct VoteChecker {
    shards: BTreeMap<ShardId, ShardVotes>,
}

impl VoteChecker {
    /// Checks a replica after a step.
    ///
    /// # Errors
    /// Returns a violation for a second vote in one term, or for a leader without a quorum of votes.
    pub fn observe(&mut self, shard: ShardId, ballot: Ballot<'_>) -> Result<(), Violation> {
        let shard_votes = self.shards.entry(shard).or_default();
        let Ballot { replica, incarnation, term, vote, leader_membership } = ballot;
        let new = VoteState { incarnation, term, vote };
        let old = shard_votes.seen.insert(replica, new);
        if old == Some(new)
            && (leader_membership.is_none() || shard_votes.checked_elections.contains_key(&term))
        {
            return Ok(()); // Nothing has changed, which is the common case.
        }
        if let Some(old) = old.filter(|old| old.term == term && old.incarnation == incarnation)
            && old.vote.is_some()
            && old.vote != vote
        {
            let detail =
                format!("{shard}: {replica} voted for {:?}, then for {vote:?} in term {term}", old.vote);
            return Err(Violation::new("one vote", detail));
        }

        let (old_term, old_vote) = old.map_or((0, None), |old| (old.term, old.vote));
        if term > old_term {
            let from = old_term + u64::from(old_vote.is_some());
            shard_votes.unobserved_terms.entry(replica).or_default().push((from, term));
        }
        if let Some(candidate) = vote {
            shard_votes.votes.insert((term, replica), candidate);
        }
        leader_membership
            .map_or(Ok(()), |membership| shard_votes.check_election(shard, term, replica, membership))
    }
}

impl ShardVotes {
    fn check_election(
        &mut self,
        shard: ShardId,
        term: Term,
        leader: ReplicaId,
        membership: &Membership,
    ) -> Result<(), Violation> {
        if self.checked_elections.insert(term, leader) == Some(leader) {
            return Ok(());
        }
        let may_have_voted = |id: ReplicaId| {
            let gaps = self.unobserved_terms.get(&id).map_or(&[][..], Vec::as_slice);
            gaps.iter().any(|(from, to)| (*from..*to).contains(&term))
        };
        let voted = |id: ReplicaId| {
            self.votes.get(&(term, id)).map_or_else(|| may_have_voted(id), |candidate| *candidate == leader)
        };
        if is_quorum(membership, voted) {
            return Ok(());
        }
        let votes = self.votes.iter().filter(|((vote_term, _), _)| *vote_term == term);
        let votes: Vec<_> = votes.map(|((_, id), candidate)| (*id, *candidate)).collect();
        let detail = format!("{shard}: {leader} leads term {term} of {membership:?} by the votes {votes:?}");
        Err(Violation::new("election without a quorum", detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);

    fn id(number: u64) -> ReplicaId {
        ReplicaId::new(number).expect("the id is not 0")
    }

    /// The ballot of a follower in its first incarnation, which has not voted in this term.
    fn follower(replica: u64, term: Term) -> Ballot<'static> {
        Ballot { replica: id(replica), incarnation: 1, term, vote: None, leader_membership: None }
    }

    /// Returns the property that the ballot violates, if any.
    fn observe(votes: &mut VoteChecker, ballot: Ballot<'_>) -> Option<&'static str> {
        votes.observe(SHARD, ballot).err().map(|violation| violation.property)
    }

    fn observe_leader(
        votes: &mut VoteChecker,
        replica: u64,
        term: Term,
        membership: &Membership,
    ) -> Option<&'static str> {
        let replica = id(replica);
        let ballot = Ballot {
            replica,
            incarnation: 1,
            term,
            vote: Some(replica),
            leader_membership: Some(membership),
        };
        votes.observe(SHARD, ballot).err().map(|violation| violation.property)
    }

    fn three_voters() -> Membership {
        Membership::of_voters([1, 2, 3].map(id))
    }

    #[test]
    fn second_vote_in_one_term_and_process_is_reported() {
        let mut votes = VoteChecker::default();
        let voted = |incarnation, term, candidate| Ballot {
            incarnation,
            vote: Some(id(candidate)),
            ..follower(1, term)
        };
        let (first_process, second_process) = (1, 2);
        assert_eq!(observe(&mut votes, follower(1, 4)), None);
        assert_eq!(observe(&mut votes, voted(first_process, 4, 2)), None);
        assert_eq!(
            observe(&mut votes, voted(second_process, 4, 3)),
            None,
            "the first vote may not have been durable"
        );
        assert_eq!(observe(&mut votes, voted(second_process, 5, 1)), None);
        assert_eq!(observe(&mut votes, voted(second_process, 5, 2)), Some("one vote"));
    }

    #[test]
    fn leader_needs_the_votes_of_a_majority() {
        let mut votes = VoteChecker::default();
        assert_eq!(observe(&mut votes, follower(2, 4)), None);
        assert_eq!(observe(&mut votes, follower(3, 4)), None);
        assert_eq!(observe_leader(&mut votes, 1, 4, &three_voters()), Some("election without a quorum"));
        let mut votes = VoteChecker::default();
        assert_eq!(observe(&mut votes, Ballot { vote: Some(id(1)), ..follower(2, 4) }), None);
        assert_eq!(observe_leader(&mut votes, 1, 4, &three_voters()), None);
    }

    #[test]
    fn leader_needs_a_majority_in_both_halves_of_a_joint_membership() {
        let joint = Membership { voters_outgoing: [3, 4, 5].map(id).into(), ..three_voters() };
        let mut votes = VoteChecker::default();
        for voter in [2, 3] {
            assert_eq!(observe(&mut votes, Ballot { vote: Some(id(1)), ..follower(voter, 4) }), None);
        }
        for voter in [4, 5] {
            assert_eq!(observe(&mut votes, follower(voter, 4)), None);
        }
        assert_eq!(observe_leader(&mut votes, 1, 4, &joint), Some("election without a quorum"));
    }

    #[test]
    fn checker_allows_vote_in_unobserved_term() {
        let mut votes = VoteChecker::default();
        assert_eq!(observe(&mut votes, follower(2, 3)), None);
        assert_eq!(observe(&mut votes, follower(2, 5)), None);
        assert_eq!(observe_leader(&mut votes, 1, 4, &three_voters()), None);
    }
}
