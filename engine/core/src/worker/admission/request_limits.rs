//! Limits the requests in flight at a core, and rejects new writes while its WAL is falling behind.

use crate::op::Op;
use crate::tuning::CoreMemory;
use crate::worker::context::Context;
use floe_shard::BusyReason;

/// The number of meta requests that are admitted beyond `requests_max`, so that an overloaded node can still report
/// and is not considered silent.
const META_HEADROOM: usize = 256;
/// A command up to this size is limited only by the number of requests. Short writes therefore continue while long ones
/// wait, for example for a lock that one of the short ones will release.
const SHORT_COMMAND_BYTES_MAX: usize = 512;

/// The memory that requests in flight use, as far as their number does not limit it.
#[derive(Clone, Copy, Default)]
pub(crate) struct RequestBytes {
    polls: usize,
    commands: usize,
}

impl RequestBytes {
    #[inline]
    fn of(op: &Op) -> Self {
        let commands = op.command().map(|command| command.len()).filter(|&len| len > SHORT_COMMAND_BYTES_MAX);
        // A long poll takes memory here, in its replica and in its client's connection.
        let polls = if op.is_long_poll() { 4 * op.size() } else { 0 };
        Self { polls, commands: commands.unwrap_or(0) }
    }

    #[inline]
    pub(crate) fn add(&mut self, op: &Op) {
        let Self { polls, commands } = Self::of(op);
        self.polls += polls;
        self.commands += commands;
    }

    #[inline]
    pub(crate) fn remove(&mut self, op: &Op) {
        let Self { polls, commands } = Self::of(op);
        self.polls -= polls;
        self.commands -= commands;
    }
}

/// Returns the limit that a new request would exceed, if any. `in_flight` does not count long polls.
#[inline]
pub(crate) fn exceeded_by(
    op: &Op,
    in_flight: usize,
    used: RequestBytes,
    memory: &CoreMemory,
    cx: &Context,
) -> Option<BusyReason> {
    let headroom = match op {
        Op::Meta(_) => META_HEADROOM,
        // Requests that release locks or pauses are bounded by the number of those. Long polls have their own limit
        // below.
        op if op.releases_locks() || op.is_long_poll() => usize::MAX,
        _ => 0,
    };
    if in_flight.saturating_sub(headroom) >= cx.config.requests_max {
        return Some(BusyReason::Requests);
    }
    let new = RequestBytes::of(op);
    if new.polls > 0 && used.polls >= memory.poll_bytes {
        return Some(BusyReason::Requests);
    }
    if new.commands > 0 && used.commands + new.commands > memory.command_bytes {
        return Some(BusyReason::UncommittedBytes);
    }
    if cx.wal.queued_bytes() > cx.config.wal.queued_bytes_max && op.command().is_some() {
        return Some(BusyReason::UncommittedBytes);
    }
    None
}
