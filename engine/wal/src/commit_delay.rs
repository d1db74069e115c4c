//! [`GroupCommitDelay`] decides how long a small frame waits after the previous one was issued.
//!
//! Normally a small frame waits until the previous write has completed, but no longer than `wal.frame_gap` after
//! that write was issued. Many cores can still flood one disk with small writes, even though each has only one in
//! flight. So a log whose writes queue behind those of other logs *stretches* its delay, and then waits even after
//! its own last write has completed.
//!
//! This delays neither a single writer, which meets no other logs, nor a disk that handles writes in parallel,
//! which does not get slower.

use floe_raft::Nanos;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// A write counts as queued if it took more than this many times as long as the fastest one, while at least
/// `OTHER_WRITERS_MIN` other logs were writing.
const QUEUED_SLOWDOWN: Nanos = 2;
const OTHER_WRITERS_MIN: usize = 2;
const STRETCH_NS_MAX: Nanos = 40_000_000;
/// A stretch ends when no write of the node has queued for this long.
const CALM_NS: Nanos = 200_000_000;

/// The state that the logs on one disk share, to detect that their writes are queueing.
#[derive(Default)]
pub struct DiskQueue {
    /// The number of logs with a write in flight.
    writing: AtomicUsize,
    /// The times of the last write that has queued, and of the first one after the last calm period.
    queued_at: AtomicU64,
    queueing_since: AtomicU64,
}

#[derive(Default)]
pub(crate) struct GroupCommitDelay {
    /// The setting `wal.frame_gap`.
    pub gap_ns: Nanos,
    /// The disk's shared state.
    pub disk: Arc<DiskQueue>,
    /// How many logs use that disk.
    pub logs: u16,
    is_writing: bool,
    issued_at: Nanos,
    fastest_ns: Option<Nanos>,
    pub stretch_ns: Nanos,
    stretched_at: Nanos,
}

impl GroupCommitDelay {
    /// Returns when the next small frame may be issued.
    pub fn ends_at(&mut self, now: Nanos) -> Nanos {
        // A log that was idle during a calm period notices it only afterwards.
        let DiskQueue { queued_at, queueing_since, .. } = &*self.disk;
        if self.stretch_ns > 0
            && (now >= queued_at.load(Relaxed) + CALM_NS || self.stretched_at < queueing_since.load(Relaxed))
        {
            self.stretch_ns = 0;
        }
        let gap_ns = if self.is_writing { self.gap_ns } else { 0 };
        self.issued_at + self.stretch_ns.max(gap_ns)
    }

    pub fn on_issued(&mut self, now: Nanos) {
        self.issued_at = now;
        if !self.is_writing {
            self.is_writing = true;
            self.disk.writing.fetch_add(1, Relaxed);
        }
    }

    /// Adapts the stretch to a completed write. `is_last` says that this log has no other write in flight.
    pub fn on_written(&mut self, now: Nanos, took_ns: Nanos, is_last: bool) {
        debug_assert!(self.is_writing, "a write completed at {now}, but none was issued");
        let disk = &self.disk;
        let other_writers = disk.writing.fetch_sub(is_last.into(), Relaxed) - 1;
        self.is_writing = !is_last;

        // The baseline drifts upward slowly, because the disk may have become permanently slower.
        let fastest_ns = self.fastest_ns.map_or(took_ns, |ns| took_ns.min(ns + ns / 1024));
        self.fastest_ns = Some(fastest_ns);

        // The stretch grows quickly, reaching its limit in about eight queued writes, and decays slowly.
        if other_writers >= OTHER_WRITERS_MIN && took_ns > QUEUED_SLOWDOWN * fastest_ns {
            let stretch_ns_max = (self.gap_ns * Nanos::from(self.logs) / 2).min(STRETCH_NS_MAX);
            self.stretch_ns = stretch_ns_max.min(self.stretch_ns + stretch_ns_max / 8);
            self.stretched_at = now;
            if now >= disk.queued_at.swap(now, Relaxed) + CALM_NS {
                disk.queueing_since.store(now, Relaxed);
            }
        } else {
            self.stretch_ns -= self.stretch_ns.div_ceil(64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Nanos = 1_000_000;

    /// Has all logs write at `now`. Only the first one's write queues, because it completes while the others write.
    fn write_together(logs: &mut [GroupCommitDelay], now: Nanos, took_ns: Nanos) {
        for log in logs.iter_mut() {
            log.on_issued(now);
        }
        for log in logs.iter_mut() {
            log.on_written(now + took_ns, took_ns, true);
        }
    }

    #[test]
    fn stretched_delay_ends_after_calm_period_even_if_other_logs_queue_again() {
        let disk = Arc::new(DiskQueue::default());
        let mut logs = [(); 4].map(|()| GroupCommitDelay {
            gap_ns: MS,
            disk: disk.clone(),
            logs: 64,
            ..GroupCommitDelay::default()
        });
        write_together(&mut logs, 0, MS);
        write_together(&mut logs[..3], 10 * MS, 5 * MS);
        assert_eq!(logs[0].ends_at(15 * MS), 14 * MS);

        write_together(&mut logs[1..], 1000 * MS, 5 * MS);
        assert_eq!(logs[1].ends_at(1005 * MS), 1004 * MS);
        assert_eq!(logs[0].ends_at(1005 * MS), 10 * MS);
    }
}
