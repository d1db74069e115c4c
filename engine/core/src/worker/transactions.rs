//! A core's part in transactions. Their requests are routed as reads are, and may be repeated as reads may.

use super::context::Context;
use super::core::MS;
use super::requests::Pending;
use super::routing::Router;
use crate::metrics::set;
use crate::op::{HeldView, Outcome, Reply};
use crate::protocol::transaction::LockedKey;
use crate::seam::BackgroundTask;
use floe_os::space::Fill;
use floe_raft::Nanos;
use floe_shard::transaction::Resumed;
use floe_shard::{BusyReason, ShardId};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A forwarded write stops waiting for a lock this long before its deadline. So its origin hears in time that the write
/// surely wasn't done.
const FORWARDED_MARGIN_NS: Nanos = 100 * MS;

pub(super) fn hold_view(shard: ShardId, resumed: Resumed, cx: &mut Context) -> Outcome {
    let (views, Resumed { snapshot, index, state, checkpoint }) = (&cx.config.cells.views, resumed);
    let span = state.range.clone().into();
    let number = match checkpoint {
        None => views.hold_for(cx.now, snapshot, state).ok_or(Reply::busy(BusyReason::Views))?,
        Some(_) if cx.config.disk.fill() > Fill::Roomy => {
            return Err(Reply::busy(BusyReason::DiskFull));
        }
        Some(checkpoint) => {
            let number = views.new_number();
            views.checkpoints.begin(cx.now, snapshot, number).map_err(Reply::bad)?;
            cx.effects.tasks.push(BackgroundTask::SaveCheckpoint(snapshot, number, Box::new(checkpoint)));
            number
        }
    };
    Ok(Reply::View(HeldView { shard: shard.0, span, index, node: views.node().0, number }.into()))
}

/// Ends the waits whose time is over, drops checkpoints, and tells operators of locks. Called regularly.
pub(super) fn look_after_transactions(router: &Router, cx: &mut Context) {
    let (config, multi) = (cx.config, &mut *cx.multi);
    let is_late = |it: &Pending| {
        !it.origin.is_local() && cx.now + FORWARDED_MARGIN_NS.min((it.deadline - it.since) / 2) >= it.deadline
    };
    multi.refuse_blocked(|id| router.requests().get(id).is_none_or(is_late));
    for (number, state) in
        config.cells.views.checkpoints.take_dropped(cx.now, config.disk.fill() > Fill::Roomy)
    {
        multi.free(Vec::from_iter(state));
        cx.effects.tasks.push(BackgroundTask::RemoveCheckpoint(number));
    }
    let (metrics, stats, map) = (&config.metrics, multi.lock_stats(), config.cells.routing_table.map());
    metrics.transaction_conflicts.fetch_add(multi.take_conflicts(), Relaxed);
    set(&metrics.prepared_parts, stats.parts as u64);
    set(&metrics.lock_table_bytes, stats.table_bytes as u64);
    set(&metrics.oldest_lock_age_milliseconds, stats.oldest_ns / MS);
    set(&metrics.requests_blocked, multi.blocked_requests() as u64);
    *metrics.locked_keys.lock() = Vec::from_iter(stats.overdue.into_iter().map(|lock| LockedKey {
        key: lock.key,
        shard: lock.shard.0,
        waits_for: map.locate(&lock.primary).map_or(0, |primary| primary.shard.0),
        age: Duration::from_nanos(lock.age_ns),
    }));
}
