//! Copies the counters of a core's WAL and replicas into its `CoreMetrics`, where other threads can read them.

use super::load::LoadWatch;
use crate::metrics::set;
use crate::seam::Event;
use crate::worker::admission::backpressure::lacks_segments;
use crate::worker::context::Context;
use crate::worker::shard_log::log_leader;
use floe_os::space::Fill;
use floe_os::throttled;
use floe_shard::{NodeId, ShardId};
use std::sync::atomic::Ordering;

pub(crate) fn publish_counters(load: &mut LoadWatch, cx: &mut Context) {
    let metrics = &cx.config.metrics;
    let wal = cx.wal.stats();
    if !wal.write_latencies_ns.is_empty() {
        load.on_log_writes(&wal.write_latencies_ns);
        metrics.wal_write_latency.record_all(wal.write_latencies_ns);
    }
    set(&metrics.wal_writes, wal.frames);
    set(&metrics.wal_bytes, wal.bytes);
    set(&metrics.wal_entries, wal.entries);
    set(&metrics.wal_queued_bytes, cx.wal.queued_bytes() as u64);
    // All cores share one disk, and the metrics of the cores are added up, so only core 0 reports it.
    if cx.config.me.core == 0 {
        set(&metrics.disk_free_bytes, cx.config.disk.free_bytes());
    }
    // The WAL can lack segments although bytes are free, for example at a quota.
    let fill = if lacks_segments(cx.config, cx.wal) { Fill::Full } else { cx.config.disk.fill() };
    set(&metrics.disk_full, fill as u64);
    set(&metrics.log_memory_bytes, cx.multi.log_bytes() as u64);
    set(&metrics.session_bytes, cx.multi.sessions().bytes() as u64);
    let (buffer_bytes, gaps) = cx.multi.watch_stats();
    set(&metrics.watch_buffer_bytes, buffer_bytes);
    set(&metrics.watch_gaps, gaps);
    let shard = cx.multi.outbox().stats();
    set(&metrics.proposals, shard.proposals);
    set(&metrics.commits, shard.commits);
    set(&metrics.applied, shard.applied);
    set(&metrics.elections, shard.elections);
    set(&metrics.hand_overs, shard.hand_overs);
    set(&metrics.dumps_installed, shard.installs);
    set(&metrics.flushes_postponed, shard.flushes_postponed);
    set(&metrics.reads, shard.reads);
    set(&metrics.read_rounds, shard.read_rounds);
    set(&metrics.messages_refused, shard.messages_refused);
    let liveness = cx.multi.leadership().liveness();
    set(&metrics.support_lapses, liveness.lapses);
    set(&metrics.support_epochs, liveness.epochs);
    set(&metrics.groups_retrying, liveness.retrying as u64);
    set(&metrics.groups_settling, liveness.settling as u64);
}

/// Updates the WAL's size on disk. It changes slowly and takes longer to compute, so short turns skip it.
pub(crate) fn measure_wal(cx: &mut Context) {
    set(&cx.config.metrics.wal_disk_bytes, cx.wal.bytes_used());
}

pub(crate) fn count_stalled(cx: &mut Context) {
    let metric = &cx.config.metrics.replicas_standing;
    let stalled = cx.multi.standing_still() as u64;
    if stalled > metric.load(Ordering::Relaxed) {
        throttled!(
            ERROR,
            "replicas have stopped applying committed entries; `floe status` lists them",
            node = cx.config.me.node.0,
            core = cx.config.me.core,
            stalled
        );
    }
    set(metric, stalled);
}

/// Publishes changes of leader. The lock is taken once for all of them, because there are many after a node fails.
pub(crate) fn record_leaders(changed: &[(ShardId, Option<NodeId>)], cx: &mut Context) {
    cx.config
        .metrics
        .change_leaders()
        .extend(changed.iter().copied().filter(|(shard, _)| *shard != ShardId::META));
    for &(shard, leader) in changed {
        log_leader(shard, leader, cx);
        cx.effects.events.push(Event::Leader { shard, leader });
    }
}
