//! Which segments are still needed, and what must be written anew so that old ones can go.
//!
//! A *lap* is as much log as the stream may keep. Each shard needs a new base once per lap. Shards that were created
//! together would all need it at the same moment, lap after lap. So some are named early, which spreads them over the
//! lap for good.
//!
//! Invariant: writing anew frees more than it takes. Otherwise a log whose bases or tombstones fill more than a segment
//! would copy them from segment to segment for ever.

use super::Wal;
use crate::Record;
use crate::pins::PinMove;
use crate::record::{Item, TOMBSTONE_BYTES};
use crate::supply::LIGHT_BYTES;
use floe_raft::{Planted, is_planted};
use floe_shard::ShardId;

/// Records are written anew only if their segments are this many times as long as they are. Even a segment that holds
/// nothing else may be half empty, since a frame isn't split.
const GAIN_MIN: u64 = 4;
/// Bases are spread over this many quarters of a lap. So a log in its first quarter writes nothing anew.
const SPREAD_QUARTERS: u64 = 3;
/// [`Wal::bases_due`] names no more shards at a time. Flushes for other reasons queue behind theirs.
const DUE_MAX: usize = 512;

impl Wal {
    /// Finds the oldest segment that is still needed. Records of the whole stream are repeated if only they keep older
    /// segments. Segments are freed once a durable frame says that they aren't needed.
    pub(super) fn advance_oldest(&mut self) {
        let Some(current) = &self.current else { return };
        let pinned = self.pins.oldest_of_shards().filter(|_| !is_planted(Planted::FreedTooEarly));
        let of_shards = pinned.unwrap_or(current.file.id);
        let of_stream = self.pins.oldest_of_stream().unwrap_or(current.file.id);
        // Tombstones and promises become pins only once they are durable.
        let in_flight = self.in_flight.iter().find(|frame| !frame.moves.is_empty());
        let oldest = of_shards.min(of_stream).min(in_flight.map_or(current.file.id, |frame| frame.segment));
        assert!(oldest >= self.oldest, "segment {oldest} is needed again, {} was stated", self.oldest);
        self.oldest = oldest;
        let needed = of_shards.min(current.file.id);
        if of_stream < needed && self.durable >= self.repeated && self.pays_to_repeat_below(needed) {
            self.repeat_below(needed);
        }
    }

    fn pays_to_repeat_below(&self, segment: u64) -> bool {
        let freed = self.segments.iter().filter(|file| (self.oldest..segment).contains(&file.id));
        let repeated = self.pins.tombstones.count_below(segment) as u64 * TOMBSTONE_BYTES;
        freed.map(|file| file.bytes).sum::<u64>() >= GAIN_MIN * repeated
    }

    fn repeat_below(&mut self, segment: u64) {
        if self.pins.promise.is_some_and(|at| at < segment)
            && let Some(largest_ns) = self.promise
        {
            self.push(Item::Record(Record::Promise { largest_ns }), Some(PinMove::Promise));
        }
        let shards: Vec<ShardId> = self.pins.tombstones.below(segment).collect();
        for shard in shards {
            self.push_tombstone(shard, false);
        }
        self.repeated = self.barrier();
    }

    /// The shards with the oldest bases, if the segments from theirs on take more than `bytes_max`; else none. A new
    /// `ShardReset` frees the segment of a shard; a shard with much log is flushed first. Shards whose reset is on its
    /// way are left out.
    ///
    /// A `bytes_max` other than 0 counts as at least four times what all bases and tombstones take without entries.
    pub fn pinning(&self, bytes_max: u64) -> Vec<ShardId> {
        self.oldest_bases(self.bases_overdue(self.lap_bytes(bytes_max))).collect()
    }

    /// The shards that should get a new base now: those of [`Wal::pinning`], or else those that are named early. The
    /// same shards are named again until their resets are appended. O(segments + shards named).
    ///
    /// None is named early until an entry follows the last reset. Else each reset would fill a block, and with that
    /// make the next one due.
    pub fn bases_due(&self, bytes_max: u64) -> Vec<ShardId> {
        let lap = self.lap_bytes(bytes_max);
        let count = match self.bases_overdue(lap) {
            0 if self.has_entries_since_reset => self.bases_early(lap),
            overdue => overdue,
        };
        self.oldest_bases(count).take(DUE_MAX).collect()
    }

    /// The shards of the `count` oldest bases, but for those whose reset is on its way.
    fn oldest_bases(&self, count: usize) -> impl Iterator<Item = ShardId> {
        self.pins.bases.below(u64::MAX).take(count).filter(|shard| !self.resets_pending.contains_key(shard))
    }

    /// For each segment that frames no longer go to, from the oldest on: its bases, and the bytes of the segments from
    /// it on.
    fn past_segments(&self) -> impl Iterator<Item = (usize, u64)> {
        let past = self.segments.iter().take_while(|file| self.is_past(file.id));
        past.scan(self.bytes_in_use(), |rest, file| {
            let bytes = std::mem::replace(rest, *rest - file.bytes);
            Some((self.pins.bases.count_in(file.id), bytes))
        })
    }

    fn bases_overdue(&self, lap: u64) -> usize {
        let oldest = self.past_segments().find(|&(bases, _)| bases > 0);
        oldest.filter(|&(_, bytes)| bytes > lap).map_or(0, |(bases, _)| bases)
    }

    /// How many of the oldest bases must move now, so that the others can move at an even pace and yet in time.
    fn bases_early(&self, lap: u64) -> usize {
        let Some(current) = &self.current else { return 0 };
        let (all, spread) = (self.pins.bases.len() as u128, u128::from(lap / 4 * SPREAD_QUARTERS).max(1));
        let (mut older, mut early) = (0, 0);
        for (bases, bytes) in self.past_segments() {
            older += bases as u128;
            // What may still be written before this segment is overdue.
            let left =
                u128::from(lap.saturating_sub(bytes)) + u128::from(current.file.bytes - current.offset);
            early = early.max(older.saturating_sub((all * left).div_ceil(spread)));
        }
        early as usize
    }

    fn lap_bytes(&self, bytes_max: u64) -> u64 {
        // Each boot begins a segment. Without this a light log would grow with every start.
        let bytes_max = if self.supply.is_light() { bytes_max.min(LIGHT_BYTES) } else { bytes_max };
        let restated = self.bases.bytes() + self.tombstones.len() as u64 * TOMBSTONE_BYTES;
        if bytes_max == 0 { 0 } else { bytes_max.max(GAIN_MIN * restated) }
    }

    /// Whether frames no longer go to this segment.
    fn is_past(&self, segment: u64) -> bool {
        self.current.as_ref().is_some_and(|current| segment < current.file.id)
    }
}
