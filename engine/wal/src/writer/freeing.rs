//! Garbage collection for the WAL: which segments are still needed, and what must be rewritten so that old ones can
//! be freed.
//!
//! A *lap* is the amount of log that the stream may keep. Each shard needs a new base once per lap, or it would pin
//! its segment beyond that limit. Shards that were created together would all need one at the same moment, in every
//! lap. So some are asked for a new base early, which spreads them over the lap permanently.
//!
//! Invariant: rewriting frees more space than it uses. Otherwise a log whose bases or tombstones fill more than a
//! segment would copy them from segment to segment forever. A lap is therefore always long enough for the records
//! that must be in the WAL. Snapshots can go into files instead, so they may take only a part of the lap.

use super::Wal;
use crate::Record;
use crate::allocator::LIGHT_BYTES;
use crate::bases::snapshot_space;
use crate::pins::PinMove;
use crate::record::{Item, TOMBSTONE_BYTES};
use floe_shard::ShardId;

/// Records are rewritten only if their segments are at least this many times as large as the records. The margin is
/// needed because a frame is never split, so even a segment that holds nothing else may be half empty.
const GAIN_MIN: u64 = 4;
/// Bases are spread over this many quarters of a lap, so a log rewrites nothing during its first quarter.
const SPREAD_QUARTERS: u64 = 3;
/// The maximum number of shards that [`Wal::bases_due`] returns. It is limited because flushes for other reasons
/// queue behind theirs.
const DUE_MAX: usize = 512;

impl Wal {
    /// Updates the oldest segment that is still needed. If only tombstones or the promise pin older segments, it
    /// rewrites those records. The segments are freed later, once a durable frame has declared them unnecessary.
    pub(super) fn advance_oldest(&mut self) {
        let Some(current) = &self.current else { return };
        let oldest_of_shards = self.pins.oldest_of_shards().unwrap_or(current.file.id);
        let oldest_of_stream = self.pins.oldest_of_stream().unwrap_or(current.file.id);

        // Tombstones and promises become pins only once they are durable, so the segments of frames in flight must
        // be kept too.
        let in_flight = self.in_flight.iter().find(|frame| !frame.pin_moves.is_empty());
        let oldest_in_flight = in_flight.map_or(current.file.id, |frame| frame.segment);
        let oldest = oldest_of_shards.min(oldest_of_stream).min(oldest_in_flight);
        assert!(oldest >= self.oldest, "the oldest needed segment fell to {oldest} from {}", self.oldest);
        self.oldest = oldest;

        let needed = oldest_of_shards.min(current.file.id);
        if oldest_of_stream < needed
            && self.durable >= self.last_rewrite_seq
            && self.is_worth_rewriting_below(needed)
        {
            self.rewrite_stream_records_below(needed);
        }
    }

    fn is_worth_rewriting_below(&self, segment: u64) -> bool {
        let freed = self.segments.iter().filter(|file| (self.oldest..segment).contains(&file.id));
        let rewritten_bytes = self.pins.tombstones.count_below(segment) as u64 * TOMBSTONE_BYTES;
        freed.map(|file| file.bytes).sum::<u64>() >= GAIN_MIN * rewritten_bytes
    }

    fn rewrite_stream_records_below(&mut self, segment: u64) {
        if self.pins.promise.is_some_and(|at| at < segment)
            && let Some(largest_ns) = self.promise
        {
            self.push(Item::Record(Record::Promise { largest_ns }), Some(PinMove::Promise));
        }
        let shards: Vec<ShardId> = self.pins.tombstones.below(segment).collect();
        for shard in shards {
            self.push_tombstone(shard, false);
        }
        self.last_rewrite_seq = self.barrier();
    }

    /// Returns the shards with the oldest bases if the segments from theirs onward exceed `bytes_max`, and
    /// otherwise none. To unpin its segment, a shard needs a new `ShardReset`, before which it should be flushed if
    /// it has many entries. Shards whose reset is already pending are left out.
    ///
    /// A nonzero `bytes_max` is raised to at least four times the size of all tombstones and of all bases without
    /// their entries.
    pub fn pinning(&self, bytes_max: u64) -> Vec<ShardId> {
        self.oldest_bases(self.count_overdue_bases(self.lap_bytes(bytes_max))).collect()
    }

    /// Returns the shards that should get a new base now: those of [`Wal::pinning`], or otherwise those that are
    /// asked early. The same shards are returned until their resets are appended. O(segments + shards returned).
    ///
    /// No shard is asked early until an entry has followed the last reset. Otherwise each reset would fill a block
    /// and thereby make the next one due, even in an idle log.
    pub fn bases_due(&self, bytes_max: u64) -> Vec<ShardId> {
        let lap = self.lap_bytes(bytes_max);
        let count = match self.count_overdue_bases(lap) {
            0 if self.has_entries_since_reset => self.count_early_bases(lap),
            overdue => overdue,
        };
        self.oldest_bases(count).take(DUE_MAX).collect()
    }

    /// Whether the shard's next base may contain a snapshot of `len` bytes. `bytes_max` is as for [`Wal::pinning`].
    ///
    /// If that limit is lowered, snapshots are rejected as their shards become due, until the rest fits again. A limit
    /// of 0 means that the disk has no room for a file either, so a snapshot may then replace one of the same size.
    pub fn has_room_for_snapshot(&self, shard: ShardId, len: usize, bytes_max: u64) -> bool {
        let replaced = self.bases.snapshot_bytes_of(shard);
        if bytes_max == 0 {
            return snapshot_space(len) <= replaced;
        }
        let total = self.bases.snapshot_bytes() - replaced + snapshot_space(len);
        total <= self.lap_bytes(bytes_max) / GAIN_MIN
    }

    /// Returns the shards with the `count` oldest bases, except those whose reset is pending.
    fn oldest_bases(&self, count: usize) -> impl Iterator<Item = ShardId> {
        self.pins.bases.below(u64::MAX).take(count).filter(|shard| !self.resets_pending.contains_key(shard))
    }

    /// For each segment before the current one, oldest first, returns the number of bases in it and the size of the
    /// log from that segment onward.
    fn past_segments(&self) -> impl Iterator<Item = (usize, u64)> {
        let past = self.segments.iter().take_while(|file| self.is_past(file.id));
        past.scan(self.bytes_in_use(), |rest, file| {
            let bytes = std::mem::replace(rest, *rest - file.bytes);
            Some((self.pins.bases.count_in(file.id), bytes))
        })
    }

    fn count_overdue_bases(&self, lap: u64) -> usize {
        let oldest = self.past_segments().find(|&(bases, _)| bases > 0);
        match oldest {
            Some((bases, bytes)) if bytes > lap => bases,
            _ => 0,
        }
    }

    /// Returns how many of the oldest bases must move now, so that the others can move at an even pace and still in
    /// time.
    fn count_early_bases(&self, lap: u64) -> usize {
        let Some(current) = &self.current else { return 0 };
        let all_bases = self.pins.bases.len() as u128;
        let spread = u128::from(lap / 4 * SPREAD_QUARTERS).max(1);
        let mut older_bases = 0;
        let mut early = 0;
        for (bases, bytes) in self.past_segments() {
            older_bases += bases as u128;
            // How much can still be written before this segment is overdue.
            let bytes_left =
                u128::from(lap.saturating_sub(bytes)) + u128::from(current.file.bytes - current.offset);
            // At an even pace, `all_bases * bytes_left / spread` bases move in that time. Any more in this and older
            // segments must move now.
            early = early.max(older_bases.saturating_sub((all_bases * bytes_left).div_ceil(spread)));
        }
        early as usize
    }

    fn lap_bytes(&self, bytes_max: u64) -> u64 {
        // Each boot starts a new segment, so without this limit a light log would grow with every restart.
        let bytes_max = if self.allocator.is_light() { bytes_max.min(LIGHT_BYTES) } else { bytes_max };
        let rewritten_bytes = self.bases.bytes() + self.tombstones.len() as u64 * TOMBSTONE_BYTES;
        // Even on a full disk, the lap must be long enough for the rewriting of the snapshots to come to an end. Twice
        // their space is enough, because a frame is never split and so a segment may be half empty.
        if bytes_max == 0 {
            2 * self.bases.snapshot_bytes()
        } else {
            bytes_max.max(GAIN_MIN * rewritten_bytes)
        }
    }

    /// Whether the writer has moved on from this segment.
    fn is_past(&self, segment: u64) -> bool {
        self.current.as_ref().is_some_and(|current| segment < current.file.id)
    }
}
