//! The commands of transactions. `transaction.rs` at the crate's root describes the protocol.
//!
//! - `step` defines the log entries, and `archived` reads them in place.
//! - `part` holds a shard's conditions and writes, which are made of `span`, `mutation` and `small_bytes`.
//! - `token` identifies the optimistic lock under which a part's rows were read.
//! - `mutating_batch` encodes a client's write with mutations as a step.

mod archived;
mod mutating_batch;
mod mutation;
mod part;
mod small_bytes;
mod span;
mod step;
mod token;

pub use archived::with_keys_read;
pub(crate) use archived::{CheckRef, Payload};
pub use mutating_batch::decode_mutating_batch;
pub(crate) use mutating_batch::{encode_mutating_batch, mutating_batch_overhead};
pub use mutation::{Append, MUTATED_BYTES_MAX, Mutation};
pub(crate) use part::{ArchivedChange, check_limits};
pub use part::{
    ArchivedLeaderValidatedRange, ArchivedPart, Change, Check, LOCKED_PART_BYTES_MAX, LeaderValidatedRange,
    PART_BYTES_MAX, Part, RANGE_DELETES_MAX, TRANSACTION_BYTES_MAX,
};
pub use small_bytes::SmallBytes;
pub use span::{Access, Span};
pub(crate) use span::{batch_deletes, covering_span, span_of, visit_batch};
pub use step::{
    ArchivedTransactionStep, Cleanup, STEP_VERSION, STEP_VERSION_MUTATIONS, TransactionId, TransactionStep,
    with_checked_appends, with_precise_mutations, witness_of,
};
pub(crate) use step::{STEP_VERSION_CHECKED_APPENDS, STEP_VERSION_EXTENDED, STEP_VERSION_PRECISE_MUTATIONS};
pub use token::Token;
