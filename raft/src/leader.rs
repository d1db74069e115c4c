//! The leader's side of Raft: replicating, committing, confirming reads, transferring leadership and stepping down.
//!
//! Proposing an entry sends nothing. Appends are built in [`Leader::flush`], which `ready` calls, so everything
//! that was proposed since the last `ready` is sent as one append per follower. Any change that may give `flush`
//! work must set `needs_flush`.

use crate::config::Config;
use crate::error::Rejected;
use crate::lazy::Lazy;
use crate::lend::SendAppend;
use crate::log::Log;
use crate::membership::Membership;
use crate::message::{Body, FollowerStamp};
use crate::output::RaftOutbox;
use crate::progress::{FeedState, Progress, ProgressState};
use crate::raft::{Raft, Role, view_of};
use crate::read_index::{PendingReads, ReadRequest};
use crate::ready::ReadState;
use crate::replication::{send_heartbeat, send_pipelined, send_probe};
use crate::types::{Entry, EntryKind, Index, Mark, Nanos, ReplicaId, Term};
use crate::{if_planted, lease, quorum};

/// A read-only view of the rest of the replica, for the methods of `Leader`.
pub(crate) struct RaftView<'a> {
    pub(crate) id: ReplicaId,
    pub(crate) term: Term,
    pub(crate) now: Nanos,
    pub(crate) commit: Index,
    /// The commit index that is sent to followers, which is the index that this leader has handed out to be
    /// applied. With a higher one, a follower could return a write that a read under the leader's lease does not
    /// see yet.
    pub(crate) announceable_commit: Index,
    pub(crate) log: &'a Log,
    pub(crate) config: &'a Config,
    pub(crate) append_entries_max: u32,
    pub(crate) is_memory_short: bool,
    pub(crate) membership: &'a Membership,
}

/// A leadership transfer in progress.
#[derive(Debug)]
struct Transfer {
    to: ReplicaId,
    /// When the transfer is abandoned.
    abort_at: Nanos,
    /// Whether TimeoutNow has been sent.
    has_sent_timeout_now: bool,
}

/// The effect of a tick on the current leadership.
#[derive(Default)]
enum TickAction {
    #[default]
    Continue,
    StepDown,
    /// A transfer failed after TimeoutNow was sent, so there is no lease for the rest of this term. The leader
    /// campaigns for the next term to get one again.
    Campaign,
}

/// The state that only a leader has.
#[derive(Debug)]
pub(crate) struct Leader {
    /// The progress of all other members, sorted by id.
    pub(crate) peers: Vec<Progress>,
    pub(crate) reads: PendingReads,
    /// The index of this term's first entry. Once it is committed, the leader's commit index is up to date.
    pub(crate) term_start: Index,
    /// The highest commit index sent to any follower; 0 = none.
    pub(crate) commit_announced: Index,
    /// Whether TimeoutNow was sent in this term, regardless of its target and outcome.
    pub(crate) has_sent_timeout_now: bool,
    transfer: Option<Box<Transfer>>,
    /// When to run CheckQuorum next. The check moves this forward if a quorum was heard in the meantime.
    pub(crate) check_quorum_at: Nanos,
    /// The leader must hear from a quorum after this time, or step down (rule 7 of `support.rs`).
    pub(crate) quorum_needed_since: Option<Nanos>,
    /// The total size of the uncommitted proposals.
    uncommitted_bytes: usize,
    /// `flush` may have something to do.
    pub(crate) needs_flush: bool,
}

impl Leader {
    /// Creates the state of a leader whose first entry is about to be appended.
    pub(crate) fn new(view: &RaftView<'_>) -> Self {
        let next = view.log.last_index() + 1;
        let others = view.membership.members().into_iter().filter(|id| *id != view.id);
        let inherited = view.log.slice(view.commit + 1, next, usize::MAX);
        Self {
            peers: others.map(|id| Progress::new(id, next, view.now)).collect(),
            reads: PendingReads::default(),
            term_start: next,
            commit_announced: 0,
            has_sent_timeout_now: false,
            transfer: None,
            check_quorum_at: view.now.saturating_add(view.config.election_timeout_max_ns),
            quorum_needed_since: None,
            uncommitted_bytes: inherited.map(proposal_size).sum(),
            needs_flush: true,
        }
    }

    /// Checks whether a proposal may be appended, and counts it toward the limit on uncommitted bytes.
    #[inline]
    pub(crate) fn admit(&mut self, entry: &Entry, config: &Config) -> Result<(), Rejected> {
        if let Some(transfer) = &self.transfer {
            return Err(Rejected::TransferInProgress { target: transfer.to });
        }

        let size = proposal_size(entry);
        if self.uncommitted_bytes > 0 && self.uncommitted_bytes + size > config.uncommitted_bytes_max {
            return Err(Rejected::TooManyUncommittedBytes);
        }

        self.uncommitted_bytes += size;
        // Followers learn immediately when such an entry commits. For commands, the news can wait for a later
        // message.
        if entry.kind != EntryKind::Command {
            for peer in &mut self.peers {
                peer.awaited_commit = entry.mark.index;
            }
        }
        self.needs_flush = true;
        Ok(())
    }

    /// Queues a read for the next ReadIndex round.
    fn queue_read(&mut self, request: ReadRequest) {
        self.reads.push(request);
        self.needs_flush = true;
    }

    /// Index of the first entry of the term.
    pub(crate) fn term_start(&self) -> Index {
        self.term_start
    }

    /// Whether a leadership transfer is in progress.
    pub(crate) fn is_transferring(&self) -> bool {
        self.transfer.is_some()
    }

    /// Starts a leadership transfer.
    pub(crate) fn start_transfer(&mut self, to: ReplicaId, abort_at: Nanos) {
        assert!(
            self.transfer.is_none(),
            "transfer to {to} while another is in progress: {:?}",
            self.transfer
        );
        self.transfer = Some(Box::new(Transfer { to, abort_at, has_sent_timeout_now: false }));
        self.needs_flush = true;
    }

    /// Abandons a transfer whose target is no longer a voter.
    pub(crate) fn drop_transfer_to_nonvoter(&mut self, view: &RaftView<'_>) {
        self.transfer.take_if(|transfer| !view.membership.is_voter(transfer.to));
    }

    /// Returns when the next tick is due.
    pub(crate) fn deadline(&self) -> Nanos {
        let abort_at = self.transfer.as_ref().map_or(Nanos::MAX, |transfer| transfer.abort_at);
        self.check_quorum_at.min(abort_at)
    }

    /// Whether no transfer and no read is pending.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.transfer.is_none() && self.reads.is_empty()
    }

    /// Frees the memory that an idle leader does not need.
    pub(crate) fn shrink(&mut self) {
        self.reads.shrink();
        self.peers.shrink_to_fit();
    }

    pub(crate) fn peer(&mut self, id: ReplicaId) -> Option<&mut Progress> {
        self.peers.iter_mut().find(|peer| peer.id == id)
    }

    /// Returns the lowest matched index among the followers that are not waiting for a snapshot, or `None` if there
    /// are none.
    #[inline]
    pub(crate) fn held_by_all(&self) -> Option<Index> {
        let fed_from_log = self.peers.iter().filter(|peer| peer.feed_state() != FeedState::Snapshot);
        fed_from_log.map(|peer| peer.matched).min()
    }

    /// Returns the highest value that a quorum has reached. `value_of` gives each follower's value, and `own` is the
    /// leader's.
    #[inline]
    pub(crate) fn quorum_of(
        &self,
        view: &RaftView<'_>,
        own: u64,
        value_of: impl Fn(&Progress) -> u64,
    ) -> u64 {
        // In the usual group of three voters, the peers are exactly the other two.
        if let [first, second] = &self.peers[..]
            && view.membership.voters.len() == 3
            && view.membership.voters_outgoing.is_empty()
        {
            return quorum::median(own, value_of(first), value_of(second));
        }
        quorum::committed_index_joint(view.membership, |id| {
            if id == view.id {
                return own;
            }
            self.peers.iter().find(|peer| peer.id == id).map_or(0, &value_of)
        })
    }

    /// Sends every follower whatever is due. Returns the result of [`Leader::confirm_stamps`].
    pub(crate) fn flush(
        &mut self,
        view: &RaftView<'_>,
        outbox: &mut RaftOutbox,
        send: &mut SendAppend<'_>,
    ) -> Nanos {
        self.needs_flush = false;
        self.commit_announced = self.commit_announced.max(view.announceable_commit);
        let sole_leader_until = self.confirm_stamps(view);
        self.maybe_begin_read_round(view, outbox);

        // The default of 0 is never sent: it applies only if no follower can get an append.
        let held_by_all = self.held_by_all().unwrap_or(0);
        for peer in &mut self.peers {
            match peer.state {
                ProgressState::Probe { .. } => send_probe(peer, held_by_all, view, outbox, send),
                ProgressState::Replicate { .. } => send_pipelined(peer, held_by_all, view, outbox, send),
                ProgressState::Snapshot => {}
            }
        }

        self.maybe_send_timeout_now(view, outbox);
        sole_leader_until
    }

    /// Starts one ReadIndex round for all queued reads, provided that an entry of this term is committed.
    fn maybe_begin_read_round(&mut self, view: &RaftView<'_>, outbox: &mut RaftOutbox) {
        let mut has_own_commit = view.commit >= self.term_start;
        if_planted!(Bug::ReadBeforeOwnCommit if !has_own_commit => has_own_commit = true);
        if !self.reads.is_waiting() || !has_own_commit {
            return;
        }

        self.reads.begin_round(view.commit);
        let round = self.reads.pending_round();
        for peer in self.peers.iter_mut().filter(|peer| view.membership.is_voter(peer.id)) {
            send_heartbeat(peer, round, view, outbox);
        }

        // A sole voter is its own quorum, so its round is already confirmed.
        self.confirm_reads(view, outbox);
    }

    /// Answers the reads of all rounds that a quorum has confirmed.
    pub(crate) fn confirm_reads(&mut self, view: &RaftView<'_>, outbox: &mut RaftOutbox) {
        let newest = self.reads.newest_round();
        let confirmed = self.quorum_of(view, newest, |peer| peer.read_round);
        while let Some(round) = self.reads.pop_confirmed(confirmed) {
            for request in round.requests {
                self.respond_to_read(request, round.index, view, outbox);
            }
        }
    }

    /// Reports that a read may be served once `index` is applied. If a follower asked, it is also sent that commit
    /// index without the usual delay, because it cannot serve the read before it knows.
    pub(crate) fn respond_to_read(
        &mut self,
        request: ReadRequest,
        index: Index,
        view: &RaftView<'_>,
        outbox: &mut RaftOutbox,
    ) {
        let ReadRequest { context, from } = request;
        let Some(to) = from else { return outbox.reads.push(ReadState { context, index }) };
        outbox.send(view, to, Body::ReadIndexReply { context, index });
        if let Some(peer) = self.peer(to).filter(|peer| peer.is_confirmed() && peer.sent_commit < index) {
            peer.awaited_commit = peer.awaited_commit.max(index);
            self.needs_flush = true;
        }
    }

    /// Whether a failed transfer has cost the leader the lease that support would give it. Only a new term restores
    /// the lease (rule 3 of `lease.rs`).
    pub(crate) fn needs_new_term(&self, config: &Config) -> bool {
        self.has_sent_timeout_now
            && self.transfer.is_none()
            && config.leases
            && self.peers.iter().any(Progress::is_confirmed)
    }

    /// Runs CheckQuorum (thesis §6.2), and abandons a transfer that has timed out.
    fn tick(&mut self, view: &RaftView<'_>) -> TickAction {
        // Move the deadline to one election timeout after a quorum was last heard. If that is still in the past,
        // the leader has lost its quorum.
        if self.check_quorum_at <= view.now {
            let heard_at = self.quorum_of(view, view.now, Progress::alive_at);
            self.check_quorum_at = heard_at.saturating_add(view.config.election_timeout_max_ns);
        }

        let has_transfer_timed_out =
            self.transfer.take_if(|transfer| transfer.abort_at <= view.now).is_some();
        // A leader that is no longer a voter was leading only in order to transfer its leadership.
        let is_removed = has_transfer_timed_out && !view.membership.is_voter(view.id);
        let has_lost_quorum = self.check_quorum_at <= view.now;
        if is_removed || has_lost_quorum {
            return TickAction::StepDown;
        }
        if self.needs_new_term(view.config) {
            return TickAction::Campaign;
        }
        TickAction::Continue
    }

    /// Returns the new commit index, if it has advanced. That is the highest index that is durable on a quorum,
    /// provided that its entry is of this term (paper §5.4.2).
    fn newly_committed(&mut self, view: &RaftView<'_>, durable: Index) -> Option<Index> {
        let quorum_index = self.quorum_of(view, durable, |peer| peer.matched);
        // An entry of an older term can still be overwritten although a quorum has it (paper, Figure 8).
        let mut is_own_term = quorum_index >= self.term_start;
        if_planted!(Bug::OldTermCommitCounted if !is_own_term => is_own_term = true);
        if quorum_index <= view.commit || !is_own_term {
            return None;
        }

        let committed = view.log.lend(view.commit + 1..quorum_index + 1);
        let committed_bytes: usize = committed.iter().map(proposal_size).sum();
        debug_assert!(
            committed_bytes <= self.uncommitted_bytes,
            "{}: committed {committed_bytes} bytes, but only {} were uncommitted",
            view.id,
            self.uncommitted_bytes
        );
        self.uncommitted_bytes -= committed_bytes;
        self.needs_flush = true;
        Some(quorum_index)
    }

    /// Sends TimeoutNow once the transfer's target has the whole log on disk.
    fn maybe_send_timeout_now(&mut self, view: &RaftView<'_>, outbox: &mut RaftOutbox) {
        let Some(&Transfer { to, has_sent_timeout_now: false, .. }) = self.transfer.as_deref() else {
            return;
        };
        let last = view.log.last_index();
        if self.peer(to).is_some_and(|peer| peer.matched == last) {
            outbox.send(view, to, Body::TimeoutNow);
            self.has_sent_timeout_now = true;
            if let Some(transfer) = &mut self.transfer {
                transfer.has_sent_timeout_now = true;
            }
        }
    }
}

/// Returns how much an entry counts toward the limit on uncommitted bytes. A no-op is free, so that it cannot keep
/// the first proposal out. A membership is free too, because the group may need it to make progress.
fn proposal_size(entry: &Entry) -> usize {
    match entry.kind {
        EntryKind::Noop | EntryKind::Membership => 0,
        EntryKind::Command | EntryKind::Admin => entry.size(),
    }
}

impl Raft {
    /// The leader's part of a tick.
    pub(crate) fn tick_leader(&mut self) {
        match self.with_leader(|leader, view, _| leader.tick(view)) {
            TickAction::StepDown => self.become_follower(self.term, None),
            // Campaign as the target of a transfer would, so that the followers vote despite their promises.
            TickAction::Campaign if self.may_campaign() => {
                self.become_follower(self.term, None);
                self.become_candidate(true);
            }
            TickAction::Continue | TickAction::Campaign => self.after_membership_commit(),
        }
    }

    /// Sends a heartbeat to each follower that got no message for a heartbeat interval, or that has yet to confirm a
    /// read round. Call it once per interval. Does nothing unless this replica leads.
    pub fn beat(&mut self, now: Nanos) {
        self.advance_clock(now);
        self.with_leader(|leader, view, outbox| {
            let round = leader.reads.pending_round();
            leader.confirm_stamps(view);
            for peer in &mut leader.peers {
                let idle_ns = view.now.saturating_sub(peer.sent_at);
                let owes_confirmation = peer.read_round < round && view.membership.is_voter(peer.id);
                if owes_confirmation || idle_ns >= view.config.heartbeat_interval_ns {
                    send_heartbeat(peer, round, view, outbox);
                }
                // A probe that was held back, by a backoff or because the follower was silent, may be due now.
                leader.needs_flush |= matches!(peer.state, ProgressState::Probe { sent_at: None, .. });
            }
        });
    }

    /// Transfers leadership to `to` (thesis §3.10). The leader stops accepting proposals, waits until `to` has
    /// caught up, and then tells it to campaign. The transfer is abandoned after an election timeout.
    ///
    /// # Errors
    /// Fails without any effect if this replica is not the leader, a transfer to another replica is in progress, or
    /// `to` is not another voter.
    pub fn transfer_leadership(&mut self, now: Nanos, to: ReplicaId) -> Result<(), Rejected> {
        self.advance_clock(now);
        let known_leader = self.leader();
        let is_other_voter = to != self.id && self.members.current.is_voter(to);
        let Role::Leader(leader) = &mut self.role else {
            return Err(Rejected::NotLeader { leader: known_leader });
        };
        if !is_other_voter {
            return Err(Rejected::NotAVoter);
        }

        match &leader.transfer {
            Some(transfer) if transfer.to == to => return Ok(()),
            Some(transfer) => return Err(Rejected::TransferInProgress { target: transfer.to }),
            None => {}
        }

        let abort_at = self.now.saturating_add(self.config.election_timeout_max_ns);
        leader.start_transfer(to, abort_at);
        Ok(())
    }

    /// Tells the replica that the node is short of memory for logs, or no longer is. Under pressure, a leader sends one
    /// append at a time to followers that are behind the commit index. The followers that make up the quorum aren't
    /// slowed.
    pub fn set_pressed(&mut self, pressed: bool) {
        self.is_memory_short = pressed;
        self.with_leader(|leader, _, _| leader.needs_flush = true);
    }

    /// Reports that messages to `peer` may have been lost. The leader goes back to one append at a time.
    pub fn report_unreachable(&mut self, peer: ReplicaId) {
        self.with_leader(|leader, _, _| {
            if let Some(peer) = leader.peer(peer)
                && peer.feed_state() == FeedState::Replicate
            {
                peer.become_probe(peer.matched + 1);
                leader.needs_flush = true;
            }
        });
    }

    /// Reports that a transfer requested in [`crate::Ready::snapshots_needed`] has ended. If it failed, it is
    /// requested again after a backoff of the minimum election timeout.
    pub fn report_snapshot(&mut self, peer: ReplicaId, delivered: bool) {
        self.with_leader(|leader, view, _| {
            let Some(peer) = leader.peer(peer).filter(|peer| peer.feed_state() == FeedState::Snapshot) else {
                return;
            };
            if delivered {
                peer.become_probe(peer.matched.max(view.log.base().index) + 1);
            } else {
                peer.become_probe(peer.matched + 1);
                peer.snapshot_not_before = view.now.saturating_add(view.config.election_timeout_min_ns);
            }
            leader.needs_flush = delivered;
        });
    }

    /// The index up to which all other replicas are known to hold the log durably, except those that wait for a
    /// snapshot. Compacting up to it forces no snapshot transfer. On a leader without such followers, it is its own
    /// durable index. O(members).
    ///
    /// A follower returns the value from the last append, or from when it last led; 0 if it has none. So followers keep
    /// the entries that lagging replicas need, and a new leader can send them. The value may come from a faulty
    /// peer: use it only to decide how much log to keep.
    #[inline]
    pub fn held_by_all(&self) -> Index {
        match &self.role {
            Role::Leader(leader) => leader.held_by_all().unwrap_or(self.writes.durable()),
            _ => self.held_by_all,
        }
    }

    /// Returns the index up to which another replica is known to hold the log durably, or 0 if this replica is not
    /// the leader. O(members).
    pub fn matched(&self, id: ReplicaId) -> Index {
        let Role::Leader(leader) = &self.role else { return 0 };
        leader.peers.iter().find(|peer| peer.id == id).map_or(0, |peer| peer.matched)
    }

    /// Returns the target of the leadership transfer in progress, if any.
    pub fn transfer_target(&self) -> Option<ReplicaId> {
        match &self.role {
            Role::Leader(leader) => leader.transfer.as_ref().map(|transfer| transfer.to),
            _ => None,
        }
    }

    /// Runs `action` if this replica leads.
    #[inline]
    pub(crate) fn with_leader<T: Default>(
        &mut self,
        action: impl FnOnce(&mut Leader, &RaftView<'_>, &mut Lazy<RaftOutbox>) -> T,
    ) -> T {
        let Role::Leader(leader) = &mut self.role else { return T::default() };
        action(leader, &view_of!(self), &mut self.outbox)
    }

    /// Commits the entries that are durable on a quorum. The leader counts only its own durable entries, like any
    /// follower.
    pub(crate) fn maybe_commit(&mut self) {
        let durable = self.writes.durable();
        let commit = self.with_leader(|leader, view, _| leader.newly_committed(view, durable));
        if let Some(commit) = commit {
            self.commit_to(commit);
            self.after_membership_commit();
        }
    }

    /// Records a follower's response in the current term, including its lease promise and its freshness stamp.
    #[inline]
    fn record_response(&mut self, from: ReplicaId, stamp: FollowerStamp) -> Option<&mut Progress> {
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else { return None };
        let peer = leader.peer(from)?;
        peer.heard_at = now;
        peer.has_responded = true;

        // The promise counts from when our message was sent. An echo from the future must not extend the lease.
        let sent_at = stamp.echo_ns.min(now);
        let promised_until = lease::promised_until(sent_at, stamp.promise_ns, &self.config);
        peer.promised_until = peer.promised_until.max(promised_until);
        peer.echoed_sent_at = peer.echoed_sent_at.max(sent_at);
        peer.stamps.record(stamp.stamp, now);
        Some(peer)
    }

    /// Handles an acknowledgement: the follower's log durably matches ours up to `matched`.
    pub(crate) fn on_append_accepted(&mut self, from: ReplicaId, matched: Index, stamp: FollowerStamp) {
        let now = self.now;
        let first = self.log.first_index();
        let last = self.log.last_index();
        let Some(peer) = self.record_response(from, stamp) else { return };
        let state = peer.feed_state();
        let advanced = peer.on_accepted(matched, first, now);
        let has_more = peer.next <= last || peer.feed_state() != state;
        self.with_leader(|leader, _, _| leader.needs_flush |= has_more || leader.transfer.is_some());
        if advanced && matched > self.commit {
            self.maybe_commit();
        }
    }

    /// Handles an acknowledgement from a follower whose disk is full. It is sent no more commands until it accepts
    /// appends again, because it would only reject them.
    pub(crate) fn on_append_refused(&mut self, from: ReplicaId, matched: Index, stamp: FollowerStamp) {
        let now = self.now;
        let backoff_ns = self.config.election_timeout_min_ns;
        let Some(peer) = self.record_response(from, stamp) else { return };
        if peer.on_refused(matched, now, backoff_ns) {
            self.with_leader(|leader, _, _| leader.needs_flush = true);
            self.maybe_commit();
        }
    }

    /// Handles a failed consistency check: the follower does not have `prev`. The leader moves back to where the
    /// logs may agree. Both sides skip a whole term per round trip (paper §5.3).
    pub(crate) fn on_append_rejected(
        &mut self,
        from: ReplicaId,
        prev: Mark,
        hint: Mark,
        stamp: FollowerStamp,
    ) {
        let base = self.log.base();
        let possible_match = self.log.last_not_above(hint.index, hint.term);

        // This must come before `record_response`, which overwrites the `echoed_sent_at` that it compares with.
        self.with_leader(|leader, _, _| {
            if let Some(peer) = leader.peer(from) {
                peer.reset_if_log_lost(prev.index, stamp.echo_ns);
            }
        });
        let Some(peer) =
            self.record_response(from, stamp).filter(|peer| peer.rejection_is_current(prev.index))
        else {
            return;
        };

        // If the log has no mark that may agree, probe below its base. Nothing can be sent from there, so the
        // follower gets a snapshot.
        let probe_prev = match possible_match {
            Some(mark) => mark.index,
            None => hint.index.min(base.index.saturating_sub(1)),
        };
        // The probe starts before the rejected append, but after the entries that are known to match.
        let next = probe_prev + 1;
        peer.become_probe(next.min(prev.index).max(peer.matched + 1));
        self.with_leader(|leader, _, _| leader.needs_flush = true);
    }

    /// Handles a heartbeat response, which shows that the follower is alive and confirms a read round.
    pub(crate) fn on_heartbeat_reply(&mut self, from: ReplicaId, read_round: u64, stamp: FollowerStamp) {
        let now = self.now;
        let timeout = 2 * self.config.heartbeat_interval_ns;
        let Some(peer) = self.record_response(from, stamp) else { return };
        peer.read_round = peer.read_round.max(read_round);
        let needs_flush = peer.on_heartbeat_reply(now, timeout);
        self.with_leader(|leader, view, outbox| {
            leader.needs_flush |= needs_flush;
            if stamp.echo_ns == 0 {
                // This responds to no message: the follower is calling its leader (rule 7 of `support.rs`).
                leader.quorum_needed_since = Some(view.now);
            }
            leader.confirm_reads(view, outbox);
        });
    }

    /// Handles a read that a follower has forwarded. The number of pending reads per follower is limited, so that
    /// one follower can neither exhaust the leader's memory nor crowd out the others.
    pub(crate) fn on_read_index(&mut self, from: ReplicaId, context: u64) {
        let waiting_max = self.config.peer_reads_max;
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.reads.pending_count_of(from) >= waiting_max {
            return self.send(from, Body::ReadIndexRejected { context });
        }
        self.handle_read(ReadRequest { context, from: Some(from) });
    }

    /// Answers a read immediately if support gives this leader a lease. Otherwise it queues the read for the next
    /// ReadIndex round.
    pub(crate) fn handle_read(&mut self, request: ReadRequest) {
        let has_lease = self.has_lease_from_support();
        self.with_leader(|leader, view, outbox| {
            if has_lease {
                leader.respond_to_read(request, view.commit, view, outbox);
            } else {
                leader.queue_read(request);
            }
        });
    }
}
