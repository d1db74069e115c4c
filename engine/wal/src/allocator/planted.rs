//! The deliberately faulty logic of a planted bug.

use super::{SegmentAllocator, SegmentFile};
use crate::disk::{DiskError, DiskResult};

impl SegmentAllocator {
    /// Uses a segment whose name isn't durable.
    pub(super) fn skip_sync(&mut self, file: SegmentFile, result: DiskResult) -> Result<(), DiskError> {
        result?;
        self.on_ready(file);
        Ok(())
    }
}
