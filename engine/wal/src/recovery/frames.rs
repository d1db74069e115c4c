//! Reads the frame at a position during recovery, and rebuilds it if one of its blocks is damaged.

use super::{FileRange, Recovery, RecoveryPhase, ScanStop, StoredFrame};
use crate::disk::{BLOCK, DiskCall};
use crate::frame::{FRAME_HEAD, FrameFault, FrameHeader, parse_frame_for, parse_frame_header};
use crate::parity::{HeaderSearch, repair};
use crate::record::{Item, RecordFault};
use crate::scan::ScannedSegment;
use crate::segment::FRAMES_AT;
use crate::{FrameSeq, RecoveryError};
use std::collections::BTreeMap;

/// What was found at a position where a frame is expected.
pub(super) enum FrameProbe {
    /// These bytes have to be read first.
    NeedsRead(FileRange),
    Valid(FrameHeader, Vec<Item>),
    /// The segment's frames end here, either normally or because the next one is torn or corrupt.
    NoValidFrame(ScanStop),
}

/// The searches for damaged frame headers, by file index and offset. Each may take several reads.
#[derive(Default)]
pub(super) struct HeaderSearches(BTreeMap<(usize, u64), (HeaderSearch, Option<FrameHeader>)>);

impl Recovery {
    /// Finds out whether a file whose first frame has no valid header holds frames anyway, or returns the read that is
    /// needed for that. After the last file, it begins the scan.
    pub(super) fn find_first_frame(&mut self, file_index: usize) -> Result<Option<DiskCall>, RecoveryError> {
        let Some(scanned) = self.scanned.get(file_index) else {
            return self.become_scanning().map(|()| None);
        };
        if scanned.header.is_some() && !scanned.holds_frames {
            match self.search_header(file_index, FRAMES_AT) {
                Ok(header) => self.scanned[file_index].holds_frames = header.is_some(),
                Err(range) => return Ok(Some(self.read(range))),
            }
        }
        self.phase = RecoveryPhase::FirstFrames(file_index + 1);
        Ok(None)
    }

    /// Returns the header at this position, or the bytes that have to be read first.
    fn header_at(&mut self, file_index: usize, offset: u64) -> Result<Option<FrameHeader>, FileRange> {
        if !self.header_searches.0.contains_key(&(file_index, offset)) {
            let block = FileRange { file_index, offset, len: BLOCK as u64 };
            let bytes = self.buffered(block).ok_or(block)?;
            if let Some(header) = parse_frame_header(self.salt(file_index), offset, &bytes[..FRAME_HEAD]) {
                return Ok(Some(header));
            }
        }
        self.search_header(file_index, offset)
    }

    /// Like [`Recovery::header_at`], but uses only the following blocks.
    fn search_header(&mut self, file_index: usize, offset: u64) -> Result<Option<FrameHeader>, FileRange> {
        let new = HeaderSearch::new(self.salt(file_index), offset, self.scanned[file_index].file.bytes);
        let (search, header) = self.header_searches.0.entry((file_index, offset)).or_insert((new, None));
        while header.is_none() && !search.remaining.is_empty() {
            let block = FileRange { file_index, offset: search.remaining.start, len: BLOCK as u64 };
            let bytes = self.buffer.as_ref().and_then(|buffer| buffer.get(block)).ok_or(block)?;
            *header = search.add(&bytes);
        }
        Ok(header.clone())
    }

    /// Checks whether this position holds the frame that the cursor expects.
    pub(super) fn probe(&mut self, file_index: usize, offset: u64) -> Result<FrameProbe, RecoveryError> {
        let file_bytes = self.scanned[file_index].file.bytes;
        let first_seq = self.scanned[file_index].header.as_ref().map_or(0, |header| header.first_seq);
        let seq = self.cursor.seq.unwrap_or(first_seq);
        let stop_with =
            |reason| ScanStop { file_index, offset, seq, reason, shards: Vec::new(), corrupt_bytes: 0 };
        if offset + BLOCK as u64 > file_bytes {
            return Ok(FrameProbe::NoValidFrame(stop_with("unexpected end of the segment")));
        }

        let header = match self.header_at(file_index, offset) {
            Ok(Some(header)) => header,
            Ok(None) => return Ok(FrameProbe::NoValidFrame(stop_with("no valid frame header"))),
            Err(range) => return Ok(FrameProbe::NeedsRead(range)),
        };
        if !self.is_expected(&header, file_index, seq) {
            return Ok(FrameProbe::NoValidFrame(stop_with("the frame is out of sequence")));
        }

        let len = header.frame_bytes();
        if len > file_bytes - offset {
            return Ok(FrameProbe::NoValidFrame(stop_with("the file ends in the middle of a frame")));
        }

        let whole = FileRange { file_index, offset, len };
        let Some(bytes) = self.buffered(whole) else { return Ok(FrameProbe::NeedsRead(whole)) };
        let salt = self.salt(file_index);
        let rebuilt = repair(&header, salt, offset, &bytes);
        if rebuilt.is_some() {
            self.rebuilt_frames.push(StoredFrame { file_index, offset, header: header.clone() });
        }
        let bytes = rebuilt.unwrap_or(bytes);
        // Entries that precede their shard's first remaining base are superseded by it, so they are only verified.
        match parse_frame_for(|shard| self.replay.shards.contains_key(&shard), &header, salt, offset, &bytes)
        {
            Ok(items) => Ok(FrameProbe::Valid(header, items)),
            Err(FrameFault { fault: RecordFault::Damaged(reason), shards }) => {
                Ok(FrameProbe::NoValidFrame(ScanStop { shards, corrupt_bytes: len, ..stop_with(reason) }))
            }
            Err(FrameFault { fault: RecordFault::Unknown(what), .. }) => Err(RecoveryError::UnknownFormat {
                file: self.scanned[file_index].file.path.clone(),
                offset,
                what,
            }),
        }
    }

    fn is_expected(&self, header: &FrameHeader, file_index: usize, seq: FrameSeq) -> bool {
        let ScannedSegment { file, header: Some(segment), .. } = &self.scanned[file_index] else {
            return false;
        };
        // If the start of this run was freed, its first remaining frame can only be checked against the lower bound
        // in the segment header.
        let in_sequence =
            if self.cursor.follows_freed_segments() { header.seq >= seq } else { header.seq == seq };
        let linked = self.cursor.link.is_none_or(|link| link == header.previous);
        header.segment == file.id && header.boot_epoch == segment.boot_epoch && in_sequence && linked
    }
}
