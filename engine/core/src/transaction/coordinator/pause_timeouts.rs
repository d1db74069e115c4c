//! [`PauseTimeouts`] decides how long a snapshot's round waits for its shards to pause.
//!
//! Writers are blocked for that long if a shard is stuck or the coordinator dies, so the timeout should be short. But
//! a pause needs at least one round of consensus, which depends on the disks and the network. The node therefore
//! remembers how long its recent rounds took, and a caller whose round has timed out retries with more [`Patience`].
//!
//! For example, with syncs of 150 ms, a node's first snapshot times out after 50 ms, and succeeds with a timeout of
//! 200 ms. Later ones start with 450 ms.

use crate::routing::port::MS;
use floe_raft::Nanos;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The bounds of a timeout, without the allowance for the number of shards.
const TIMEOUT_NS_MIN: Nanos = 50 * MS;
const TIMEOUT_NS_MAX: Nanos = 2_000 * MS;
/// A round may take this many times as long as the slowest recent one.
const TIMEOUT_PER_RECENT: u64 = 3;
/// Each round reduces the remembered time by one part in this many.
const DECAY: u64 = 16;

/// How many of a caller's rounds have timed out, up to the number at which the timeout stops growing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Patience(u8);

impl Patience {
    pub(super) const LOWEST: Self = Self(0);
    pub(super) const LEVELS: usize = 4;

    pub(super) fn raised(self) -> Self {
        Self((self.0 + 1).min(Self::LEVELS as u8 - 1))
    }

    pub(super) fn level(self) -> usize {
        self.0.into()
    }
}

/// What a node has learned about the duration of its rounds.
#[derive(Default)]
pub(super) struct PauseTimeouts {
    /// The time of the slowest recent round, beyond its allowance.
    recent_ns: AtomicU64,
}

impl PauseTimeouts {
    /// Returns the timeout of a round. `allowance_ns` is the time that the messages to all its shards may take.
    pub(super) fn timeout_ns(&self, patience: Patience, allowance_ns: Nanos) -> Nanos {
        let first_ns = TIMEOUT_NS_MIN.max(TIMEOUT_PER_RECENT * self.recent_ns.load(Relaxed));
        let allowances = if patience == Patience::LOWEST { 1 } else { 2 };
        TIMEOUT_NS_MAX.min(first_ns * 4_u64.pow(patience.0.into())) + allowances * allowance_ns
    }

    /// Records a round that has succeeded. One that has timed out says nothing about the healthy shards.
    pub(super) fn on_success(&self, took_ns: Nanos, allowance_ns: Nanos) {
        let sample_ns = took_ns.saturating_sub(allowance_ns).min(TIMEOUT_NS_MAX);
        self.recent_ns.update(Relaxed, Relaxed, |recent_ns| sample_ns.max(recent_ns - recent_ns / DECAY));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_grows_with_patience_up_to_its_bound() {
        let timeouts = PauseTimeouts::default();
        let levels = std::iter::successors(Some(Patience::LOWEST), |patience| Some(patience.raised()));
        let all_ms = Vec::from_iter(levels.take(5).map(|patience| timeouts.timeout_ns(patience, MS) / MS));
        assert_eq!(all_ms, [51, 202, 802, 2_002, 2_002]);
    }

    #[test]
    fn timeout_follows_slow_rounds_at_once_and_fast_ones_gradually() {
        let timeouts = PauseTimeouts::default();
        let first_ms = || timeouts.timeout_ns(Patience::LOWEST, 0) / MS;
        timeouts.on_success(150 * MS, 0);
        assert_eq!(first_ms(), 450);
        timeouts.on_success(MS, 0);
        assert_eq!(first_ms(), 421);
        for _ in 0..40 {
            timeouts.on_success(5_000 * MS, 5_000 * MS);
        }
        assert_eq!(first_ms(), 50, "a round that is slow because of its size is no reason to wait longer");
    }
}
