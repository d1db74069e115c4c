//! The deliberately wrong logic of a planted bug. `raft/src/planted.rs` lists them.

use super::state_machine::QueryResult;

/// Omits a row from a page.
pub(crate) fn skip_row(found: &mut QueryResult, key: &[u8]) {
    if let QueryResult::Rows(rows, _) = found {
        rows.retain(|row| row.key != key);
    }
}
