//! The types of a read: a get or scan of one shard, and the rows that it returns.

use crate::message::ids::NodeId;
use bytes::Bytes;

/// Identifies a view that a node retains for the remaining pages of a scan. See [`Rest::Held`](crate::Rest::Held).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ViewId {
    /// The node that holds the view.
    pub node: NodeId,
    /// The view's number on that node. It is above 0, and is not reused after a restart.
    pub number: u64,
}

/// The lowest byte of `bytes_max` in a scan for keys only. Clients use 0xFF otherwise, and older ones an even number.
const KEYS_ONLY: u32 = 0xA5;

/// A read of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Reads one key.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Reads a range of keys from one consistent view of the shard.
    Scan {
        /// The first key, inclusive.
        start: Bytes,
        /// The first key after the range. If it is empty, the scan extends to the end of the shard.
        end: Bytes,
        /// The maximum number of rows, or 0 for no limit.
        limit: u32,
        /// The maximum size of the keys and values. The first row is returned whatever its size. An odd number
        /// signals that the last row of a page may be a resume marker (see [`Row::place`]).
        bytes_max: u32,
        /// Whether to scan from the end of the range towards its start.
        reverse: bool,
        /// The view that the earlier pages were read from, or `None` for the first page of this shard.
        view: Option<ViewId>,
    },
}

impl Query {
    /// Whether the client understands [resume markers](Row::place). Older clients do not, and always request an
    /// even `bytes_max`. Each of their pages except the last has at least one real row.
    pub fn takes_places(&self) -> bool {
        matches!(self, Self::Scan { bytes_max, .. } if bytes_max % 2 == 1)
    }

    /// Marks a scan as one for keys only, which allows the store to return empty values. The mark is the lowest byte of
    /// `bytes_max`, as on the wire. It also asks for resume markers.
    #[doc(hidden)]
    pub fn set_keys_only(&mut self) {
        if let Self::Scan { bytes_max, .. } = self {
            *bytes_max = *bytes_max & !0xFF | KEYS_ONLY;
        }
    }

    /// See [`Query::set_keys_only`].
    #[doc(hidden)]
    pub fn is_keys_only(&self) -> bool {
        matches!(self, Self::Scan { bytes_max, .. } if bytes_max & 0xFF == KEYS_ONLY)
    }

    /// Returns the view and the key if this scans a single key in a held view, which is how a snapshot's get is sent.
    #[doc(hidden)]
    pub fn as_get_in_view(&self) -> Option<(ViewId, &Bytes)> {
        let Self::Scan { start, end, view: Some(view), .. } = self else { return None };
        let is_one_key = !start.is_empty() && end.strip_suffix(&[0]) == Some(&start[..]);
        (is_one_key && !self.is_keys_only()).then_some((*view, start))
    }

    /// Whether the scan's row limit allows more rows after this page.
    pub(crate) fn allows_more_after(&self, rows: &[Row]) -> bool {
        let rows = rows.len() - usize::from(rows.last().is_some_and(Row::is_place));
        matches!(self, Self::Scan { limit, .. } if *limit == 0 || rows < *limit as usize)
    }
}

/// A value and the version of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned {
    /// The version of the key's last write. It increases with each write, and a condition can check it.
    pub version: u64,
    /// The value.
    pub value: Bytes,
}

impl Versioned {
    /// A row of which only the version was read.
    #[doc(hidden)]
    pub fn without_value(version: u64) -> Self {
        Self { version, value: Bytes::new() }
    }
}

/// One row of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The key.
    pub key: Bytes,
    /// Its value and version.
    pub value: Versioned,
}

/// The version that identifies a resume marker. No real version gets this high.
const RESUME_MARKER_VERSION: u64 = u64::MAX;

impl Row {
    /// Creates a resume marker, which ends a page that has skipped too many deleted rows. It is not a real row:
    /// `key` is the last key that the page examined.
    ///
    /// Only the last row of a page can be a marker, and only if more rows may follow and [`Query::takes_places`] is
    /// true.
    #[doc(alias = "resume marker")]
    pub fn place(key: Bytes) -> Self {
        Self { key, value: Versioned { version: RESUME_MARKER_VERSION, value: Bytes::new() } }
    }

    /// Whether this is a [resume marker](Row::place).
    pub fn is_place(&self) -> bool {
        self.value.version == RESUME_MARKER_VERSION && self.value.value.is_empty()
    }
}
