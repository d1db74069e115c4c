//! Which rows a scan reads.

use bytes::Bytes;
use floe_shard::{Data, KeyRange};

/// Which rows `Client::scan` and `Client::pages` return, in which order. `Client::scan_range` takes Rust's ranges
/// instead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanOptions {
    /// First key of the range; empty = from the first key there is.
    pub start: Bytes,
    /// End of the range: this key and later ones are not returned; empty = to the last key there is.
    pub end: Bytes,
    /// Returns at most this many rows; 0 = all.
    pub limit: usize,
    /// Reads from the end of the range towards its start.
    pub reverse: bool,
}

impl ScanOptions {
    /// All keys that begin with `prefix`.
    pub fn prefix<P>(prefix: impl Data<P>) -> Self {
        let KeyRange { start, end } = KeyRange::prefix(prefix.into_bytes());
        Self { start, end, ..Self::default() }
    }

    /// Keys from `start`, inclusive, to `end`, exclusive.
    pub fn range<S, E>(start: impl Data<S>, end: impl Data<E>) -> Self {
        Self { start: start.into_bytes(), end: end.into_bytes(), ..Self::default() }
    }

    /// Returns at most `limit` rows; 0 = all.
    pub fn limit(self, limit: usize) -> Self {
        Self { limit, ..self }
    }

    /// Returns the rows in descending order of their keys.
    pub fn reverse(self) -> Self {
        Self { reverse: true, ..self }
    }
}
