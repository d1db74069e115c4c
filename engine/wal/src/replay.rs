//! Replays a stream's records in order, to rebuild the state of each shard.
//!
//! A shard's state starts from its *base*, which is its last complete `ShardReset` or `SnapshotReset`. Despite their
//! names, these records restate the replica's whole Raft state, so that its earlier records can be freed. The oldest
//! remaining segments may hold records whose base has been freed. These are skipped, because a later base or a
//! tombstone supersedes them.

use super::bounds::{RecordEffect, ShardBounds};
use super::record::{Item, ResetPart};
use super::{Record, ShardState};
use bytes::{Bytes, BytesMut};
use floe_raft::{Entry, Index, Mark, if_planted};
use floe_shard::ShardId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The state that results from the records replayed so far.
#[derive(Default)]
pub(super) struct Replay {
    pub shards: BTreeMap<ShardId, ReplayedShard>,
    pub tombstones: BTreeMap<ShardId, Tombstone>,
    /// The latest promise.
    pub promise: Option<Promise>,
    /// The resets whose last part has not been read yet, each with the segment of its first part.
    partial_resets: BTreeMap<ShardId, (ResetPart, u64)>,
    /// Shards that have records, but neither a base nor a tombstone. If any remain at the end, part of the log is
    /// lost.
    pub orphans: BTreeSet<ShardId>,
}

/// A shard's tombstone, and the segment of its record.
#[derive(Clone, Copy)]
pub(super) struct Tombstone {
    pub lowest_replica: u64,
    pub segment: u64,
}

/// A lease promise, and the segment of its record.
#[derive(Clone, Copy)]
pub(super) struct Promise {
    pub largest_ns: u64,
    pub segment: u64,
}

/// One shard while it is replayed.
pub(super) struct ReplayedShard {
    pub state: ShardState,
    /// The snapshot `state.generation` if the base contains it, and otherwise empty.
    pub snapshot: Bytes,
    /// The segment of its base.
    pub base: u64,
    pub bounds: ShardBounds,
    /// The first index and the size of each buffer that live entries point into.
    buffers: VecDeque<(Index, usize)>,
}

/// A record that contradicts those before it.
pub(super) struct Contradiction {
    pub shard: ShardId,
    pub reason: &'static str,
}

impl Replay {
    /// Applies one item, read from `segment`.
    pub fn apply(&mut self, item: Item, segment: u64) -> Result<(), Contradiction> {
        match item {
            Item::Seal | Item::Skipped => Ok(()),
            Item::Reset(part) => {
                let shard = part.state.shard;
                self.on_part(*part, segment).map_err(|reason| Contradiction { shard, reason })
            }
            Item::Record(Record::Promise { largest_ns }) => {
                self.promise = Some(Promise { largest_ns, segment });
                Ok(())
            }
            Item::Record(Record::ShardTombstone { shard, lowest_replica }) => {
                self.on_tombstone(shard, lowest_replica, segment);
                Ok(())
            }
            Item::Record(record) => self.on_record(record),
        }
    }

    fn on_part(&mut self, part: ResetPart, segment: u64) -> Result<(), &'static str> {
        let shard = part.state.shard;
        let (whole, base) = if part.part == 0 {
            (part, segment)
        } else {
            // The earlier parts were in a segment that has been freed, so this reset is obsolete.
            let Some((mut whole, base)) = self.partial_resets.remove(&shard) else { return Ok(()) };
            if whole.id != part.id || whole.part + 1 != part.part {
                return Err("parts of a reset are out of order");
            }
            whole.state.entries.extend(part.state.entries);
            whole.part = part.part;
            whole.last = part.last;
            (whole, base)
        };
        if whole.last {
            self.on_reset(whole.state, whole.snapshot, base)
        } else {
            self.partial_resets.insert(shard, (whole, base));
            Ok(())
        }
    }

    fn on_reset(&mut self, state: ShardState, snapshot: Bytes, base: u64) -> Result<(), &'static str> {
        let bounds = ShardBounds::of(&state)?;
        if let Some(&Tombstone { lowest_replica: lowest, .. }) = self.tombstones.get(&state.shard) {
            if state.replica.get() < lowest {
                return Err("a reset recreates a destroyed replica");
            }
            if state.lowest_replica >= lowest {
                self.tombstones.remove(&state.shard);
            }
        }
        self.orphans.remove(&state.shard);
        let buffers = VecDeque::from([(state.flushed.index + 1, payload_bytes(&state.entries))]);
        self.shards.insert(state.shard, ReplayedShard { state, snapshot, base, bounds, buffers });
        Ok(())
    }

    fn on_tombstone(&mut self, shard: ShardId, lowest: u64, segment: u64) {
        self.partial_resets.remove(&shard);
        self.orphans.remove(&shard);
        let known = self.tombstones.get(&shard).map_or(0, |tombstone| tombstone.lowest_replica);
        self.tombstones.insert(shard, Tombstone { lowest_replica: lowest.max(known), segment });
        // A rewritten tombstone may follow the reset of a newer replica, which it must not destroy.
        if self.shards.get(&shard).is_some_and(|live| live.state.replica.get() < lowest) {
            self.shards.remove(&shard);
        }
    }

    fn on_record(&mut self, record: Record) -> Result<(), Contradiction> {
        let shard = record.shard().expect("records without a shard were handled earlier");
        let Some(live) = self.shards.get_mut(&shard) else {
            if !self.tombstones.contains_key(&shard) {
                self.orphans.insert(shard);
            }
            return Ok(());
        };
        live.apply(record).map_err(|reason| Contradiction { shard, reason })
    }
}

impl ReplayedShard {
    fn apply(&mut self, record: Record) -> Result<(), &'static str> {
        self.check_terms(&record)?;
        if self.bounds.step(&record)? == RecordEffect::Ignored {
            return Ok(());
        }
        match record {
            Record::Entries { entries, .. } => self.replace_suffix(entries),
            Record::HardState { state, .. } => {
                self.state.hard_state = state;
            }
            Record::TruncatePrefix { flushed, generation, .. } => self.drop_prefix(flushed, generation),
            Record::SnapshotInstall { mark, generation, descriptor, keep_suffix, .. } => {
                if !keep_suffix {
                    self.state.entries.clear();
                    self.buffers.clear();
                }
                self.state.descriptor = descriptor;
                self.drop_prefix(mark, generation);
            }
            Record::ShardReset(_)
            | Record::SnapshotReset(..)
            | Record::ShardTombstone { .. }
            | Record::Promise { .. } => {
                unreachable!("{record:?} was handled earlier")
            }
        }
        debug_assert_eq!(
            (self.state.flushed, self.state.flushed.index + self.state.entries.len() as u64),
            (self.bounds.flushed, self.bounds.last),
            "{}: the replayed state differs from its bounds",
            self.state.shard
        );
        Ok(())
    }

    /// Returns the term at `index`, if that is in the shard's log or at its flushed mark.
    fn term(&self, index: Index) -> Option<u64> {
        let flushed = self.state.flushed;
        if index == flushed.index {
            return Some(flushed.term);
        }
        let at = usize::try_from(index.checked_sub(flushed.index + 1)?).ok()?;
        self.state.entries.get(at).map(|entry| entry.mark.term)
    }

    fn check_terms(&self, record: &Record) -> Result<(), &'static str> {
        let matches_log = |mark: Mark| self.term(mark.index).is_none_or(|term| term == mark.term);
        match record {
            Record::Entries { entries, .. } => {
                let first = entries.first().ok_or("an entries record is empty")?.mark;
                let before = self.term(first.index.saturating_sub(1)).unwrap_or(0);
                if first.term < before { Err("entry terms decrease") } else { Ok(()) }
            }
            Record::TruncatePrefix { flushed, generation, .. }
                if *generation >= self.state.generation && !matches_log(*flushed) =>
            {
                Err("a flushed mark's term does not match the Raft log")
            }
            Record::SnapshotInstall { mark, keep_suffix: true, .. } if !matches_log(*mark) => {
                Err("a snapshot's term does not match the Raft log whose suffix it keeps")
            }
            _ => Ok(()),
        }
    }

    fn replace_suffix(&mut self, entries: Vec<Entry>) {
        let first = entries[0].mark.index;
        let kept = (first - self.state.flushed.index - 1) as usize;
        self.state.entries.truncate(kept);
        while self.buffers.back().is_some_and(|&(start, _)| start >= first) {
            self.buffers.pop_back();
        }
        self.buffers.push_back((first, payload_bytes(&entries)));
        self.state.entries.extend(entries);
    }

    fn drop_prefix(&mut self, flushed: Mark, generation: u64) {
        let dropped = (flushed.index - self.state.flushed.index) as usize;
        self.state.entries.drain(..dropped.min(self.state.entries.len()));
        let mut is_snapshot_replaced = generation != self.state.generation;
        if_planted!(Bug::StaleWalSnapshotRestored if is_snapshot_replaced => is_snapshot_replaced = false);
        if is_snapshot_replaced {
            self.snapshot = Bytes::new();
        }
        self.state.flushed = flushed;
        self.state.generation = generation;
        while self.buffers.get(1).is_some_and(|&(start, _)| start <= flushed.index + 1) {
            self.buffers.pop_front();
        }
    }

    /// Returns the shard's state. If live entries use less than half of their buffers, they are first copied into
    /// one new buffer to free the rest.
    pub fn finish(mut self) -> ShardState {
        let pinned: usize = self.buffers.iter().map(|&(_, bytes)| bytes).sum();
        let live = payload_bytes(&self.state.entries);
        if live < pinned / 2 {
            copy_into_one_buffer(&mut self.state.entries, live);
        }
        self.state
    }
}

fn payload_bytes(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| entry.data.len().next_multiple_of(8)).sum()
}

fn copy_into_one_buffer(entries: &mut [Entry], live: usize) {
    let mut buffer = BytesMut::with_capacity(live);
    for entry in entries.iter() {
        buffer.extend_from_slice(&entry.data);
        buffer.resize(buffer.len().next_multiple_of(8), 0);
    }
    let buffer: Bytes = buffer.freeze();
    let mut at = 0;
    for entry in entries {
        let len = entry.data.len();
        entry.data = buffer.slice(at..at + len);
        at += len.next_multiple_of(8);
    }
}
