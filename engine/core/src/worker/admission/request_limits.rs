//! Limits the requests in flight at a core, and rejects new writes while its WAL is falling behind.

use crate::op::Op;
use crate::worker::context::Context;
use floe_shard::BusyReason;

/// The number of meta requests that are admitted beyond `requests_max`, so that an overloaded node can still report
/// and is not considered silent.
const META_HEADROOM: usize = 256;
/// The memory that a node's long polls may use.
const POLL_BYTES_MAX: usize = 64 << 20;

/// Returns the limit that a new request would exceed, if any. `in_flight` does not count long polls, which use
/// `poll_bytes` of memory.
#[inline]
pub(crate) fn exceeded_by(op: &Op, in_flight: usize, poll_bytes: usize, cx: &Context) -> Option<BusyReason> {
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
    if op.is_long_poll() && poll_bytes >= POLL_BYTES_MAX / usize::from(cx.config.cores) {
        return Some(BusyReason::Requests);
    }
    if cx.wal.queued_bytes() > cx.config.wal.queued_bytes_max && op.command().is_some() {
        return Some(BusyReason::UncommittedBytes);
    }
    None
}
