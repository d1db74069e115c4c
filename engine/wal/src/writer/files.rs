//! The writer's files: it keeps the allocator and the recorded progress in step, and reports the space that they use.

use super::Wal;
use crate::disk::{DiskCalls, DiskPath};
use crate::ops::OpPurpose;
use crate::progress::{ProgressWriter, StreamProgress};
use floe_raft::Nanos;

impl Wal {
    /// Prepares the next segment and records the stream's progress, if either is due.
    pub(super) fn maintain_files(&mut self, now: Nanos, calls: &mut DiskCalls) {
        self.allocator.named = self.progress.as_ref().map(ProgressWriter::named);
        self.allocator.advance(now, &mut self.ops, calls);

        let Some(progress) = &mut self.progress else { return };
        let (durable, durable_in) = self.last_durable;
        let newest = self.allocator.next_ready().or(self.current.as_ref().map(|current| &current.file));
        let current =
            StreamProgress { named: newest.map_or(durable_in, |file| file.id), durable, durable_in };
        let is_final = self.sealing && self.sealed && self.in_flight.is_empty();
        if let Some(call) = progress.advance(now, current, is_final) {
            self.ops.issue(OpPurpose::Progress, call, calls);
            self.allocator.named = Some(progress.named());
        }
    }

    pub(super) fn on_progress_written(&mut self) {
        let progress = self.progress.as_mut().expect("it has issued the write");
        progress.on_written();
        self.allocator.named = Some(progress.named());
        self.is_awaiting_segment = false;
    }

    /// Keeps new segments from growing beyond `bytes`, unless their minimum size is larger.
    pub fn limit_segments(&mut self, bytes: u64) {
        self.allocator.growth_limit_bytes = bytes;
    }

    /// Bytes of the segments that a restart reads.
    pub fn bytes_in_use(&self) -> u64 {
        self.segments.iter().map(|file| file.bytes).sum()
    }

    /// Bytes of all files of the stream, spares included.
    pub fn bytes_used(&self) -> u64 {
        let files = self.segments.iter().chain(&self.reusable_later);
        files.map(|file| file.bytes).sum::<u64>() + self.allocator.bytes()
    }

    /// Every file that the stream needs or is going to use.
    pub fn files(&self) -> impl Iterator<Item = &DiskPath> {
        let files = self.segments.iter().chain(&self.reusable_later).chain(self.allocator.files());
        files.map(|file| &file.path)
    }

    /// Whether the disk has no space for the next segments. The caller should then reject proposals, but continue
    /// to write hard states, truncations and membership changes.
    pub fn is_tight(&self) -> bool {
        self.allocator.is_tight()
    }

    /// Whether this boot has begun its first segment, and has all spare segments besides.
    pub fn has_all_spares(&self) -> bool {
        self.current.is_some() && self.allocator.has_all_spares()
    }

    /// Tells the writer whether the disk is nearly full. While it is, new segments have the minimum size.
    pub fn set_disk_nearly_full(&mut self, is_disk_nearly_full: bool) {
        self.allocator.save_room(is_disk_nearly_full);
    }
}
