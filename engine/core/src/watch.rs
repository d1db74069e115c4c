//! The consumer's side of a watch (a change feed). `shard/src/state/watch.rs` has the shard's side.
//!
//! The consumer pulls its events through a [`Port`](crate::routing::port::Port) and keeps its own position, so
//! nodes store nothing for it except its parked polls. It first loads the range page by page. Each page comes with
//! a version, and the consumer then polls for the changes above that version. If the shard no longer has them, the
//! consumer reports a gap and loads those keys again.
//!
//! - `cursor`: the version that the consumer has reached in each part of the range.
//! - `feed`: decides what to request next from one shard.
//! - `stream`: sends the requests of all feeds, and turns the responses into events.

mod cursor;
mod feed;
mod stream;

pub use cursor::{BadCursor, Cursor};
pub use stream::WatchStream;

use crate::error::ReadError;
use crate::routing::task::block_on;
use crate::transaction::Caller;
use bytes::Bytes;
use floe_shard::{KeyRange, Row};
use std::fmt;

/// An event of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// All rows in a part of the watched range. Discard any other rows that you have in that part. Every later
    /// change to these keys follows exactly once and in order, until there is a gap.
    Rows {
        /// The part of the range.
        range: KeyRange,
        /// Its rows, in key order.
        rows: Vec<Row>,
    },
    /// The changes that one log entry made in one shard. Changes in different shards have no common order.
    Changes {
        /// The version of the written rows.
        version: u64,
        /// The changes, in the order in which they were applied.
        changes: Vec<Change>,
    },
    /// Changes to some keys may have been missed. [`Event::Rows`] for those keys follow, unless the watch yields
    /// only changes.
    Gap {
        /// The affected keys.
        range: KeyRange,
    },
    /// You have received every write that was acknowledged before the stream started. This event occurs once.
    CaughtUp,
    /// The cursor has advanced, so this is a good time to save it. This event occurs at most once a second.
    Progress,
}

/// A single write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// A put, or an addition with its result.
    Put {
        /// The key.
        key: Bytes,
        /// The new value. It shares a buffer of up to 1 MiB with other changes, so copy it if you keep it for long.
        value: Bytes,
    },
    /// A delete, which may be the result of a TTL.
    Delete {
        /// The key, which may not have existed.
        key: Bytes,
    },
    /// A range delete.
    DeleteRange {
        /// The part of the deleted range that is being watched.
        range: KeyRange,
    },
}

/// A watch that has not started yet, created by `Client::watch`. Iterate over it, or call [`Watch::stream`] in
/// async code.
#[must_use = "a watch does nothing until it is iterated or streamed"]
pub struct Watch {
    caller: Caller,
    /// `None` if the range is empty.
    range: Option<KeyRange>,
    cursor: Option<Cursor>,
    with_rows: bool,
}

impl Caller {
    pub fn watch(self, range: Option<KeyRange>) -> Watch {
        Watch { caller: self, range, cursor: None, with_rows: true }
    }
}

impl Watch {
    /// Continues from the cursor of an earlier watch on the same range and cluster. Any other cursor ends the
    /// stream with [`ReadError::Refused`].
    pub fn resume(self, cursor: Cursor) -> Self {
        Self { cursor: Some(cursor), ..self }
    }

    /// Omits [`Event::Rows`], so that a new stream starts with [`Event::CaughtUp`].
    ///
    /// Read the rows that you need after that event, and again after each gap. You then miss no change, because the
    /// stream establishes its new position before it yields either event.
    pub fn changes_only(self) -> Self {
        Self { with_rows: false, ..self }
    }

    /// Returns the events as a stream, which works with any executor.
    pub fn stream(self) -> WatchStream {
        WatchStream::new(self)
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("range", &self.range).finish_non_exhaustive()
    }
}

impl IntoIterator for Watch {
    type Item = Result<Event, ReadError>;
    type IntoIter = WatchIter;

    fn into_iter(self) -> WatchIter {
        WatchIter(self.stream())
    }
}

/// A blocking iterator over the events of a [`WatchStream`].
#[derive(Debug)]
pub struct WatchIter(WatchStream);

impl WatchIter {
    /// See [`WatchStream::cursor`].
    pub fn cursor(&self) -> Cursor {
        self.0.cursor()
    }
}

impl Iterator for WatchIter {
    type Item = Result<Event, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next_buffered().or_else(|| block_on(self.0.next(), u64::MAX)?)
    }
}
