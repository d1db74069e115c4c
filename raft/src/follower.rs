//! The follower's side of Raft: voting, accepting appends, acknowledging them, and installing snapshots.
//!
//! `step.rs` calls the `on_*` handlers after it has checked a message's term. An acknowledgement is not sent for
//! each append. Instead, the follower records that it owes one, and the next `ready` sends a single acknowledgement
//! for everything that is both durable and known to match the leader's log.

use crate::if_planted;
use crate::lazy::Lazy;
use crate::membership::Membership;
use crate::message::{Body, FollowerStamp, LeaderStamp, Message};
use crate::raft::{Raft, Role};
use crate::read_index::ForwardedRead;
use crate::ready::{ReadState, SnapshotInstall};
use crate::steady::Ack;
use crate::types::{Entry, EntryKind, Index, Mark, Nanos, ReplicaId, Term};
use std::collections::VecDeque;

/// The state that only a follower has.
#[derive(Debug)]
pub(crate) struct Follower {
    /// The leader of this term, once it was heard.
    pub(crate) leader: Option<ReplicaId>,
    /// The log is known to match the leader's up to this index, whether or not it is durable. By Leader
    /// Completeness it also matches up to the commit index, even if this is lower.
    known_match: Index,
    /// The index in the last acknowledgement.
    acked: Index,
    /// An acknowledgement is due with the next `ready`.
    pub(crate) ack_owed: bool,
    /// The send time of the leader's newest message, which the next acknowledgement echoes.
    leader_sent_at_ns: Nanos,
    /// Reads that are waiting for the leader's response, oldest first.
    pub(crate) forwarded: Lazy<VecDeque<ForwardedRead>>,
}

/// A snapshot that is being installed.
#[derive(Debug)]
pub(crate) struct Installing {
    pub(crate) install: SnapshotInstall,
    /// Whether it has been handed out in a `Ready`.
    pub(crate) handed_out: bool,
}

/// Whether a follower with a full disk may reject the entry. `term` and `commit` are the leader's.
///
/// Uncommitted entries that the leader inherited must be accepted, because the leader's first entry follows them,
/// and nothing can free space until that entry commits. The limit on uncommitted bytes bounds their size.
pub(crate) fn may_reject_when_full(entry: &Entry, term: Term, commit: Index) -> bool {
    let is_inherited = entry.mark.term < term && entry.mark.index > commit;
    entry.kind == EntryKind::Command && !is_inherited
}

impl Follower {
    /// Creates a follower of `leader`, or one that is waiting for a leader.
    pub(crate) fn new(leader: Option<ReplicaId>) -> Self {
        Self {
            leader,
            known_match: 0,
            acked: 0,
            ack_owed: false,
            leader_sent_at_ns: 0,
            forwarded: Lazy::default(),
        }
    }

    /// Schedules an acknowledgement if more of the matching log has become durable since the last one.
    #[inline]
    pub(crate) fn log_persisted(&mut self, durable: Index, commit: Index) {
        let ackable = durable.min(self.known_match.max(commit));
        // Until this leader has sent something that matched, there is nothing to acknowledge.
        if self.leader.is_some() && self.known_match > 0 && ackable > self.acked {
            self.ack_owed = true;
        }
    }

    /// Returns when the oldest forwarded read times out.
    pub(crate) fn reads_deadline(&self, timeout: Nanos) -> Nanos {
        self.forwarded.front().map_or(Nanos::MAX, |read| read.requested_at.saturating_add(timeout))
    }

    /// Drops the forwarded reads that have timed out.
    pub(crate) fn drop_overdue_reads(&mut self, now: Nanos, timeout: Nanos, dropped: &mut Vec<u64>) {
        while self.reads_deadline(timeout) <= now
            && let Some(read) = self.forwarded.pop_front()
        {
            dropped.push(read.context);
        }
    }
}

impl Raft {
    // --- votes

    /// Whether a log that ends at `last` is at least as up to date as ours is, or may have been (paper §5.4.1).
    fn is_up_to_date(&self, last: Mark) -> bool {
        last >= self.log.last_mark() && self.covers_forgotten_entries(last)
    }

    /// Whether this replica can still vote for `candidate` in the current term.
    fn can_vote_for(&self, candidate: ReplicaId) -> bool {
        let is_free = self.vote.is_none() && self.leader().is_none();
        let may_vote = self.vote == Some(candidate) || is_free;
        if_planted!(Bug::VoteGivenTwice if !may_vote => return true);
        may_vote
    }

    /// Handles a pre-vote for `term`, the term in which the sender would campaign. It changes neither our term nor
    /// our vote (thesis §9.6).
    pub(crate) fn on_pre_vote(&mut self, from: ReplicaId, term: Term, last: Mark) {
        let would_vote = !self.is_bound() && (term > self.term || self.can_vote_for(from));
        if would_vote && self.is_up_to_date(last) {
            // This reveals neither our term nor our vote, so it does not have to wait for the disk.
            let body = Body::PreVoteReply { granted: true };
            self.outbox.messages.push(Message { from: self.id, to: from, term, body });
            // Tied replicas campaign from queues rather than at random times, so their pre-votes often cross. Both
            // would pass and then split the vote, so the replica with the higher id yields.
            if self.tie.is_some() && from < self.id && matches!(self.role, Role::PreCandidate(_)) {
                self.become_follower(self.term, None);
            }
        } else {
            if would_vote && last < self.log.last_mark() {
                // The candidate's log is behind ours. This replica may be the only one that can win, so it
                // campaigns now.
                self.schedule_campaign(self.now);
            }
            self.send(from, Body::PreVoteReply { granted: false });
        }
    }

    /// Handles RequestVote (paper §5.2). The reply is held back until the vote is durable. A lease promise forbids
    /// the vote, unless the leader itself told the candidate to campaign.
    pub(crate) fn on_vote(&mut self, from: ReplicaId, last: Mark, transfer: bool) {
        let promise_allows = transfer || !self.is_bound();
        let granted = promise_allows && self.can_vote_for(from) && self.is_up_to_date(last);
        if granted {
            if matches!(self.role, Role::PreCandidate(_)) {
                self.become_follower(self.term, None);
            }
            if transfer {
                // The request may arrive after its sender has already won. That leader relies on the tie of its own
                // term, so only an older tie is dropped.
                self.drop_older_tie();
            } else {
                if_planted!(Bug::VoteKeepsEpoch => self.tie = None);
                // The old leader must not regain its lease if its support resumes (rule 1 of `support.rs`).
                self.break_tie();
            }
            self.vote = Some(from);
            self.timer.restart(self.now);
        }
        self.send(from, Body::VoteReply { granted });
    }

    // --- following

    /// Accepts `from` as the leader of this term, restarts the election timer, and renews the lease promise.
    /// Returns `None` if the term already has a different leader, in which case the caller drops the message.
    #[inline]
    pub(crate) fn follow(&mut self, from: ReplicaId, stamp: LeaderStamp) -> Option<&mut Follower> {
        match &self.role {
            Role::Leader(_) => return None,
            Role::Follower(Follower { leader: Some(leader), .. }) if *leader != from => return None,
            Role::Follower(Follower { leader: Some(_), .. }) => {}
            _ => self.become_follower(self.term, Some(from)),
        }

        self.timer.restart(self.now);
        self.leader_heard_at = self.now;
        self.renew_promise();
        self.drop_older_tie();

        let Role::Follower(follower) = &mut self.role else {
            unreachable!("{}: must be a follower of {from} in term {}", self.id, self.term)
        };
        follower.leader_sent_at_ns = follower.leader_sent_at_ns.max(stamp.sent_at_ns);
        Some(follower)
    }

    /// The stamp for a reply to the leader's message that was sent at `echo_ns`. The promise runs from that message's
    /// receipt.
    #[inline]
    fn follower_stamp(&self, echo_ns: Nanos) -> FollowerStamp {
        FollowerStamp { echo_ns, promise_ns: self.promise_ns(), stamp: self.freshness.stamp(self.now) }
    }

    /// Handles AppendEntries (paper §5.3).
    pub(crate) fn on_append(
        &mut self,
        from: ReplicaId,
        prev: Mark,
        commit: Index,
        held_by_all: Index,
        entries: &mut Vec<Entry>,
        stamp: LeaderStamp,
    ) {
        if self.follow(from, stamp).is_none() {
            return;
        }

        self.record_echo(commit, stamp.echo);
        self.held_by_all = held_by_all;

        // The log must not change while a snapshot is being installed. The leader will send the entries again.
        if self.installing.is_some() {
            if self.is_repairing_below_log() && self.log.contains(prev) {
                self.commit_to(commit.min(prev.index));
            }
            return;
        }

        // The consistency check. Everything below the base is committed, and therefore matches.
        let base = self.log.base();
        if prev.index >= base.index && !self.log.contains(prev) {
            let hint = self.log.last_not_above(prev.index, prev.term).unwrap_or(base);
            let stamp = self.follower_stamp(stamp.sent_at_ns);
            return self.send(from, Body::AppendRejected { prev, hint, stamp });
        }

        self.drop_rejected_entries(entries, commit);
        let matched = prev.index + entries.len() as u64;
        self.append_new_entries(entries);
        self.record_match(matched);

        // Entries beyond this append may be left over from an older leader, so they must not be committed.
        self.commit_to(commit.min(matched));
    }

    /// Tells the replica that its disk is full, or that it has free space again.
    ///
    /// A follower with a full disk rejects each new command and the entries after it, and reports that in its
    /// acknowledgements. It still accepts other kinds of entries, and the uncommitted entries that a leader
    /// inherited, because freeing space may depend on them. On a leader, the caller has to reject proposals itself.
    pub fn set_full(&mut self, full: bool) {
        self.is_disk_full = full;
    }

    /// If the disk is full, drops the first new entry that may be rejected, and all entries after it.
    fn drop_rejected_entries(&self, entries: &mut Vec<Entry>, commit: Index) {
        let is_new = |entry: &Entry| {
            let Mark { term, index } = entry.mark;
            index > self.log.base().index && self.log.term_at(index) != Some(term)
        };
        let is_rejected = |entry: &Entry| may_reject_when_full(entry, self.term, commit) && is_new(entry);
        if self.is_disk_full
            && let Some(first) = entries.iter().position(is_rejected)
        {
            entries.truncate(first);
        }
    }

    /// Appends what the log doesn't hold yet, replacing whatever conflicts.
    fn append_new_entries(&mut self, entries: &mut Vec<Entry>) {
        // Skip the entries that are already here. Truncating at them would let a delayed or repeated append discard
        // later entries that were acknowledged.
        let duplicates = entries.iter().take_while(|entry| self.has_entry(entry.mark)).count();
        if duplicates > 0 {
            entries.drain(..duplicates);
        }

        let Some(Mark { term, index }) = entries.first().map(|entry| entry.mark) else { return };
        if let Some(existing_term) = self.log.term_at(index) {
            self.truncate_conflict(index, existing_term, term);
        }

        for entry in &*entries {
            self.members.on_append(entry);
        }
        self.log.extend(entries);
    }

    /// Whether the entry at `mark` is already in the log, or was compacted.
    fn has_entry(&self, mark: Mark) -> bool {
        let Some(existing_term) = self.log.term_at(mark.index) else {
            return mark.index <= self.log.base().index;
        };
        existing_term == mark.term
    }

    /// Truncates the log from `index` on, where the leader's log differs. This never affects a committed entry,
    /// because `validation.rs` rejects such an append.
    pub(crate) fn truncate_conflict(&mut self, index: Index, existing_term: Term, term: Term) {
        assert!(
            index > self.commit,
            "{}: the leader of term {} has {}, which conflicts with committed entry {} (commit {})",
            self.id,
            self.term,
            Mark::new(term, index),
            Mark::new(existing_term, index),
            self.commit
        );
        assert!(
            !self.is_leader(),
            "{}: the leader of term {} truncates its log at {index}",
            self.id,
            self.term
        );
        self.log.truncate_from(index);
        self.members.truncated(index);
        self.writes.truncated(index);
    }

    /// Records that the log matches the leader's up to `matched`. If that much is already durable, it is
    /// acknowledged immediately, because the earlier acknowledgement of a resent append may have been lost.
    /// Otherwise it is acknowledged once it is persisted.
    fn record_match(&mut self, matched: Index) {
        let durable = self.writes.durable();
        let commit = self.commit;
        // A snapshot may finish installing after the leader that sent it has lost its leadership.
        let Role::Follower(follower @ Follower { leader: Some(_), .. }) = &mut self.role else { return };
        follower.known_match = follower.known_match.max(matched).max(commit);
        follower.ack_owed |= durable >= matched;
        // An early acknowledgement (`steady.rs`) may have been dropped, and it doesn't respond to this message anyway.
        follower.acked = follower.acked.min(durable);
    }

    /// Takes the pending acknowledgement, if any. It covers all appends since the previous one.
    pub(crate) fn take_ack(&mut self) -> Option<Message> {
        let Ack { from, to, term, matched, stamp } = self.take_ack_up_to(self.writes.durable())?;
        let body = if self.is_disk_full {
            Body::AppendFull { matched, stamp }
        } else {
            Body::AppendAccepted { matched, stamp }
        };
        Some(Message { from, to, term, body })
    }

    /// Builds the acknowledgement that will be due once the log is durable up to `last`.
    #[inline]
    pub(crate) fn take_early_ack(&mut self, last: Index) -> Option<Ack> {
        let Role::Follower(follower) = &mut self.role else { return None };
        follower.log_persisted(last, self.commit);
        self.take_ack_up_to(last)
    }

    #[inline]
    pub(crate) fn take_ack_up_to(&mut self, durable: Index) -> Option<Ack> {
        let commit = self.commit;
        let Role::Follower(follower) = &mut self.role else { return None };
        if !follower.ack_owed {
            return None;
        }
        let leader = follower.leader?;

        // Durable entries beyond `known_match` may be from an older leader, and must not count toward a quorum.
        let mut matched = durable.min(follower.known_match.max(commit));
        if_planted!(Bug::AckOfUnknown => matched = durable);
        follower.ack_owed = false;
        follower.acked = matched;

        let echo_ns = follower.leader_sent_at_ns;
        let stamp = self.follower_stamp(echo_ns);
        Some(Ack { from: self.id, to: leader, term: self.term, matched, stamp })
    }

    /// Handles a heartbeat. The leader never sends a `commit` above what it knows to be durable here, so no
    /// consistency check is needed. Capping it at the durable index only protects a replica that has lost its log.
    pub(crate) fn on_heartbeat(
        &mut self,
        from: ReplicaId,
        commit: Index,
        read_round: u64,
        stamp: LeaderStamp,
    ) {
        if self.follow(from, stamp).is_none() {
            return;
        }
        self.record_echo(commit, stamp.echo);
        if self.installing.is_none() || self.is_repairing_below_log() {
            self.commit_to(commit.min(self.writes.durable()));
        }
        let stamp = self.follower_stamp(stamp.sent_at_ns);
        self.send(from, Body::HeartbeatReply { read_round, stamp });
    }

    /// Handles TimeoutNow, the last step of a leadership transfer (thesis §3.10): the replica campaigns
    /// immediately, without PreVote.
    pub(crate) fn on_timeout_now(&mut self, from: ReplicaId) {
        let is_from_leader = matches!(&self.role, Role::Follower(follower) if follower.leader == Some(from));
        let is_able = self.may_campaign() && self.covers_forgotten_entries(self.log.last_mark());
        if is_from_leader && self.members.current.is_voter(self.id) && is_able {
            self.become_candidate(true);
        }
    }

    /// Handles the leader's response to a forwarded read.
    pub(crate) fn on_read_index_reply(&mut self, from: ReplicaId, context: u64, index: Index) {
        if let Some(read) = self.take_forwarded_read(from, context) {
            self.outbox.reads.push(ReadState { context, index });
            self.record_fresh(index, read.requested_at);
        }
    }

    /// Handles the leader's rejection of a forwarded read, which means that too many are waiting.
    pub(crate) fn on_read_index_refused(&mut self, from: ReplicaId, context: u64) {
        if self.take_forwarded_read(from, context).is_some() {
            self.outbox.reads_dropped.push(context);
        }
    }

    /// Removes the forwarded read that a response from `from` refers to. Only the current leader's responses count.
    fn take_forwarded_read(&mut self, from: ReplicaId, context: u64) -> Option<ForwardedRead> {
        let Role::Follower(follower) = &mut self.role else { return None };
        if follower.leader != Some(from) {
            return None;
        }
        let position = follower.forwarded.iter().position(|read| read.context == context)?;
        follower.forwarded.remove(position)
    }

    // --- snapshots

    /// Handles a snapshot at `mark` whose data the layer above has staged here (paper §7). The log does not change
    /// until the snapshot is installed: appends are dropped, and the leader sends them again.
    pub(crate) fn on_install_snapshot(
        &mut self,
        from: ReplicaId,
        mark: Mark,
        membership: Membership,
        stamp: LeaderStamp,
    ) {
        if self.follow(from, stamp).is_none() || self.installing.is_some() {
            return;
        }

        // An outdated snapshot is not installed. An acknowledgement tells the leader where to continue.
        if !self.accepts_snapshot_at(mark.index) {
            let durable_commit = self.commit.min(self.writes.durable());
            return self.record_match(durable_commit);
        }

        // If the log contains the snapshot's last entry, the entries after it stay, because they may have been
        // acknowledged.
        let keep_suffix = self.log.contains(mark);
        if !keep_suffix {
            // The uncommitted entries will be discarded, so writes in flight must not count as making them durable.
            self.writes.truncated(self.commit.max(self.log.base().index) + 1);
        }

        let install = SnapshotInstall { mark, membership, keep_suffix };
        self.installing = Some(Box::new(Installing { install, handed_out: false }));
    }

    /// Reports that the snapshot from [`crate::Ready::snapshot`] is installed and durable.
    ///
    /// # Panics
    /// If no snapshot at `mark` was handed out.
    pub fn snapshot_installed(&mut self, mark: Mark) {
        let installing = self.installing.take_if(|installing| installing.handed_out);
        let Some(install) = installing.map(|installing| installing.install) else {
            panic!("{}: no snapshot was handed out, but {mark} was installed", self.id);
        };
        assert!(
            install.mark == mark,
            "{}: installed snapshot {mark}, but expected {}",
            self.id,
            install.mark
        );
        assert!(self.accepts_snapshot_at(mark.index), "{}: {mark} is behind commit {}", self.id, self.commit);

        if install.keep_suffix {
            self.log.compact(mark.index);
        } else {
            self.log.reset(mark);
        }

        self.writes.installed(mark.index, !install.keep_suffix);
        self.commit = self.commit.max(mark.index);
        self.applied = mark.index;
        self.applying = mark.index;
        self.members.installed(install.membership, mark.index, install.keep_suffix);
        self.timer.restart(self.now);
        self.record_match(mark.index);
    }
}
