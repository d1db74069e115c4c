//! The side of transactions and snapshots that runs in the application's process. Start with [`Transaction`].
//!
//! | module | purpose |
//! |---|---|
//! | `interactive`, `scan`, `writes`, `write_set`, `deleted_ranges` | the `Transaction` API and its write buffer |
//! | `commit` | turns the reads and writes into a batch, and its response into the outcome |
//! | `retry`, `conflict` | the retry loop, and the reasons for conflicts |
//! | `reader`, `read_set`, `read_validator` | sends reads, records them, and validates that they are consistent |
//! | `gets` | batches the gets that are awaited together |
//! | `appends` | versionstamped keys |
//! | `reread` | repeats the reads whose locks were lost, for example in a split |
//! | `queue_position` | the call's ticket and claims, which order it on contended keys |
//! | `caller`, `views` | sends a commit; holds and renews a snapshot |
//! | `snapshot_reads` | the reads of a transaction on a snapshot |
//! | `read_call`, `snapshot_cache` | the loop of `read`; the snapshots that `snapshot_all` shares |
//! | `coverage`, `pacer` | which keys the snapshots of those two calls cover, and how often they are taken |

mod appends;
mod caller;
mod commit;
mod conflict;
mod coverage;
mod deleted_ranges;
mod gets;
mod interactive;
mod pacer;
mod queue_position;
mod read_call;
mod read_set;
mod read_validator;
mod reader;
mod reread;
mod retry;
mod scan;
mod snapshot_cache;
mod snapshot_reads;
mod snapshot_request;
mod views;
mod write_set;
mod writes;

pub use appends::AppendedKey;
pub use caller::{Caller, RECHECKED_ROWS_MAX, commit_outcome};
pub use conflict::{Conflict, ConflictReason};
pub use interactive::{Transaction, checked_key};
pub use scan::{TransactionPages, TransactionRows, TransactionScan, TransactionStream};
pub use snapshot_cache::SnapshotCache;
pub use views::Views;
pub use write_set::Savepoint;
pub use writes::{LimitUsage, TransactionUsage};
