//! [`Buffer`]: a copy of what a replica has written lately. It pins no log, frame or view.

use super::records::{Record, Records, Written, append_record};
use super::request::{Found, Patience, Piece, SHORT_REPLY_BYTES};
use crate::KeyRange;
use crate::transaction::Span;
use bytes::Bytes;
use floe_raft::{Bug, if_planted};
use std::collections::VecDeque;
use std::sync::Arc;

const CHUNK_BYTES: usize = 8 << 10;
/// What one poll looks at, unless its first record is longer.
const LOOKED_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Debug, Default)]
pub(crate) struct Buffer {
    /// It has all changes above this version.
    pub(super) floor: u64,
    /// Merges have brought the keys from each of these on, at this version.
    absorbed: Vec<(Bytes, u64)>,
    /// Records, oldest first, each chunk with its last version. A split child shares its parent's.
    full: VecDeque<(u64, Arc<Vec<u8>>)>,
    full_bytes: usize,
    open: (u64, Vec<u8>),
}

impl Buffer {
    pub(super) fn above(floor: u64) -> Self {
        Self { floor, ..Self::default() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.full_bytes + self.open.1.capacity()
    }

    /// Adds what `fill` appends, which is about `len` bytes.
    #[inline]
    pub(super) fn add(&mut self, version: u64, len: usize, fill: impl FnOnce(&mut Vec<u8>)) {
        if self.open.1.len() + len > CHUNK_BYTES && !self.open.1.is_empty() {
            let (last, chunk) =
                std::mem::replace(&mut self.open, (0, Vec::with_capacity(CHUNK_BYTES.max(len))));
            self.full_bytes += chunk.capacity();
            self.full.push_back((last, chunk.into()));
        }
        self.open.0 = version;
        append_record(&mut self.open.1, version, fill);
    }

    /// Drops the oldest chunk.
    pub(super) fn evict(&mut self) {
        let oldest = self.full.pop_front().inspect(|(_, chunk)| self.full_bytes -= chunk.capacity());
        let last = oldest.map_or_else(|| std::mem::take(&mut self.open).0, |(last, _)| last);
        if_planted!(Bug::EvictionKeepsFloor => return);
        self.floor = self.floor.max(last);
        self.absorbed.retain(|(_, floor)| *floor > last);
    }

    pub(super) fn on_absorbed(&mut self, start: &[u8], version: u64) {
        self.absorbed.retain(|(earlier, _)| **earlier < *start);
        self.absorbed.push((Bytes::copy_from_slice(start), version));
    }

    pub(super) fn records_above(&self, version: u64) -> impl Iterator<Item = (u64, Record<'_>)> {
        let full = self.full.range(self.full.partition_point(|(last, _)| *last <= version)..);
        let chunks =
            full.map(|(_, chunk)| &chunk[..]).chain((self.open.0 > version).then_some(&self.open.1[..]));
        chunks.flat_map(Records).skip_while(move |(own, _)| *own <= version)
    }

    /// The keys of a piece whose changes aren't all here.
    fn gap_of(&self, (span, version): &Piece, newest: u64) -> Option<Span> {
        if !(self.floor..=newest).contains(version) {
            return Some(span.clone());
        }
        let (start, _) = self.absorbed.iter().find(|(_, floor)| version < floor)?;
        span.clip(&KeyRange { start: start.clone(), end: Bytes::new() }).map(Span::from)
    }

    /// Serves a poll of a shard at the version `newest`. Also returns up to which version it has looked.
    pub(super) fn read(&self, pieces: &[Piece], patience: Patience, newest: u64) -> (u64, Found) {
        if let Some(gap) = pieces.iter().find_map(|piece| self.gap_of(piece, newest)) {
            return (newest, Found::Gap(gap));
        }
        let mut through = pieces.iter().map(|(_, version)| *version).min().unwrap_or(newest);
        let (mut out, mut looked) = (Vec::new(), 0);
        for (version, record) in self.records_above(through) {
            let (before, is_first) = (out.len(), looked == 0);
            looked += record.0.len();
            let is_too_far = looked > LOOKED_BYTES_MAX && !is_first;
            let room = if patience == Patience::Write { SHORT_REPLY_BYTES } else { usize::MAX };
            let mut fits = !is_too_far;
            append_record(&mut out, version, |out| {
                fits = fits && record.into_iter().all(|it| select(it, version, pieces, room, out))
            });
            if !fits {
                out.truncate(before);
                return (through, Found::Records { records: out.into(), has_more: true });
            }
            through = version;
        }
        (
            newest,
            if out.is_empty() {
                Found::Nothing
            } else {
                Found::Records { records: out.into(), has_more: false }
            },
        )
    }
}

/// Appends what the pieces lack of a change. Returns whether all of `out` is still within `room`.
fn select(change: Written<'_>, version: u64, pieces: &[Piece], room: usize, out: &mut Vec<u8>) -> bool {
    let span = change.span();
    let from_first = pieces[pieces.partition_point(|(piece, _)| !piece.reaches(span.start()))..].iter();
    for (piece, seen) in from_first.take_while(|(piece, _)| span.reaches(piece.start())) {
        match change {
            _ if version <= *seen && !Bug::PiecesShareVersion.is_planted() => {}
            Written::Put(_, value) if value.len() > room => return false,
            Written::Delete(Span::Range(..)) if !Bug::RangeDeleteNotClipped.is_planted() => {
                let Some(KeyRange { start, end }) = span.copied().clip(&piece.to_range()) else { continue };
                Written::Delete(Span::Range(&start, &end)).append_to(out);
            }
            change => change.append_to(out),
        }
    }
    out.len() <= room
}
