//! The candidate's side of an election: PreVote, Vote, and counting the replies.
//!
//! A pre-candidate counts itself immediately. A candidate counts its own vote only once it is durable, like any
//! other vote, because after a crash it could otherwise vote again in the same term.

use crate::faults::Faults;
use crate::message::{Body, Message};
use crate::quorum::{self, VoteResult};
use crate::raft::{Raft, Role};
use crate::types::{Nanos, ReplicaId, Term};
use crate::writes::Ballot;
use crate::{if_planted, planted::wrong};

/// The responses to a campaign so far, at most one per voter.
#[derive(Debug, Default)]
pub(crate) struct Votes(Vec<(ReplicaId, bool)>);

impl Votes {
    /// Records a response. Only a voter's first response counts.
    fn record(&mut self, from: ReplicaId, granted: bool) {
        if self.response_of(from).is_none() {
            self.0.push((from, granted));
        }
    }

    fn response_of(&self, voter: ReplicaId) -> Option<bool> {
        self.0.iter().find(|(from, _)| *from == voter).map(|(_, granted)| *granted)
    }
}

impl Raft {
    /// Tells the replica that its disk has stopped responding, or that it responds again.
    ///
    /// A wedged replica does not campaign, and a wedged leader steps down. Such a leader could append but never
    /// apply, so its callers would wait although another voter could serve them. The replica keeps following, and
    /// its acknowledgements and votes wait for the disk as usual. A sole voter keeps leading, because no other
    /// replica can take over.
    pub fn set_wedged(&mut self, now: Nanos, wedged: bool) {
        self.advance_clock(now);
        self.faults.set(Faults::WEDGED, wedged);
        if wedged && !self.is_only_voter() && !matches!(self.role, Role::Follower(_)) {
            self.become_follower(self.term, None);
        }
    }

    pub(crate) fn other_voters(&self) -> Vec<ReplicaId> {
        let is_other_voter = |id: &ReplicaId| *id != self.id && self.members.current.is_voter(*id);
        let mut voters: Vec<_> = self.members.current.members().into_iter().filter(is_other_voter).collect();
        if_planted!(Bug::RemovedVoteCounted => voters.extend(wrong::removed_voters(self)));
        voters
    }

    /// Requests pre-votes for the next term without entering it. No state changes, so the requests do not wait for
    /// the disk.
    pub(crate) fn request_pre_votes(&mut self) {
        let id = self.id;
        let last = self.log.last_mark();
        for to in self.other_voters() {
            let body = Body::PreVote { last };
            self.outbox.messages.push(Message { from: id, to, term: self.term + 1, body });
        }
    }

    /// Requests votes in the current term. The requests are sent once our own vote is durable.
    pub(crate) fn request_votes(&mut self, transfer: bool) {
        let last = self.log.last_mark();
        for to in self.other_voters() {
            self.send(to, Body::Vote { last, transfer });
        }
    }

    /// Handles the response to a pre-vote. A grant carries the next term, and a rejection carries the current one.
    pub(crate) fn on_pre_vote_reply(&mut self, from: ReplicaId, term: Term, granted: bool) {
        let Role::PreCandidate(votes) = &mut self.role else { return };
        let expected_term = if granted { self.term + 1 } else { self.term };
        if term != expected_term {
            return;
        }

        votes.record(from, granted);
        let id = self.id;
        let votes = &*votes;
        let vote = |voter| if voter == id { Some(true) } else { votes.response_of(voter) };
        match quorum::vote_result_joint(&self.members.current, vote) {
            // The support has resumed in the meantime, so the replica is bound again and must not become a
            // candidate.
            VoteResult::Won if self.is_supporting() => self.rejoin(self.now),
            VoteResult::Won if !self.covers_forgotten_entries(self.log.last_mark()) => {}
            VoteResult::Won => self.become_candidate(false),
            VoteResult::Lost => self.become_follower(self.term, None),
            VoteResult::Pending => {}
        }

        if !granted {
            self.back_off_campaign();
        }
    }

    /// Counts an overrun if a vote in `term` has arrived after the replica gave up that election.
    pub(crate) fn count_if_late(&mut self, term: Term) {
        let is_awaited = term == self.term && matches!(self.role, Role::Candidate(_));
        if !is_awaited && self.leader().is_none() {
            self.overruns.add();
        }
    }

    /// Handles the response to a vote request in the current term.
    pub(crate) fn on_vote_reply(&mut self, from: ReplicaId, granted: bool) {
        if let Role::Candidate(votes) = &mut self.role {
            votes.record(from, granted);
            self.maybe_win();
        }
    }

    /// Counts the votes. It is called after each response, and whenever a write has become durable.
    pub(crate) fn maybe_win(&mut self) {
        let Role::Candidate(votes) = &self.role else { return };
        let own = Ballot { term: self.term, vote: Some(self.id) };
        let own_is_durable = self.writes.durable_ballot() == own;
        let vote =
            |voter| if voter == self.id { own_is_durable.then_some(true) } else { votes.response_of(voter) };
        let mut result = quorum::vote_result_joint(&self.members.current, vote);
        if_planted!(Bug::RemovedVoteCounted => wrong::count_all_votes(self, &votes.0, &mut result));

        match result {
            VoteResult::Won if own_is_durable => self.become_leader(),
            VoteResult::Lost => self.become_follower(self.term, None),
            VoteResult::Won | VoteResult::Pending => {}
        }
    }
}
