//! Types for the maintenance calls of the built-in stores: size estimates and manual compactions.

/// Estimates the size in bytes and the number of some rows. It may block on the disk.
pub type Estimate = Box<dyn FnOnce() -> Result<(u64, u64), String> + Send>;

/// The progress of a manual compaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Compacting {
    /// The machine must be flushed first.
    NeedsFlush,
    /// The compaction is running.
    InProgress,
    /// The compaction has finished, or the machine has no files.
    Done,
    /// The compaction failed for this reason.
    Failed(String),
}
