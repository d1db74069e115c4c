//! Detects a WAL disk that has stopped responding.
//!
//! The watch has a timeout. If an operation has been outstanding for half of it, the disk is *stalled*, and the core
//! checks whether other nodes could take over its leaderships (`shard/src/multi_raft/leadership/stall.rs`). After the
//! full timeout the disk is *stuck*, and an error is logged.
//!
//! Three rules prevent false alarms:
//!
//! - A disk that is only slow still completes other operations. In that case the oldest one may take
//!   [`SLOW_DISK_FACTOR`] times as long. Otherwise heavy load would move leaderships to disks that are just as busy.
//! - An operation's timer starts in the first turn *after* the one that issued it, because the driver submits
//!   operations only when a turn has ended. Otherwise a new operation would look old if the thread had been
//!   descheduled during that turn.
//! - Long periods without a turn, for example after a SIGSTOP, do not count. The operation may have completed
//!   without the thread having seen it yet.

use floe_raft::Nanos;

/// An operation may take this many times as long if later ones have completed before it.
const SLOW_DISK_FACTOR: Nanos = 10;

/// A change in the disk's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskChange {
    /// The oldest operation has been outstanding for too long.
    Stuck,
    /// The disk is responding again, this long after it was found to be stuck.
    Recovered { after: Nanos },
}

/// Monitors the disk operations that WAL records are waiting for.
pub(crate) struct DiskWatch {
    timeout: Nanos,
    oldest: Option<OldestOperation>,
    /// The number of completed operations.
    completions: u64,
    last_turn_at: Nanos,
    stuck_since: Option<Nanos>,
}

/// The operation that has been outstanding the longest.
#[derive(Clone, Copy)]
struct OldestOperation {
    /// This also identifies the operation, because the next oldest one was issued later.
    issued_at: Nanos,
    seen_at: Nanos,
    /// Whether another operation has completed since `seen_at`.
    is_overtaken: bool,
}

impl OldestOperation {
    fn overdue_at(&self, timeout: Nanos) -> Nanos {
        let factor = if self.is_overtaken { SLOW_DISK_FACTOR } else { 1 };
        self.seen_at.saturating_add(timeout.saturating_mul(factor))
    }
}

impl DiskWatch {
    pub(crate) fn new(timeout: Nanos) -> Self {
        Self { timeout, oldest: None, completions: 0, last_turn_at: Nanos::MAX, stuck_since: None }
    }

    pub(crate) fn set_timeout(&mut self, timeout: Nanos) {
        self.timeout = timeout;
    }

    /// Updates the state from the issue time of the oldest operation and the number completed so far. Called at the
    /// start of each turn, after its inputs have been handled.
    pub(crate) fn turn(
        &mut self,
        now: Nanos,
        issued_at: Option<Nanos>,
        completions: u64,
    ) -> Option<DiskChange> {
        let gap_ns = now.saturating_sub(std::mem::replace(&mut self.last_turn_at, now));
        // A gap between turns counts for at most half of the timeout. The rest postpones the operation's timer.
        let suspended_ns = gap_ns.saturating_sub(self.timeout / 2);
        let has_completed_one = std::mem::replace(&mut self.completions, completions) != completions;
        let issued_at = issued_at.filter(|&issued_at| issued_at <= now);
        self.oldest = issued_at.map(|issued_at| match self.oldest {
            Some(OldestOperation { issued_at: before, seen_at, is_overtaken }) if before == issued_at => {
                OldestOperation {
                    issued_at,
                    seen_at: seen_at + suspended_ns,
                    is_overtaken: is_overtaken || has_completed_one,
                }
            }
            _ => OldestOperation { issued_at, seen_at: now, is_overtaken: false },
        });

        let is_stuck = self.oldest.is_some_and(|oldest| oldest.overdue_at(self.timeout) <= now);
        match self.stuck_since {
            None if is_stuck => {
                self.stuck_since = Some(now);
                Some(DiskChange::Stuck)
            }
            Some(since) if !is_stuck => {
                self.stuck_since = None;
                Some(DiskChange::Recovered { after: now.saturating_sub(since) })
            }
            _ => None,
        }
    }

    /// Whether the disk is considered stuck.
    pub(crate) fn is_stuck(&self) -> bool {
        self.stuck_since.is_some()
    }

    /// Whether the disk was stalled at the last turn.
    pub(crate) fn is_stalled(&self) -> bool {
        self.oldest.is_some_and(|oldest| oldest.overdue_at(self.half_timeout()) <= self.last_turn_at)
    }

    pub(crate) fn half_timeout(&self) -> Nanos {
        self.timeout / 2
    }

    /// When to check again, given the issue time of the oldest operation. `Nanos::MAX` means that the next input is
    /// soon enough.
    pub(crate) fn deadline(&self, issued_at: Option<Nanos>) -> Nanos {
        if self.is_stuck() {
            return Nanos::MAX;
        }
        match (issued_at, self.oldest) {
            (None, _) => Nanos::MAX,
            (Some(at), Some(oldest)) if oldest.issued_at == at => oldest.overdue_at(self.timeout),
            // This turn is needed only to start the operation's timer, in case no other turn comes first.
            (Some(at), _) => at + self.timeout / 4,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Nanos = 100;

    #[test]
    fn disk_is_never_stuck_with_infinite_timeout() {
        let mut watch = DiskWatch::new(TIMEOUT);
        watch.set_timeout(Nanos::MAX);
        assert!((20..2000).all(|now| watch.turn(now, Some(10), now / 500).is_none()));
    }

    #[test]
    fn overdue_operation_reports_stuck_and_its_completion_reports_recovery() {
        let mut watch = DiskWatch::new(TIMEOUT);
        assert_eq!(watch.deadline(Some(10)), 35, "a turn is needed to start the operation's timer");
        assert_eq!(watch.turn(35, Some(10), 0), None);
        assert_eq!(watch.deadline(Some(10)), 135);
        for now in [60, 100, 134] {
            assert_eq!(watch.turn(now, Some(10), 0), None, "at {now}");
        }
        assert_eq!(watch.turn(135, Some(10), 0), Some(DiskChange::Stuck));
        assert_eq!((watch.turn(140, Some(10), 0), watch.deadline(Some(10))), (None, Nanos::MAX));
        assert_eq!(watch.turn(150, Some(145), 0), Some(DiskChange::Recovered { after: 15 }));
        assert_eq!(watch.turn(160, None, 0), None);
        assert_eq!(watch.deadline(None), Nanos::MAX);
    }

    #[test]
    fn overtaken_operation_gets_ten_times_the_timeout() {
        let stuck_at = |overtaken_at: Nanos| {
            let mut watch = DiskWatch::new(TIMEOUT);
            (20..)
                .step_by(20)
                .find(|&now| watch.turn(now, Some(10), u64::from(now >= overtaken_at)).is_some())
        };
        assert_eq!(stuck_at(Nanos::MAX), Some(20 + TIMEOUT));
        assert_eq!(stuck_at(60), Some(20 + SLOW_DISK_FACTOR * TIMEOUT));
    }

    #[test]
    fn operation_with_future_issue_time_is_timed_only_from_then() {
        let mut watch = DiskWatch::new(TIMEOUT);
        assert_eq!(watch.turn(10, Some(500), 0), None);
        assert_eq!(watch.deadline(Some(500)), 525);
        assert_eq!(watch.turn(525, Some(500), 0), None);
        assert_eq!(watch.turn(575, Some(500), 0), None);
        assert_eq!(watch.turn(625, Some(500), 0), Some(DiskChange::Stuck));
    }

    #[test]
    fn suspended_thread_does_not_report_disk_stuck_on_resuming() {
        let mut watch = DiskWatch::new(TIMEOUT);
        assert_eq!(watch.turn(35, Some(10), 0), None);
        assert_eq!(watch.turn(1000, Some(10), 0), None, "the completion may not have been seen yet");
        assert_eq!(watch.turn(1040, Some(10), 0), None);
        assert_eq!(watch.turn(1050, Some(10), 0), Some(DiskChange::Stuck));
    }

    #[test]
    fn long_turn_does_not_make_new_operation_overdue() {
        let mut watch = DiskWatch::new(TIMEOUT);
        // The turn at 10 issued the operation and ended at 1000, so the driver has only just submitted it.
        assert_eq!(watch.turn(1000, Some(10), 0), None);
        // Each turn sees a different operation, so the disk is working.
        for now in (1050..2000).step_by(50) {
            assert_eq!(watch.turn(now, Some(now - 40), 0), None);
        }
    }
}
