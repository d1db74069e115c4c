//! A replica's output, [`Raft::ready`], and the accessors for its state.
//!
//! Inputs only change the replica's state and queue messages in its `RaftOutbox`. `ready` then collects everything that
//! is due. It also enforces Raft's persistence rule: a message that reveals a term or a vote is not sent before
//! they are durable.

use crate::error::NotHeld;
use crate::if_planted;
use crate::lazy::Part;
use crate::leader::RaftView;
use crate::lend::{Entries, LentAppend};
use crate::membership::Membership;
use crate::message::{Body, Message};
use crate::raft::{Raft, Role};
use crate::ready::{Leadership, ReadState, Ready};
use crate::status::RoleKind;
use crate::types::{Entry, HardState, Index, Mark, ReplicaId, Term};
use crate::writes::Ballot;
use std::ops::Range;

/// Output that is waiting for the next `ready`.
#[derive(Debug, Default)]
pub(crate) struct RaftOutbox {
    /// Messages that can be sent immediately.
    pub(crate) messages: Vec<Message>,
    /// Messages that must wait until the term and the vote that they reveal are durable.
    pub(crate) after_persist: Vec<Message>,
    pub(crate) reads: Vec<ReadState>,
    pub(crate) reads_dropped: Vec<u64>,
    pub(crate) snapshots_needed: Vec<ReplicaId>,
}

impl RaftOutbox {
    /// Queues a leader's message. It never waits for the disk, because a replica leads only once its term is
    /// durable.
    pub(crate) fn send(&mut self, view: &RaftView<'_>, to: ReplicaId, body: Body) {
        self.messages.push(Message { from: view.id, to, term: view.term, body });
    }
}

impl Part for RaftOutbox {
    fn empty() -> &'static Self {
        static EMPTY: RaftOutbox = RaftOutbox {
            messages: Vec::new(),
            after_persist: Vec::new(),
            reads: Vec::new(),
            reads_dropped: Vec::new(),
            snapshots_needed: Vec::new(),
        };
        &EMPTY
    }

    fn is_empty(&self) -> bool {
        self.messages.is_empty()
            && self.after_persist.is_empty()
            && self.reads.is_empty()
            && self.reads_dropped.is_empty()
            && self.snapshots_needed.is_empty()
    }
}

impl Raft {
    /// Whether [`Raft::ready`] may have work to hand out. O(1).
    #[inline]
    pub fn has_ready(&self) -> bool {
        let has_role_work = match &self.role {
            Role::Leader(leader) => leader.needs_flush,
            Role::Follower(follower) => follower.ack_owed,
            Role::PreCandidate(_) | Role::Candidate(_) => false,
        };
        has_role_work || self.has_common_work()
    }

    /// Whether the next [`Raft::ready`] would contain only an acknowledgement that can be sent immediately.
    #[doc(hidden)]
    pub fn owes_only_ack(&self) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.ack_owed)
            && !self.has_common_work()
            && self.writes.durable_ballot() == self.ballot()
    }

    /// Returns the acknowledgement if [`Raft::owes_only_ack`], which saves a call of [`Raft::ready`]. Otherwise it does
    /// nothing.
    #[doc(hidden)]
    pub fn take_only_ack(&mut self) -> Option<Message> {
        if self.owes_only_ack() { self.take_ack() } else { None }
    }

    /// Whether there is something to hand out that doesn't depend on the role.
    #[inline]
    fn has_common_work(&self) -> bool {
        self.outbox.has_content()
            || self.ballot() != self.writes.handed_out_ballot()
            || (self.has_log_to_write() && self.writes.handed_out() < self.log.last_index())
            || self.installing.as_ref().is_some_and(|installing| !installing.handed_out)
            || (self.installing.is_none() && self.applying < self.apply_limit())
            || self.announced != (self.term, self.leader())
    }

    /// Clears `out`, and fills it with all pending work as one batch.
    pub fn ready(&mut self, out: &mut Ready) {
        let written = self.ready_lent(out, |messages, append| messages.push(append.to_message()));
        out.entries.extend(self.lend(written).iter().cloned());
    }

    /// Like [`Raft::ready`], but clones no entry.
    ///
    /// Each append is passed to `send`, together with those [`Ready::messages`] that precede it. [`Ready::entries`]
    /// stays empty, and the indexes of the entries to persist are returned instead. Read them with [`Raft::lend`]
    /// before the replica's next input.
    #[doc(hidden)]
    pub fn ready_lent(
        &mut self,
        out: &mut Ready,
        mut send: impl FnMut(&mut Vec<Message>, LentAppend<'_>),
    ) -> Range<Index> {
        out.clear();

        // This comes first, because followers are only told the commit index that has been handed out to be
        // applied.
        out.committed = self.take_committed();

        let sole_leader_until = self.with_leader(|leader, view, outbox| {
            // Messages go straight into the caller's buffer, so that a replica needs no outbox of its own for them.
            let mut pending = outbox.take();
            out.messages.append(&mut pending.messages);
            std::mem::swap(&mut out.messages, &mut pending.messages);
            let sole_leader_until = leader.flush(view, &mut pending, &mut send);
            std::mem::swap(&mut out.messages, &mut pending.messages);
            if !pending.is_empty() {
                **outbox = pending;
            }
            sole_leader_until
        });
        self.record_fresh(self.commit, sole_leader_until);

        let written = self.collect_write(out);
        self.collect_messages(out);

        let term = self.term;
        let leader = self.leader();
        if self.announced != (term, leader) {
            self.announced = (term, leader);
            out.leadership = Some(Leadership { term, leader, is_self: self.is_leader() });
        }
        written
    }

    /// Adds the hard state, entries and snapshot that have not been handed out yet to `out`, as one write. Returns
    /// the indexes of the entries.
    fn collect_write(&mut self, out: &mut Ready) -> Range<Index> {
        let ballot = self.ballot();
        if ballot != self.writes.handed_out_ballot() {
            let mut vote = ballot.vote;
            if_planted!(Bug::VoteNotPersisted if vote.is_some() => vote = None);
            out.hard_state = Some(HardState { term: ballot.term, vote, commit: self.commit });
        }

        let handed_out = self.writes.handed_out();
        let last = if self.has_log_to_write() { self.log.last_index().max(handed_out) } else { handed_out };
        if let Some(installing) = self.installing.as_mut().filter(|installing| !installing.handed_out) {
            installing.handed_out = true;
            assert!(
                out.committed.is_empty(),
                "{}: {:?} is handed out with a snapshot",
                self.id,
                out.committed
            );
            out.snapshot = Some(installing.install.clone());
        }

        if out.hard_state.is_some() || last > handed_out || out.snapshot.is_some() {
            let new_ballot = out.hard_state.is_some().then_some(ballot);
            out.write = Some(self.writes.begin(last, new_ballot));
        }
        handed_out + 1..last + 1
    }

    /// Hands out the next entries to apply. They never go beyond this replica's durable index. Otherwise the state
    /// could be ahead of the log after a crash, and the difference would be applied twice.
    #[inline]
    pub(crate) fn take_committed(&mut self) -> Range<Index> {
        if self.installing.is_some() {
            return 0..0;
        }
        let from = self.applying + 1;
        let count = self.log.count(from, self.apply_limit(), self.config.apply_bytes_max);
        self.applying += count;
        debug_assert!(
            (self.applied..=self.commit).contains(&self.applying),
            "{}: applying {} is outside of applied {} to commit {}",
            self.id,
            self.applying,
            self.applied,
            self.commit
        );
        from..from + count
    }

    /// Moves the outbox into `out`. Messages that reveal the term or the vote wait until these are durable.
    fn collect_messages(&mut self, out: &mut Ready) {
        let ack = self.take_ack();
        if ack.is_none() && !self.outbox.is_there() {
            return;
        }

        let mut outbox = self.outbox.take();
        out.messages.append(&mut outbox.messages);
        out.reads.append(&mut outbox.reads);
        out.reads_dropped.append(&mut outbox.reads_dropped);
        out.snapshots_needed.append(&mut outbox.snapshots_needed);

        let mut is_durable = self.writes.durable_ballot() == self.ballot();
        if_planted!(Bug::VoteNotPersisted if !is_durable => is_durable = true);
        let destination = if is_durable { &mut out.messages } else { &mut out.messages_after_persist };
        destination.append(&mut outbox.after_persist);
        destination.extend(ack);
    }

    /// Whether entries should be persisted. They are not if a snapshot is about to replace the whole log.
    fn has_log_to_write(&self) -> bool {
        self.installing.as_ref().is_none_or(|installing| installing.install.keep_suffix)
    }

    #[inline]
    pub(crate) fn apply_limit(&self) -> Index {
        if_planted!(Bug::FlushAheadOfLog => return self.commit);
        self.commit.min(self.writes.durable())
    }

    #[inline]
    pub(crate) fn ballot(&self) -> Ballot {
        Ballot { term: self.term, vote: self.vote }
    }

    /// Copies the payloads of these entries, so that they don't keep a larger shared buffer alive. Payloads above 64
    /// KiB stay where they are.
    #[doc(hidden)]
    #[inline]
    pub fn detach(&mut self, indexes: Range<Index>) {
        self.log.detach(indexes);
    }

    // --- accessors

    /// This replica's id.
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// The latest term that this replica has seen.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The candidate that it voted for in that term, if any.
    pub fn vote(&self) -> Option<ReplicaId> {
        self.vote
    }

    /// Highest index known to be committed.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// Highest index that the caller has applied.
    pub fn applied_index(&self) -> Index {
        self.applied
    }

    /// The last mark of the log, durable or not.
    pub fn last_mark(&self) -> Mark {
        self.log.last_mark()
    }

    /// The highest index up to which the current log is durable on this replica.
    pub fn durable_index(&self) -> Index {
        self.writes.durable()
    }

    /// The log's first index. If the log is empty, this is the index that the next entry will get.
    pub fn first_index(&self) -> Index {
        self.log.first_index()
    }

    /// Whether this replica believes that it is the leader. It may have been deposed without knowing it.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Whether this replica is a candidate or a pre-candidate.
    pub fn is_candidate(&self) -> bool {
        matches!(self.role, Role::PreCandidate(_) | Role::Candidate(_))
    }

    /// This replica's current role.
    pub fn role(&self) -> RoleKind {
        self.role.kind()
    }

    /// The leader of the current term, if known.
    #[inline]
    pub fn leader(&self) -> Option<ReplicaId> {
        match &self.role {
            Role::Leader(_) => Some(self.id),
            Role::Follower(follower) => follower.leader,
            Role::PreCandidate(_) | Role::Candidate(_) => None,
        }
    }

    /// The current membership, which may be uncommitted.
    pub fn membership(&self) -> &Membership {
        &self.members.current
    }

    /// The current term, vote and commit index, which may not be durable yet.
    pub fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.commit }
    }

    /// The same as `durable_index`.
    pub fn durable(&self) -> Index {
        self.writes.durable()
    }

    /// The newest term and vote that are durable.
    pub fn durable_ballot(&self) -> (Term, Option<ReplicaId>) {
        let ballot = self.writes.durable_ballot();
        (ballot.term, ballot.vote)
    }

    /// Term of the entry at `index`, or of the snapshot the log starts after. O(1).
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// Returns clones of the entries `from..=to_inclusive`, up to a total size of `max_bytes`, but always at least
    /// one. The result is empty if `from` is not in the log; [`Raft::slice`] reports the reason.
    pub fn entries(&self, from: Index, to_inclusive: Index, max_bytes: usize) -> Vec<Entry> {
        self.log.slice(from, to_inclusive, max_bytes).cloned().collect()
    }

    /// Borrows all entries in `range` from the log, without copying them.
    ///
    /// # Errors
    /// Fails if any entry of the range is not in the log. The entries of [`crate::Ready::committed`] stay there
    /// until [`Raft::compact`] drops them or a snapshot replaces them ([`Raft::snapshot_installed`]).
    pub fn slice(&self, range: Range<Index>) -> Result<impl ExactSizeIterator<Item = &Entry>, NotHeld> {
        let first = self.log.first_index();
        let last = self.log.last_index();
        if !range.is_empty() && range.start < first {
            return Err(NotHeld::Compacted { first });
        }
        if !range.is_empty() && range.end > last + 1 {
            return Err(NotHeld::Beyond { last });
        }
        Ok(self.log.slice(range.start, range.end.saturating_sub(1), usize::MAX))
    }

    /// The entry at `index`, if it is in the log. O(1).
    #[doc(hidden)]
    #[inline]
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        self.log.get(index)
    }

    /// Borrows the entries at `indexes` from the log.
    ///
    /// # Panics
    /// If one of them is not in the log.
    #[doc(hidden)]
    #[inline]
    pub fn lend(&self, indexes: Range<Index>) -> Entries<'_> {
        self.log.lend(indexes)
    }

    /// Bytes of the entries held in memory, by [`Entry::size`].
    pub fn log_bytes(&self) -> usize {
        self.log.bytes()
    }

    /// The part of [`Raft::log_bytes`] that isn't known to be committed. Linear in the number of those entries.
    pub fn uncommitted_log_bytes(&self) -> usize {
        self.log.slice(self.commit + 1, self.log.last_index(), usize::MAX).map(Entry::size).sum()
    }
}
