//! Backpressure: keeps a core within its limits of disk space, memory and log size. Near a limit, the core refuses
//! proposals that would take more, and flushes the replicas that hold the most.

use crate::config::WalSettings;
use crate::space::Fill;
use crate::worker::core::Core;
use floe_raft::Nanos;
use floe_shard::state_machine::Pressure;
use floe_shard::{BusyReason, ShardId};

/// How often the largest replica is flushed on a disk that is nearly full, so that deleted rows leave the tables.
const SHORT_FLUSH_NS: Nanos = 1_000_000_000;
/// How often the core looks after shards that nobody writes to.
const LOOK_AROUND_NS: Nanos = 5_000_000_000;
/// Shards that one turn looks at. So a round over very many takes longer, and costs no more per second.
const LOOKS_MAX: usize = 16;

/// A round over a core's shards that is under way.
#[derive(Default)]
pub(crate) struct Round {
    last: Option<ShardId>,
    /// The size of the states so far.
    bytes: u64,
}

impl Core {
    /// Whether the disk has no space for new segments. Only freed ones can be used next.
    pub(crate) fn lacks_segments(&self) -> bool {
        self.wal.is_tight() || self.config.disk.fill() == Fill::Full
    }

    /// Tells the replicas which proposals to refuse. Cheap: once per turn.
    pub(crate) fn refuse_what_is_too_much(&mut self) {
        let disk = self.config.disk.fill();
        let memory_is_full = self.multi.pressure() == Pressure::Full;
        let log_is_long = self.wal.bytes_in_use() > self.config.wal.bytes_max.saturating_mul(4);
        let reasons = [
            (self.lacks_segments(), BusyReason::DiskFull),
            (memory_is_full, BusyReason::WriteBuffer),
            (log_is_long, BusyReason::LogSpace),
        ];
        let full = reasons.into_iter().find_map(|(is_so, reason)| is_so.then_some(reason));
        self.multi.refuse_proposals(full);
        self.multi.refuse_growth(disk > Fill::Roomy);
        self.wal.save_room(disk > Fill::Roomy);
    }

    /// Flushes shards whose logs or memory take too much. On a disk that is nearly full, everything that can be removed
    /// is.
    pub(crate) fn make_room(&mut self, now: Nanos) {
        let is_short = self.config.disk.fill() > Fill::Roomy;
        self.look_around(now);
        let log_bytes_max = match () {
            () if self.lacks_segments() => 0,
            () if is_short => 2 * self.config.wal.segment_bytes_max,
            () => self.log_bytes_max,
        };
        self.multi.free_bases(&self.wal.bases_due(log_bytes_max));
        self.multi.maybe_flush_deleted();
        let pressure = self.multi.pressure();
        if pressure > Pressure::None || is_short && now >= self.flush_at {
            self.flush_at = now + SHORT_FLUSH_NS;
            self.multi.flush_largest();
        }
        if pressure == Pressure::Full {
            self.config.cells.views.let_all_go();
        }
    }

    /// Goes on with the round over all shards, and renews their views. Otherwise the view of a shard that nobody writes
    /// to would for ever keep memory and tables that were flushed or merged since.
    fn look_around(&mut self, now: Nanos) {
        let WalSettings { bytes_max, segment_bytes_min, .. } = self.config.wal;
        if now >= self.look_around_at {
            self.look_around_at = now + LOOK_AROUND_NS;
            self.round.get_or_insert_default();
            if !self.wal.is_at_rest(now) {
                self.log_bytes_max = bytes_max;
            }
        }
        let Some(mut round) = self.round.take() else { return };
        let next = Vec::from_iter(self.multi.statuses_after(round.last, LOOKS_MAX));
        for status in &next {
            round = Round { last: Some(status.shard), bytes: round.bytes + status.size_bytes };
            self.config.cells.refresh(status.shard, &self.multi);
        }
        if next.len() == LOOKS_MAX {
            self.round = Some(round);
        } else if self.wal.is_at_rest(now) {
            // At rest the log may have twice the size of its shards' states at most.
            self.log_bytes_max = (2 * round.bytes).clamp((4 * segment_bytes_min).min(bytes_max), bytes_max);
        }
    }
}
