//! Counters, and exactly-once writes.

use super::{Call, Client, decide_write};
use crate::error::{WriteError, WriteOutcome};
use floe_core::op::Reply;
use floe_core::routing::once::Handle;
use floe_os::clock::random;
use floe_shard::{UnknownReason, WriteBatch};

/// The outcome of a batch, with the results of its additions.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Receipt {
    /// Whether the batch was written.
    pub outcome: WriteOutcome,
    /// What each counter held after its [addition](WriteBatch::add), in their order. Empty if a condition failed.
    pub sums: Vec<i64>,
}

impl Client {
    /// The same client, with a client session of its own. A write whose outcome is unknown is sent again, and takes
    /// effect exactly once. That holds for puts, deletes, batches and commands, through failovers, restarts and splits.
    /// The caller gets the first execution's outcome.
    ///
    /// A write still fails as [`WriteError::OutcomeUnknown`] if its outcome stays unknown until its deadline, or if the
    /// shard has forgotten it by then: a shard keeps a session's results for `sessions.expire_after`, a minute by
    /// default, after its last write. Such a write takes effect once at most. A shard without room for results refuses
    /// new writes as [`BusyReason::LogMemory`](crate::BusyReason).
    ///
    /// Make one such client and clone it. Together the clones have up to 1,024 writes under way; more are refused as
    /// busy.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let once = client.exactly_once();
    /// let visits = once.add_blocking("visits", 1)?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    pub fn exactly_once(&self) -> Self {
        Self { once: Some(Handle::new(u128::from(random()) << 64 | u128::from(random()))), ..self.clone() }
    }

    /// Adds to a counter, and returns what it holds then. [`WriteBatch::add`] says what a counter is. Fails as
    /// [`WriteError::Refused`] if the key holds something else, or the sum overflows.
    pub fn add(&self, key: impl AsRef<[u8]>, amount: i64) -> Call<i64, WriteError> {
        Call::new(self.start_batch(WriteBatch::new().add(&key.as_ref(), amount)), |answer| {
            match receipt(answer)? {
                Receipt { outcome: WriteOutcome::ConditionFailed { .. }, .. } => Err(WriteError::Refused(
                    "the key's value is no whole number in decimal, or the sum overflows 64 bits".into(),
                )),
                Receipt { mut sums, .. } => {
                    sums.pop().ok_or(WriteError::OutcomeUnknown(UnknownReason::BadAnswer))
                }
            }
        })
    }

    /// [`Client::add`] on this thread.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn add_blocking(&self, key: impl AsRef<[u8]>, amount: i64) -> Result<i64, WriteError> {
        self.add(key, amount).wait()
    }

    /// [`Client::write`] that also returns the sums of the batch's additions.
    pub fn write_with_sums(&self, batch: &WriteBatch) -> Call<Receipt, WriteError> {
        Call::new(self.start_batch(batch), receipt)
    }
}

fn receipt(answer: Reply) -> Result<Receipt, WriteError> {
    let reply = if let Reply::Value(Some(reply)) = &answer { &reply.value[..] } else { &[] };
    let sums = reply.as_chunks().0.iter().map(|sum| i64::from_le_bytes(*sum)).collect();
    Ok(Receipt { outcome: decide_write(answer)?, sums })
}
