//! Follows a range: its rows, and then every change. [`Client::watch`] begins that.
//!
//! A watch is no audit log. After an [`Event::Gap`], a delete shows only as a key that [`Event::Rows`] lacks, and a row
//! that came and went never shows. Shards have no common order, so a mirror may show half of a transaction.

use super::{Client, KeyBounds};
use floe_core::bounds::{half_open, with_prefix};

pub use floe_core::watch::{BadCursor, Change, Cursor, Event, Watch, WatchIter, WatchStream};

impl Client {
    /// Follows a range: its rows, and then every change. A slow consumer gets a gap, and slows no writer. It needs a
    /// built-in store, and cluster version 0.4.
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

    /// [`Client::watch`] for the keys that begin with `prefix`.
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Watch {
        self.watch(with_prefix(prefix.as_ref()))
    }
}
