//! Change feeds. A watch, created by [`Client::watch`], yields the current rows of a range and then every change to
//! them.
//!
//! A watch is meant for keeping a mirror up to date, and is not an audit log. After an [`Event::Gap`], a delete is
//! visible only as a key that is missing from [`Event::Rows`], and a row that was created and deleted again is not
//! visible at all. Changes in different shards have no common order, so a mirror may temporarily contain half of a
//! transaction.

use super::{Client, KeyBounds};
use floe_core::bounds::{half_open, with_prefix};

pub use floe_core::watch::{BadCursor, Change, Cursor, Event, Watch, WatchIter, WatchStream};

impl Client {
    /// Watches a range: yields its current rows, and then every change.
    ///
    /// A consumer that falls too far behind receives a gap event, and never slows writers down. Watches require a
    /// built-in store.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// for event in client.watch("a".."c") {
    ///     println!("{:?}", event?);
    /// }
    /// # Ok::<(), floe::Error>(())
    /// ```
    pub fn watch(&self, range: impl KeyBounds) -> Watch {
        self.caller().watch(half_open(&range))
    }

    /// Like [`Client::watch`], for all keys that start with `prefix`.
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Watch {
        self.watch(with_prefix(prefix.as_ref()))
    }
}
