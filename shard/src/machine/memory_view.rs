//! The read path of the memory store. The core reads the live rows, and callers' threads read a clone of them, with
//! the same code.

use super::row_tree::{RowTree, Slot};
use super::state_machine::{QueryResult, View};
use super::stored_key::StoredKey;
use crate::message::descriptor::KeyRange;
use crate::message::query::{Query, Row, Versioned};
use floe_raft::if_planted;

/// The rows of a memory store at one moment.
pub(super) struct MemoryView {
    pub(super) rows: RowTree<Slot>,
    /// The memory that the view would keep if all of its rows were overwritten, or 0 if memory is not limited.
    pub(super) bytes: u64,
}

impl View for MemoryView {
    fn get(&self, key: &[u8]) -> Result<Option<Versioned>, String> {
        Ok(self.rows.find(key))
    }

    fn read(&self, query: &Query, range: &KeyRange) -> Result<QueryResult, String> {
        Ok(self.rows.read(query, range))
    }

    fn get_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        Some(self.rows.find(key))
    }

    fn read_now(&self, query: &Query, range: &KeyRange) -> Option<QueryResult> {
        Some(self.rows.read(query, range))
    }

    fn buffered_bytes(&self) -> u64 {
        self.bytes
    }
}

impl RowTree<Slot> {
    pub(super) fn find(&self, key: &[u8]) -> Option<Versioned> {
        self.get(&StoredKey::new(key)).map(Slot::versioned)
    }

    /// Runs a query within `range`.
    pub(crate) fn read(&self, query: &Query, range: &KeyRange) -> QueryResult {
        match query {
            Query::Get { key } if range.contains(key) => QueryResult::Value(self.find(key)),
            Query::Get { .. } => QueryResult::Value(None),
            Query::Scan { start, end, limit, bytes_max, reverse, .. } => {
                let Some((low, high)) = clip(start, end, range) else {
                    return QueryResult::Rows(Vec::new(), false);
                };
                let limit = if *limit == 0 { usize::MAX } else { *limit as usize };
                let mut found = scan(self, &low, high.as_ref(), *reverse, limit, *bytes_max as usize);
                if_planted!(Bug::BoundaryRowSkipped => super::planted::skip_row(&mut found, &range.start));
                found
            }
        }
    }
}

/// Reads one page of at most `limit` rows and `bytes_max` bytes. The first row is returned whatever its size.
fn scan(
    rows: &RowTree<Slot>,
    low: &StoredKey,
    high: Option<&StoredKey>,
    reverse: bool,
    limit: usize,
    bytes_max: usize,
) -> QueryResult {
    let mut taken = Vec::new();
    let mut bytes = 0_usize;
    let mut more = false;
    rows.visit(low, high, reverse, &mut |key, slot| {
        bytes += key.len() + slot.value.len();
        more = taken.len() >= limit || (bytes > bytes_max && !taken.is_empty());
        if !more {
            taken.push(Row { key: key.to_bytes(), value: slot.versioned() });
        }
        !more
    });
    QueryResult::Rows(taken, more)
}

/// Like [`KeyRange::clip`], but returns the keys of a [`RowTree`].
pub(crate) fn clip(start: &[u8], end: &[u8], range: &KeyRange) -> Option<(StoredKey, Option<StoredKey>)> {
    range.clip(start, end).map(|(low, high)| (StoredKey::new(low), high.map(StoredKey::new)))
}

impl Slot {
    fn versioned(&self) -> Versioned {
        Versioned { version: self.version, value: self.value.clone() }
    }
}
