//! The deliberately faulty logic of planted bugs, which mistakes other frames for the durable end of the log.

use super::{FrameSeq, Wal};

impl Wal {
    pub(super) fn last_issued(&self) -> FrameSeq {
        self.in_flight.back().map_or(self.durable, |last| last.seq)
    }
}
