//! What an operator may ask of a built-in store: the size of a range, and a compaction.

/// Estimates the bytes and the number of some rows. It may wait for the disk.
pub type Estimate = Box<dyn FnOnce() -> Result<(u64, u64), String> + Send>;

/// How far a compaction is that an operator has ordered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Compacting {
    /// The machine must be flushed first.
    NeedsFlush,
    /// Its files are being merged.
    UnderWay,
    /// It is done, or there are no files.
    Done,
    /// It was given up for this reason.
    Failed(String),
}
