//! Keeps a core within its limits on disk space, memory and WAL size. Near a limit, the core rejects proposals that
//! would use more, and flushes the replicas that hold the most.
//!
//! This is the hard limit. `write_throttle.rs` is the soft one, which only slows writers down.
//!
//! The WAL is often kept below its limit, because a start after a crash has to read all of it. For example, if 20 MB
//! of rows are overwritten again and again, saving them once per 160 MB of WAL costs little. The same load would
//! otherwise fill 512 MiB with entries that are mostly obsolete.

use super::replay_budget::ReplayBudget;
use crate::worker::WorkerConfig;
use floe_os::space::Fill;
use floe_os::throttled;
use floe_raft::Nanos;
use floe_shard::state_machine::Pressure;
use floe_shard::{BusyReason, CoreAddr, CoreHealth, MultiRaft, NodeId, ShardId};
use floe_wal::{Wal, WalSettings};
use std::sync::atomic::Ordering;

/// How often the largest replica is flushed while the disk is nearly full, so that deleted rows are removed from
/// the SSTables.
const LOW_DISK_FLUSH_INTERVAL_NS: Nanos = 1_000_000_000;
/// How often the core starts a pass over all its shards, including idle ones.
const PASS_INTERVAL_NS: Nanos = 5_000_000_000;
/// The number of shards that one call visits. With very many shards a pass takes longer, but costs no more per
/// second.
const SHARDS_PER_CALL: usize = 16;
/// A busy WAL grows to this many times the cost of giving every shard a new base, so that little of the work is spent
/// on those bases.
const WAL_PER_REBASE: u64 = 8;
/// However cheap that is, the WAL may grow to its limit divided by this, or to `SHORT_WAL_BYTES` per node if that is
/// less.
const SHORTENING_FACTOR: u64 = 4;
const SHORT_WAL_BYTES: u64 = 128 << 20;
/// Writes are rejected when the WAL has this many times its target size.
const WAL_OVERRUN_MAX: u64 = 4;

/// The progress of the current pass over a core's shards.
#[derive(Default)]
struct ShardPass {
    last: Option<ShardId>,
    /// The total size of the shards visited so far.
    bytes: u64,
    /// The cost of giving those shards new bases in the WAL.
    rebase_bytes: u64,
}

/// Whether the disk has no space for new WAL segments, so that only freed ones can be reused.
pub(crate) fn lacks_segments(config: &WorkerConfig, wal: &Wal) -> bool {
    wal.is_tight() || config.disk.fill() == Fill::Full
}

/// Tells the replicas which proposals to reject. It is cheap enough to be called in every turn.
pub(crate) fn reject_proposals(
    log_bytes_max: u64,
    config: &WorkerConfig,
    wal: &mut Wal,
    multi: &mut MultiRaft,
) {
    let disk = config.disk.fill();
    let is_memory_full = multi.replicas().pressure() == Pressure::Full;
    let is_wal_too_long = wal.bytes_in_use() > log_bytes_max.saturating_mul(WAL_OVERRUN_MAX);
    let reason = if lacks_segments(config, wal) {
        Some(BusyReason::DiskFull)
    } else if is_memory_full {
        Some(BusyReason::WriteBuffer)
    } else if is_wal_too_long {
        Some(BusyReason::LogSpace)
    } else {
        None
    };
    multi.reject_proposals(reason);
    multi.reject_growth(disk > Fill::Sufficient);
    wal.set_disk_nearly_full(disk > Fill::Sufficient);
}

/// Returns the write pressure of a log, which rises from 0 at 1.5 times its target size to 255 at the WAL's hard limit.
/// A healthy WAL stays below that start, although it exceeds its target until the oldest segment is freed.
fn overrun_pressure(bytes: u64, target_bytes: u64) -> u8 {
    let start = target_bytes.saturating_add(target_bytes / 2);
    let span = target_bytes.saturating_mul(WAL_OVERRUN_MAX) - start;
    (bytes.saturating_sub(start) / (span / 256).max(1)).min(255) as u8
}

/// Logs when the core becomes too unhealthy to lead, and when it recovers.
pub(crate) fn report_health(config: &WorkerConfig, multi: &MultiRaft) {
    let CoreAddr { node: NodeId(node), core } = config.me;
    let health = multi.leadership().liveness().health;
    let unfit = u64::from(health != CoreHealth::Fit);
    let was_unfit = config.metrics.cores_unfit.swap(unfit, Ordering::Relaxed);
    if was_unfit == unfit {
        return;
    }
    if health == CoreHealth::Fit {
        throttled!(INFO, "core is healthy again, and may lead shards", node, core);
    } else {
        throttled!(
            WARN,
            "core keeps rejecting writes or has I/O errors; moving its leaders to healthier nodes",
            node,
            core,
            ?health
        );
    }
}

/// Decides when shards are flushed to free space.
pub(crate) struct Backpressure {
    /// When to flush next while the disk is nearly full.
    flush_at: Nanos,
    /// When the next pass over all shards begins.
    pass_at: Nanos,
    pass: Option<ShardPass>,
    /// When the WAL exceeds this size, the shards that pin its oldest segment are flushed or copied to its end.
    pub(crate) log_bytes_max: u64,
    /// The corresponding limit for an idle WAL.
    idle_bytes_max: u64,
    /// The size beyond which a longer WAL would save little work, as of the last pass.
    useful_bytes_max: u64,
    /// The limit that is in effect, given all of these and the disk's free space.
    pub(crate) effective_bytes_max: u64,
    pub(crate) replay: ReplayBudget,
    /// Whether the disk has had room at some time since the start.
    has_had_room: bool,
}

impl Backpressure {
    pub(crate) fn new(now: Nanos, log_bytes_max: u64) -> Self {
        Self {
            has_had_room: false,
            flush_at: now,
            pass_at: now,
            pass: None,
            log_bytes_max,
            idle_bytes_max: u64::MAX,
            useful_bytes_max: u64::MAX,
            effective_bytes_max: log_bytes_max,
            replay: ReplayBudget::new(),
        }
    }

    /// Starts the next pass early after a change of settings, so that the WAL's limit is recomputed.
    pub(crate) fn on_tune(&mut self, now: Nanos) {
        self.pass_at = now;
    }

    /// How much to throttle all writers of the core because snapshots do not keep up with its log, from 0 to 255.
    pub(crate) fn log_pressure(&self, wal: &Wal) -> u8 {
        let from_wal = overrun_pressure(wal.bytes_in_use(), self.log_bytes_max);
        from_wal.max(overrun_pressure(self.replay.bytes, self.replay.bytes_max))
    }

    /// The size to which the WAL may grow however cheap it is to save the shards.
    fn shortest_bytes(&self, config: &WorkerConfig) -> u64 {
        let node_bytes_max = config.wal.bytes_max.saturating_mul(config.cores.into());
        self.log_bytes_max / SHORTENING_FACTOR.max(node_bytes_max / SHORT_WAL_BYTES)
    }

    /// Flushes the shards that hold too much WAL or memory. If the disk is nearly full, frees everything that can
    /// be freed.
    pub(crate) fn free_space(
        &mut self,
        now: Nanos,
        config: &WorkerConfig,
        wal: &mut Wal,
        multi: &mut MultiRaft,
    ) {
        let is_disk_low = config.disk.fill() > Fill::Sufficient;

        // Until then, the replicas keep their snapshots from the WAL, so that they can free segments without a file.
        if !self.has_had_room && !is_disk_low && wal.has_all_spares() {
            self.has_had_room = true;
            multi.drop_wal_snapshots();
        }

        self.continue_pass(now, config, wal, multi);
        self.effective_bytes_max = if lacks_segments(config, wal) {
            0
        } else if is_disk_low {
            (2 * config.wal.segment_bytes_max).min(config.wal.bytes_max / 2)
        } else {
            let useful = self.useful_bytes_max.max(self.shortest_bytes(config));
            self.log_bytes_max.min(useful).min(self.idle_bytes_max)
        };
        multi.free_bases(&wal.bases_due(self.effective_bytes_max));
        multi.maybe_flush_deleted();
        multi.outbox_mut().set_disk_room(config.disk.room_for_snapshots());

        multi.retry_awaiting_room();
        let pressure = multi.replicas().pressure();
        if pressure > Pressure::None || is_disk_low && now >= self.flush_at {
            self.flush_at = now + LOW_DISK_FLUSH_INTERVAL_NS;
            multi.flush_largest();
        }
        // This comes second, because both choose from one quota, and a full write buffer rejects writes.
        let wal_bytes = config.metrics.wal_bytes.load(Ordering::Relaxed);
        self.replay.enforce(now, wal_bytes, config.shard.core_log_bytes_max as u64 / 2, multi);
        // Views that are held for scans keep flushed memtables alive, so release them as a last resort.
        if pressure == Pressure::Full {
            config.cells.views.let_all_go();
        }
    }

    /// Continues the pass over all shards, and refreshes their published views. Otherwise the view of an idle
    /// shard would forever hold on to memtables and SSTables that have since been flushed or compacted.
    fn continue_pass(&mut self, now: Nanos, config: &WorkerConfig, wal: &Wal, multi: &MultiRaft) {
        let WalSettings { bytes_max, segment_bytes_min, .. } = config.wal;
        if now >= self.pass_at {
            self.pass_at = now + PASS_INTERVAL_NS;
            self.pass.get_or_insert_default();
            if !wal.is_at_rest(now) {
                self.idle_bytes_max = u64::MAX;
            }
        }
        let Some(mut pass) = self.pass.take() else { return };
        let next = Vec::from_iter(multi.statuses_after(pass.last, SHARDS_PER_CALL));
        for status in &next {
            pass.last = Some(status.shard);
            pass.bytes += status.size_bytes;
            pass.rebase_bytes += multi.rebase_bytes(status.shard, config.shortcuts.snapshot_cost_bytes);
            config.cells.refresh(status.shard, multi);
        }
        if next.len() == SHARDS_PER_CALL {
            self.pass = Some(pass);
            return;
        }

        // A load that has only just begun has not shown yet how much it makes the shards hold.
        let useful_bytes = WAL_PER_REBASE * pass.rebase_bytes;
        let is_load_known = wal.bytes_in_use() > self.shortest_bytes(config);
        if config.shortcuts.shortens_wal && (is_load_known || useful_bytes > self.useful_bytes_max) {
            self.useful_bytes_max = useful_bytes;
        }
        if wal.is_at_rest(now) {
            // An idle WAL may be at most twice as large as its shards' states.
            self.idle_bytes_max = (2 * pass.bytes).clamp((4 * segment_bytes_min).min(bytes_max), bytes_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_pressure_rises_from_half_over_the_target_to_the_hard_limit() {
        let at = |mib: u64| overrun_pressure(mib << 20, 512 << 20);
        assert_eq!([0, 768, 773, 1408, 2043, 2048, 9999].map(at), [0, 0, 1, 128, 255, 255, 255]);
        assert_eq!([overrun_pressure(0, 0), overrun_pressure(1 << 40, u64::MAX)], [0, 0]);
    }
}
