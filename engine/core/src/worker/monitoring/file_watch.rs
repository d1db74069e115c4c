//! Moves a core's leaderships to healthier nodes while the node's file calls hang or keep failing.
//!
//! The core then counts as congested, and so transfers its leaderships only to cores that do not
//! (`shard/src/state/peer_cores/health.rs`). A stall that all nodes share needs more care, because idle nodes don't
//! notice it. For example, a leader's read hangs when a storage network fails. Its followers look healthy, but could
//! not make their votes durable.
//!
//! The core therefore first writes an empty entry, and yields only once its own WAL has proved to work. If that hangs
//! too, the rules for a stalled WAL apply, which test the followers' disks (`disk_watch.rs`).

use crate::health;
use crate::worker::context::Context;
use floe_os::throttled;
use floe_raft::Nanos;

const CHECK_EVERY_NS: Nanos = 250_000_000;

#[derive(Default)]
pub(crate) struct FileWatch {
    check_at: Nanos,
    state: FileHealth,
}

#[derive(Clone, Copy, Default)]
enum FileHealth {
    #[default]
    Healthy,
    /// One check has found a problem. After a pause of the whole process, a call only seems to have hung.
    Suspect,
    /// The problem has lasted. The WAL had completed this many operations when it was probed.
    Impaired { wal_completions: u64 },
}

impl FileWatch {
    pub(crate) fn maybe_check(&mut self, is_wal_stalled: bool, cx: &mut Context) {
        if cx.now < self.check_at {
            return;
        }
        self.check_at = cx.now + CHECK_EVERY_NS;

        let node = cx.config.me.node.0;
        // All cores see the same calls, so one of them logs.
        let should_log = cx.config.me.core == 0;
        let problems = health::file_call_problems(cx.now, &cx.config.file_calls);
        self.state = match (problems.first(), self.state) {
            (None, FileHealth::Healthy | FileHealth::Suspect) => FileHealth::Healthy,
            (Some(_), FileHealth::Healthy) => FileHealth::Suspect,
            (Some(problem), FileHealth::Suspect) => {
                if should_log {
                    throttled!(ERROR, "file calls hang or keep failing", node, reason = problem.text);
                }
                cx.multi.probe_wal(cx.now);
                FileHealth::Impaired { wal_completions: cx.wal.completed_calls() }
            }
            (Some(_), FileHealth::Impaired { wal_completions }) => {
                let wal_works =
                    cx.wal.completed_calls() > wal_completions || cx.wal.waiting_since().is_none();
                cx.multi.set_files_impaired(wal_works && !is_wal_stalled);
                self.state
            }
            (None, FileHealth::Impaired { .. }) => {
                if should_log {
                    throttled!(INFO, "file calls succeed again", node);
                }
                cx.multi.set_files_impaired(false);
                FileHealth::Healthy
            }
        };
    }
}
