//! Store liveness, called *support* here: failure detection and leases without heartbeats for each group.
//!
//! With thousands of groups per core, most heartbeats of plain Raft would only repeat that the same core is still
//! alive. Instead, the layer above sends one heartbeat per pair of cores
//! (`shard/src/multi_raft/leadership/support.rs`). After each heartbeat the receiving core *supports* the sender for a
//! while, which means that its followers will not vote against the sender's leaders. The idea is that of CockroachDB's
//! leader fortification, except that no state is persisted for it.
//!
//! The layer above shares one object with all replicas on each side, so a heartbeat touches no replica:
//!
//! - The follower's core has a [`GrantedSupport`]. Every message from a leader *ties* the follower to the one for
//!   that leader's core. While it is running, the follower has no election timer, does not vote and does not
//!   campaign.
//! - The leader's core has a [`Support`], which says until when the follower's core has promised. A response from
//!   the follower *confirms* that the follower is tied, and the leader then counts this support toward its lease.
//!
//! Support is divided into *epochs*. The epoch changes when a tied replica votes or becomes a candidate, and not
//! when the support merely lapses. So if nobody voted during a lapse, a single heartbeat restores all leases.
//!
//! # Example
//!
//! Core A leads groups 1 and 2, whose followers are on cores B and C. The example shows only B.
//!
//! ```text
//! 1. A's appends tie both followers on B, and their responses confirm them in epoch 0.
//! 2. The groups go idle. Heartbeats between the cores extend the Support, and with it both leases.
//! 3. A is partitioned. Its Support expires, which ends the leases. Then B's GrantedSupport lapses.
//! 4. B's replica of group 1 votes for the one on C. Before it does, it raises the epoch to 1.
//! 5. A returns, and B responds to its heartbeat in epoch 1. A creates a new Support for that epoch.
//!    Its leaders still hold the Support of epoch 0, which is never extended, so neither has a lease.
//! 6. Both leaders send a message. Group 2's follower responds and is confirmed in epoch 1, which
//!    restores that lease. Group 1's follower responds with its higher term, and its old leader steps down.
//! ```
//!
//! Without the new epoch, step 5 would revive the lease of group 1's deposed leader.
//!
//! # Rules
//!
//! The rules of `lease.rs` apply, and so do these:
//!
//! 1. A new epoch begins before a tied replica votes or becomes a candidate ([`Raft::break_tie`]). A leadership
//!    transfer needs no new epoch, because its leader has already given up the lease.
//! 2. A tie survives pre-votes and higher terms, because the support may resume in the same epoch.
//! 3. Learners are tied too, because the leader may learn of a promotion before the learner does.
//! 4. A response confirms a follower only if the leader sent its message after first seeing the epoch
//!    ([`Raft::confirm`]). An older response may predate the follower's vote for somebody else.
//! 5. Support counts from when the heartbeat was sent, minus the drift and the slack ([`Support::extend`]).
//! 6. A leader that steps down *releases* its followers, which would otherwise stay tied as long as its core lives.
//!    A release ends only ties of its own or an older term, and a late message of that term does not tie the
//!    follower again ([`Raft::release`]).
//! 7. A bound replica that is asked for a pre-vote *calls* its leader: it sends an unsolicited response. The leader
//!    must then hear from a quorum or step down.
//! 8. A tied replica that cannot hear a majority campaigns once, and then waits until the layer above schedules
//!    another campaign. That one pre-vote makes it forget its leader, and lets a removed replica find out that it
//!    was removed.
//!
//! A replica that is never given a [`GrantedSupport`] or a [`Support`] is not affected by this module.

use crate::config::Config;
use crate::if_planted;
use crate::leader::{Leader, RaftView};
use crate::lease;
use crate::message::{Body, FollowerStamp, Message};
use crate::progress::{Progress, ProgressState};
use crate::quorum;
use crate::raft::{Raft, Role};
use crate::replication::send_heartbeat;
use crate::types::{Nanos, ReplicaId, Term};
use crate::validation::Nonsense;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};

/// How often the backoff after a rejected pre-vote doubles. It reaches about 5 s with the default timeouts.
const BACKOFF_DOUBLINGS_MAX: u8 = 4;

/// The support that this core gives to one boot of another core: a promise not to vote against that core's leaders.
///
/// One heartbeat between the cores renews it for all groups, as in CockroachDB's leader fortification. A follower is
/// *tied* to it by each message from its leader. It starts out lapsed.
#[derive(Debug, Default)]
pub struct GrantedSupport {
    is_running: AtomicBool,
    epoch: AtomicU64,
}

impl GrantedSupport {
    /// Marks the support as running or lapsed. It must not lapse before the last promise to that core has ended.
    pub fn set_running(&self, is_running: bool) {
        self.is_running.store(is_running, Relaxed);
    }

    /// Whether the support is running, so that tied replicas neither vote nor campaign.
    pub fn is_running(&self) -> bool {
        self.is_running.load(Relaxed)
    }

    /// The support's epoch. It rises whenever a tied replica votes or becomes a candidate, except in a leadership
    /// transfer.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Relaxed)
    }
}

/// The support that this core receives from another core in one epoch: the other side of a [`GrantedSupport`].
/// Leaders base their leases on it, and readers on other threads check it.
#[derive(Debug)]
pub struct Support {
    /// When the first response of this epoch arrived.
    started_at: Nanos,
    until: AtomicU64,
    heard_at: AtomicU64,
    has_ended: AtomicBool,
}

impl Support {
    /// Starts an epoch, when its first heartbeat reply has arrived.
    pub fn new(now: Nanos) -> Self {
        Self {
            started_at: now,
            until: AtomicU64::new(0),
            heard_at: AtomicU64::new(now),
            has_ended: false.into(),
        }
    }

    /// Extends the support, after a response in this epoch to the heartbeat that was sent at `sent_at`.
    pub fn extend(&self, now: Nanos, sent_at: Nanos, promise_ns: Nanos, config: &Config) {
        // Rule 5. The promise began when the peer received the heartbeat, which cannot be earlier than when it was
        // sent. Counting from `now` would extend the lease by however long the response was delayed.
        let mut promised_at = sent_at.min(now);
        if_planted!(Bug::SupportFromReceipt => promised_at = now);
        if promise_ns > 0 {
            let until = lease::promised_until(promised_at, promise_ns, config);
            self.until.fetch_max(until.saturating_sub(config.lease_slack_ns), SeqCst);
        }
        self.heard_at.store(now, Relaxed);
    }

    /// Marks the epoch as over, because a newer one has begun. Its promises still hold.
    pub fn end(&self) {
        self.has_ended.store(true, Relaxed);
    }

    /// Returns the time on this node's clock until which no confirmed follower on that core helps to elect another
    /// leader.
    pub fn until(&self) -> Nanos {
        self.until.load(SeqCst)
    }

    pub(crate) fn heard_at(&self) -> Nanos {
        self.heard_at.load(Relaxed)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Relaxed)
    }
}

/// A replica's link to the support that its core gives to its leader's core.
#[derive(Debug)]
pub(crate) struct Tie {
    granted: Arc<GrantedSupport>,
    leader: ReplicaId,
    term: Term,
    /// When to campaign, in place of the election timer. If this is 0, the timer applies.
    campaign_at: Nanos,
    /// How many pre-vote rounds were rejected since the leader was last heard, up to `BACKOFF_DOUBLINGS_MAX`.
    rejections: u8,
}

// --- followers

impl Raft {
    /// Like [`Raft::step`], for a message from a core that takes part in support.
    ///
    /// `granted` is the support for the boot of the core that sent the message. `support` is the support from that
    /// same core, if it has responded to a heartbeat. Entries that are appended to the log are moved out of
    /// `message`.
    ///
    /// Returns whether the sender has just been confirmed, so that the lease may now rest on it.
    ///
    /// # Errors
    /// The same as for [`Raft::step`].
    #[doc(hidden)]
    pub fn step_supported(
        &mut self,
        now: Nanos,
        message: &mut Message,
        granted: &Arc<GrantedSupport>,
        support: Option<&Arc<Support>>,
    ) -> Result<bool, Nonsense> {
        let Message { from, to, term, .. } = *message;
        let is_from_leader = matches!(message.body, Body::Append { .. } | Body::Heartbeat { .. });
        let echo_ns = echo_of(&message.body);

        self.step_in_place(now, message)?;

        // A message that was for another replica, or of another term, neither ties nor confirms.
        if to != self.id || term != self.term {
            return Ok(false);
        }

        if is_from_leader && from != self.id && self.leader() == Some(from) {
            self.tie_to(from, granted);
        }

        let (Some(echo_ns), Some(support)) = (echo_ns, support) else { return Ok(false) };
        Ok(self.confirm(from, echo_ns, support))
    }

    #[inline]
    fn tie_to(&mut self, leader: ReplicaId, granted: &Arc<GrantedSupport>) {
        let term = self.term;
        // Rule 6: a message that was overtaken by its leader's release must not tie the replica again.
        let mut is_released = self.is_released(leader, term);
        if_planted!(Bug::TieAfterRelease if is_released => is_released = false);
        if is_released {
            return;
        }
        if_planted!(Bug::LearnerUntied if !self.members.current.is_voter(self.id) => return);

        match &mut self.tie {
            Some(tie) if tie.term == term && Arc::ptr_eq(&tie.granted, granted) => {
                tie.campaign_at = 0;
                tie.rejections = 0;
            }
            tie => {
                *tie = Some(Tie { granted: Arc::clone(granted), leader, term, campaign_at: 0, rejections: 0 })
            }
        }
    }

    fn is_released(&self, leader: ReplicaId, term: Term) -> bool {
        let Some((released_term, released_by)) = self.released else { return false };
        term < released_term || (term == released_term && leader == released_by)
    }

    /// Ends the tie to `leader`, which has given up its lease of `term` or no longer relies on this replica. The
    /// election timer runs again.
    #[doc(hidden)]
    pub fn release(&mut self, now: Nanos, leader: ReplicaId, term: Term) {
        self.advance_clock(now);

        // Remember the newest release, so that `tie_to` can ignore late messages from that leader.
        if self.released.is_none_or(|(before, _)| before <= term) {
            self.released = Some((term, leader));
        }

        let Some(tie) = &self.tie else { return };
        let mut ends_tie = self.is_released(tie.leader, tie.term);
        if_planted!(Bug::ReleaseOfAnyTerm if !ends_tie => ends_tie = true);
        if ends_tie {
            self.tie = None;
            self.timer.restart(self.now);
            if self.leader().is_some() {
                self.become_follower(self.term, None);
            }
        }
    }

    /// Drops a tie of an older term. It is called when a leader or a transfer's target is heard in the current
    /// term, so no lease depends on that tie any more.
    pub(crate) fn drop_older_tie(&mut self) {
        self.tie.take_if(|tie| tie.term < self.term);
    }

    /// Ends the tie and starts a new epoch, because the replica is about to vote or to become a candidate (rule 1).
    pub(crate) fn break_tie(&mut self) {
        if let Some(tie) = self.tie.take() {
            tie.granted.epoch.fetch_add(1, Relaxed);
        }
    }

    /// Whether the replica is tied to a support that is running.
    #[doc(hidden)]
    #[inline]
    pub fn is_supporting(&self) -> bool {
        self.tie.as_ref().is_some_and(|tie| tie.granted.is_running())
    }

    /// Returns the leader that the replica is tied to, and the support for that leader's core.
    #[doc(hidden)]
    pub fn tied_to(&self) -> Option<(ReplicaId, &Arc<GrantedSupport>)> {
        self.tie.as_ref().map(|tie| (tie.leader, &tie.granted))
    }

    /// Schedules a tied replica's next campaign for `at`, in place of its election timer. It doesn't campaign if the
    /// support is running then.
    #[doc(hidden)]
    pub fn schedule_campaign(&mut self, at: Nanos) {
        if let Some(tie) = &mut self.tie {
            tie.campaign_at = at;
        }
    }

    /// Returns the time that [`Raft::schedule_campaign`] has set, if any.
    pub(crate) fn campaign_scheduled_at(&self) -> Option<Nanos> {
        self.tie.as_ref().map(|tie| tie.campaign_at).filter(|&at| at > 0)
    }

    /// Backs off exponentially after a rejected pre-vote, because the leader may be alive and unreachable only from
    /// this replica.
    pub(crate) fn back_off_campaign(&mut self) {
        // Only the first rejection of a round counts: it sets `campaign_at`, which the next round resets.
        let Some(tie) = self.tie.as_mut().filter(|tie| tie.campaign_at == 0) else { return };
        let extra = self.config.election_timeout_max_ns.saturating_mul((1 << tie.rejections) - 1);
        tie.campaign_at = self.timer.due_at(self.overruns).saturating_add(extra);
        tie.rejections = BACKOFF_DOUBLINGS_MAX.min(tie.rejections + 1);
    }

    /// Makes a replica that forgot its leader during a lapse follow it again, if the support has resumed. A replica
    /// that is in a later term by now tells the leader, which then steps down.
    #[doc(hidden)]
    pub fn rejoin(&mut self, now: Nanos) {
        if self.leader().is_some() {
            return;
        }
        self.advance_clock(now);
        match self.tie.as_ref().filter(|tie| tie.granted.is_running()) {
            Some(&Tie { leader, term, .. }) if term == self.term => self.become_follower(term, Some(leader)),
            _ => self.call_leader(),
        }
    }

    /// Sends the leader an unsolicited response, if the replica is tied to a running support (rule 7). The leader
    /// recognizes such a *call* by its `echo_ns` of 0.
    pub(crate) fn call_leader(&mut self) {
        if let Some(&Tie { leader, .. }) = self.tie.as_ref().filter(|tie| tie.granted.is_running()) {
            if_planted!(Bug::NoCall => return);
            let stamp = FollowerStamp { stamp: self.freshness.stamp(self.now), ..FollowerStamp::default() };
            self.send(leader, Body::HeartbeatReply { read_round: 0, stamp });
        }
    }

    /// Whether the replica is tied to a running support, and has applied its whole log.
    #[doc(hidden)]
    #[inline]
    pub fn is_at_rest(&self) -> bool {
        self.applied == self.log.last_index() && self.is_supporting()
    }

    /// The time of the replica's latest input.
    #[doc(hidden)]
    pub fn last_input_at(&self) -> Nanos {
        self.now
    }

    /// Frees the memory that an idle replica does not need.
    #[doc(hidden)]
    pub fn shrink(&mut self) {
        self.log.shrink_if_cheap();
        match &mut self.role {
            Role::Leader(leader) => leader.shrink(),
            Role::Follower(follower) => follower.forwarded.give_back(),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }
}

// --- leaders

impl Raft {
    /// Handles a response from `from`, in the current term, to a message that was sent at `echo_ns`. Returns
    /// whether it has just confirmed that follower.
    #[inline]
    fn confirm(&mut self, from: ReplicaId, echo_ns: Nanos, support: &Arc<Support>) -> bool {
        let Role::Leader(leader) = &mut self.role else { return false };
        let Some(peer) = leader.peer(from) else { return false };

        // Rule 4. If the follower answers a message sent after the epoch began, it was tied in this epoch, and any
        // later vote starts another one. An older response could be from before the vote that began the epoch.
        let mut is_recent = echo_ns > support.started_at;
        if_planted!(Bug::OldAnswerCounts if !is_recent => is_recent = true);
        let is_new = is_recent && !peer.support.as_ref().is_some_and(|known| Arc::ptr_eq(known, support));
        if is_new {
            peer.support = Some(Arc::clone(support));
        }
        is_new
    }

    /// Returns the followers that a leader relies on, each with the support of its core.
    #[doc(hidden)]
    pub fn confirmed_followers(&self) -> impl Iterator<Item = (ReplicaId, &Arc<Support>)> + Clone {
        let peers = if let Role::Leader(leader) = &self.role { &leader.peers[..] } else { &[] };
        peers.iter().filter_map(|peer| Some((peer.id, peer.support.as_ref()?)))
    }

    /// Returns how many supports must be running for the lease to hold, and the supports to choose from. Returns
    /// `None` if such a count is not enough to decide, for example in a joint configuration. Call it again after
    /// every input, as for [`Raft::lease`].
    #[doc(hidden)]
    pub fn lease_supports(&self) -> Option<(usize, impl Iterator<Item = &Arc<Support>> + Clone)> {
        let membership = &self.members.current;
        if self.leased_leader().is_none() || membership.is_joint() {
            return None;
        }
        let voters =
            self.confirmed_followers().filter(|(id, _)| membership.is_voter(*id)).map(|(_, support)| support);
        // The leader itself is one member of the majority.
        let needed = quorum::majority(membership.voters.len()) - 1;
        (needed > 0 && voters.clone().count() >= needed).then_some((needed, voters))
    }

    /// Whether support gives this leader a lease, so that a read needs no ReadIndex round.
    pub(crate) fn has_lease_from_support(&self) -> bool {
        self.confirmed_followers().next().is_some() && self.lease().is_some()
    }

    /// Whether this replica leads and is waiting for its followers. It may be waiting for a commit, a read round, a
    /// transfer, the end of a membership change, a quorum after a call, or a new term. A leader with support needs
    /// [`Raft::beat`] and [`Raft::tick`] only while this is true.
    #[doc(hidden)]
    pub fn is_waiting(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let membership = &self.members.current;
        self.commit < self.log.last_index()
            || !leader.is_idle()
            || leader.needs_new_term(&self.config)
            || leader.quorum_needed_since.is_some_and(|at| !leader.has_heard_quorum_since(at, &self.view()))
            || membership.auto_leave
            || !membership.is_voter(self.id)
    }

    /// Restarts a leader's CheckQuorum timer. Call it before ticks resume, so that the leader has a whole election
    /// timeout to hear a quorum.
    #[doc(hidden)]
    pub fn begin_waiting(&mut self, now: Nanos) {
        self.advance_clock(now);
        if let Role::Leader(leader) = &mut self.role {
            leader.check_quorum_at = self.now.saturating_add(self.config.election_timeout_max_ns);
        }
    }

    /// Returns the followers that are unconfirmed, are lagging, or have not responded to the newest commit index.
    #[doc(hidden)]
    pub fn unsettled_followers(&self) -> impl Iterator<Item = ReplicaId> {
        let peers = if let Role::Leader(leader) = &self.role { &leader.peers[..] } else { &[] };
        let last = self.log.last_index();
        peers.iter().filter(move |peer| !peer.is_settled(last, self.applying)).map(|peer| peer.id)
    }

    /// Whether this replica leads, all its followers are confirmed, and its whole log has been sent to them. Its
    /// next append will then settle them, without an extra message.
    #[doc(hidden)]
    pub fn has_sent_log_to_all(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let has_been_sent_all = |peer: &Progress| {
            matches!(peer.state, ProgressState::Replicate { .. }) && peer.next > self.log.last_index()
        };
        leader.peers.iter().all(|peer| has_been_sent_all(peer) && peer.is_confirmed())
    }

    /// Sends one message to each [unsettled](Raft::unsettled) follower that has not been sent any for a heartbeat
    /// interval. If no quorum is confirmed, the leader must then hear from one or step down.
    #[doc(hidden)]
    pub fn settle(&mut self, now: Nanos) {
        self.advance_clock(now);
        self.with_leader(|leader, view, outbox| {
            let is_confirmed = leader.quorum_of(view, 1, |peer| u64::from(peer.is_confirmed())) == 1;
            if !is_confirmed {
                leader.quorum_needed_since = Some(view.now);
            }

            for peer in &mut leader.peers {
                let is_idle = view.now.saturating_sub(peer.sent_at) >= view.config.heartbeat_interval_ns;
                if !is_idle || peer.is_settled(view.log.last_index(), view.announceable_commit) {
                    continue;
                }
                // An empty append makes a pipelined follower acknowledge or reject. The others get a heartbeat.
                match &mut peer.state {
                    ProgressState::Replicate { needs_empty_append, .. } => {
                        *needs_empty_append = true;
                        leader.needs_flush = true;
                    }
                    ProgressState::Probe { .. } | ProgressState::Snapshot => {
                        send_heartbeat(peer, 0, view, outbox)
                    }
                }
            }
        });
    }
}

impl Leader {
    fn has_heard_quorum_since(&self, at: Nanos, view: &RaftView<'_>) -> bool {
        self.quorum_of(view, Nanos::MAX, |peer| peer.alive_at()) > at
    }
}

/// Returns when the leader sent the message that `body` responds to, which is 0 for a call. Returns `None` if
/// `body` is not a follower's response.
fn echo_of(body: &Body) -> Option<Nanos> {
    match body {
        Body::AppendAccepted { stamp, .. }
        | Body::AppendFull { stamp, .. }
        | Body::AppendRejected { stamp, .. }
        | Body::HeartbeatReply { stamp, .. } => Some(stamp.echo_ns),
        _ => None,
    }
}
