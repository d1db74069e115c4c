//! The entry point for messages. `Raft::step` filters and validates a message, compares its term with the
//! replica's, and dispatches it to the handler for its kind.

use crate::planted::wrong;
use crate::{Body, FollowerStamp, Message, Nanos, Nonsense, Raft, if_planted};

impl Raft {
    /// Handles one message from another replica.
    ///
    /// A message for another incarnation, or a reply from a non-member, may simply be late, and is dropped without
    /// an error. Messages from leaders and candidates are handled even if they are not members, because the entry
    /// that adds them may not have arrived yet (thesis §4.1).
    ///
    /// # Errors
    /// Fails if no correct replica would send this message. Nothing has changed, and the sender may be faulty.
    pub fn step(&mut self, now: Nanos, mut message: Message) -> Result<(), Nonsense> {
        self.step_in_place(now, &mut message)
    }

    /// Like [`Raft::step`], but borrows the message, so that the caller can reuse the vector of an append's
    /// entries.
    #[doc(hidden)]
    pub fn step_in_place(&mut self, now: Nanos, message: &mut Message) -> Result<(), Nonsense> {
        self.advance_clock(now);
        let Message { from, to, term, .. } = *message;
        if_planted!(Bug::HeardForPredecessor if to != self.id => return wrong::step_as(self, now, message));

        if to != self.id || from == self.id || !self.accepts_sender(message) {
            return Ok(());
        }
        if let Some(nonsense) = self.find_nonsense(message) {
            return Err(nonsense);
        }

        if let Body::PreVote { last } = message.body {
            self.record_log_end(from, last);
        }

        // A tied replica rejects the pre-vote and calls its leader (rule 7 of `support.rs`). That leader's core is
        // alive, but the leader itself may be gone or may have lost its quorum.
        if matches!(message.body, Body::PreVote { .. }) && self.is_supporting() {
            self.call_leader();
            self.send(from, Body::PreVoteReply { granted: false });
            return Ok(());
        }

        if matches!(message.body, Body::VoteReply { granted: true }) {
            self.count_if_late(term);
        }
        if !self.handle_term(message) {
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
            Body::AppendFull { matched, stamp } => self.on_append_refused(from, matched, stamp),
            Body::AppendRejected { prev, hint, stamp } => self.on_append_rejected(from, prev, hint, stamp),
            Body::Heartbeat { commit, read_round, stamp } => {
                self.on_heartbeat(from, commit, read_round, stamp)
            }
            Body::HeartbeatReply { read_round, stamp } => self.on_heartbeat_reply(from, read_round, stamp),
            Body::TimeoutNow => self.on_timeout_now(from),
            Body::ReadIndex { context } => self.on_read_index(from, context),
            Body::ReadIndexReply { context, index } => self.on_read_index_reply(from, context, index),
            Body::ReadIndexRejected { context } => self.on_read_index_refused(from, context),
            Body::InstallSnapshot { mark, ref membership, stamp } => {
                self.on_install_snapshot(from, mark, membership.clone(), stamp);
            }
        }
        Ok(())
    }

    /// Whether the message should be handled. Replies are handled only from members, and requests from anybody.
    fn accepts_sender(&self, message: &Message) -> bool {
        let is_response = matches!(
            message.body,
            Body::PreVoteReply { .. }
                | Body::VoteReply { .. }
                | Body::AppendAccepted { .. }
                | Body::AppendFull { .. }
                | Body::AppendRejected { .. }
                | Body::HeartbeatReply { .. }
        );
        if_planted!(Bug::RemovedVoteCounted if is_response => return true);
        !is_response || self.members.current.contains(message.from)
    }

    /// Compares the message's term with ours, and adopts a higher one where Raft requires it (paper §5.1). Returns
    /// whether the message's body should be handled.
    fn handle_term(&mut self, message: &Message) -> bool {
        if message.term < self.term {
            self.respond_to_stale_term(message);
            return false;
        }
        if message.term == self.term {
            return true;
        }

        match message.body {
            // Leader stickiness: while a leader is alive, a candidate cannot even raise our term.
            Body::PreVote { .. } | Body::Vote { transfer: false, .. } if self.believes_leader_is_alive() => {
                false
            }
            // These carry the term of a possible campaign, which nobody has entered yet.
            Body::PreVote { .. } | Body::PreVoteReply { granted: true } => true,
            Body::Append { .. } | Body::Heartbeat { .. } | Body::InstallSnapshot { .. } => {
                self.become_follower(message.term, Some(message.from));
                true
            }
            _ => {
                self.become_follower(message.term, None);
                if_planted!(Bug::TermUnties if self.tie.is_some() => self.tie = None);
                // The tie survives the higher term (rule 2 of `support.rs`). The call tells the idle leader about
                // that term, so that it steps down.
                if !matches!(message.body, Body::Vote { transfer: true, .. }) {
                    self.call_leader();
                }
                true
            }
        }
    }

    /// Responds to a message of an older term with our own term, so that a candidate learns that it has lost and a
    /// leader steps down. Without the latter, a replica that returns with a higher term would be stuck: it could
    /// not follow the leader, and PreVote would keep it from replacing the leader.
    fn respond_to_stale_term(&mut self, message: &Message) {
        match message.body {
            Body::PreVote { .. } => self.send(message.from, Body::PreVoteReply { granted: false }),
            Body::Vote { .. } => self.send(message.from, Body::VoteReply { granted: false }),
            Body::Append { .. } | Body::Heartbeat { .. } | Body::InstallSnapshot { .. } => {
                // The stale leader must not get a lease promise, so the stamp is empty.
                let stamp = FollowerStamp::default();
                self.send(message.from, Body::HeartbeatReply { read_round: 0, stamp });
            }
            _ => {}
        }
    }

    /// Leader stickiness (thesis §4.2.3): whether this replica has reason to believe in a live leader. It does if
    /// it leads, is bound by a promise, or has heard from a leader within the minimum election timeout.
    fn believes_leader_is_alive(&self) -> bool {
        let recently = |at: Nanos| self.now < at.saturating_add(self.config.election_timeout_min_ns);
        self.is_leader() || self.is_bound() || self.leader_heard_at().is_some_and(recently)
    }
}
