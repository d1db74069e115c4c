//! Batches the writes of tens of callers into *rounds*.
//!
//! Callers that wait for each write send their next ones in a burst, right after a batch is answered. A core that
//! takes the first of them at once splits every burst into several small batches, each with its own WAL writes and
//! frames on three nodes. In a round, the core instead takes no new writes until its batch has been answered, and
//! then pauses briefly for the burst.
//!
//! ```text
//! takes 20 writes                            all are answered    takes 21 writes
//! |------------------ 1.6 ms ----------------|---- 0.2 ms -------|
//!                                             callers send their next writes
//! ```
//!
//! Holding writes back costs latency unless it saves time elsewhere, so rounds have these limits:
//!
//! - A round starts only if several writes are in flight, so a light load never has one.
//! - The pause is a fraction of the round, and therefore follows the speed of the disks and the network. It ends as
//!   soon as the whole batch has been replaced, so a single caller with many writes does not wait for it.
//! - With hundreds of writes, the CPU and the disk should work in parallel, which `pacer.rs` arranges.
//! - If a round takes too long, for example because a shard has no leader or the followers are far away, rounds are
//!   suspended. The suspension doubles each time, so that other writes are rarely delayed while the cause lasts.
//! - Frequent transactions suspend them too. A commit that is held back misses the WAL write of the cleanups before it,
//!   and its next step depends on other nodes, so it does not come in this core's burst.

use floe_raft::Nanos;

/// A round starts when the core takes requests and then has at least this many writes in flight.
const WRITES_MIN: usize = 8;
/// A round ends if more writes than this are in flight or queued.
const WRITES_MAX: usize = 128;
/// The pause is the time until the batch was answered, divided by this.
const PAUSE_PART: Nanos = 8;
/// The longest suspension, in multiples of a round's timeout.
const SUSPENDED_TIMEOUTS_MAX: u64 = 256;
/// Each cleanup of a transaction suspends rounds for a timeout divided by this, up to a whole timeout.
const CLEANUP_PART: Nanos = 10;

/// New writes stay in the mailbox until `count` are queued, or until the time `until`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Hold {
    pub(super) count: usize,
    pub(super) until: Nanos,
}

/// The state of one core's rounds.
#[derive(Default)]
pub(super) struct Rounds {
    current: Option<Round>,
    suspended_until: Nanos,
    /// The length of the last suspension in timeouts, or 0 if a round has been completed since.
    suspended_timeouts: u64,
}

struct Round {
    began_at: Nanos,
    writes: usize,
    /// It is set once the batch has been answered.
    pause_ends_at: Option<Nanos>,
}

impl Rounds {
    /// Ends the current round, and starts one if the core now has enough `writes` in flight.
    pub(super) fn on_taken(&mut self, now: Nanos, writes: usize) {
        let starts = writes >= WRITES_MIN && now >= self.suspended_until;
        self.current = starts.then_some(Round { began_at: now, writes, pause_ends_at: None });
    }

    /// Ends the current round, and briefly suspends further ones. Rare transactions therefore change little.
    pub(super) fn on_cleanup(&mut self, now: Nanos, timeout_ns: Nanos) {
        self.current = None;
        if self.suspended_until < now + timeout_ns {
            self.suspended_until = self.suspended_until.max(now) + timeout_ns / CLEANUP_PART;
        }
    }

    /// Returns how new writes are held back, or `None` if no round is in progress. A round lasts at most `timeout_ns`.
    pub(super) fn hold(
        &mut self,
        now: Nanos,
        in_worker: usize,
        in_mailbox: usize,
        timeout_ns: Nanos,
    ) -> Option<Hold> {
        let round = self.current.as_mut()?;
        let timeout_at = round.began_at + timeout_ns;
        if round.pause_ends_at.is_none() && in_worker == 0 {
            self.suspended_timeouts = 0;
            round.pause_ends_at = Some(now + (now - round.began_at) / PAUSE_PART);
        }
        let hold = match round.pause_ends_at {
            Some(at) => Hold { count: round.writes, until: at.min(timeout_at) },
            None => Hold { count: usize::MAX, until: timeout_at },
        };
        if now < hold.until && in_worker + in_mailbox <= WRITES_MAX {
            return Some(hold);
        }

        if round.pause_ends_at.is_none() && now >= timeout_at {
            self.suspended_timeouts = (2 * self.suspended_timeouts).clamp(1, SUSPENDED_TIMEOUTS_MAX);
            self.suspended_until = now + self.suspended_timeouts * timeout_ns;
        }
        self.current = None;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT_NS: Nanos = 10_000;

    fn round(writes: usize) -> Rounds {
        let mut rounds = Rounds::default();
        rounds.on_taken(1_000, writes);
        rounds
    }

    #[test]
    fn new_writes_wait_for_the_batch_and_then_for_an_eighth_as_long_or_as_many_writes() {
        let mut rounds = round(20);
        assert_eq!(rounds.hold(2_000, 1, 30, TIMEOUT_NS), Some(Hold { count: usize::MAX, until: 11_000 }));
        for now in [2_600, 2_799] {
            assert_eq!(rounds.hold(now, 0, 3, TIMEOUT_NS), Some(Hold { count: 20, until: 2_800 }));
        }
        assert_eq!(rounds.hold(2_800, 0, 3, TIMEOUT_NS), None);
    }

    #[test]
    fn neither_a_light_load_nor_a_heavy_one_has_rounds_and_a_timeout_of_zero_disables_them() {
        assert_eq!(round(WRITES_MIN - 1).hold(1_000, WRITES_MIN - 1, 1, TIMEOUT_NS), None);
        assert_eq!(round(WRITES_MAX).hold(1_000, WRITES_MAX, 1, TIMEOUT_NS), None);
        assert_eq!(round(20).hold(1_000, 20, 1, 0), None);
    }

    #[test]
    fn cleanups_suspend_rounds_in_proportion_to_their_number_for_at_most_a_timeout() {
        for (cleanups, resumes_at) in [(1, 2_000), (3, 4_000), (1_000, 11_000)] {
            let mut rounds = round(20);
            for _ in 0..cleanups {
                rounds.on_cleanup(1_000, TIMEOUT_NS);
            }
            assert_eq!(rounds.hold(1_000, 20, 1, TIMEOUT_NS), None);
            for now in [resumes_at - 1, resumes_at] {
                rounds.on_taken(now, 20);
                assert_eq!(rounds.hold(now, 20, 1, TIMEOUT_NS).is_some(), now == resumes_at);
            }
        }
    }

    #[test]
    fn a_stuck_write_rarely_holds_others_back_and_rounds_resume_after_it() {
        let mut rounds = Rounds::default();
        let mut is_held = |step: u64, in_worker| {
            let now = step * TIMEOUT_NS / 10;
            let is_held = rounds.hold(now, in_worker, 5, TIMEOUT_NS).is_some();
            if !is_held {
                rounds.on_taken(now, 20);
            }
            is_held
        };
        assert!((0..100_000).filter(|&step| is_held(step, 1)).count() < 500);
        assert!((100_000..103_000).any(|step| is_held(step, 1)));
        is_held(103_000, 0);
        assert_eq!(rounds.suspended_timeouts, 0);
    }
}
