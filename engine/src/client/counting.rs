//! Atomic counters, and exactly-once writes.

use super::{Call, Client, decide_write, require_applied};
use crate::error::{WriteError, WriteOutcome};
use floe_core::op::Response;
use floe_core::routing::once::ClientSession;
use floe_os::clock::random;
use floe_shard::{UnknownReason, WriteBatch};

/// The outcome of a batch, with the results of its additions.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Receipt {
    /// Whether the batch was written.
    pub outcome: WriteOutcome,
    /// The value of each counter after its [addition](WriteBatch::add), in the order of the additions. It is empty
    /// if a condition failed.
    pub sums: Vec<i64>,
}

impl Client {
    /// Returns a clone of this client with a new client session, whose writes are applied exactly once.
    ///
    /// A write with an unknown outcome is resent automatically. The shard recognizes the duplicate, and returns the
    /// result of the first execution. This covers puts, deletes, batches and commands, across failovers, restarts
    /// and splits.
    ///
    /// A write can still fail as [`WriteError::OutcomeUnknown`], in which case it is applied at most once. That
    /// happens if the outcome is still unknown at the deadline, or if the shard has forgotten it by then. A shard
    /// keeps a session's results for `sessions.expire_after` (a minute by default) after its last write. A shard
    /// that has no room for more results rejects new writes with [`BusyReason::LogMemory`](crate::BusyReason).
    ///
    /// Create one such client and clone it, rather than calling this for every write. The clones together may have
    /// up to 1,024 writes in flight, and further writes are rejected as busy.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let once = client.exactly_once();
    /// let visits = once.add_blocking("visits", 1)?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    pub fn exactly_once(&self) -> Self {
        Self {
            once: Some(ClientSession::new(u128::from(random()) << 64 | u128::from(random()))),
            ..self.clone()
        }
    }

    /// Atomically adds `amount` to a counter, and returns its new value. [`WriteBatch::add`] describes how counters
    /// are stored.
    ///
    /// # Errors
    /// [`WriteError::Refused`] if the key's value is not a counter, or if the sum overflows. Otherwise the same as
    /// for any write.
    pub fn add(&self, key: impl AsRef<[u8]>, amount: i64) -> Call<i64, WriteError> {
        Call::new(self.start_batch(WriteBatch::new().add(&key.as_ref(), amount)), |answer| {
            match receipt(answer)? {
                Receipt { outcome: WriteOutcome::ConditionFailed { .. }, .. } => Err(WriteError::Refused(
                    "the key's value is not a decimal integer, or the sum overflows 64 bits".into(),
                )),
                Receipt { mut sums, .. } => {
                    sums.pop().ok_or(WriteError::OutcomeUnknown(UnknownReason::BadAnswer))
                }
            }
        })
    }

    /// Blocking version of [`Client::add`].
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn add_blocking(&self, key: impl AsRef<[u8]>, amount: i64) -> Result<i64, WriteError> {
        self.add(key, amount).wait()
    }

    /// Like [`Client::write`], but also returns the new values of the counters that the batch adds to.
    pub fn write_with_sums(&self, batch: &WriteBatch) -> Call<Receipt, WriteError> {
        let decide =
            if batch.has_conditions() { receipt } else { |response| receipt(require_applied(response)?) };
        Call::new(self.start_batch(batch), decide)
    }
}

fn receipt(answer: Response) -> Result<Receipt, WriteError> {
    let response = if let Response::Value(Some(response)) = &answer { &response.value[..] } else { &[] };
    let sums = response.as_chunks().0.iter().map(|sum| i64::from_le_bytes(*sum)).collect();
    Ok(Receipt { outcome: decide_write(answer)?, sums })
}
