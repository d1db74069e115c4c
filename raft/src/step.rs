//! A message comes in: whether it counts, how its term relates to ours, and who handles it.

use crate::planted::{self, wrong};
use crate::{Body, Bug, FollowerStamp, Message, Nanos, Nonsense, Planted, Raft, if_planted};

impl Raft {
    /// Handles one message from another replica. A message for another incarnation, or a reply from a non-member, may
    /// just be late and is dropped. Leaders and candidates are heard even if they aren't members: the entry that adds
    /// them may not have arrived here yet (thesis §4.1).
    ///
    /// # Errors
    /// No correct replica sends this message. It changed nothing, and its sender may be faulty.
    pub fn step(&mut self, now: Nanos, mut message: Message) -> Result<(), Nonsense> {
        self.step_in_place(now, &mut message)
    }

    /// [`Raft::step`], which leaves the vector of an append's entries to the caller.
    #[doc(hidden)]
    pub fn step_in_place(&mut self, now: Nanos, message: &mut Message) -> Result<(), Nonsense> {
        self.advance_clock(now);
        let Message { from, to, term, .. } = *message;
        if_planted!(Planted::HeardForPredecessor if to != self.id => return wrong::step_as(self, now, message));
        if to != self.id || from == self.id || !self.may_speak(message) {
            return Ok(());
        }
        if let Some(nonsense) = self.nonsense(message) {
            return Err(nonsense);
        }
        self.wake_by(from);
        if matches!(message.body, Body::PreVote { .. }) && self.is_supporting() {
            self.call_leader();
            self.send(from, Body::PreVoteReply { granted: false });
            return Ok(());
        }
        if !self.meet_term(message) {
            return Ok(());
        }
        match message.body {
            Body::PreVote { last } => self.on_pre_vote(from, term, last),
            Body::PreVoteReply { granted } => self.on_pre_vote_reply(from, term, granted),
            Body::Vote { last, transfer } => self.on_vote(from, last, transfer),
            Body::VoteReply { granted } => self.on_vote_reply(from, granted),
            Body::Append { prev, commit, held_by_all, ref mut entries, stamp } => {
                self.on_append(from, prev, commit, held_by_all, entries, stamp)
            }
            Body::AppendAccepted { matched, stamp } => self.on_append_accepted(from, matched, stamp),
            Body::AppendRefused { matched, stamp } => self.on_append_refused(from, matched, stamp),
            Body::AppendRejected { prev, hint, stamp } => self.on_append_rejected(from, prev, hint, stamp),
            Body::Heartbeat { commit, read_round, stamp } => {
                self.on_heartbeat(from, commit, read_round, stamp)
            }
            Body::HeartbeatReply { read_round, stamp } => self.on_heartbeat_reply(from, read_round, stamp),
            Body::TimeoutNow => self.on_timeout_now(from),
            Body::ReadIndex { context } => self.on_read_index(from, context),
            Body::ReadIndexReply { context, index } => self.on_read_index_reply(from, context, index),
            Body::ReadIndexRefused { context } => self.on_read_index_refused(from, context),
            Body::InstallSnapshot { mark, ref membership, stamp } => {
                self.on_install_snapshot(from, mark, membership.clone(), stamp);
            }
            Body::Quiesce { last } => self.on_quiesce(from, last),
        }
        Ok(())
    }

    /// Whether the message counts although its sender may be no member, as far as is known here.
    fn may_speak(&self, message: &Message) -> bool {
        let is_answer = match message.body {
            Body::PreVoteReply { .. }
            | Body::VoteReply { .. }
            | Body::AppendAccepted { .. }
            | Body::AppendRefused { .. }
            | Body::AppendRejected { .. }
            | Body::HeartbeatReply { .. } => !planted::is(Planted::RemovedVoteCounted),
            _ => false,
        };
        !is_answer || self.members.current.contains(message.from)
    }

    /// Settles how the message's term relates to ours (paper §5.1). Returns whether its body counts.
    fn meet_term(&mut self, message: &Message) -> bool {
        if message.term < self.term {
            self.answer_stale(message);
            return false;
        }
        if message.term == self.term {
            return true;
        }
        match message.body {
            Body::PreVote { .. } | Body::Vote { transfer: false, .. } if self.hears_a_leader() => false,
            Body::PreVote { .. } | Body::PreVoteReply { granted: true } => true,
            Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::Quiesce { .. }
            | Body::InstallSnapshot { .. } => {
                self.become_follower(message.term, Some(message.from));
                true
            }
            _ => {
                self.become_follower(message.term, None);
                self.tie.take_if(|_| Bug::TermUnties.is_planted());
                if !matches!(message.body, Body::Vote { transfer: true, .. }) {
                    self.call_leader();
                }
                true
            }
        }
    }

    /// Tells the sender of a message from an old term about ours: a candidate that it lost, a leader
    /// that it is no longer one. Without the latter a replica that came back with a higher term could
    /// neither be led nor, PreVote being on, depose the leader.
    fn answer_stale(&mut self, message: &Message) {
        match message.body {
            Body::PreVote { .. } => self.send(message.from, Body::PreVoteReply { granted: false }),
            Body::Vote { .. } => self.send(message.from, Body::VoteReply { granted: false }),
            Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::Quiesce { .. }
            | Body::InstallSnapshot { .. } => {
                // Nothing of this leader's is answered, so nothing is promised.
                let stamp = FollowerStamp::default();
                self.send(message.from, Body::HeartbeatReply { read_round: 0, stamp });
            }
            _ => {}
        }
    }

    /// Leader stickiness (thesis §4.2.3): a live leader was heard within the minimum election timeout, or a
    /// promise to one runs.
    fn hears_a_leader(&self) -> bool {
        let recently = |at: Nanos| self.now < at.saturating_add(self.config.election_timeout_min_ns);
        self.is_leader() || self.quiet || self.is_bound() || self.leader_heard_at.is_some_and(recently)
    }
}
