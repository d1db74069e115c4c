//! [`ChangeBuffer`] holds a replica's recent changes, from which the leader serves polls.
//!
//! The changes are copied into chunks, so the buffer never keeps a log entry, a network frame or a view alive.
//! `Recorders` evicts the oldest chunks, which raises the buffer's floor.

use crate::message::command::BATCH_BYTES_MAX;
use crate::message::command::changes::{
    ChangeRecord, ChangeRecords, RECORD_HEAD_BYTES, RecordedChange, append_record, net_effect,
};
use crate::message::command::transaction::Span;
use crate::message::descriptor::KeyRange;
use crate::message::leader_request::{ChangesFound, PollPiece, SHORT_RESPONSE_BYTES, WaitPolicy};
use bytes::Bytes;
use floe_raft::{Nanos, if_planted};
use std::collections::VecDeque;
use std::sync::Arc;

pub(crate) const CHUNK_BYTES: usize = 8 << 10;
/// The maximum size that one poll scans and returns, apart from its first entry. Clipping may enlarge that entry by
/// this much, and beyond that its [`net_effect`] is sent instead.
const LONG_REPLY_BYTES: usize = 1 << 20;

/// Consecutive records, which are evicted together.
#[derive(Clone, Debug, Default)]
struct Chunk<B> {
    records: B,
    last_version: u64,
    /// When the last record was added. `None` until the end of the turn that added it.
    written_at: Option<Nanos>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeBuffer {
    /// The buffer contains all changes above this version.
    pub(crate) floor: u64,
    /// The first key and the version of each merge. For the keys from there on, that version is the floor.
    absorbed: Vec<(Bytes, u64)>,
    /// Oldest first. The child of a split shares its parent's chunks.
    full: VecDeque<Chunk<Arc<Vec<u8>>>>,
    full_bytes: usize,
    open: Chunk<Vec<u8>>,
    /// The core's budget, once `Recorders` has seen this buffer.
    pub(crate) budget_bytes: Option<usize>,
}

impl ChangeBuffer {
    pub(crate) fn above(floor: u64) -> Self {
        Self { floor, ..Self::default() }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.full_bytes + self.open.records.capacity()
    }

    /// Adds a record with the changes that `fill` appends. They take `changes_len` bytes.
    #[inline]
    pub(crate) fn add(&mut self, version: u64, changes_len: usize, fill: impl FnOnce(&mut Vec<u8>)) {
        let len = RECORD_HEAD_BYTES + changes_len;
        if self.open.records.len() + len > CHUNK_BYTES {
            if !self.open.records.is_empty() {
                let Chunk { records, last_version, written_at } = std::mem::take(&mut self.open);
                self.full_bytes += records.capacity();
                self.full.push_back(Chunk { records: records.into(), last_version, written_at });
            }
            self.make_room(len);
            // Growing by doubling would need up to three times the size of a large record.
            self.open.records.reserve_exact(CHUNK_BYTES.max(len));
        }
        self.open.last_version = version;
        self.open.written_at = None;
        append_record(&mut self.open.records, version, fill);
    }

    /// Evicts what could not stay beside a record of `len` bytes. `Recorders` would do that after the turn, because it
    /// exceeds the budget by one command at most, but until then the largest records would be in memory together.
    fn make_room(&mut self, len: usize) {
        let Some(budget_bytes) = self.budget_bytes else { return };
        while !self.full.is_empty() && self.bytes() + len > budget_bytes + BATCH_BYTES_MAX {
            self.evict();
        }
    }

    /// Timestamps the chunks that were written since the last call. Returns the size of the largest one.
    pub(crate) fn timestamp_new_chunks(&mut self, now: Nanos) -> usize {
        if self.open.written_at.is_some() {
            return 0;
        }
        self.open.written_at = Some(now);
        let mut largest = self.open.records.len();
        for chunk in self.full.iter_mut().rev().take_while(|chunk| chunk.written_at.is_none()) {
            chunk.written_at = Some(now);
            largest = largest.max(chunk.records.len());
        }
        largest
    }

    /// When the chunk that [`ChangeBuffer::evict`] would drop was last written.
    pub(crate) fn oldest_written_at(&self) -> Nanos {
        self.full.front().map_or(self.open.written_at, |chunk| chunk.written_at).unwrap_or(Nanos::MAX)
    }

    /// Drops the oldest chunk, and raises the floor to its last version.
    pub(crate) fn evict(&mut self) {
        let last = match self.full.pop_front() {
            Some(chunk) => {
                self.full_bytes -= chunk.records.capacity();
                chunk.last_version
            }
            None => std::mem::take(&mut self.open).last_version,
        };
        debug_assert!(
            !self.full.is_empty() || self.full_bytes == 0,
            "{} bytes without a chunk",
            self.full_bytes
        );
        self.floor = self.floor.max(last);
        self.absorbed.retain(|(_, floor)| *floor > last);
    }

    pub(crate) fn on_absorbed(&mut self, start: &[u8], version: u64) {
        self.absorbed.retain(|(earlier, _)| **earlier < *start);
        self.absorbed.push((Bytes::copy_from_slice(start), version));
    }

    pub(crate) fn records_above(&self, version: u64) -> impl Iterator<Item = (u64, ChangeRecord<'_>)> {
        let full = self.full.range(self.full.partition_point(|chunk| chunk.last_version <= version)..);
        let open = (self.open.last_version > version).then_some(&self.open.records[..]);
        let chunks = full.map(|chunk| &chunk.records[..]).chain(open);
        chunks.flat_map(ChangeRecords).skip_while(move |(own, _)| *own <= version)
    }

    /// Returns the part of a piece for which the buffer lacks some changes.
    fn gap_of(&self, (span, version): &PollPiece, newest: u64) -> Option<Span> {
        if !(self.floor..=newest).contains(version) {
            return Some(span.clone());
        }
        let (start, _) = self.absorbed.iter().find(|(_, floor)| version < floor)?;
        span.clip(&KeyRange { start: start.clone(), end: Bytes::new() }).map(Span::from)
    }

    /// Serves a poll, given the shard's current version `newest`. Returns the version up to which it has searched,
    /// and what it found.
    pub(crate) fn read(
        &self,
        pieces: &[PollPiece],
        wait_policy: WaitPolicy,
        newest: u64,
    ) -> (u64, ChangesFound) {
        if let Some(gap) = pieces.iter().find_map(|piece| self.gap_of(piece, newest)) {
            return (newest, ChangesFound::Gap(gap));
        }
        let mut through = pieces.iter().map(|(_, version)| *version).min().unwrap_or(newest);
        let mut out = Vec::new();
        let mut scanned_bytes = 0;
        for (version, record) in self.records_above(through) {
            let before = out.len();
            // A poll that cannot park always gets past its first entry, however large that is, so the consumer
            // makes progress.
            let must_fit = scanned_bytes == 0 && wait_policy != WaitPolicy::Write;
            let is_too_far = scanned_bytes > 0 && scanned_bytes + record.0.len() > LONG_REPLY_BYTES;
            scanned_bytes += record.0.len();
            let bytes_max = if wait_policy == WaitPolicy::Write {
                SHORT_RESPONSE_BYTES
            } else if must_fit {
                record.0.len() + LONG_REPLY_BYTES
            } else {
                LONG_REPLY_BYTES
            };
            let mut fits =
                !is_too_far && append_selected(ChangeRecord(record.0), version, pieces, bytes_max, &mut out);
            if !fits && must_fit {
                out = Vec::new();
                fits = append_selected(net_effect(record), version, pieces, usize::MAX, &mut out);
            }
            // An entry is returned whole or not at all.
            if !fits {
                out.truncate(before);
                return (through, ChangesFound::Records { records: out.into(), has_more: true });
            }
            through = version;
        }
        if out.is_empty() {
            return (newest, ChangesFound::Nothing);
        }
        (newest, ChangesFound::Records { records: out.into(), has_more: false })
    }
}

/// Appends a record with those of an entry's changes that the pieces have not seen. Returns whether `out` is still
/// within `bytes_max`.
fn append_selected<'a>(
    mut changes: impl Iterator<Item = RecordedChange<'a>>,
    version: u64,
    pieces: &[PollPiece],
    bytes_max: usize,
    out: &mut Vec<u8>,
) -> bool {
    let mut fits = true;
    append_record(out, version, |out| {
        fits = changes.all(|change| append_unseen(change, version, pieces, bytes_max, out))
    });
    fits
}

/// Appends one change for each piece that it overlaps and that has not seen it, clipping a range delete to the
/// piece. Returns whether `out` is still within `bytes_max`.
fn append_unseen(
    change: RecordedChange<'_>,
    version: u64,
    pieces: &[PollPiece],
    bytes_max: usize,
    out: &mut Vec<u8>,
) -> bool {
    let span = change.span();
    let from_first = pieces[pieces.partition_point(|(piece, _)| !piece.reaches(span.start()))..].iter();
    for (piece, seen) in from_first.take_while(|(piece, _)| span.reaches(piece.start())) {
        let is_new = version > *seen;
        if is_new {
            let mut needs_clipping = matches!(span, Span::Range(..));
            if_planted!(Bug::RangeDeleteNotClipped if needs_clipping => needs_clipping = false);
            if needs_clipping {
                let Some(KeyRange { start, end }) = span.copied().clip(&piece.to_range()) else { continue };
                RecordedChange::Delete(Span::Range(&start, &end)).append_to(out);
            } else if matches!(change, RecordedChange::Put(_, value) if value.len() > bytes_max) {
                // Do not copy a value that cannot fit.
                return false;
            } else {
                change.append_to(out);
            }
        }
        if out.len() > bytes_max {
            return false;
        }
    }
    true
}

/// The settings `watch.buffer_bytes` and `watch.keep_for`.
#[derive(Clone, Copy, Debug)]
pub struct WatchLimits {
    /// The memory budget, beyond which the oldest changes are evicted.
    pub buffer_bytes: usize,
    /// A shard stops recording after this time without a request.
    pub keep_for_ns: Nanos,
}

impl Default for WatchLimits {
    fn default() -> Self {
        Self { buffer_bytes: 64 << 20, keep_for_ns: 600_000_000_000 }
    }
}
