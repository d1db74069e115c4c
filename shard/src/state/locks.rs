//! The replicated locks of transactions (`lock_table`), and the index that finds overlapping spans (`span_index`,
//! `few_keys`), which a leader's in-memory state uses as well.

mod few_keys;
mod lock_table;
mod span_index;

pub use lock_table::LockTableItem;
pub(crate) use lock_table::{
    CommitRecord, LOCKS_ENCODED_BYTES_MAX, LockTable, PreparedPart, StagedInfo, WitnessStatus,
};
pub(crate) use span_index::{AccessIndex, SpanIndex};

#[cfg(test)]
pub(crate) mod tests;
