//! Orders the segment files of a stream for recovery, by grouping them into *runs*, one per boot.
//!
//! Only the first segment of a boot records where the previous log ended. The runs are therefore found backward,
//! from the newest segment in use to the beginning, or to a boot whose first segments were freed. Spare segments
//! that were never used are left out, because a crash may have lost any of them.

use super::segment::{HeaderFault, SegmentFile, SegmentHeader, parse_segment_header};
use super::{FrameSeq, StreamEnd};
use crate::disk::BLOCK;

/// A segment file and what its header copies say.
#[derive(Clone, Debug)]
pub(super) struct ScannedSegment {
    pub file: SegmentFile,
    /// `None` if neither copy is valid, which means that the file is unused or corrupt.
    pub header: Option<SegmentHeader>,
    /// Which copies are valid.
    pub copies: [bool; 2],
    /// Whether a valid frame header follows the header copies.
    pub holds_frames: bool,
    /// Whether the file was recycled, but a crash undid its rename. Its header is then that of a later segment, and
    /// was written when nothing in this one was needed any more.
    pub recycled: bool,
}

/// The segments of one boot, as far as they are needed.
#[derive(Clone, Debug)]
pub(super) struct BootRun {
    /// Indexes into the list of files. It is never empty, and the segment ids are contiguous.
    pub files: Vec<usize>,
    /// The exact end that the next boot has recorded, or `None` for the newest boot.
    pub end: Option<StreamEnd>,
}

/// What a file's header copies say.
#[derive(Default)]
pub(super) struct HeaderCopies {
    /// The header, if it has the segment id in the file's name.
    pub header: Option<SegmentHeader>,
    /// Which copies are valid.
    pub valid: [bool; 2],
    /// A header with a different segment id, from another use of the file.
    pub other: Option<SegmentHeader>,
}

/// Reads both copies from a file's first two blocks.
pub(super) fn read_header(file: &SegmentFile, bytes: &[u8]) -> Result<HeaderCopies, String> {
    let mut copies = HeaderCopies::default();
    for (copy, block) in bytes.as_chunks::<BLOCK>().0.iter().take(2).enumerate() {
        match parse_segment_header(copy, block) {
            Ok(header) if header.segment == file.id => {
                copies.valid[copy] = true;
                copies.header.get_or_insert(header);
            }
            Ok(other) => copies.other = Some(other),
            Err(HeaderFault::Absent) => {}
            Err(HeaderFault::Unknown(what)) => return Err(what),
        }
    }
    Ok(copies)
}

/// The runs to replay, oldest first. Segments below `oldest` aren't needed.
pub(super) fn runs(scanned: &[ScannedSegment], oldest: u64) -> Vec<BootRun> {
    let headers: Vec<(usize, &SegmentHeader)> =
        scanned.iter().enumerate().filter_map(|(at, file)| Some((at, file.header.as_ref()?))).collect();
    let in_use =
        |&(at, header): &(usize, &SegmentHeader)| header.boot_start.is_some() || scanned[at].holds_frames;
    let mut runs = Vec::new();
    let Some(newest_at) = headers.iter().rposition(in_use) else { return runs };

    let mut last = newest_at;
    let mut end = None;
    loop {
        let first = first_of_run(&headers, last, oldest);
        runs.push(BootRun { files: headers[first..=last].iter().map(|&(at, _)| at).collect(), end });
        let header = headers[first].1;
        let before = header.boot_start.filter(|start| start.segment >= oldest.max(1));
        let Some(start) = before else { break };
        let Some(at) = headers[..first].iter().position(|(_, header)| header.segment == start.segment) else {
            break;
        };
        last = at;
        end = Some(start);
    }
    runs.reverse();
    runs
}

/// Walks back from `last` over the segments of the same boot, no further than the id `oldest`, and returns the
/// first.
fn first_of_run(headers: &[(usize, &SegmentHeader)], last: usize, oldest: u64) -> usize {
    let mut first = last;
    while first > 0 {
        let this = headers[first].1;
        let before = headers[first - 1].1;
        let is_same_boot = before.segment + 1 == this.segment && before.boot_epoch == this.boot_epoch;
        if this.boot_start.is_some() || !is_same_boot || this.segment <= oldest {
            break;
        }
        first -= 1;
    }
    first
}

/// Where the next frame is expected.
#[derive(Clone, Debug)]
pub(super) struct ScanCursor {
    pub run: usize,
    /// An index into [`BootRun::files`].
    pub index_in_run: usize,
    pub offset: u64,
    /// The frame's sequence. It is `None` while [`ScanCursor::follows_freed_segments`].
    pub seq: Option<FrameSeq>,
    /// The link that the frame must have as its `previous`.
    pub link: Option<u32>,
}

impl ScanCursor {
    /// Whether the run's first segments were freed and none of its remaining frames has been read yet. The sequence
    /// and the link of the next frame are then unknown.
    pub(super) fn follows_freed_segments(&self) -> bool {
        self.seq.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A process ended after it had prepared its first segment, but before it wrote a frame. That segment's header
    /// says that segment 5 is no longer needed, but `runs` follows only its argument. Which headers to trust for that
    /// argument is decided in `Recovery::become_scanning`, which does trust this one.
    #[test]
    fn runs_start_at_the_given_oldest_segment_whatever_the_headers_say() {
        let end = StreamEnd { segment: 6, offset: 12288, seq: 9, link: 1 };
        let segment = |id: u64, boot_epoch, oldest, boot_start: Option<StreamEnd>| {
            let bytes = 65536;
            let path = format!("{id}").as_str().into();
            let header = SegmentHeader {
                bytes,
                store_uuid: 1,
                in_use: 0,
                stream: 1,
                segment: id,
                boot_epoch,
                first_seq: id,
                oldest,
                frames_in_flight: 4,
                boot_start,
            };
            let file = SegmentFile { id, path, bytes };
            let holds_frames = boot_start.is_none();
            ScannedSegment { file, header: Some(header), copies: [true; 2], holds_frames, recycled: false }
        };
        let scanned = [segment(5, 1, 5, None), segment(6, 1, 5, None), segment(7, 2, 6, Some(end))];
        let files: Vec<_> = runs(&scanned, 5).into_iter().map(|run| run.files).collect();
        assert_eq!(files, [vec![0, 1], vec![2]]);
    }
}
