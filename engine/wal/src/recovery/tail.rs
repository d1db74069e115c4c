//! Steps 3 and 4 of recovery: deciding whether the first invalid frame is a torn write or corruption, and making the
//! log before it durable.

use super::{FileRange, LookAhead, PendingRewrites, Recovery, RecoveryPhase, ScanStop, StoredFrame};
use crate::RecoveryError;
use crate::disk::{BLOCK, DiskCall};
use crate::frame::{FRAME_HEAD, FrameHeader, parse_frame, parse_frame_header};
use crate::parity::repair;
use crate::segment::{FRAMES_AT, HeaderRecipe, SegmentFile, segment_path};
use floe_raft::if_planted;
use std::collections::VecDeque;

impl Recovery {
    pub(super) fn become_looking_ahead(&mut self, stop: ScanStop) {
        self.torn_bytes += stop.corrupt_bytes;
        // The log ends at the cursor, even if the scan stopped in the next segment.
        let last = self.runs.last().map(|run| run.files[self.cursor.index_in_run]);
        let mut remaining = VecDeque::new();
        if let Some(at) = last {
            remaining.push_back((at, self.cursor.offset));
        }
        let first_later = last.map_or(0, |at| at + 1);
        remaining.extend((first_later..self.scanned.len()).map(|at| (at, FRAMES_AT)));
        if_planted!(Bug::TornTailIgnored => remaining.clear());
        self.phase = RecoveryPhase::LookingAhead(LookAhead { stop, remaining });
    }

    /// Passes each frame header in the rest of one file to [`Recovery::on_later_frame`], or returns the read that is
    /// needed to continue.
    pub(super) fn look_ahead(&mut self) -> Result<Option<DiskCall>, RecoveryError> {
        let RecoveryPhase::LookingAhead(look_ahead) = &self.phase else {
            unreachable!("only called while looking ahead")
        };
        let Some(&(file_index, offset)) = look_ahead.remaining.front() else {
            self.become_rewriting()?;
            return Ok(None);
        };

        let stop = look_ahead.stop.clone();
        let file_bytes = self.scanned[file_index].file.bytes;
        let mut at = offset;
        let salt = self.salt(file_index);
        // The invalid frame's length cannot be trusted, so check every block for a frame header.
        while at + BLOCK as u64 <= file_bytes {
            let block = FileRange { file_index, offset: at, len: BLOCK as u64 };
            let Some(bytes) = self.buffered(block) else {
                self.resume_search_at(Some(at));
                return Ok(Some(self.read(block)));
            };
            if let Some(header) = parse_frame_header(salt, at, &bytes[..FRAME_HEAD]) {
                self.on_later_frame(&stop, file_index, at, &header)?;
            }
            at += BLOCK as u64;
        }
        self.resume_search_at(None);
        Ok(None)
    }

    /// Continues the search at this offset of the same file, or in the next file if it is `None`.
    fn resume_search_at(&mut self, offset: Option<u64>) {
        let RecoveryPhase::LookingAhead(look_ahead) = &mut self.phase else { return };
        if let Some(offset) = offset
            && let Some((_, resume_at)) = look_ahead.remaining.front_mut()
        {
            *resume_at = offset;
        } else {
            look_ahead.remaining.pop_front();
        }
    }

    /// Handles a valid frame header at or after `stop`. Fails if it proves that the frame there had been durable.
    /// Otherwise its frame is torn: this adds it to `torn_files` and `torn_bytes`, and raises `durable_known` to what
    /// the header records.
    fn on_later_frame(
        &mut self,
        stop: &ScanStop,
        file_index: usize,
        at: u64,
        header: &FrameHeader,
    ) -> Result<(), RecoveryError> {
        let is_stale =
            header.segment != self.scanned[file_index].file.id || self.scanned[file_index].recycled;
        if is_stale || header.seq < stop.seq {
            return Ok(());
        }

        // A segment's header is durable before its first frame is issued, so a crash cannot explain this.
        if self.scanned[file_index].header.is_none() {
            let reason = "both header copies are corrupt, but the segment contains frames";
            return Err(self.corruption(file_index, 0, header.seq, reason));
        }

        self.torn_files.insert(file_index);
        if header.seq == stop.seq {
            return Ok(());
        }

        if header.proves(stop.seq) {
            return Err(self.corrupt_frame(stop.clone(), file_index));
        }

        // This frame was never acknowledged and is discarded, but what it says about earlier frames is still true.
        self.durable_known = self.durable_known.max(header.durable);
        self.torn_bytes += header.frame_bytes().min(self.scanned[file_index].file.bytes - at);
        Ok(())
    }

    fn become_rewriting(&mut self) -> Result<(), RecoveryError> {
        self.check_complete()?;
        self.forget_proven_frames();

        // The previous process may have crashed before it synced the directory.
        let mut calls = VecDeque::new();
        if !self.scanned.is_empty() {
            calls.push_back(DiskCall::SyncDir { dir: self.dir.clone() });
        }

        // Rewrite headers that have lost a copy. Also rewrite the newest boot's first header if no frame follows
        // it, because nothing then proves that it is durable.
        let newest = self.runs.last().map(|run| run.files[0]);
        let has_no_frames = self.cursor.offset == FRAMES_AT && self.cursor.index_in_run == 0;
        for &at in self.runs.iter().flat_map(|run| &run.files) {
            let scanned = &self.scanned[at];
            let Some(header) = &scanned.header else { continue };
            let may_not_be_durable = has_no_frames && Some(at) == newest;
            let has_lost_copy = scanned.copies != [true; 2];
            if self.is_live(&scanned.file) && (may_not_be_durable || has_lost_copy) {
                let data = Box::new(HeaderRecipe(header.clone()));
                calls.push_back(DiskCall::Write { path: scanned.file.path.clone(), offset: 0, data });
            }
        }

        let frames = self.rebuilt_frames.drain(..).chain(self.unproven_frames.drain(..)).collect();
        self.phase = RecoveryPhase::Rewriting(PendingRewrites { calls, frames });
        Ok(())
    }

    /// Checks that the log has no missing segment or base, from the oldest needed segment to its end.
    fn check_complete(&self) -> Result<(), RecoveryError> {
        if_planted!(Bug::TornTailIgnored => return Ok(()));
        let missing = |id| {
            let file = segment_path(&self.dir, id);
            let reason = "the segment is missing, or has no valid header";
            Err(RecoveryError::Corruption { file, offset: 0, seq: 0, shards: Vec::new(), reason })
        };

        // Only a spare's header can reveal that the entire newest segment is missing.
        let last = self.newest_segment_reached();
        if last > self.end().segment
            && !self
                .scanned
                .iter()
                .any(|scanned| scanned.file.id == last && (scanned.header.is_some() || scanned.recycled))
        {
            return missing(last);
        }

        let Some(run) = self.runs.first() else { return Ok(()) };
        let first = &self.scanned[run.files[0]].file;
        if self.oldest < first.id {
            // The missing segment is the one before the first valid one. Its id is not always one lower, because a
            // boot skips the ids of unused spares.
            let boot_start = self.scanned[run.files[0]].header.as_ref().and_then(|header| header.boot_start);
            return missing(boot_start.map_or(first.id - 1, |end| end.segment).max(1));
        }

        let shards = Vec::from_iter(self.replay.orphans.iter().copied());
        if !shards.is_empty() {
            let file = first.path.clone();
            let reason = "a shard has records, but the base state that they build on is missing";
            return Err(RecoveryError::Corruption { file, offset: FRAMES_AT, seq: 0, shards, reason });
        }
        Ok(())
    }

    /// Whether the file holds a part of the log that is still needed.
    pub(super) fn is_live(&self, file: &SegmentFile) -> bool {
        (self.oldest..=self.end().segment).contains(&file.id)
    }

    /// Returns the next disk call that is needed to make the recovered log durable.
    pub(super) fn next_rewrite(&mut self) -> Result<Option<DiskCall>, RecoveryError> {
        let RecoveryPhase::Rewriting(rewrites) = &mut self.phase else {
            unreachable!("only called while rewriting")
        };
        if let Some(call) = rewrites.calls.pop_front() {
            return Ok(Some(call));
        }

        let Some(StoredFrame { file_index, offset, header }) = rewrites.frames.front().cloned() else {
            self.phase = RecoveryPhase::Done;
            return Ok(None);
        };
        let range = FileRange { file_index, offset, len: header.frame_bytes() };
        let Some(bytes) = self.buffered(range) else { return Ok(Some(self.read(range))) };

        let bytes = repair(&header, self.salt(file_index), offset, &bytes).unwrap_or(bytes);
        // The bytes may have been read again since they were replayed, so verify them before writing them back.
        let reread = parse_frame_header(self.salt(file_index), offset, &bytes[..FRAME_HEAD]);
        if reread.as_ref() != Some(&header)
            || parse_frame(&header, self.salt(file_index), offset, &bytes).is_err()
        {
            return Err(self.corruption(
                file_index,
                offset,
                header.seq,
                "a frame's contents changed between two reads",
            ));
        }

        if let RecoveryPhase::Rewriting(rewrites) = &mut self.phase {
            rewrites.frames.pop_front();
        }
        let path = self.scanned[file_index].file.path.clone();
        Ok(Some(DiskCall::Write { path, offset, data: Box::new(bytes) }))
    }
}
