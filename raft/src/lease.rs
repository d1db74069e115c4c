//! Leader leases (thesis §6.4.1): reads without a round, as long as nobody else can have been elected.
//!
//! Every answer to a leader carries the voter's *promise*: for so long from the receipt of what it answers it helps to
//! elect nobody else. Once a quorum has promised, no other leader can be elected before the first of these promises
//! ends, and until then this leader's applied state is the newest. Nothing here compares clocks of two machines; that
//! they run at nearly the same *rate* is assumed, within [`Config::lease_drift_ppm`]. The engine passes in the
//! hardware's raw counter, because time services slew the other clocks. The rules:
//!
//! 1. A lease ends at the quorum, in both halves of a joint membership, of (time sent + promise) - drift - slack
//!    ([`Leader::lease_end`]). Each voter promises by its own settings; learners don't count.
//! 2. While its promise runs a voter votes for nobody, not for itself either, and doesn't campaign, forced
//!    or not ([`Raft::is_bound`]). Only TimeoutNow bypasses that, for the one term that it starts.
//! 3. Once TimeoutNow has left, the leader has no lease for the rest of the term, whatever becomes of the
//!    transfer: its target may wake late, and its votes bypass promises.
//! 4. A promise outlives its process. The largest one is durable before it is first given
//!    ([`Raft::allow_promises`]), and for so long a restarted voter is bound ([`Raft::owe_promise`]). Only
//!    voters can forget a promise that matters: whoever is the only voter is exempt.
//! 5. Elapsed time comes from the clock. A reader looks at the clock after it has taken the state that it
//!    reads; a system that is suspended with its monotonic clock stopped needs leases off
//!    ([`Config::leases`]).
//! 6. From its proposal until it is applied a membership change leaves no lease; and a leader that doesn't vote itself
//!    any more has none, because whoever is left may be an only voter. The layer above handles splits: it grants reads
//!    for one range epoch only.
//! 7. A lease begins when the first entry of the leader's own term is applied: before that the state may
//!    lack what was acknowledged in earlier terms.
//!
//! One more rule concerns reads on followers. A quorum can commit an entry before the leader's own disk has it. If
//! followers learned of that commit at once, they could show a write that a read under the lease doesn't see yet. So
//! they are told only what the leader has handed out to apply, and the leader has no lease until it has applied that.

use crate::config::Config;
use crate::if_planted;
use crate::leader::{Leader, View};
use crate::planted::{self, Planted};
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
    /// Durable, so that it may be given; 0 = none may.
    allowed_ns: Nanos,
    /// For how long the leader's latest message has bound this replica.
    given_ns: Nanos,
    /// By our clock, when the last promise given here or by an earlier incarnation ends.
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
        if !self.is_only_voter() && !planted::is(Planted::PromiseForgotten) {
            self.promise.until = self.promise.until.max(self.now.saturating_add(ns));
        }
    }

    /// How much time has surely passed on every clock while `elapsed` has passed on this one. It has the margins of a
    /// lease, and is 0 if leases are off.
    #[doc(hidden)]
    pub fn surely_elapsed(&self, elapsed: Nanos) -> Nanos {
        match self.config.leases {
            true if crate::Bug::NoDriftMargin.is_planted() => elapsed,
            true => promised_until(0, elapsed, &self.config).saturating_sub(self.config.lease_slack_ns),
            false => 0,
        }
    }

    /// The current lease; `None` unless this replica leads and may read its applied state. A quiet leader has none,
    /// unless it is the only voter. Any input may end the lease early, so call this again after each.
    pub fn lease(&self) -> Option<Lease> {
        let until = self.leased_leader()?.lease_end(&self.view());
        (until > self.now).then_some(Lease { term: self.term, until })
    }

    /// The leader, if it may read by itself for as long as a quorum is bound.
    pub(crate) fn leased_leader(&self) -> Option<&Leader> {
        let Role::Leader(leader) = &self.role else { return None };
        let members_change = self.members.since > self.applied || !self.members.current.is_voter(self.id);
        let handed_over = leader.has_told_successor && !planted::is(Planted::LeaseOutlivesTransfer);
        let told = if planted::is(Planted::CommitToldEarly) { 0 } else { leader.told };
        let is_behind = self.applied < leader.term_start.max(told) && !planted::is(Planted::LeaseBeforeNoop);
        (self.config.leases && !members_change && !handed_over && !is_behind).then_some(leader)
    }

    /// Whether a lease promise is in force, so that the replica neither votes nor campaigns.
    pub fn is_bound(&self) -> bool {
        self.now < self.bound_until()
    }

    /// When the last promise ends; never, while the replica is tied to a support that runs.
    pub(crate) fn bound_until(&self) -> Nanos {
        if_planted!(Planted::PromiseBroken => return 0);
        if self.is_supporting() { Nanos::MAX } else { self.promise.until }
    }

    /// What an answer promises to the leader; 0 = nothing. An answer may leave long after the message came. If the
    /// settings were raised in between, it still promises no more than what binds.
    pub(crate) fn promise_ns(&self) -> Nanos {
        self.promise.given_ns.min(self.promise_max_ns())
    }

    fn promise_max_ns(&self) -> Nanos {
        let may = self.config.leases && self.members.current.is_voter(self.id);
        if may { self.promise.allowed_ns.min(self.config.election_timeout_min_ns) } else { 0 }
    }

    /// The leader was heard.
    pub(crate) fn renew_promise(&mut self) {
        self.promise.given_ns = self.promise_max_ns();
        let until = self.now.saturating_add(self.promise.given_ns);
        self.promise.until = self.promise.until.max(until);
    }
}

impl Leader {
    /// Until when nobody else can lead. The leader itself helps nobody for as long as it leads.
    fn lease_end(&self, view: &View<'_>) -> Nanos {
        self.quorum_of(view, Nanos::MAX, |peer| {
            let promised = peer.promised_until.saturating_sub(view.config.lease_slack_ns);
            promised.max(peer.support.as_ref().map_or(0, |support| support.until()))
        })
    }
}

/// Until when, by the clock of the leader, a voter is surely bound that answered something sent at
/// `sent_at` with this promise.
pub(crate) fn promised_until(sent_at: Nanos, promise_ns: Nanos, config: &Config) -> Nanos {
    const MILLION: u128 = 1_000_000;
    let drift = u128::from(promise_ns) * u128::from(config.lease_drift_ppm);
    let drift = if planted::is(Planted::LeaseWithoutDrift) { 0 } else { drift.div_ceil(MILLION) };
    let drift = u64::try_from(drift).expect("the drift is at most half of the promise");
    sent_at.saturating_add(promise_ns.saturating_sub(drift))
}
