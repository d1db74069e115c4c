//! The range, limit and direction of a scan.

use bytes::Bytes;
use floe_shard::{Data, KeyRange};

/// Selects the rows that `Client::scan` and `Client::pages` return, and their order. The default is all rows in
/// ascending key order. To use Rust's range syntax instead, call `Client::scan_range`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanOptions {
    /// The start of the range, inclusive. If it is empty, the range has no lower bound.
    pub start: Bytes,
    /// The end of the range, exclusive. If it is empty, the range has no upper bound.
    pub end: Bytes,
    /// The maximum number of rows to return, or 0 for no limit.
    pub limit: usize,
    /// Whether to scan in descending key order, starting at the end of the range.
    pub reverse: bool,
}

impl ScanOptions {
    /// Selects all keys that begin with `prefix`.
    pub fn prefix<P>(prefix: impl Data<P>) -> Self {
        let KeyRange { start, end } = KeyRange::prefix(prefix.into_bytes());
        Self { start, end, ..Self::default() }
    }

    /// Selects the keys from `start`, inclusive, to `end`, exclusive. An empty `end` means that there is no upper
    /// bound.
    pub fn range<S, E>(start: impl Data<S>, end: impl Data<E>) -> Self {
        Self { start: start.into_bytes(), end: end.into_bytes(), ..Self::default() }
    }

    /// Limits the scan to `limit` rows. 0 means no limit.
    pub fn limit(self, limit: usize) -> Self {
        Self { limit, ..self }
    }

    /// Returns the rows in descending order of their keys.
    pub fn reverse(self) -> Self {
        Self { reverse: true, ..self }
    }
}
