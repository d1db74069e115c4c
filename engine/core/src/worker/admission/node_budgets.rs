//! [`NodeBudgets`] holds the budgets that the cores of a node share, and `BudgetShare` is one core's share of them.
//!
//! Four budgets work this way: memory for Raft logs, now and at a restart, disk space for the WAL, and the buffers of
//! watches. Each core owns an equal part of each, so no core ever waits for another. A fixed division would waste most
//! of a budget when only one core is busy, so a core may also *borrow* what the others are not using.
//!
//! Half of each part is a reserve that is never lent. A core's *claim* is its usage above that reserve, and the
//! only shared state is one atomic sum of all claims per budget. During housekeeping each core updates its claim
//! and computes its limit:
//!
//! ```text
//! claim = max(0, used - part / 2)
//! limit = part + max(0, (cores - 1) * part / 2 - the other cores' claims)
//! ```
//!
//! For example, take four cores with parts of 64 MiB, of which cores 2 and 3 stay within their reserves:
//!
//! | situation | core 0 uses | core 1 uses | limit of core 0 | limit of core 1 |
//! |---|---|---|---|---|
//! | Only core 0 is busy, and it borrows 3 × 32 MiB. | 160 | 10 | 160 | 64 |
//! | Core 1 grows into its own part without asking. | 160 | 64 | 128 | 64 |
//! | Core 0 sees its lower limit, and flushes or drops the excess. | 128 | 64 | 128 | 64 |
//!
//! A core's limit is never less than its own part. In return, the node's total can exceed the budget for a while,
//! until the borrowers have given back the excess.

use super::backpressure::Backpressure;
use crate::protocol::control::node_metrics::CoreLoad;
use crate::worker::context::Context;
use floe_shard::watch::WatchLimits;
use floe_wal::DiskQueue;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// On a node with several cores, a WAL segment is at most one eighth of the core's WAL. Segments must be small in
/// proportion, because up to five more are preallocated.
pub const SEGMENTS_PER_LOG: u64 = 8;

/// The state that the cores of one node share.
#[derive(Default)]
pub struct NodeBudgets {
    /// This and the next three fields are the sums of all cores' claims, in bytes.
    log_memory: AtomicU64,
    replay: AtomicU64,
    log_space: AtomicU64,
    watch_buffers: AtomicU64,
    pub(crate) disk_queue: Arc<DiskQueue>,
    /// Each core's latest load measurement, and whether the core was healthy enough to lead.
    pub(crate) loads: Mutex<BTreeMap<u16, (CoreLoad, bool)>>,
}

/// One core's current contribution to each sum in `NodeBudgets`.
#[derive(Default)]
pub(crate) struct BudgetShare {
    log_memory: u64,
    replay: u64,
    log_space: u64,
    watch_buffers: u64,
    /// The watch limits of the whole node.
    pub(crate) watch: WatchLimits,
}

impl BudgetShare {
    /// Publishes this core's usage, and raises its limits by whatever the other cores are not using. Called
    /// during housekeeping.
    pub(crate) fn renew(&mut self, backpressure: &mut Backpressure, cx: &mut Context) {
        let node_budgets = &cx.config.node_budgets;
        let cores = u64::from(cx.config.cores);
        // Replaces this core's claim on one budget, and returns its limit.
        let limit = |sum: &AtomicU64, own: &mut u64, used: u64, part: u64| {
            // Half of each part is never lent, so only usage above that half affects the other cores.
            let claim = used.saturating_sub(part / 2);
            let before = std::mem::replace(own, claim);

            // A claim that has shrunk makes the difference wrap around, so adding it subtracts. An unchanged claim
            // needs only a load. Relaxed ordering is enough, because the sum guards no other data.
            let all = if claim == before {
                sum.load(Relaxed)
            } else {
                sum.fetch_add(claim.wrapping_sub(before), Relaxed)
            };

            // `all` was read before the update, so `all - before` is the sum of the other cores' claims.
            debug_assert!(all >= before, "the sum of claims, {all}, lacks this core's claim of {before}");
            let claimed_by_others = all - before;
            let lendable = (part / 2).saturating_mul(cores - 1);
            part.saturating_add(lendable.saturating_sub(claimed_by_others))
        };

        let used = cx.multi.watch_stats().0;
        let part = self.watch.buffer_bytes as u64 / cores;
        let buffer_bytes = limit(&node_budgets.watch_buffers, &mut self.watch_buffers, used, part) as usize;
        cx.multi.limit_watches(WatchLimits { buffer_bytes, ..self.watch });

        // A core starts to free log memory at half of its limit (`shard/src/multi_raft/snapshot/log_budget.rs`).
        // Doubling the usage makes the claim reach the full part at that point.
        let used = 2 * cx.multi.log_bytes() as u64;
        let part = cx.config.shard.core_log_bytes_max as u64;
        let borrowed = limit(&node_budgets.log_memory, &mut self.log_memory, used, part) - part;
        cx.multi.lend_log_memory(borrowed as usize);

        let replay = &mut backpressure.replay;
        let part = part.min(cx.config.shortcuts.replay_bytes_max);
        replay.bytes_max = limit(&node_budgets.replay, &mut self.replay, replay.bytes, part);

        let used = cx.wal.bytes_in_use();
        let part = cx.config.wal.bytes_max;
        // Let the segment size follow the WAL's size, including borrowed space, rounded down to a power of two.
        if cores > 1 {
            cx.wal.limit_segments(1 << (used.max(part) / SEGMENTS_PER_LOG).max(1).ilog2());
        }
        backpressure.log_bytes_max = limit(&node_budgets.log_space, &mut self.log_space, used, part);
    }
}
