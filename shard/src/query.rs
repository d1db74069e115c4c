//! What a read asks of a shard's state, and the rows that it finds.

use crate::ids::NodeId;
use bytes::Bytes;

/// A view of a shard's state that a node holds for the further pages of a scan: see
/// [`Rest::Held`](crate::Rest::Held).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ViewId {
    /// The node.
    pub node: NodeId,
    /// Its number there, not used by another boot; above 0.
    pub number: u64,
}

/// A read of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// One key.
    Get {
        /// The key.
        key: Bytes,
    },
    /// A range of keys, one consistent view of the shard.
    Scan {
        /// First key, inclusive.
        start: Bytes,
        /// First key after the range; empty = to the shard's end.
        end: Bytes,
        /// At most so many rows; 0 = no limit.
        limit: u32,
        /// At most so many bytes of keys and values; one row is always admitted. An odd number says that the last row
        /// of a page may be a resume marker: see [`Row::place`].
        bytes_max: u32,
        /// From the end of the range towards its start.
        reverse: bool,
        /// The state that its earlier pages were read from; `None` = this is the first page of this shard.
        view: Option<ViewId>,
    },
}

impl Query {
    /// Whether the client understands [resume markers](Row::place). Older clients don't, and ask for pages of an even
    /// number of bytes. Each of their pages, except the last one, has at least one row.
    pub fn takes_places(&self) -> bool {
        matches!(self, Self::Scan { bytes_max, .. } if bytes_max % 2 == 1)
    }

    /// Whether a scan wants more after a page of these rows, if the range goes on.
    pub(crate) fn goes_on_after(&self, rows: &[Row]) -> bool {
        let rows = rows.len() - usize::from(rows.last().is_some_and(Row::is_place));
        matches!(self, Self::Scan { limit, .. } if *limit == 0 || rows < *limit as usize)
    }
}

/// A value and the version of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned {
    /// Version of the key's last write. It rises with each write, and a condition can name it.
    pub version: u64,
    /// The value.
    pub value: Bytes,
}

/// One row of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The key.
    pub key: Bytes,
    /// Its value and version.
    pub value: Versioned,
}

/// The version of a resume marker. No log gets so long.
const PLACE: u64 = u64::MAX;

impl Row {
    /// A resume marker. It is no real row: it ends a page that met too many deleted rows, and `key` is the last key
    /// that the page has looked at. Only the last row of a page can be one, and only if more rows may follow and
    /// [`Query::takes_places`].
    #[doc(alias = "resume marker")]
    pub fn place(key: Bytes) -> Self {
        Self { key, value: Versioned { version: PLACE, value: Bytes::new() } }
    }

    /// Whether it is a [resume marker](Row::place).
    pub fn is_place(&self) -> bool {
        self.value.version == PLACE && self.value.value.is_empty()
    }
}
