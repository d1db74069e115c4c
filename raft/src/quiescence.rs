//! Quiescence: an idle group stops its heartbeats and timers. The code calls such a group *quiet*.
//!
//! A quiet replica has no timer, so [`Raft::deadline`] returns `Nanos::MAX`. A quiet leader sends nothing and does
//! not run CheckQuorum, and a quiet follower assumes that its leader is alive. The layer above watches the leader's
//! *core* instead, once for all groups, and calls [`Raft::wake`] when that core falls silent. Any message or
//! request also wakes a replica. A follower that is woken by anything other than its leader wakes the leader too.
//!
//! Groups with support (`support.rs`) do not need quiescence. It is for groups with a member on an older release,
//! and for applications whose transport cannot carry support.
//!
//! Quiescence affects only liveness, not safety. A quiet leader that was replaced behaves like a partitioned one:
//! it learns of the new term from the first message, and serves no read before a quorum has confirmed its
//! leadership.

use crate::follower::Follower;
use crate::leader::Leader;
use crate::message::{Body, FollowerStamp, LeaderStamp};
use crate::progress::Progress;
use crate::quorum::{self, VoteResult};
use crate::raft::{Raft, Role};
use crate::types::{Index, Mark, Nanos, ReplicaId};

/// For how many election timeouts [`Raft::vouch`] excuses a silent replica whose core is alive.
pub const LATE_MAX: Nanos = 4;

/// What a quiet leader remembers about a follower. This is less than a `Progress`, because the leader has no lease
/// and nothing in flight.
#[derive(Debug)]
pub(crate) struct QuietPeer {
    pub(crate) id: ReplicaId,
    /// Highest index known to be durable there and equal to the leader's.
    pub(crate) matched: Index,
}

impl QuietPeer {
    /// Rebuilds the follower's progress. A follower that had the whole log resumes in Replicate. Any other was not
    /// alive when the group quiesced, so it is probed, as by a new leader.
    pub(crate) fn to_progress(&self, last: Index, now: Nanos) -> Progress {
        let mut peer = Progress::new(self.id, last + 1, now);
        peer.matched = self.matched;
        if peer.matched == last {
            peer.become_replicate(now);
            peer.sent_commit = last;
        }
        peer
    }
}

impl Raft {
    /// Whether the replica is quiescent: it has no timers and sends no heartbeats.
    pub fn is_quiet(&self) -> bool {
        self.quiet
    }

    /// Quiesces the group if this replica leads and the group is idle. Returns whether it did.
    ///
    /// The group is idle if its whole log is committed, applied, and durable here and on each replica for which
    /// `is_live` is true. Also, no read or transfer may be waiting, the membership must not be joint, and the live
    /// voters must be a quorum.
    pub fn maybe_quiesce(&mut self, now: Nanos, is_live: impl Fn(ReplicaId) -> bool) -> bool {
        self.advance_clock(now);
        if self.quiet || self.has_ready() || !self.may_quiesce(&is_live) {
            return false;
        }
        let last = self.log.last_mark();
        self.with_leader(|leader, view, outbox| {
            for peer in leader.peers.iter_mut().filter(|peer| is_live(peer.id)) {
                outbox.send(view, peer.id, Body::Quiesce { last });
            }
        });
        self.become_quiet();
        true
    }

    fn may_quiesce(&self, is_live: &impl Fn(ReplicaId) -> bool) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let last = self.log.last_index();
        let live = |id| (id == self.id || is_live(id)).then_some(true);
        [self.commit, self.applied, self.writes.durable()] == [last; 3]
            && self.membership().voters_outgoing.is_empty()
            && quorum::vote_result(&self.membership().voters, live) == VoteResult::Won
            && leader.is_idle()
            && leader.peers.iter().filter(|peer| is_live(peer.id)).all(|peer| peer.is_fully_caught_up(last))
    }

    /// Handles Quiesce: the leader's log ends at `last`, and all of it is committed. The follower quiesces only if
    /// it has that whole log on disk and nothing else is pending.
    pub(crate) fn on_quiesce(&mut self, from: ReplicaId, last: Mark) {
        let Some(follower) = self.follow(from, LeaderStamp::default()) else { return };
        let has_pending_reads = !follower.forwarded.is_empty();
        let has_whole_log = self.log.last_mark() == last && self.writes.durable() == last.index;
        if has_whole_log && !has_pending_reads && self.installing.is_none() {
            self.commit_to(last.index);
            // All live replicas have the log, and the leader keeps the entries that a dead one lacks. A second copy
            // here would occupy memory for as long as the group is idle.
            self.held_by_all = last.index;
            self.become_quiet();
        }
    }

    /// Goes quiet, and frees the buffers that only a busy replica needs.
    fn become_quiet(&mut self) {
        debug_assert!(
            self.commit == self.log.last_index(),
            "{}: quiesces at commit {} with a log up to {}",
            self.id,
            self.commit,
            self.log.last_mark()
        );
        self.quiet = true;
        self.log.shrink();
        match &mut self.role {
            Role::Leader(leader) => leader.quiesce(),
            Role::Follower(follower) => follower.forwarded.give_back(),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }

    /// Wakes the replica if it is quiescent. A follower notifies its leader, and runs its election timer as if it
    /// had last heard from the leader at `heard_at`. Pass the time at which the leader's core was last heard.
    #[inline]
    pub fn wake(&mut self, now: Nanos, heard_at: Nanos) {
        self.advance_clock(now);
        if std::mem::take(&mut self.quiet) {
            self.on_woken(heard_at);
        }
    }

    fn on_woken(&mut self, heard_at: Nanos) {
        let now = self.now;
        let timeout = self.config.election_timeout_max_ns;
        if let Role::Leader(leader) = &mut self.role {
            return leader.wake(self.log.last_index(), now, timeout);
        }

        self.timer.redraw(&self.config);
        self.timer.restart(heard_at);
        // `MAX` would mean that the leader was never heard.
        self.leader_heard_at = heard_at.min(Nanos::MAX - 1);
        if let Role::Follower(follower) = &mut self.role
            && let Some(leader) = follower.leader
        {
            follower.has_called = true;
            // This is not a response to any message, so it carries no promise.
            let stamp = FollowerStamp { stamp: self.freshness.stamp(self.now), ..FollowerStamp::default() };
            self.send(leader, Body::HeartbeatReply { read_round: 0, stamp });
        }
    }

    /// Extends the replica's timers based on the heartbeats of other cores. Call it before a [`Raft::tick`].
    /// `heard_at` returns when the layer above last heard from a replica's core, or 0 if that core should not
    /// count.
    ///
    /// A late message from a core that still sends heartbeats is not treated as lost, so a burst of work in
    /// thousands of groups neither deposes leaders nor starts elections. A replica that has disappeared from a live
    /// core is still detected, after [`LATE_MAX`] election timeouts.
    pub fn vouch(&mut self, now: Nanos, heard_at: impl Fn(ReplicaId) -> Nanos) {
        self.advance_clock(now);
        let timeout = self.config.election_timeout_max_ns;
        // A replica that has been silent since before this time is no longer excused by its core.
        let earliest = self.now.saturating_sub(LATE_MAX * timeout);

        match &self.role {
            Role::Leader(_) => self.with_leader(|leader, view, _| {
                let alive_at = |peer: &Progress| {
                    let peer_heard_at = peer.alive_at();
                    if peer_heard_at > earliest {
                        peer_heard_at.max(heard_at(peer.id))
                    } else {
                        peer_heard_at
                    }
                };
                let quorum_alive_at = leader.quorum_of(view, view.now, alive_at);
                leader.check_quorum_at = leader.check_quorum_at.max(quorum_alive_at.saturating_add(timeout));
            }),
            Role::Follower(Follower { leader: Some(leader), .. })
                if self.leader_heard_at().is_some_and(|at| at > earliest) =>
            {
                self.timer.restart(heard_at(*leader).max(self.timer.started_at()));
            }
            _ => {}
        }
    }

    /// Whether this follower has woken its quiet leader, and has had no message from it since.
    pub fn has_called_leader(&self) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.has_called)
    }

    /// When the leader was last heard. For the time that this replica was quiet, a message from the leader's core
    /// counts.
    pub fn leader_heard_at(&self) -> Option<Nanos> {
        (self.leader_heard_at != Nanos::MAX).then_some(self.leader_heard_at)
    }

    /// Wakes the replica because a message from `from` has arrived. If that is its leader, the leader is awake
    /// already and is not notified.
    pub(crate) fn wake_on_message(&mut self, from: ReplicaId) {
        if self.quiet && self.leader() == Some(from) {
            self.quiet = false;
            self.timer.restart(self.now);
        }
        self.wake(self.now, self.now);
    }
}

impl Leader {
    /// Reduces each follower's progress to its matched index, which is all that matters while nothing is in flight.
    fn quiesce(&mut self) {
        let peers = std::mem::take(&mut self.peers).into_iter();
        self.quiet_peers = peers.map(|Progress { id, matched, .. }| QuietPeer { id, matched }).collect();
        self.reads.shrink();
    }

    /// Restores the followers' progress, and restarts the CheckQuorum timer. The log ends at `last`.
    fn wake(&mut self, last: Index, now: Nanos, timeout: Nanos) {
        self.check_quorum_at = now.saturating_add(timeout);
        debug_assert!(self.peers.is_empty(), "a quiet leader tracks progress: {:?}", self.peers);
        self.woken_at = now;
        let quiet_peers = std::mem::take(&mut self.quiet_peers);
        self.peers = quiet_peers.iter().map(|peer| peer.to_progress(last, now)).collect();
    }
}
