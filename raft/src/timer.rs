//! The randomized election timer (paper §5.2).
//!
//! The timer is a start time and a length on the caller's clock, not a count of ticks, so a core that was stalled
//! has no burst of ticks to catch up on. A new length is drawn for each term and each campaign, but not for each
//! message from the leader.
//!
//! An election needs two syncs in a row, the candidate's and then a voter's. If those took longer than the timeout,
//! every election would be interrupted by the next one, and the group would never get a leader. So a replica counts its
//! [`Overruns`], and waits one more timeout for each. For example, with syncs of 200 ms and timeouts of 150 to 300 ms,
//! a candidate gives up before two votes arrive. Its next election then has 450 to 900 ms.

use crate::config::Config;
use crate::types::Nanos;

/// How often an election has outlasted the timer since the replica last knew a leader: either the timer expired before
/// its own vote was durable, or another vote arrived too late. Lost messages and split votes do not count, so they do
/// not delay a failover.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Overruns(u8);

impl Overruns {
    /// With the default timeouts, this allows for syncs of about two seconds.
    const MAX: u8 = 15;

    pub(crate) fn add(&mut self) {
        self.0 = Self::MAX.min(self.0 + 1);
    }
}

/// Tracks when an election is due, unless a leader is heard first.
#[derive(Debug)]
pub(crate) struct ElectionTimer {
    started_at: Nanos,
    length: Nanos,
    /// State of a splitmix64 generator.
    random: u64,
}

impl ElectionTimer {
    /// Creates a timer that starts at `now`.
    pub(crate) fn new(now: Nanos, seed: u64, config: &Config) -> Self {
        let mut timer = Self { started_at: now, length: 0, random: seed };
        timer.redraw(config);
        timer
    }

    /// Returns when the timer expires.
    pub(crate) fn due_at(&self, overruns: Overruns) -> Nanos {
        self.started_at.saturating_add(self.length.saturating_mul(1 + u64::from(overruns.0)))
    }

    /// Returns when the timer was last started.
    pub(crate) fn started_at(&self) -> Nanos {
        self.started_at
    }

    /// Restarts the timer with the same length.
    pub(crate) fn restart(&mut self, now: Nanos) {
        self.started_at = now;
    }

    /// Overrides the length until the next draw.
    pub(crate) fn set_length(&mut self, length: Nanos) {
        self.length = length;
    }

    /// Draws a new length from `[min, max)`. A replica of priority `p` takes the smallest of `p + 1` draws, so all
    /// replicas have the same bounds, but one with a higher priority tends to campaign first.
    pub(crate) fn redraw(&mut self, config: &Config) {
        let min = config.election_timeout_min_ns;
        let max = config.election_timeout_max_ns;
        self.length = max;
        for _ in 0..=config.priority {
            let draw = min + self.next_random() % (max - min);
            self.length = self.length.min(draw);
        }
    }

    fn next_random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9E37_79B9_7F4A_7C15);
        crate::mix(self.random)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn higher_priority_draws_shorter_timeouts_within_the_same_bounds() {
        let mean = |priority| {
            let config = Config { priority, ..Config::default() };
            let mut timer = ElectionTimer::new(0, 7, &config);
            let draws = (0..1000).map(|_| {
                timer.redraw(&config);
                assert!(
                    (config.election_timeout_min_ns..config.election_timeout_max_ns).contains(&timer.length)
                );
                timer.length
            });
            draws.sum::<u64>() / 1000
        };
        assert!(mean(1) < mean(0) && mean(5) < mean(1), "{} {} {}", mean(0), mean(1), mean(5));
    }
}
