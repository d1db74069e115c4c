//! Records how far a stream has come, in a file outside the stream.
//!
//! A log that has lost its end looks like one that ended earlier. The writer therefore records its last durable frame
//! once a second while it advances, and at a clean shutdown. It also *names* each segment before its first frame, so
//! even the newest segment cannot vanish unnoticed. It names the next spare in advance, so that no frame waits for
//! that.
//!
//! A named segment must exist with a valid header at all times. Before the allocator recreates or removes one, the
//! writer names an earlier segment again. Each boot begins like that too, because it recycles the previous boot's
//! spares.

use crate::disk::{DiskCall, DiskPath};
use crate::layout::u64_at;
use crate::segment::segment_path;
use crate::slots::SlotPair;
use crate::{FrameSeq, RecoveryError, StreamEnd};
use floe_raft::{Nanos, if_planted};
use std::ops::RangeInclusive;

/// The shortest time between two records of a newer frame.
const RECORD_EVERY_NS: Nanos = 1_000_000_000;

/// What a stream is known to have reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamProgress {
    /// The newest segment that may have frames.
    pub named: u64,
    /// All frames up to this one have been durable.
    pub durable: FrameSeq,
    /// The segment of that frame.
    pub durable_in: u64,
}

impl StreamProgress {
    /// Encodes the fields in order, as little-endian numbers.
    pub fn encode(self) -> Vec<u8> {
        [self.named, self.durable, self.durable_in].map(u64::to_le_bytes).concat()
    }

    /// Reverses [`StreamProgress::encode`].
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        (bytes.len() == 24).then(|| Self {
            named: u64_at(bytes, 0),
            durable: u64_at(bytes, 8),
            durable_in: u64_at(bytes, 16),
        })
    }

    /// Checks the log that was found in `dir`. `segments` are the ids of those with a valid header.
    ///
    /// # Errors
    /// The log may have lost acknowledged frames.
    pub fn check(self, dir: &DiskPath, end: StreamEnd, segments: &[u64]) -> Result<(), RecoveryError> {
        let missing = (end.segment + 1..=self.named).rev().find(|id| !segments.contains(id));
        let (segment, what) = match missing {
            Some(id) => (id, "the segment is missing, or has no valid header".to_owned()),
            None if end.seq <= self.durable => {
                let what =
                    format!("the log ends before frame {}, but frame {} was durable", end.seq, self.durable);
                (self.durable_in, what)
            }
            None => return Ok(()),
        };
        if_planted!(Bug::LostEndAccepted => return Ok(()));
        Err(RecoveryError::Truncated { file: segment_path(dir, segment), what })
    }
}

/// Decides when a stream's progress is written.
pub(super) struct ProgressWriter {
    slots: SlotPair,
    /// What the file says. It is `None` until this boot's first write has completed.
    recorded: Option<StreamProgress>,
    /// The write in flight, and when it was issued.
    writing: Option<(StreamProgress, Nanos)>,
    /// The earliest time at which a newer frame is recorded.
    due_at: Nanos,
}

impl ProgressWriter {
    pub fn new(slots: SlotPair) -> Self {
        Self { slots, recorded: None, writing: None, due_at: 0 }
    }

    /// Returns the write that records `current`, if one is due.
    pub fn advance(&mut self, now: Nanos, current: StreamProgress, is_urgent: bool) -> Option<DiskCall> {
        let is_due = self.recorded.is_none_or(|recorded| {
            recorded.named != current.named || (recorded != current && (is_urgent || now >= self.due_at))
        });
        if !is_due || self.writing.is_some() {
            return None;
        }
        self.writing = Some((current, now));
        self.due_at = now + RECORD_EVERY_NS;
        Some(self.slots.write(&current.encode()))
    }

    pub fn on_written(&mut self) {
        self.recorded = self.writing.take().map(|(written, _)| written);
    }

    /// The lowest and the highest segment that the file could name after a crash.
    pub fn named(&self) -> RangeInclusive<u64> {
        let Some(recorded) = self.recorded else { return 0..=u64::MAX };
        let writing = self.writing.map_or(recorded.named, |(writing, _)| writing.named);
        recorded.named.min(writing)..=recorded.named.max(writing)
    }

    /// Whether the file has this durable frame, and no write is in flight.
    pub fn has_recorded(&self, durable: FrameSeq) -> bool {
        self.writing.is_none() && self.recorded.is_some_and(|recorded| recorded.durable == durable)
    }

    /// When [`ProgressWriter::advance`] must be called next, given the last durable frame.
    pub fn deadline(&self, durable: FrameSeq) -> Nanos {
        if self.writing.is_some() || self.has_recorded(durable) { Nanos::MAX } else { self.due_at }
    }

    /// When the write in flight was issued.
    pub fn writing_since(&self) -> Option<Nanos> {
        self.writing.map(|(_, since)| since)
    }
}
