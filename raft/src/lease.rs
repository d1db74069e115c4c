//! Leader leases (thesis §6.4.1), which let a leader serve linearizable reads without a ReadIndex round.
//!
//! Each response to the leader carries the voter's *promise*: a duration, counted from when the voter received the
//! leader's message, during which it will not help to elect anybody else. While the promises of a quorum are in
//! force, no other leader can be elected, so this leader's applied state is the newest.
//!
//! The clocks of two machines are never compared. They only have to run at nearly the same *rate*, within
//! [`Config::lease_drift_ppm`]. The engine passes in the raw hardware counter, because time services slew the other
//! clocks.
//!
//! # Example
//!
//! Three voters use the default settings: promises of 150 ms, a drift of 1 % and a slack of 1 ms. Times are in
//! milliseconds on the leader's clock.
//!
//! ```text
//! 1000     Leader A sends an append, stamped 1000.
//! 1002     B receives it, and will not vote for the next 150 ms of its own clock.
//! 1004     A receives B's response, which echoes 1000 and promises 150 ms. A and B are a quorum.
//! 1147.5   A's lease ends, unless it was renewed: 1000 + 150 - 1.5 (drift) - 1 (slack).
//! 1150.5   B may vote again at the earliest, if its clock is 1 % faster than A's.
//! ```
//!
//! A counts from when it sent the message, because B cannot have received it any earlier. Network delays therefore
//! only reduce the usable part of a lease. `support.rs` gets the same promises from heartbeats between cores, so
//! that an idle group keeps its lease without sending messages.
//!
//! # Rules
//!
//! Tests and other modules refer to these rules by number.
//!
//! 1. A voter's promise counts until `time sent + promise - drift - slack`. The lease ends when the remaining
//!    promises are no longer a quorum, in either half of a joint membership ([`Leader::lease_end`]). Each voter
//!    promises according to its own settings, and learners do not count.
//! 2. While its promise is in force, a voter is *bound*: it votes for nobody, including itself, and does not
//!    campaign even if it is asked to ([`Raft::is_bound`]). Only TimeoutNow overrides this, for the one term that
//!    it starts.
//! 3. After sending TimeoutNow, a leader has no lease for the rest of its term, even if the transfer fails. The
//!    target may act on the message at any later time, and its vote requests override promises.
//! 4. A promise outlives the process that gave it. The longest promise is made durable before it is first given
//!    ([`Raft::allow_promises`]), and a restarted voter is bound for that long ([`Raft::owe_promise`]). A sole
//!    voter is exempt, because no other replica relies on its promise.
//! 5. Elapsed time comes from the clock, never from counting ticks. A reader takes the state first and checks the
//!    clock afterwards. A system whose monotonic clock stops while it is suspended must turn leases off
//!    ([`Config::leases`]).
//! 6. There is no lease from the proposal of a membership change until it is applied. A leader that is no longer a
//!    voter has none either, because the remaining replica may be a sole voter. The layer above handles splits, by
//!    granting reads for one range epoch only.
//! 7. A lease begins only when the first entry of the leader's term is applied. Before that, the state may lack
//!    writes that were acknowledged in earlier terms.
//!
//! One more rule protects follower reads. A quorum can commit an entry before it is on the leader's own disk, and
//! the leader cannot apply it until it is. If followers learned of that commit immediately, they could return a
//! write that a later read under the lease misses. So followers are told only the index that the leader has handed
//! out to be applied, and the leader has no lease until it has applied that index.

use crate::config::Config;
use crate::if_planted;
use crate::leader::{Leader, RaftView};
use crate::raft::{Raft, Role};
use crate::types::{Nanos, Term};

/// A leader's right to serve linearizable reads from its applied state, without a ReadIndex round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The term in which this replica leads.
    pub term: Term,
    /// No other replica can lead before this time, on the leader's clock. [`Nanos::MAX`] for a sole voter, until a
    /// later call returns another value.
    pub until: Nanos,
}

/// A voter's promise not to help elect another leader.
#[derive(Debug, Default)]
pub(crate) struct Promise {
    /// The longest promise that the caller has made durable. While this is 0, no promise is given.
    allowed_ns: Nanos,
    /// The length of the promise that began with the leader's latest message.
    given_ns: Nanos,
    /// When the last promise of this or an earlier incarnation ends, on this replica's clock.
    until: Nanos,
}

impl Raft {
    /// Allows lease promises of up to `ns`. The caller must have stored that length durably, and must pass it to
    /// [`Raft::owe_promise`] after a restart. Until this is called, the replica gives no promise.
    pub fn allow_promises(&mut self, ns: Nanos) {
        self.promise.allowed_ns = ns;
    }

    /// Honours a promise that the replica may have given before its restart: for `ns` from now it neither votes nor
    /// campaigns. A sole voter is exempt.
    pub fn owe_promise(&mut self, now: Nanos, ns: Nanos) {
        self.advance_clock(now);
        if !self.is_only_voter() {
            if_planted!(Bug::PromiseForgotten => return);
            self.promise.until = self.promise.until.max(self.now.saturating_add(ns));
        }
    }

    /// Returns the margins of a lease. If leases are off, no clock is trusted, and the margins use up any duration.
    #[doc(hidden)]
    pub fn clock_margins(&self) -> ClockMargins {
        let slack_ns = if self.config.leases { self.config.lease_slack_ns } else { Nanos::MAX };
        ClockMargins { drift_ppm: self.config.lease_drift_ppm, slack_ns }
    }

    /// Returns the current lease, or `None` unless this replica leads and may serve reads from its applied state.
    /// Any input may end the lease early, so call this again after each one.
    pub fn lease(&self) -> Option<Lease> {
        let until = self.leased_leader()?.lease_end(&self.view());
        (until > self.now).then_some(Lease { term: self.term, until })
    }

    /// Returns the leader's state if rules 3, 6 and 7 allow a lease. The caller still has to check that a quorum is
    /// bound.
    pub(crate) fn leased_leader(&self) -> Option<&Leader> {
        let Role::Leader(leader) = &self.role else { return None };

        // Rule 6: a membership change is not applied yet, or this leader is no longer a voter.
        let is_membership_changing =
            self.members.since > self.applied || !self.members.current.is_voter(self.id);

        // Rule 3: TimeoutNow was sent in this term.
        let mut has_given_up_lease = leader.has_sent_timeout_now;
        if_planted!(Bug::LeaseOutlivesTransfer if has_given_up_lease => has_given_up_lease = false);

        // Rule 7, and the rule for follower reads: the state must include the term's first entry, and everything
        // that followers were told is committed.
        let must_have_applied = leader.term_start.max(leader.commit_announced);
        let mut is_behind = self.applied < must_have_applied;
        if_planted!(Bug::LeaseBeforeNoop if is_behind => is_behind = false);

        (self.config.leases && !is_membership_changing && !has_given_up_lease && !is_behind).then_some(leader)
    }

    /// Whether a lease promise is in force, so that the replica neither votes nor campaigns.
    pub fn is_bound(&self) -> bool {
        self.now < self.bound_until()
    }

    /// Returns when the last promise ends, or `Nanos::MAX` while the replica is tied to a running support.
    pub(crate) fn bound_until(&self) -> Nanos {
        if_planted!(Bug::PromiseBroken => return 0);
        if self.is_supporting() { Nanos::MAX } else { self.promise.until }
    }

    /// Returns the promise to put in a response to the leader, or 0 for none.
    ///
    /// A response may be sent long after the leader's message arrived. If the settings were raised in between, it
    /// must still promise no more than the replica is actually bound by.
    #[inline]
    pub(crate) fn promise_ns(&self) -> Nanos {
        self.promise.given_ns.min(self.promise_max_ns())
    }

    #[inline]
    fn promise_max_ns(&self) -> Nanos {
        let may_promise = self.config.leases && self.members.current.is_voter(self.id);
        if may_promise { self.promise.allowed_ns.min(self.config.election_timeout_min_ns) } else { 0 }
    }

    /// Starts a new promise, because a message from the leader has arrived.
    #[inline]
    pub(crate) fn renew_promise(&mut self) {
        self.promise.given_ns = self.promise_max_ns();
        let until = self.now.saturating_add(self.promise.given_ns);
        // An earlier promise may end later than this one, for example after the timeout was lowered.
        self.promise.until = self.promise.until.max(until);
    }
}

impl Leader {
    /// Returns the time until which no other replica can lead. The leader counts itself as bound forever, because
    /// it votes for nobody else while it leads.
    fn lease_end(&self, view: &RaftView<'_>) -> Nanos {
        self.quorum_of(view, Nanos::MAX, |peer| {
            let promised = peer.promised_until.saturating_sub(view.config.lease_slack_ns);
            // A follower is bound both by its own promise and by its core's support, so the later end counts.
            promised.max(peer.support.as_ref().map_or(0, |support| support.until()))
        })
    }
}

/// Returns the time on the leader's clock until which a voter is guaranteed to be bound, given that it responded
/// with `promise_ns` to a message sent at `sent_at`. This subtracts the drift, but not the slack.
pub(crate) fn promised_until(sent_at: Nanos, promise_ns: Nanos, config: &Config) -> Nanos {
    sent_at.saturating_add(without_drift(promise_ns, config.lease_drift_ppm))
}

/// Shortens a duration by the most that another clock may drift during it.
#[inline]
fn without_drift(ns: Nanos, drift_ppm: u32) -> Nanos {
    const MILLION: u64 = 1_000_000;
    let mut ppm = u64::from(drift_ppm);
    if_planted!(Bug::LeaseWithoutDrift => ppm = 0);
    // This runs for every response. Splitting the product avoids both an overflow and a slow 128-bit division.
    let drift = ns / MILLION * ppm + (ns % MILLION * ppm).div_ceil(MILLION);
    ns.saturating_sub(drift)
}

/// The allowances for measuring a duration on one clock, and relying on it on another.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockMargins {
    drift_ppm: u32,
    slack_ns: Nanos,
}

impl ClockMargins {
    /// Returns a lower bound for the time that has passed on any other clock while `elapsed` has passed on this one.
    #[inline]
    pub fn min_elapsed_on_other_clocks(self, elapsed: Nanos) -> Nanos {
        without_drift(elapsed, self.drift_ppm).saturating_sub(self.slack_ns)
    }
}
