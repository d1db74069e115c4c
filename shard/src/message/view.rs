//! A [`View`] is what reads hold: an unchanging state of a shard's rows.
//! [`StateView`] pairs a view of a shard's rows with the key range that the shard had at that time.

use crate::message::descriptor::KeyRange;
use crate::message::query::{Query, Row, Versioned};
use std::fmt;
use std::sync::Arc;

/// An immutable state that can be read on any thread.
///
/// [`View::get`] and [`View::read`] may block on the disk, so a future never calls them. It tries [`View::get_now`]
/// or [`View::read_now`], and falls back to the node's reader threads. Implement those two methods for rows that
/// are in memory, because that saves each read a round trip to another thread.
pub trait View: Send + Sync {
    /// Returns the value of a key within the shard's range.
    ///
    /// # Errors
    /// One of the machine's files cannot be read, or is corrupt.
    fn get(&self, key: &[u8]) -> Result<Option<Versioned>, String>;

    /// Returns what `StateMachine::read` would have returned when the view was taken.
    ///
    /// # Errors
    /// As for [`View::get`].
    fn read(&self, query: &Query, range: &KeyRange) -> Result<QueryResult, String>;

    /// Like [`View::get`], but returns `None` instead of blocking or failing. It may be called on a core, so it
    /// must finish within microseconds.
    fn get_now(&self, _key: &[u8]) -> Option<Option<Versioned>> {
        None
    }

    /// Like [`View::read`], but returns `None` instead of blocking or failing.
    fn read_now(&self, _query: &Query, _range: &KeyRange) -> Option<QueryResult> {
        None
    }

    /// Whether the view pins files or memory that a newer view of the same state would not.
    fn is_outdated(&self) -> bool {
        false
    }

    /// Like [`View::get`], but returns only the version, so that a long value does not have to be read.
    #[doc(hidden)]
    fn version(&self, key: &[u8]) -> Result<Option<u64>, String> {
        Ok(self.get(key)?.map(|row| row.version))
    }

    /// A shortcut for [`View::get_now`] that appends the value to `out` and returns its version. If it returns
    /// `None`, it has appended nothing, and says nothing about the key.
    #[doc(hidden)]
    fn append_now(&self, _key: &[u8], _out: &mut Vec<u8>) -> Option<u64> {
        None
    }

    /// Hints that the key will be read soon. `depth` is the number of pointers to follow, first 1 and then 2.
    #[doc(hidden)]
    fn prefetch(&self, _key: &[u8], _depth: u8) {}

    /// The memory that the view's unflushed rows use.
    #[doc(hidden)]
    fn buffered_bytes(&self) -> u64 {
        0
    }

    /// The same view without its charge against the write buffer, if it has one. It is for holders that have a
    /// budget of their own.
    #[doc(hidden)]
    fn uncharged(&self) -> Option<Arc<dyn View>> {
        None
    }

    /// Whether one of the files that the view reads was found to be corrupt.
    #[doc(hidden)]
    fn is_corrupt(&self) -> bool {
        false
    }
}

/// The result of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryResult {
    /// A get's value.
    Value(Option<Versioned>),
    /// A scan's rows, and whether a limit ended it early.
    Rows(Vec<Row>, bool),
}

/// A shard's state at one moment, which can be read on any thread. Two values are equal if they share the same view
/// object.
#[derive(Clone)]
pub struct StateView {
    /// The rows.
    pub view: Arc<dyn View>,
    /// The shard's range when the view was taken.
    pub range: KeyRange,
}

impl PartialEq for StateView {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.view, &other.view)
    }
}

impl Eq for StateView {}

impl fmt::Debug for StateView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a state of {:?}", self.range)
    }
}
