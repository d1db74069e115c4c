//! Tracks which segments are still needed.
//!
//! Each shard *pins* the segment in which its base begins. Tombstones and the latest lease promise belong to the
//! stream as a whole, and pin their segments too. A segment is freed when neither it nor any older segment is
//! pinned. A pin moves only when the record that replaces it is durable, because a crash before that would still
//! need the old record.

use floe_shard::ShardId;
use std::collections::{BTreeMap, BTreeSet};

/// Maps each shard to one segment, and each segment to its shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SegmentIndex {
    segment_of: BTreeMap<ShardId, u64>,
    shards_in: BTreeMap<u64, BTreeSet<ShardId>>,
}

impl SegmentIndex {
    pub fn set(&mut self, shard: ShardId, segment: u64) {
        self.remove(shard);
        self.segment_of.insert(shard, segment);
        self.shards_in.entry(segment).or_default().insert(shard);
    }

    pub fn remove(&mut self, shard: ShardId) {
        let Some(segment) = self.segment_of.remove(&shard) else { return };
        let shards = self.shards_in.get_mut(&segment).expect("both maps hold the same pairs");
        shards.remove(&shard);
        if shards.is_empty() {
            self.shards_in.remove(&segment);
        }
    }

    /// Returns the oldest segment that has any shards, with those shards.
    pub fn oldest(&self) -> Option<(u64, &BTreeSet<ShardId>)> {
        self.shards_in.first_key_value().map(|(&segment, shards)| (segment, shards))
    }

    /// How many shards there are.
    pub fn len(&self) -> usize {
        self.segment_of.len()
    }

    /// How many shards are in `segment`.
    pub fn count_in(&self, segment: u64) -> usize {
        self.shards_in.get(&segment).map_or(0, BTreeSet::len)
    }

    /// How many shards are in segments below `segment`.
    pub fn count_below(&self, segment: u64) -> usize {
        self.shards_in.range(..segment).map(|(_, shards)| shards.len()).sum()
    }

    /// Shards in segments below `segment`, the oldest segment first.
    pub fn below(&self, segment: u64) -> impl Iterator<Item = ShardId> + '_ {
        self.shards_in.range(..segment).flat_map(|(_, shards)| shards.iter().copied())
    }
}

/// The effect that a record has on the pins once its frame is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PinMove {
    /// The first part of a reset.
    ResetBegins { shard: ShardId, id: u64 },
    /// The last part of a reset. `clears_tombstone` is set if the reset itself records the lowest accepted replica,
    /// so that the shard's tombstone is no longer needed.
    ResetEnds { shard: ShardId, id: u64, clears_tombstone: bool },
    /// A tombstone. It either destroys the shard's replica or repeats an earlier tombstone.
    Tombstone { shard: ShardId, destroys: bool },
    /// A lease promise.
    Promise,
}

/// Everything that pins segments of one stream.
#[derive(Clone, Debug, Default)]
pub(super) struct Pins {
    /// The segment of each shard's durable base.
    pub bases: SegmentIndex,
    /// The first segment of each reset that is not durable yet, by shard and reset id.
    pending_reset_starts: BTreeMap<(ShardId, u64), u64>,
    /// The segment of each shard's durable tombstone.
    pub tombstones: SegmentIndex,
    /// The segment of the latest durable promise.
    pub promise: Option<u64>,
}

impl Pins {
    /// Records that a frame with this move was issued to `segment`.
    pub fn on_issued(&mut self, pin_move: PinMove, segment: u64) {
        if let PinMove::ResetBegins { shard, id } = pin_move {
            self.pending_reset_starts.insert((shard, id), segment);
        }
    }

    /// Applies a move whose frame in `segment` has become durable.
    pub fn on_durable(&mut self, pin_move: PinMove, segment: u64) {
        match pin_move {
            PinMove::ResetBegins { .. } => {}
            PinMove::ResetEnds { shard, id, clears_tombstone } => {
                // A reset may span segments, and recovery needs all its parts, so the base pins the first segment.
                let start = self.pending_reset_starts.remove(&(shard, id));
                self.bases.set(shard, start.expect("a reset's first part is durable before its last"));
                if clears_tombstone {
                    self.tombstones.remove(shard);
                }
            }
            PinMove::Tombstone { shard, destroys } => {
                self.tombstones.set(shard, segment);
                if destroys {
                    self.bases.remove(shard);
                }
            }
            PinMove::Promise => self.promise = Some(segment),
        }
    }

    /// The oldest segment that a shard needs.
    pub fn oldest_of_shards(&self) -> Option<u64> {
        let base = self.bases.oldest().map(|(segment, _)| segment);
        self.pending_reset_starts.values().copied().chain(base).min()
    }

    /// Returns the oldest segment that holds a needed tombstone or promise.
    pub fn oldest_of_stream(&self) -> Option<u64> {
        let tombstone = self.tombstones.oldest().map(|(segment, _)| segment);
        self.promise.into_iter().chain(tombstone).min()
    }
}
