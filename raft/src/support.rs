//! Support: liveness and leases that cost nothing per group.
//!
//! The layer above sends one heartbeat per pair of cores. A core *supports* another core for a while after each
//! heartbeat, and shares that fact with its replicas as a [`GrantedSupport`]. The other core shares the answers with
//! its leaders as a [`Support`]. The idea is that of CockroachDB's leader fortification; here nothing is stored for it.
//!
//! - Every message of its leader *ties* a replica to the [`GrantedSupport`] for the leader's core. While that runs, the
//!   replica is bound: it has no timer, gives no vote and doesn't campaign.
//! - A follower's answer *confirms* it: the leader then counts on the [`Support`] of the follower's core.
//! - The *epoch* of a support changes only when a tied replica votes or becomes a candidate. So after a lapse in which
//!   nobody voted, one heartbeat restores all leases.
//!
//! The rules of `lease.rs` hold, and these:
//!
//! 1. A new epoch begins before a tied replica votes or becomes a candidate ([`Raft::break_tie`]). Only a transfer
//!    needs none: its leader has given the lease up.
//! 2. A tie outlasts pre-votes and higher terms, since the support may resume in the same epoch.
//! 3. Learners are tied, too: the leader may know of a promotion first.
//! 4. Only the answer to a message that was sent after the epoch was first seen confirms ([`Raft::confirm`]). An older
//!    answer may be from before a vote.
//! 5. Support counts from when the heartbeat was sent, less the drift and the slack ([`Support::extend`]).
//! 6. A release ends only ties of its term or older, and no late message of that term ties again ([`Raft::release`]).
//! 7. A bound replica that is asked for a pre-vote *calls* its leader, which must then hear a quorum or step down.
//! 8. A tied replica that hears no majority campaigns once, and then waits until the layer above plans the next
//!    campaign. That one pre-vote makes it forget its leader, and lets a removed replica learn that it was removed.
//!
//! A replica that is never given a [`GrantedSupport`] or a [`Support`] behaves as if this module weren't there.

use crate::config::Config;
use crate::feed::send_heartbeat;
use crate::leader::{Leader, View};
use crate::lease;
use crate::message::{Body, FollowerStamp, Message};
use crate::planted::Bug;
use crate::progress::{Feed, Progress};
use crate::quorum;
use crate::raft::{Raft, Role};
use crate::types::{Nanos, ReplicaId, Term};
use crate::validation::Nonsense;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The pause after a refused pre-vote doubles so many times: to about 5 s with the default timeouts.
const PAUSE_DOUBLINGS_MAX: u8 = 4;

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

/// The support that this core gets from another core in one epoch: the other side of a [`GrantedSupport`]. Leaders base
/// their leases on it, and readers on other threads check it.
#[derive(Debug)]
pub struct Support {
    /// When the first answer of this epoch came in.
    since: Nanos,
    until: AtomicU64,
    heard_at: AtomicU64,
    is_over: AtomicBool,
}

impl Support {
    /// Starts an epoch, when its first heartbeat reply has arrived.
    pub fn new(now: Nanos) -> Self {
        Self { since: now, until: AtomicU64::new(0), heard_at: AtomicU64::new(now), is_over: false.into() }
    }

    /// Extends the support by a reply, in this epoch, to the heartbeat that was sent at `sent_at`.
    pub fn extend(&self, now: Nanos, sent_at: Nanos, promise_ns: Nanos, config: &Config) {
        let from = if Bug::SupportFromReceipt.is_planted() { now } else { sent_at.min(now) };
        if promise_ns > 0 {
            let until = lease::promised_until(from, promise_ns, config);
            self.until.fetch_max(until.saturating_sub(config.lease_slack_ns), SeqCst);
        }
        self.heard_at.store(now, Relaxed);
    }

    /// Marks the epoch as over, because a newer one has begun. Its promises still hold.
    pub fn end(&self) {
        self.is_over.store(true, Relaxed);
    }

    /// Until when, by this node's clock, no confirmed follower on that core helps to elect another leader.
    pub fn until(&self) -> Nanos {
        self.until.load(SeqCst)
    }

    pub(crate) fn heard_at(&self) -> Nanos {
        self.heard_at.load(Relaxed)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Relaxed)
    }
}

/// What binds a replica to its leader's core.
#[derive(Debug)]
pub(crate) struct Tie {
    given: Arc<GrantedSupport>,
    leader: ReplicaId,
    term: Term,
    /// Takes the place of the election timer; 0 = the timer counts.
    campaign_at: Nanos,
    /// Pre-votes that were refused since the leader was heard.
    refusals: u8,
}

// --- followers

impl Raft {
    /// [`Raft::step`] for a message from a core that takes part in support. `given` is for the boot of that core which
    /// sent the message. `support` is from that very core, if it has answered a heartbeat.
    ///
    /// Returns whether the sender is newly confirmed, so that the lease may rest on it. Entries that the log takes
    /// leave the message.
    ///
    /// # Errors
    /// As [`Raft::step`].
    #[doc(hidden)]
    pub fn step_supported(
        &mut self,
        now: Nanos,
        message: &mut Message,
        given: &Arc<GrantedSupport>,
        support: Option<&Arc<Support>>,
    ) -> Result<bool, Nonsense> {
        let Message { from, to, term, .. } = *message;
        let leads =
            matches!(message.body, Body::Append { .. } | Body::Heartbeat { .. } | Body::Quiesce { .. });
        let echo_ns = echo_of(&message.body);
        self.step_in_place(now, message)?;
        if to != self.id || term != self.term {
            return Ok(false);
        }
        if leads && from != self.id && self.leader() == Some(from) {
            self.tie_to(from, given);
        }
        Ok(echo_ns.zip(support).is_some_and(|(echo_ns, support)| self.confirm(from, echo_ns, support)))
    }

    fn tie_to(&mut self, leader: ReplicaId, given: &Arc<GrantedSupport>) {
        let term = self.term;
        let is_released = self.is_released(leader, term) && !Bug::TieAfterRelease.is_planted();
        if is_released || !self.members.current.is_voter(self.id) && Bug::LearnerUntied.is_planted() {
            return;
        }
        // A leader sends all followers to sleep if one of them is on an older node. A tied one needs no sleep.
        self.quiet = false;
        match &mut self.tie {
            Some(tie) if tie.term == term && Arc::ptr_eq(&tie.given, given) => {
                (tie.campaign_at, tie.refusals) = (0, 0);
            }
            tie => *tie = Some(Tie { given: Arc::clone(given), leader, term, campaign_at: 0, refusals: 0 }),
        }
    }

    fn is_released(&self, leader: ReplicaId, term: Term) -> bool {
        self.released.is_some_and(|released| term < released.0 || (term, leader) == released)
    }

    /// Ends the tie to `leader`, which has given up its lease of `term` or no longer counts on this replica. The
    /// election timer runs again.
    #[doc(hidden)]
    pub fn release(&mut self, now: Nanos, leader: ReplicaId, term: Term) {
        self.advance_clock(now);
        if self.released.is_none_or(|(before, _)| before <= term) {
            self.released = Some((term, leader));
        }
        let ends = |tie: &Tie| self.is_released(tie.leader, tie.term) || Bug::ReleaseOfAnyTerm.is_planted();
        if self.tie.as_ref().is_some_and(ends) {
            self.tie = None;
            self.timer.restart(self.now);
            if self.leader().is_some() {
                self.become_follower(self.term, None);
            }
        }
    }

    /// A leader or a successor of this term was heard: a tie of an older term holds nobody's lease any more.
    pub(crate) fn drop_older_tie(&mut self) {
        self.tie.take_if(|tie| tie.term < self.term);
    }

    /// The replica is about to vote or to become a candidate.
    pub(crate) fn break_tie(&mut self, keeps_epoch: bool) {
        if let Some(tie) = self.tie.take() {
            tie.given.epoch.fetch_add(u64::from(!keeps_epoch), Relaxed);
        }
    }

    /// Whether the replica is tied to a support that is running.
    #[doc(hidden)]
    pub fn is_supporting(&self) -> bool {
        self.tie.as_ref().is_some_and(|tie| tie.given.is_running())
    }

    /// The leader that it is tied to, and the support for that leader's core.
    #[doc(hidden)]
    pub fn tied_to(&self) -> Option<(ReplicaId, &Arc<GrantedSupport>)> {
        self.tie.as_ref().map(|tie| (tie.leader, &tie.given))
    }

    /// Schedules a tied replica's next campaign for `at`, in place of its election timer. It doesn't campaign if the
    /// support is running then.
    #[doc(hidden)]
    pub fn plan_campaign(&mut self, at: Nanos) {
        if let Some(tie) = &mut self.tie {
            tie.campaign_at = at;
        }
    }

    /// When [`Raft::plan_campaign`] wants the next campaign.
    pub(crate) fn campaign_planned_at(&self) -> Option<Nanos> {
        self.tie.as_ref().map(|tie| tie.campaign_at).filter(|&at| at > 0)
    }

    /// A pre-vote was refused, so the leader may live and be out of this replica's reach alone.
    pub(crate) fn pause_longer(&mut self) {
        let Some(tie) = self.tie.as_mut().filter(|tie| tie.campaign_at == 0) else { return };
        let extra = self.config.election_timeout_max_ns.saturating_mul((1 << tie.refusals) - 1);
        tie.campaign_at = self.timer.due_at().saturating_add(extra);
        tie.refusals = PAUSE_DOUBLINGS_MAX.min(tie.refusals + 1);
    }

    /// Makes a replica that forgot its leader during a lapse follow it again, if the support has resumed. A replica
    /// that is in a later term by now tells the leader, which then steps down.
    #[doc(hidden)]
    pub fn rejoin(&mut self, now: Nanos) {
        if self.leader().is_some() {
            return;
        }
        self.advance_clock(now);
        match self.tie.as_ref().filter(|tie| tie.given.is_running()) {
            Some(&Tie { leader, term, .. }) if term == self.term => self.become_follower(term, Some(leader)),
            _ => self.call_leader(),
        }
    }

    /// Sends the leader an answer that it hasn't asked for, if the replica is bound to it.
    pub(crate) fn call_leader(&mut self) {
        if let Some(&Tie { leader, .. }) = self.tie.as_ref().filter(|tie| tie.given.is_running())
            && !Bug::NoCall.is_planted()
        {
            let stamp = FollowerStamp { stamp: self.freshness.stamp(self.now), ..FollowerStamp::default() };
            self.send(leader, Body::HeartbeatReply { read_round: 0, stamp });
        }
    }

    /// Whether it is bound to its leader, and has applied all of its log.
    #[doc(hidden)]
    pub fn is_at_rest(&self) -> bool {
        self.applied == self.log.last_index() && self.is_supporting()
    }

    /// Gives back the memory that an idle replica doesn't need.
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
    /// `from` has answered, in this term, a message that left at `echo_ns`. Returns whether that newly confirms it.
    fn confirm(&mut self, from: ReplicaId, echo_ns: Nanos, support: &Arc<Support>) -> bool {
        let Role::Leader(leader) = &mut self.role else { return false };
        let Some(peer) = leader.peer(from) else { return false };
        let is_recent = echo_ns > support.since || Bug::OldAnswerCounts.is_planted();
        let is_new = is_recent && !peer.support.as_ref().is_some_and(|known| Arc::ptr_eq(known, support));
        if is_new {
            peer.support = Some(Arc::clone(support));
        }
        is_new
    }

    /// The followers that a leader counts on, each with the support of its core.
    #[doc(hidden)]
    pub fn confirmed(&self) -> impl Iterator<Item = (ReplicaId, &Arc<Support>)> + Clone {
        let peers = if let Role::Leader(leader) = &self.role { &leader.peers[..] } else { &[] };
        peers.iter().filter_map(|peer| Some((peer.id, peer.support.as_ref()?)))
    }

    /// The supports that the lease depends on, and how many of them must be running. `None` if the lease needs more
    /// than that. Call it again after every input, as for [`Raft::lease`].
    #[doc(hidden)]
    pub fn lease_supports(&self) -> Option<(usize, impl Iterator<Item = &Arc<Support>> + Clone)> {
        let membership = &self.members.current;
        self.leased_leader().filter(|_| !membership.is_joint())?;
        let voters = self.confirmed().filter(|(id, _)| membership.is_voter(*id)).map(|(_, support)| support);
        let needed = quorum::majority(membership.voters.len()) - 1;
        (needed > 0 && voters.clone().count() >= needed).then_some((needed, voters))
    }

    /// Whether a read needs no round, because support gives this leader a lease.
    pub(crate) fn reads_by_support(&self) -> bool {
        self.confirmed().next().is_some() && self.lease().is_some()
    }

    /// Whether it leads and waits for its followers: for a commit, a read round, a transfer, the end of a change of
    /// members, a quorum after a call, or a new term. Only then does it need [`Raft::beat`] and [`Raft::tick`].
    #[doc(hidden)]
    pub fn is_waiting(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let membership = &self.members.current;
        self.commit < self.log.last_index()
            || !leader.is_idle()
            || leader.needs_new_term(&self.config)
            || leader.doubted_at.is_some_and(|at| !leader.has_heard_quorum_since(at, &self.view()))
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

    /// The followers that are unconfirmed, lag, or haven't answered the newest commit index.
    #[doc(hidden)]
    pub fn unsettled(&self) -> impl Iterator<Item = ReplicaId> {
        let peers = if let Role::Leader(leader) = &self.role { &leader.peers[..] } else { &[] };
        let last = self.log.last_index();
        peers.iter().filter(move |peer| !peer.is_settled(last, self.applying)).map(|peer| peer.id)
    }

    /// Whether it leads, and all of its log is on its way to confirmed followers. Its next append then settles them.
    #[doc(hidden)]
    pub fn is_flowing(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let is_fed = |peer: &Progress| {
            matches!(peer.feed, Feed::Replicate { .. }) && peer.next > self.log.last_index()
        };
        leader.peers.iter().all(|peer| is_fed(peer) && peer.is_confirmed())
    }

    /// Sends one message to each [unsettled](Raft::unsettled) follower that got none for a heartbeat interval. A leader
    /// without a confirmed quorum must then hear one, or step down.
    #[doc(hidden)]
    pub fn settle(&mut self, now: Nanos) {
        self.advance_clock(now);
        self.with_leader(|leader, view, outbox| {
            let is_confirmed = leader.quorum_of(view, 1, |peer| u64::from(peer.is_confirmed())) == 1;
            if !is_confirmed {
                leader.doubted_at = Some(view.now);
            }
            for peer in &mut leader.peers {
                let is_idle = view.now.saturating_sub(peer.sent_at) >= view.config.heartbeat_interval_ns;
                if !is_idle || peer.is_settled(view.log.last_index(), view.tellable) {
                    continue;
                }
                match &mut peer.feed {
                    Feed::Replicate { nudge, .. } => (*nudge, leader.needs_flush) = (true, true),
                    Feed::Probe { .. } | Feed::Snapshot => send_heartbeat(peer, 0, view, outbox),
                }
            }
        });
    }
}

impl Leader {
    fn has_heard_quorum_since(&self, at: Nanos, view: &View<'_>) -> bool {
        self.quorum_of(view, Nanos::MAX, |peer| peer.alive_at()) > at
    }
}

/// When the message left that `body` answers; 0 for a call.
fn echo_of(body: &Body) -> Option<Nanos> {
    match body {
        Body::AppendAccepted { stamp, .. }
        | Body::AppendRefused { stamp, .. }
        | Body::AppendRejected { stamp, .. }
        | Body::HeartbeatReply { stamp, .. } => Some(stamp.echo_ns),
        _ => None,
    }
}
