//! An upper bound on the age of a replica's applied state, for reads with bounded staleness.
//!
//! A follower puts a *stamp* from its own clock on each response. The leader later echoes the stamp together with
//! the commit index that followers may know, which is the index that the leader has handed out to be applied. Every
//! write that had been acknowledged when the stamp was made is at or below that index. So once the follower has
//! applied the index, its state is no older than the stamp. No two clocks are ever compared.
//!
//! For example, a follower stamps a response at 500 ms on its own clock. The leader then hears from a quorum, and
//! sends the stamp back with commit index 42. When the follower has applied index 42, `fresh_at` returns 500 ms,
//! and a read at 580 ms is at most 80 ms stale.
//!
//! # Rules
//!
//! 1. A stamp is echoed only after a quorum has responded to a message that was sent after the stamp arrived
//!    ([`Leader::sole_leader_until`]). That proves that no other replica led when the stamp was made. Otherwise a
//!    leader that was deposed without noticing could certify a stale state.
//! 2. No stamp is echoed before the index has reached the leader's own term, because until then it may be behind
//!    what earlier leaders have acknowledged (paper §8).
//! 3. A stamp is echoed only together with that full index. A heartbeat to a lagging follower carries a lower
//!    index, and therefore no echo.
//! 4. A stamp is valid only for the incarnation that made it, because the clock may start over after a restart.
//!    Each incarnation adds its own random offset to its stamps, so those of an earlier one do not decode to a
//!    plausible time.
//! 5. A stamp counts only once its index is applied.
//!
//! A confirmed read index gives the same bound, counted from when it was requested. A leader's own state is as
//! fresh as the last time that a quorum confirmed its leadership, with or without a lease.

use crate::if_planted;
use crate::leader::{Leader, RaftView};
use crate::raft::Raft;
use crate::types::{Index, Nanos};

/// What a replica knows about the age of its applied state.
#[derive(Debug)]
pub(crate) struct Freshness {
    /// When this incarnation started, on its own clock.
    started_at: Nanos,
    /// The offset that is added to its stamps (rule 4).
    stamp_offset: u64,
    /// The applied state includes every write that had been acknowledged at this time, or 0 if no such time is
    /// known.
    at: Nanos,
    /// Replaces `at` once its index is applied. Newer bounds are ignored until then, because under load the index would
    /// otherwise keep moving ahead of the applied one.
    pending: FreshnessBound,
}

/// The log up to `index` includes every write that had been acknowledged at time `at`.
#[derive(Debug)]
struct FreshnessBound {
    index: Index,
    at: Nanos,
}

impl Freshness {
    /// Starts with an unknown age. `seed` must be different for each incarnation.
    pub(crate) fn new(now: Nanos, seed: u64) -> Self {
        let stamp_offset = seed.wrapping_mul(0xD6E8_FEB8_6659_FD93).rotate_left(32) ^ seed;
        Self { started_at: now, stamp_offset, at: 0, pending: FreshnessBound { index: 0, at: 0 } }
    }

    /// Encodes `now` as a stamp for the wire.
    pub(crate) fn stamp(&self, now: Nanos) -> u64 {
        if_planted!(Bug::StampOfFormerLife => return now);
        now.wrapping_add(self.stamp_offset)
    }

    /// Returns when this incarnation made the stamp, or `None` if it cannot have made it.
    fn made_at(&self, stamp: u64, now: Nanos) -> Option<Nanos> {
        let at = stamp.wrapping_sub(self.stamp(0));
        (self.started_at..=now).contains(&at).then_some(at)
    }

    fn record(&mut self, index: Index, at: Nanos, applied: Index) {
        if self.pending.index <= applied {
            self.at = self.at.max(self.pending.at);
            self.pending = FreshnessBound { index, at };
        }
    }

    fn fresh_at(&self, applied: Index) -> Nanos {
        let mut is_applied = self.pending.index <= applied;
        if_planted!(Bug::FreshBeforeApplied if !is_applied => is_applied = true);
        if is_applied { self.at.max(self.pending.at) } else { self.at }
    }
}

/// A follower's stamp, and when it arrived at the leader.
#[derive(Clone, Copy, Debug)]
struct Stamp {
    value: u64,
    arrived_at: Nanos,
}

impl Stamp {
    const NONE: Self = Self { value: 0, arrived_at: Nanos::MAX };
}

/// The leader's record of one follower's stamps. `waiting` stays until a quorum confirms the leadership, and newer
/// stamps do not replace it. `next` is the newest of those.
#[derive(Debug)]
pub(crate) struct Stamps {
    /// The newest stamp that may be echoed, or 0.
    pub(crate) echo: u64,
    waiting: Stamp,
    next: Stamp,
}

impl Stamps {
    /// The state before any stamp has arrived.
    pub(crate) const NONE: Self = Self { echo: 0, waiting: Stamp::NONE, next: Stamp::NONE };

    /// Records a stamp that has just arrived.
    pub(crate) fn record(&mut self, value: u64, now: Nanos) {
        let stamp = Stamp { value, arrived_at: now };
        if self.waiting.arrived_at == Nanos::MAX {
            self.waiting = stamp;
        } else {
            self.next = stamp;
        }
    }

    /// Allows the stamps that had arrived by `sole_leader_until` to be echoed, because no other replica led until then.
    fn allow_echo(&mut self, sole_leader_until: Nanos) {
        assert!(sole_leader_until < Nanos::MAX, "sole_leader_until must not be in the future");
        while self.waiting.arrived_at <= sole_leader_until {
            self.echo = self.waiting.value;
            self.waiting = std::mem::replace(&mut self.next, Stamp::NONE);
        }
    }
}

impl Leader {
    /// Returns the time on our clock until which no other replica can have led.
    fn sole_leader_until(&self, view: &RaftView<'_>) -> Nanos {
        if_planted!(Bug::StampOfDeposedLeader => return view.now);
        self.quorum_of(view, view.now, |peer| peer.echoed_sent_at).min(view.now)
    }

    /// Marks the stamps that rules 1 and 2 allow to be echoed. Returns the time until which no other replica has
    /// led, or 0 if no entry of this term has been handed out to be applied yet.
    #[inline]
    pub(crate) fn confirm_stamps(&mut self, view: &RaftView<'_>) -> Nanos {
        let mut has_own_commit = view.announceable_commit >= self.term_start;
        if_planted!(Bug::StampBeforeOwnCommit if !has_own_commit => has_own_commit = true);
        if !has_own_commit {
            return 0;
        }
        let sole_leader_until = self.sole_leader_until(view);
        for peer in self.peers.iter_mut() {
            peer.stamps.allow_echo(sole_leader_until);
        }
        sole_leader_until
    }
}

impl Raft {
    /// Returns a time on this replica's clock such that the applied state includes every write that any leader had
    /// acknowledged by then, or 0 if none is known. It advances with the leader's messages.
    pub fn fresh_at(&self) -> Nanos {
        self.freshness.fresh_at(self.applied)
    }

    /// Handles a stamp that the leader has echoed together with its commit index.
    #[inline]
    pub(crate) fn record_echo(&mut self, commit: Index, echo: u64) {
        if let Some(at) = self.freshness.made_at(echo, self.now) {
            self.record_fresh(commit, at);
        }
    }

    /// Records that the log up to `index` includes every write that had been acknowledged at time `at`.
    #[inline]
    pub(crate) fn record_fresh(&mut self, index: Index, at: Nanos) {
        if at > 0 {
            self.freshness.record(index, at, self.applied);
        }
    }
}
