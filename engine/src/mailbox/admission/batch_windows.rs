//! Batches the writes of tens of callers into *batch windows*.
//!
//! Callers that wait for each write send their next ones in a burst, right after a batch is answered. A core that
//! takes the first of them at once splits every burst into several small batches, each with its own WAL writes and
//! frames on three nodes. In a window, the core instead takes no new writes until its batch has been answered, and
//! then pauses briefly for the burst.
//!
//! ```text
//! takes 20 writes                            all are answered    takes 21 writes
//! |------------------ 1.6 ms ----------------|---- 0.2 ms -------|
//!                                             callers send their next writes
//! ```
//!
//! Holding writes back costs latency unless it saves time elsewhere, so windows have these limits:
//!
//! - A window starts only if several writes are in flight, so a light load never has one.
//! - The pause is a fraction of the window, and therefore follows the speed of the disks and the network. It ends as
//!   soon as the whole batch has been replaced, so a single caller with many writes does not wait for it.
//! - With hundreds of writes, the CPU and the disk should work in parallel, which `pacer.rs` arranges.
//! - If a window takes too long, for example because a shard has no leader or the followers are far away, windows are
//!   suspended. The suspension doubles each time, so that other writes are rarely delayed while the cause lasts.
//! - Frequent transactions suspend them too. A commit that is held back misses the WAL write of the cleanups before it,
//!   and its next step depends on other nodes, so it does not come in this core's burst.

use floe_raft::Nanos;

/// A window starts when the core takes requests and then has at least this many writes in flight.
const WRITES_MIN: usize = 8;
/// A window ends if more writes than this are in flight or queued.
const WRITES_MAX: usize = 128;
/// The pause is the time until the batch was answered, divided by this.
const PAUSE_DIVISOR: Nanos = 8;
/// The longest suspension, in multiples of a window's timeout.
const SUSPENDED_TIMEOUTS_MAX: u64 = 256;
/// Each cleanup of a transaction suspends windows for a timeout divided by this, up to a whole timeout.
const CLEANUP_DIVISOR: Nanos = 10;

/// New writes stay in the mailbox until `count` are queued, or until the time `until`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WriteHold {
    pub(super) count: usize,
    pub(super) until: Nanos,
}

/// The state of one core's windows.
#[derive(Default)]
pub(super) struct BatchWindows {
    current: Option<BatchWindow>,
    suspended_until: Nanos,
    /// The length of the last suspension in timeouts, or 0 if a window has been completed since.
    suspended_timeouts: u64,
}

struct BatchWindow {
    began_at: Nanos,
    writes: usize,
    /// It is set once the batch has been answered.
    pause_ends_at: Option<Nanos>,
}

impl BatchWindows {
    /// Ends the current window, and starts one if the core now has enough `writes` in flight.
    pub(super) fn on_taken(&mut self, now: Nanos, writes: usize) {
        let starts = writes >= WRITES_MIN && now >= self.suspended_until;
        self.current = starts.then_some(BatchWindow { began_at: now, writes, pause_ends_at: None });
    }

    /// Ends the current window, and briefly suspends further ones. Rare transactions therefore change little.
    pub(super) fn on_cleanup(&mut self, now: Nanos, timeout_ns: Nanos) {
        self.current = None;
        if self.suspended_until < now + timeout_ns {
            self.suspended_until = self.suspended_until.max(now) + timeout_ns / CLEANUP_DIVISOR;
        }
    }

    /// Returns how new writes are held back, or `None` if no window is in progress. A window lasts at most
    /// `timeout_ns`.
    pub(super) fn hold(
        &mut self,
        now: Nanos,
        in_worker: usize,
        in_mailbox: usize,
        timeout_ns: Nanos,
    ) -> Option<WriteHold> {
        let window = self.current.as_mut()?;
        let timeout_at = window.began_at + timeout_ns;
        if window.pause_ends_at.is_none() && in_worker == 0 {
            self.suspended_timeouts = 0;
            window.pause_ends_at = Some(now + (now - window.began_at) / PAUSE_DIVISOR);
        }
        let hold = match window.pause_ends_at {
            Some(at) => WriteHold { count: window.writes, until: at.min(timeout_at) },
            None => WriteHold { count: usize::MAX, until: timeout_at },
        };
        if now < hold.until && in_worker + in_mailbox <= WRITES_MAX {
            return Some(hold);
        }

        if window.pause_ends_at.is_none() && now >= timeout_at {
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

    fn window(writes: usize) -> BatchWindows {
        let mut windows = BatchWindows::default();
        windows.on_taken(1_000, writes);
        windows
    }

    #[test]
    fn window_holds_writes_until_its_batch_completes_and_then_pauses_briefly() {
        let mut windows = window(20);
        assert_eq!(
            windows.hold(2_000, 1, 30, TIMEOUT_NS),
            Some(WriteHold { count: usize::MAX, until: 11_000 })
        );
        for now in [2_600, 2_799] {
            assert_eq!(windows.hold(now, 0, 3, TIMEOUT_NS), Some(WriteHold { count: 20, until: 2_800 }));
        }
        assert_eq!(windows.hold(2_800, 0, 3, TIMEOUT_NS), None);
    }

    #[test]
    fn no_window_under_light_or_heavy_load_or_with_zero_timeout() {
        assert_eq!(window(WRITES_MIN - 1).hold(1_000, WRITES_MIN - 1, 1, TIMEOUT_NS), None);
        assert_eq!(window(WRITES_MAX).hold(1_000, WRITES_MAX, 1, TIMEOUT_NS), None);
        assert_eq!(window(20).hold(1_000, 20, 1, 0), None);
    }

    #[test]
    fn cleanups_suspend_windows_proportionally_for_at_most_one_timeout() {
        for (cleanups, resumes_at) in [(1, 2_000), (3, 4_000), (1_000, 11_000)] {
            let mut windows = window(20);
            for _ in 0..cleanups {
                windows.on_cleanup(1_000, TIMEOUT_NS);
            }
            assert_eq!(windows.hold(1_000, 20, 1, TIMEOUT_NS), None);
            for now in [resumes_at - 1, resumes_at] {
                windows.on_taken(now, 20);
                assert_eq!(windows.hold(now, 20, 1, TIMEOUT_NS).is_some(), now == resumes_at);
            }
        }
    }

    #[test]
    fn stuck_write_rarely_delays_others_and_windows_resume_afterwards() {
        let mut windows = BatchWindows::default();
        let mut is_held = |step: u64, in_worker| {
            let now = step * TIMEOUT_NS / 10;
            let is_held = windows.hold(now, in_worker, 5, TIMEOUT_NS).is_some();
            if !is_held {
                windows.on_taken(now, 20);
            }
            is_held
        };
        assert!((0..100_000).filter(|&step| is_held(step, 1)).count() < 500);
        assert!((100_000..103_000).any(|step| is_held(step, 1)));
        is_held(103_000, 0);
        assert_eq!(windows.suspended_timeouts, 0);
    }
}
