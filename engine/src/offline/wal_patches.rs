//! The changes with which `floe salvage` makes a WAL readable in spite of corrupt snapshots (`floe_wal::reseal`).

use bytes::Bytes;
use floe_directory::reads;
use floe_os::vfs::{DataPath, OpenOptions};
use floe_wal::disk::DiskPath;
use floe_wal::frame::FRAME_HEAD;
use floe_wal::{Finding, ResealedFrame, Survey, reseal};
use rkyv::util::AlignedVec;
use std::io;

/// A new version of one frame.
pub(super) struct Patch {
    file: DiskPath,
    offset: u64,
    pub(super) frame: ResealedFrame,
}

impl Patch {
    /// Returns the patch for a finding, if that is a frame in which only snapshots are corrupt.
    pub(super) fn of(dir: &DataPath, store_uuid: u128, stream: &Survey, finding: &Finding) -> Option<Self> {
        let Finding { file, offset, .. } = finding;
        let segment = stream.segments.iter().find(|segment| segment.file.path == *file)?;
        let bytes = reads::read(&dir.join(&**file), *offset, usize::MAX).ok()?;
        let frame = reseal(store_uuid, stream.stream, segment.file.id, *offset, &bytes)?;
        Some(Self { file: file.clone(), offset: *offset, frame })
    }

    /// Returns the bytes that were read at `offset` of `file`, as they would be after the patch.
    pub(super) fn overlay(&self, file: &DiskPath, offset: u64, bytes: Bytes) -> Bytes {
        let start = self.offset.max(offset);
        let end = (self.offset + self.frame.bytes.len() as u64).min(offset + bytes.len() as u64);
        if *file != self.file || start >= end {
            return bytes;
        }
        let range_from = |origin: u64| (start - origin) as usize..(end - origin) as usize;
        let mut patched = AlignedVec::<16>::new();
        patched.extend_from_slice(&bytes);
        patched[range_from(offset)].copy_from_slice(&self.frame.bytes[range_from(self.offset)]);
        Bytes::from_owner(patched)
    }

    pub(super) fn write(&self, dir: &DataPath) -> io::Result<()> {
        let file = dir.join(&*self.file).open_with(OpenOptions::WRITE)?;
        for part in [&self.frame.bytes[..FRAME_HEAD], &self.frame.bytes] {
            file.write_all_at(part, self.offset)?;
            file.sync_data()?;
        }
        Ok(())
    }
}
