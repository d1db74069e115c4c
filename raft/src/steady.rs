//! The output of a *steady* replica, which has nothing to do but replicate.
//!
//! [`Raft::ready_steady`] is a cheaper [`Raft::ready`] for such a replica. It is built from the same parts, and
//! differs in one respect: a follower acknowledges its new entries right away, and the caller holds that message back
//! until they are durable. The caller therefore does not have to return to the follower when the write completes.
//!
//! # Why an early acknowledgement is safe
//!
//! Suppose that a follower builds the acknowledgement of entry 7, and a new leader overwrites that entry before the
//! message is sent. To the old leader, this looks exactly as if the write had been instant and the network slow,
//! which Raft tolerates. What matters is that the follower had entry 7 in its log when it voted, and that nothing
//! leaves before the write is durable.

use crate::lazy::Part;
use crate::lend::LentAppend;
use crate::message::{Body, FollowerStamp, Message};
use crate::output::RaftOutbox;
use crate::raft::{Raft, Role};
use crate::types::{Index, ReplicaId, Term, WriteId};
use std::ops::Range;

/// The work of a steady replica.
#[derive(Debug)]
#[non_exhaustive]
pub struct SteadyReady {
    /// The entries to apply, as in [`crate::Ready::committed`].
    pub committed: Range<Index>,
    /// The entries to persist. If there are any, they are the replica's [`Raft::last_write`].
    pub written: Range<Index>,
    /// A follower's acknowledgement. If `written` has entries, it may be sent only once they are durable.
    pub ack: Option<Ack>,
}

/// A [`Message`] with a [`Body::AppendAccepted`], whose fields have the same meanings. It is half as large, and can be
/// copied.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Ack {
    /// The follower.
    pub from: ReplicaId,
    /// The leader.
    pub to: ReplicaId,
    /// The term of both.
    pub term: Term,
    /// The follower's log durably matches the leader's up to this index.
    pub matched: Index,
    /// Lease and stale-read stamps.
    pub stamp: FollowerStamp,
}

impl Ack {
    /// Converts this into a message.
    pub fn to_message(self) -> Message {
        let Self { from, to, term, matched, stamp } = self;
        Message { from, to, term, body: Body::AppendAccepted { matched, stamp } }
    }
}

#[doc(hidden)]
impl Raft {
    /// Whether [`Raft::ready_steady`] may replace the next [`Raft::ready`]. It then hands out only commands.
    #[inline(always)]
    pub fn is_steady(&self) -> bool {
        let is_role_steady = match &self.role {
            // A sole voter commits when its own write completes, so it must be told of that immediately.
            Role::Leader(leader) => leader.is_idle() && self.members.current.voters.len() > 1,
            Role::Follower(follower) => follower.leader.is_some() && !self.is_disk_full,
            Role::PreCandidate(_) | Role::Candidate(_) => false,
        };
        is_role_steady
            && !self.outbox.has_content()
            && self.log.has_only_commands_after(self.applied)
            && self.installing.is_none()
            && self.announced == (self.term, self.leader())
            && self.writes.durable_ballot() == self.ballot()
    }

    /// Hands out the work of a replica that [is steady](Raft::is_steady). A leader's appends are passed to `send`.
    #[inline]
    pub fn ready_steady(&mut self, mut send: impl FnMut(LentAppend<'_>)) -> SteadyReady {
        // This comes first, because followers are only told the commit index that has been handed out to be applied.
        let committed = self.take_committed();

        let sole_leader_until = self.with_leader(|leader, view, outbox| {
            let mut rest = RaftOutbox::default();
            let sole_leader_until = leader.flush(view, &mut rest, &mut |_, append| send(append));
            // A follower may turn out to need a snapshot. The next `ready` reports that.
            if !rest.is_empty() {
                **outbox = rest;
            }
            sole_leader_until
        });
        self.record_fresh(self.commit, sole_leader_until);

        let last = self.log.last_index();
        let written = self.writes.handed_out() + 1..last + 1;
        if written.is_empty() {
            return SteadyReady { committed, written, ack: self.take_ack_up_to(self.writes.durable()) };
        }

        self.writes.begin(last, None);
        SteadyReady { committed, written, ack: self.take_early_ack(last) }
    }

    /// The id of the newest write that was handed out, and the index up to which it makes the log durable.
    #[inline]
    pub fn last_write(&self) -> (WriteId, Index) {
        (self.writes.last_id(), self.writes.handed_out())
    }
}
