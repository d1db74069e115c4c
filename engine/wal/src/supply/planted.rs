//! The deliberately faulty logic of a planted bug.

use super::{SegmentFile, Step, Supply};
use crate::disk::{DiskError, DiskResult};

impl Supply {
    /// Uses a segment whose name isn't durable.
    pub(super) fn skip_sync(&mut self, file: SegmentFile, result: DiskResult) -> Result<Step, DiskError> {
        result?;
        self.on_ready(file);
        Ok(Step::Idle)
    }
}
