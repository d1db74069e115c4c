//! The changes that a command makes, in the form that watches receive. `records` encodes them, and `net_effect` removes
//! overlaps between the range deletes of one log entry.

mod net_effect;
mod records;

pub(crate) use net_effect::{net_effect, separate_range_deletes};
pub use records::{ChangeRecord, ChangeRecords, RecordedChange};
pub(crate) use records::{RECORD_HEAD_BYTES, append_record};
