//! A core's part in transactions and in snapshots across shards: it holds their views, ends lock waits that are
//! about to time out, and publishes lock metrics. Their requests are routed like reads and, unless they carry a
//! command, are as safe to repeat.

use crate::metrics::set;
use crate::op::{HeldView, Outcome, Response};
use crate::protocol::control::{ContendedKey, LockedKey};
use crate::seam::BackgroundTask;
use crate::views::MaintenanceError;
use crate::worker::context::Context;
use crate::worker::core::MS;
use crate::worker::routing::Router;
use crate::worker::routing::requests::Pending;
use floe_os::environment::len_limit;
use floe_os::space::Fill;
use floe_raft::Nanos;
use floe_shard::transaction::PauseView;
use floe_shard::{BusyReason, ShardId};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A forwarded write stops waiting for a lock this long before its deadline, so that its origin learns in time that
/// the write was not applied.
const FORWARDED_MARGIN_NS: Nanos = 100 * MS;
/// With more blocked requests than this, they are examined only when some request is close to its deadline.
const ALWAYS_EXAMINED_MAX: usize = 256;
const SNAPSHOTS_EVERY_NS: Nanos = 250 * MS;

/// Holds a shard's state for a snapshot, in memory or as a backup's checkpoint, and returns the response that names
/// it.
pub(crate) fn hold_view(shard: ShardId, resumed: PauseView, cx: &mut Context) -> Outcome {
    let views = &cx.config.cells.views;
    let PauseView { snapshot, index, state, checkpoint } = resumed;
    let span = state.range.clone().into();
    let number = match checkpoint {
        None => {
            let footprint = cx.multi.replicas().footprint(shard).unwrap_or_default();
            let number = views.hold_for_snapshot(cx.now, snapshot, shard, state, footprint);
            number.ok_or(Response::busy(BusyReason::Views))?
        }
        Some(_) if cx.config.disk.fill() > Fill::Sufficient => {
            return Err(Response::busy(BusyReason::DiskFull));
        }
        Some(checkpoint) => {
            let number = views.new_number();
            views.checkpoints.begin(cx.now, snapshot, number).map_err(|error| match error {
                MaintenanceError::BackupMayBeRunning => {
                    Response::Rejected(floe_shard::Rejection::Unavailable { reason: error.to_string() })
                }
                _ => Response::bad_command(error.to_string()),
            })?;
            cx.effects.tasks.push(BackgroundTask::SaveCheckpoint(snapshot, number, Box::new(checkpoint)));
            number
        }
    };
    Ok(Response::View(HeldView { shard: shard.0, span, index, node: views.node().0, number }.into()))
}

/// Ends the lock waits that are about to time out, drops unused checkpoints, and publishes the lock metrics. Called
/// during housekeeping.
pub(crate) fn tick_transactions(router: &Router, cx: &mut Context) {
    let config = cx.config;
    let multi = &mut *cx.multi;
    let is_late = |pending: &Pending| {
        if pending.origin.is_local() {
            return false;
        }
        let margin_ns = FORWARDED_MARGIN_NS.min((pending.deadline - pending.since) / 2);
        cx.now + margin_ns >= pending.deadline
    };
    let is_deadline_near = router.requests().earliest() <= cx.now + FORWARDED_MARGIN_NS;
    if is_deadline_near || multi.outbox().blocked_requests() <= len_limit(ALWAYS_EXAMINED_MAX) {
        multi.reject_blocked(|id| router.requests().get(id).is_none_or(is_late));
    }

    for (number, state) in
        config.cells.views.checkpoints.take_dropped(cx.now, config.disk.fill() > Fill::Sufficient)
    {
        multi.free(Vec::from_iter(state));
        cx.effects.tasks.push(BackgroundTask::RemoveCheckpoint(number));
    }

    if config.cells.views.checkpoints.take_unsaved_use(cx.now) {
        cx.effects.tasks.push(BackgroundTask::SaveCheckpointUse);
    }

    let metrics = &config.metrics;
    let stats = multi.lock_stats();
    let map = config.cells.routing_table.map();
    metrics.transaction_conflicts.fetch_add(multi.outbox_mut().take_conflicts(), Relaxed);
    set(&metrics.transaction_retries, multi.outbox().transaction_retries());
    *metrics.contended_keys.lock() =
        multi.contended_keys().into_iter().map(|(key, waits)| ContendedKey { key, waits }).collect();
    set(&metrics.prepared_parts, stats.parts as u64);
    set(&metrics.lock_table_bytes, stats.table_bytes as u64);
    set(&metrics.oldest_lock_age_milliseconds, stats.oldest_ns / MS);
    set(&metrics.requests_blocked, multi.outbox().blocked_requests() as u64);
    *metrics.locked_keys.lock() = Vec::from_iter(stats.overdue.into_iter().map(|lock| LockedKey {
        key: lock.key,
        shard: lock.shard.0,
        waits_for: map.locate(&lock.primary).map_or(0, |primary| primary.shard.0),
        age: Duration::from_nanos(lock.age_ns),
    }));
}

/// Accounts for the memory that snapshots hold in this core's shards, and releases expired snapshots. Returns when
/// to do this next.
pub(crate) fn tick_snapshots(cx: &Context) -> Nanos {
    let config = cx.config;
    let mut snapshots = cx.config.cells.views.snapshots.lock();
    // A replica that no longer exists shares no memory with its views, so its footprint is empty.
    snapshots.charge(|shard| {
        (shard.core(config.cores) == config.me.core)
            .then(|| cx.multi.replicas().footprint(shard).unwrap_or_default())
    });
    if config.me.core == 0 {
        snapshots.expire(cx.now, config.disk.fill() > Fill::Sufficient);
        set(&config.metrics.snapshots_held, snapshots.len() as u64);
        set(&config.metrics.snapshot_view_bytes, snapshots.charged);
    }
    cx.now + SNAPSHOTS_EVERY_NS
}
