//! [`Commons`]: what the cores of a node have in common, and how one core takes its share.
//!
//! Each core owns an equal part of the log's memory, of its disk space and of the watches' buffers, so none ever waits
//! for another. It may *borrow* what the others leave. When they need their parts, its limit falls, and it flushes or
//! drops the rest.

use super::context::Context;
use crate::protocol::control::figures::CoreLoad;
use floe_shard::changes::WatchLimits;
use floe_wal::DiskQueue;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// A core's segments have this part of its log, because up to five more are kept ready.
pub const SEGMENTS_PER_LOG: u64 = 8;

/// What the cores of one node share.
#[derive(Default)]
pub struct Commons {
    /// The sums of the cores' claims.
    log_memory: AtomicU64,
    log_space: AtomicU64,
    watch_buffers: AtomicU64,
    pub(super) disk_queue: Arc<DiskQueue>,
    /// What each core has measured last, and whether it was fit.
    pub(super) loads: Mutex<BTreeMap<u16, (CoreLoad, bool)>>,
}

/// What one core has added to the sums.
#[derive(Default)]
pub(super) struct Claims {
    log_memory: u64,
    log_space: u64,
    watch_buffers: u64,
    /// The node's settings.
    pub(super) watch: WatchLimits,
}

impl Claims {
    /// Tells what the core uses, and borrows what is left. Returns how long its log may be. Called regularly.
    pub(super) fn renew(&mut self, cx: &mut Context) -> u64 {
        let (commons, cores) = (&cx.config.commons, u64::from(cx.config.cores));
        let limit = |sum: &AtomicU64, own: &mut u64, used: u64, part: u64| {
            // Half of each part is never lent, so only what lies beyond that is claimed.
            let claim = used.saturating_sub(part / 2);
            let before = std::mem::replace(own, claim);
            let all = if claim == before {
                sum.load(Relaxed)
            } else {
                sum.fetch_add(claim.wrapping_sub(before), Relaxed)
            };
            part.saturating_add((part / 2).saturating_mul(cores - 1).saturating_sub(all - before))
        };
        let (used, part) = (cx.multi.watch_stats().0, self.watch.buffer_bytes as u64 / cores);
        let buffer_bytes = limit(&commons.watch_buffers, &mut self.watch_buffers, used, part) as usize;
        cx.multi.limit_watches(WatchLimits { buffer_bytes, ..self.watch });
        // Memory counts as short from half of the limit on.
        let (used, part) = (2 * cx.multi.log_bytes() as u64, cx.config.shard.core_log_bytes_max as u64);
        cx.multi
            .lend_log_memory((limit(&commons.log_memory, &mut self.log_memory, used, part) - part) as usize);
        let (used, part) = (cx.wal.bytes_in_use(), cx.config.wal.bytes_max);
        if cores > 1 {
            cx.wal.limit_segments(1 << (used.max(part) / SEGMENTS_PER_LOG).max(1).ilog2());
        }
        limit(&commons.log_space, &mut self.log_space, used, part)
    }
}
