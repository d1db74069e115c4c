//! [`Footprint`]: estimates the memory that a view keeps alive once its shard has moved on.

/// A short write may copy a whole leaf that a view shares.
const COPIED_PER_WRITTEN: u64 = 16;

/// A shard's unflushed rows at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Footprint {
    /// The number of the shard's last flush.
    pub generation: u64,
    /// Bytes of the entries that were applied since.
    pub written: u64,
    /// What the rows take in memory.
    pub bytes: u64,
}

impl Footprint {
    /// How much of this state a newer one doesn't share, at most.
    pub fn beyond(self, newer: Self) -> u64 {
        match newer.written.checked_sub(self.written).filter(|_| newer.generation == self.generation) {
            Some(written) => {
                self.bytes.min(self.bytes.saturating_sub(newer.bytes) + COPIED_PER_WRITTEN * written)
            }
            None => self.bytes,
        }
    }
}
