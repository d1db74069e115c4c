//! A consumer's side of a watch. It pulls, through a [`Port`](crate::routing::port::Port), so no node keeps anything
//! for it. `shard/src/changes.rs` has the other side.
//!
//! - `cursor`: what the consumer has, as of the events that it was given.
//! - `feed`: what one shard is asked next.
//! - `stream`: sends the requests of all feeds, and turns their replies into events.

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

/// What a watch yields.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// All rows of a range. Drop any others that you have in it. All later changes of these keys follow, once and in
    /// order, until a gap.
    Rows {
        /// The keys.
        range: KeyRange,
        /// Their rows, in order.
        rows: Vec<Row>,
    },
    /// What one log entry of one shard wrote. Shards have no common order.
    Changes {
        /// The version that the rows have got.
        version: u64,
        /// In the order in which they took effect.
        changes: Vec<Change>,
    },
    /// Changes may be lost, and [`Event::Rows`] follow.
    Gap {
        /// The keys.
        range: KeyRange,
    },
    /// Comes once: you have all that was acknowledged before the stream began.
    CaughtUp,
    /// The cursor has moved. It comes at most once a second.
    Progress,
}

/// One write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// A put, or an addition with its sum.
    Put {
        /// The key.
        key: Bytes,
        /// Its new value. It shares a buffer of up to 1 MiB with other changes, so copy it to keep it for long.
        value: Bytes,
    },
    /// A delete, also by expiry.
    Delete {
        /// The key, which may have been absent.
        key: Bytes,
    },
    /// A range delete.
    DeleteRange {
        /// Those of its keys that are watched.
        range: KeyRange,
    },
}

/// A watch that hasn't begun: `Client::watch`. Iterate over it, or call [`Watch::stream`].
#[must_use = "a watch does nothing until it is iterated or streamed"]
pub struct Watch {
    caller: Caller,
    /// `None` = it is empty.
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
    /// Goes on where an earlier watch of the same range and cluster was. Any other cursor ends the stream as
    /// [`ReadError::Refused`].
    pub fn resume(self, cursor: Cursor) -> Self {
        Self { cursor: Some(cursor), ..self }
    }

    /// Yields no [`Event::Rows`]. A new stream then begins with [`Event::CaughtUp`]. It has its new position before it
    /// yields a gap, so whatever you read afterwards misses no change.
    pub fn changes_only(self) -> Self {
        Self { with_rows: false, ..self }
    }

    /// The events, for any executor.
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

/// A [`WatchStream`] that blocks its thread until the next event.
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
        self.0.next_at_hand().or_else(|| block_on(self.0.next(), u64::MAX)?)
    }
}
