//! [`Footprint`] estimates how much memory a view keeps alive after its shard has applied further writes. Nodes use
//! it to limit the memory that snapshots retain.

/// The assumed ratio of copied to written bytes. A small write may copy a whole tree leaf that is shared with a
/// view.
const COPIED_PER_WRITTEN: u64 = 16;

/// The size of a shard's unflushed rows at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Footprint {
    /// The number of the shard's last flush.
    pub generation: u64,
    /// The size of the entries that were applied since that flush.
    pub written: u64,
    /// The memory that the rows occupy.
    pub bytes: u64,
}

impl Footprint {
    /// An upper estimate of the memory in this state that a newer state does not share. After a flush, that is all
    /// of it.
    pub fn bytes_not_shared_with(self, newer: Self) -> u64 {
        if newer.generation != self.generation {
            return self.bytes;
        }
        let Some(written_since) = newer.written.checked_sub(self.written) else { return self.bytes };
        let dropped = self.bytes.saturating_sub(newer.bytes);
        self.bytes.min(dropped + COPIED_PER_WRITTEN * written_since)
    }
}
