//! Appends records to the WAL. Each record is checked against the shard's earlier records, split if it is too large
//! for a frame, and encoded into the open frame.

use super::{OpenFrame, Wal};
use crate::bounds::{RecordEffect, ShardBounds};
use crate::frame::FRAME_HEAD;
use crate::layout::mix;
use crate::pins::PinMove;
use crate::record::{
    INDEX_MAX, Item, RECORD_HEAD, ResetPart, bare_reset_len, entries_len, entry_len, item_len,
    put_entries_record, put_item,
};
use crate::{Gather, RECORD_BYTES_MAX, Record, ShardState};
use bytes::Bytes;
use floe_raft::{Entries, ReplicaId};
use floe_shard::ShardId;
use std::fmt::Debug;

impl Wal {
    /// Appends a record to the open frame. Entries and resets that are too large for one frame are split.
    ///
    /// # Panics
    /// If the record is inconsistent with the earlier ones, because a log that cannot be replayed must never be
    /// written. It also panics if a single entry or descriptor exceeds the maximum size of a record.
    pub fn append(&mut self, record: Record) {
        match record {
            Record::ShardReset(state) => self.append_reset(*state, Bytes::new()),
            Record::SnapshotReset(state, snapshot) => {
                assert!(!snapshot.is_empty(), "{}: a reset's snapshot is empty", state.shard);
                self.append_reset(*state, snapshot);
            }
            Record::ShardTombstone { shard, lowest_replica } => self.append_tombstone(shard, lowest_replica),
            Record::Promise { largest_ns } => {
                self.promise = Some(largest_ns);
                self.push(Item::Record(Record::Promise { largest_ns }), Some(PinMove::Promise));
            }
            Record::Entries { shard, replica, entries } => {
                self.append_entries(shard, replica, Entries::of(&entries))
            }
            record => {
                let shard = record.shard().expect("records without a shard are handled above");
                self.check_bounds(shard, &record, |bounds| bounds.step(&record));
                self.push(Item::Record(record), None);
            }
        }
    }

    /// [`Wal::append`] for a [`Record::Entries`] whose entries are borrowed.
    pub fn append_entries(&mut self, shard: ShardId, replica: ReplicaId, entries: Entries<'_>) {
        match entries.iter().next() {
            None => {}
            // With thousands of shards, this is the usual case. The compiler removes all loops from this copy.
            Some(only) if entries.len() == 1 => {
                self.append_nonempty_entries(shard, replica, Entries::of(std::slice::from_ref(only)));
            }
            Some(_) => self.append_nonempty_entries(shard, replica, entries),
        }
    }

    #[inline(always)]
    fn append_nonempty_entries(&mut self, shard: ShardId, replica: ReplicaId, entries: Entries<'_>) {
        self.has_entries = true;
        self.has_entries_since_reset = true;
        self.check_bounds(shard, &(replica, entries), |bounds| bounds.on_entries(replica, entries));
        let last = entries.iter().next_back();
        assert!(last.is_some_and(|entry| entry.mark.index <= INDEX_MAX), "{shard}: {last:?}");

        let room = self.body_bytes_max() - RECORD_HEAD;
        let bytes = entries.iter().map(entry_len).sum();
        if bytes <= room {
            return self.push_entries(shard, replica, entries, bytes);
        }
        for (chunk, bytes) in split_entries(entries, room) {
            self.push_entries(shard, replica, chunk, bytes);
        }
    }

    /// Writes one record, whose entries take `bytes`.
    #[inline(always)]
    fn push_entries(&mut self, shard: ShardId, replica: ReplicaId, entries: Entries<'_>, bytes: usize) {
        let open = self.begin_record(RECORD_HEAD + bytes);
        open.entries += entries.len() as u64;
        put_entries_record(shard, replica, entries, RECORD_HEAD + bytes, &mut open.body);
    }

    /// Prefetches the state that appending a record for this shard will need. This affects only performance.
    #[inline]
    pub fn prefetch(&self, shard: ShardId, depth: u8) {
        self.bases.prefetch(shard, depth);
    }

    #[inline(always)]
    fn check_bounds(
        &mut self,
        shard: ShardId,
        record: &dyn Debug,
        step: impl FnOnce(&mut ShardBounds) -> Result<RecordEffect, &'static str>,
    ) {
        let bounds = self.bases.bounds_mut(shard);
        let bounds = bounds.unwrap_or_else(|| panic!("{shard} has no base: append a ShardReset first"));
        let before = *bounds;
        if let Err(reason) = step(bounds) {
            panic!("{shard}: {reason}: {record:?} after {before:?}");
        }
    }

    fn append_reset(&mut self, state: ShardState, snapshot: Bytes) {
        let shard = state.shard;
        self.bases.set(&state, snapshot.len());
        self.has_entries_since_reset = false;

        // The reset replaces the shard's tombstone only if it records at least the same lowest replica.
        let mut clears_tombstone = false;
        if let Some(&lowest) = self.tombstones.get(&shard) {
            assert!(
                state.replica.get() >= lowest,
                "{shard}: {} was destroyed; the lowest allowed replica id is {lowest}",
                state.replica
            );
            clears_tombstone = state.lowest_replica >= lowest;
        }
        if clears_tombstone {
            self.tombstones.remove(&shard);
        }

        *self.resets_pending.entry(shard).or_default() += 1;
        self.push_reset_parts(state, snapshot, clears_tombstone);
    }

    /// Writes a reset in as many parts as its entries need. Recovery uses it only if it finds all parts.
    fn push_reset_parts(&mut self, mut state: ShardState, mut snapshot: Bytes, clears_tombstone: bool) {
        let shard = state.shard;
        let entries = std::mem::take(&mut state.entries);
        let room = self.body_bytes_max().saturating_sub(bare_reset_len(&state)).max(1);
        let mut part_entries: Vec<_> =
            split_entries(Entries::of(&entries), room).map(|(chunk, _)| chunk.to_vec()).collect();
        // A snapshot gets a part of its own if the first entries would not fit beside it.
        let needs_empty_part = match part_entries.first() {
            Some(first) => !snapshot.is_empty() && snapshot.len() + entries_len(first) > room,
            None => true,
        };
        if needs_empty_part {
            part_entries.insert(0, Vec::new());
        }

        // The position in the stream gives the reset an id that its shard's other resets do not have.
        let records_open = self.open.as_ref().map_or(0, |open| u64::from(open.records));
        let id = mix(mix(0, self.seq_next), records_open);
        let parts = part_entries.len();
        for (part, entries) in part_entries.into_iter().enumerate() {
            let is_first = part == 0;
            let last = part + 1 == parts;
            // Only the first part carries the descriptor and the snapshot.
            let descriptor = std::mem::take(&mut state.descriptor);
            let item = Item::Reset(Box::new(ResetPart {
                state: ShardState { entries, descriptor, ..state.clone() },
                snapshot: std::mem::take(&mut snapshot),
                id,
                part: part as u32,
                last,
            }));
            let begin = is_first.then_some(PinMove::ResetBegins { shard, id });
            let end = last.then_some(PinMove::ResetEnds { shard, id, clears_tombstone });
            self.push(item, [begin, end].into_iter().flatten());
        }
    }

    fn append_tombstone(&mut self, shard: ShardId, lowest_replica: u64) {
        let mut destroys = false;
        if let Some(live) = self.bases.remove(shard) {
            let replica = live.replica;
            assert!(
                lowest_replica > replica.get(),
                "{shard}: a tombstone with lowest replica id {lowest_replica} does not destroy {replica}"
            );
            destroys = true;
        }

        let lowest = self.tombstones.entry(shard).or_default();
        *lowest = lowest_replica.max(*lowest);
        self.push_tombstone(shard, destroys);
    }

    pub(super) fn push_tombstone(&mut self, shard: ShardId, destroys: bool) {
        let Some(&lowest_replica) = self.tombstones.get(&shard) else { return };
        let record = Record::ShardTombstone { shard, lowest_replica };
        self.push(Item::Record(record), Some(PinMove::Tombstone { shard, destroys }));
    }

    fn body_bytes_max(&self) -> usize {
        self.config.frame_bytes_max.min(RECORD_BYTES_MAX).saturating_sub(FRAME_HEAD).max(RECORD_HEAD + 8)
    }

    pub(super) fn push(&mut self, item: Item, pin_moves: impl IntoIterator<Item = PinMove>) {
        let open = self.begin_record(item_len(&item));
        if let Item::Reset(part) = &item {
            open.entries += part.state.entries.len() as u64;
        }
        open.ends_with_seal = matches!(item, Item::Seal);
        open.pin_moves.extend(pin_moves);
        put_item(&item, &mut open.body);
    }

    /// Accounts for a record of `len` bytes, and returns the frame to encode it into. If the open frame has no room
    /// for it, that frame is closed and a new one is opened.
    fn begin_record(&mut self, len: usize) -> &mut OpenFrame {
        assert!(len <= RECORD_BYTES_MAX, "a record of {len} bytes exceeds {RECORD_BYTES_MAX}");
        if self.open.as_ref().is_some_and(|open| open.body_bytes + len > self.body_bytes_max()) {
            let full = self.open.take();
            self.closed.extend(full);
        }

        self.queued_bytes += len;
        self.sealed = false;
        let open = self.open.get_or_insert_with(|| {
            self.seq_next += 1;
            let seq = self.seq_next - 1;
            let body = Gather::with_expected_len(self.last_copied_bytes);
            OpenFrame { seq, body, ..OpenFrame::default() }
        });
        open.body_bytes += len;
        open.records += 1;
        open.ends_with_seal = false;
        open
    }
}

/// Splits entries into chunks of at most `room` encoded bytes, and returns each with its size. A larger entry gets a
/// chunk of its own.
fn split_entries(mut rest: Entries<'_>, room: usize) -> impl Iterator<Item = (Entries<'_>, usize)> {
    std::iter::from_fn(move || {
        let mut count = 0;
        let mut bytes = 0;
        for entry in rest.iter() {
            assert!(entry.mark.index <= INDEX_MAX, "{entry:?}");
            if count > 0 && bytes + entry_len(entry) > room {
                break;
            }
            count += 1;
            bytes += entry_len(entry);
        }
        let (chunk, after) = rest.split_at(count);
        rest = after;
        (count > 0).then_some((chunk, bytes))
    })
}
