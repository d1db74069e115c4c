//! Tests the rules of store liveness (`src/support.rs`) on individual replicas. With the `planted` feature, each test
//! in `rules!` must also fail when its bug is planted.

#![allow(clippy::unwrap_used, reason = "rules are tests, also where a planted bug runs them")]

use floe_raft::*;
use std::assert_matches;
use std::sync::Arc;

const SECOND: Nanos = 1_000_000_000;
const LEADER: u64 = 1;
const RIVAL: u64 = 3;

fn id(number: u64) -> ReplicaId {
    ReplicaId::new(number).unwrap()
}

/// A replica, together with the support that its core grants to its leader's core.
struct TiedReplica {
    raft: Raft,
    granted: Arc<GrantedSupport>,
}

impl TiedReplica {
    /// Creates replica `own_id` in a group with voters 1 to 3 and learner 4.
    fn new(own_id: u64) -> Self {
        let membership = Membership { learners: vec![id(4)], ..Membership::of_voters([1, 2, 3].map(id)) };
        let hard_state = HardState::default();
        let snapshot = Mark::ZERO;
        let restored = Restored { hard_state, snapshot, membership, entries: Vec::new(), applied: 0 };
        Self { raft: Raft::new(id(own_id), Config::default(), restored, 0, 1), granted: Arc::default() }
    }

    /// Creates a follower that has received a heartbeat from its leader in term 1.
    fn following(own_id: u64) -> Self {
        let mut tied = Self::new(own_id);
        tied.granted.set_running(true);
        tied.receive_heartbeat(1);
        tied
    }

    fn receive_heartbeat(&mut self, term: Term) {
        let body = Body::Heartbeat { commit: 0, read_round: 0, stamp: LeaderStamp::default() };
        self.step(0, LEADER, term, body, None);
    }

    fn step(
        &mut self,
        now: Nanos,
        from: u64,
        term: Term,
        body: Body,
        support: Option<&Arc<Support>>,
    ) -> bool {
        let message = &mut Message { from: id(from), to: self.raft.id(), term, body };
        self.raft.step_supported(now, message, &self.granted, support).unwrap()
    }

    /// Makes the replica's writes durable, and returns the recipient and body of each message that it sends.
    fn sent(&mut self) -> Vec<(u64, Body)> {
        let mut ready = Ready::default();
        self.raft.ready(&mut ready);
        if let Some(write) = ready.write {
            self.raft.persisted(write);
        }
        let messages = ready.messages.into_iter().chain(ready.messages_after_persist);
        messages.map(|message| (message.to.get(), message.body)).collect()
    }

    fn grants_vote(&mut self, transfer: bool) -> bool {
        self.step(SECOND, RIVAL, 2, Body::Vote { last: Mark::ZERO, transfer }, None);
        self.raft.vote() == Some(id(RIVAL))
    }

    fn is_bound_when_support_resumes(&self) -> bool {
        self.granted.set_running(true);
        self.raft.is_bound()
    }
}

#[test]
fn tied_replica_has_no_timer_and_votes_only_in_a_transfer() {
    let mut tied = TiedReplica::following(2);
    assert_eq!((tied.raft.deadline(), tied.grants_vote(false)), (Nanos::MAX, false));
    assert_eq!((tied.grants_vote(true), tied.granted.epoch(), tied.raft.is_bound()), (true, 0, false));
}

#[test]
fn late_transfer_vote_request_from_current_leader_keeps_the_tie() {
    for has_voted in [true, false] {
        let mut tied = TiedReplica::new(2);
        let request = Body::Vote { last: Mark::ZERO, transfer: true };
        if has_voted {
            tied.step(0, LEADER, 1, request.clone(), None);
        }
        tied.receive_heartbeat(1);
        tied.raft.tick(SECOND);
        tied.step(SECOND, LEADER, 1, request, None);
        assert_eq!((tied.raft.vote(), tied.is_bound_when_support_resumes()), (Some(id(LEADER)), true));
    }
}

#[test]
fn pre_vote_won_after_support_resumed_starts_no_election() {
    let mut tied = TiedReplica::following(2);
    tied.granted.set_running(false);
    tied.raft.tick(SECOND);
    tied.granted.set_running(true);
    tied.step(SECOND, RIVAL, 2, Body::PreVoteReply { granted: true }, None);
    assert_eq!((tied.raft.term(), tied.raft.leader()), (1, Some(id(LEADER))));
}

#[test]
fn only_lower_id_becomes_candidate_when_pre_votes_of_tied_replicas_cross() {
    let terms = [(2, 3), (3, 2)].map(|(own_id, other)| {
        let mut tied = TiedReplica::following(own_id);
        tied.granted.set_running(false);
        tied.raft.tick(SECOND);
        tied.step(SECOND, other, 2, Body::PreVote { last: Mark::ZERO }, None);
        tied.step(SECOND, other, 2, Body::PreVoteReply { granted: true }, None);
        assert!(tied.raft.deadline() < 2 * SECOND, "it tries again if the other one fails");
        tied.raft.term()
    });
    assert_eq!(terms, [2, 1]);
}

/// A transfer gives up the lease for the rest of the term, so the leader needs a new term to get it back.
#[test]
fn leader_campaigns_after_failed_transfer_once_a_follower_is_confirmed() {
    let mut leader = TiedReplica::new(LEADER);
    let timeout = Config::default().election_timeout_max_ns;
    leader.raft.campaign(0);
    leader.step(0, 2, 1, Body::PreVoteReply { granted: true }, None);
    leader.sent();
    leader.step(0, 2, 1, Body::VoteReply { granted: true }, None);
    leader.sent();
    let response = |echo_ns| Body::AppendAccepted {
        matched: 1,
        stamp: FollowerStamp { echo_ns, ..FollowerStamp::default() },
    };
    leader.step(0, 2, 1, response(0), None);
    leader.raft.transfer_leadership(0, id(2)).unwrap();
    assert!(leader.sent().contains(&(2, Body::TimeoutNow)));
    leader.step(timeout - 1, 2, 1, response(0), None);
    leader.raft.tick(timeout);
    assert!(leader.raft.is_leader() && !leader.raft.is_waiting());
    leader.step(timeout + 1, 2, 1, response(timeout), Some(&Arc::new(Support::new(1))));
    assert!(leader.raft.is_waiting());
    leader.raft.tick(leader.raft.deadline());
    assert_eq!((leader.raft.role(), leader.raft.term()), (RoleKind::Candidate, 2));
}

fn vote_starts_new_support_epoch() {
    let mut tied = TiedReplica::following(2);
    tied.granted.set_running(false);
    assert_eq!((tied.grants_vote(false), tied.granted.epoch()), (true, 1));
}

fn becoming_candidate_starts_new_support_epoch() {
    let mut tied = TiedReplica::following(2);
    tied.granted.set_running(false);
    tied.raft.tick(SECOND);
    tied.step(SECOND, RIVAL, 2, Body::PreVoteReply { granted: true }, None);
    assert_eq!((tied.raft.role(), tied.granted.epoch()), (RoleKind::Candidate, 1));
}

fn tie_survives_own_pre_vote() {
    let mut tied = TiedReplica::following(2);
    tied.granted.set_running(false);
    tied.raft.tick(SECOND);
    assert_eq!(tied.raft.role(), RoleKind::PreCandidate);
    assert!(tied.is_bound_when_support_resumes());
}

fn tie_survives_higher_term() {
    let mut tied = TiedReplica::following(2);
    tied.granted.set_running(false);
    tied.step(SECOND, RIVAL, 5, Body::PreVoteReply { granted: false }, None);
    assert_eq!(tied.raft.term(), 5);
    assert!(tied.is_bound_when_support_resumes());
}

fn tied_learner_grants_no_vote() {
    assert!(!TiedReplica::following(4).grants_vote(false));
}

fn only_response_to_message_sent_within_epoch_confirms_follower() {
    let mut leader = TiedReplica::new(LEADER);
    leader.raft.campaign(0);
    leader.step(0, 2, 1, Body::PreVoteReply { granted: true }, None);
    leader.sent();
    leader.step(0, 2, 1, Body::VoteReply { granted: true }, None);
    let support = Arc::new(Support::new(100));
    let mut response = |echo_ns| {
        let stamp = FollowerStamp { echo_ns, ..FollowerStamp::default() };
        leader.step(200, 2, 1, Body::HeartbeatReply { read_round: 0, stamp }, Some(&support))
    };
    assert_eq!([response(100), response(101)], [false, true]);
}

fn release_keeps_tie_of_later_term() {
    let mut tied = TiedReplica::following(2);
    tied.receive_heartbeat(2);
    tied.raft.release(0, id(LEADER), 1);
    assert!(tied.raft.is_bound());
    tied.raft.release(0, id(LEADER), 2);
    assert!(!tied.raft.is_bound() && tied.raft.deadline() < SECOND);
}

fn tied_replica_rejects_pre_vote_and_notifies_its_leader() {
    let mut tied = TiedReplica::following(2);
    tied.sent();
    tied.step(SECOND, RIVAL, 2, Body::PreVote { last: Mark::ZERO }, None);
    let sent = tied.sent();
    assert_matches!(
        sent[..],
        [(LEADER, Body::HeartbeatReply { .. }), (RIVAL, Body::PreVoteReply { granted: false })]
    );
}

macro_rules! rules {
    ($($name:ident: $bug:ident,)*) => {
        mod holds {
            $(#[test] fn $name() { super::$name(); })*
        }

        #[cfg(feature = "planted")]
        #[test]
        fn planted_bugs_break_their_rules() {
            $(
                Bug::plant(Some(Bug::$bug));
                assert!(std::panic::catch_unwind($name).is_err(), "{} passes", stringify!($bug));
            )*
        }
    };
}

rules! {
    vote_starts_new_support_epoch: VoteKeepsEpoch,
    becoming_candidate_starts_new_support_epoch: StandKeepsEpoch,
    tie_survives_own_pre_vote: PreVoteUnties,
    tie_survives_higher_term: TermUnties,
    tied_learner_grants_no_vote: LearnerUntied,
    only_response_to_message_sent_within_epoch_confirms_follower: OldAnswerCounts,
    release_keeps_tie_of_later_term: ReleaseOfAnyTerm,
    tied_replica_rejects_pre_vote_and_notifies_its_leader: NoCall,
}
