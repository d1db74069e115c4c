//! A client's calls across shards: transactions, batches and snapshots.

pub(super) mod snapshot;

use super::{Backend, Call, Client};
use crate::dispatch::SinkPort;
use crate::error::{CommitOutcome, TransactError, WriteError};
use floe_core::routing::port::Port;
use floe_core::transaction::{Caller, RECHECKED_ROWS_MAX, Transaction, commit_outcome};
use floe_raft::Nanos;
use floe_shard::WriteBatch;
use std::sync::Arc;

impl Client {
    /// Runs `body` in a transaction, and commits that if `body` succeeds.
    ///
    /// After a conflict `body` runs again, in a new transaction, whatever it has returned. So it should have no other
    /// effects. From then on the call has a place in line: its reads wait for earlier calls, and hold later writers
    /// back. No attempt begins after the client's deadline.
    ///
    /// ```no_run
    /// # async fn rename(client: floe::Client) -> Result<bool, floe::TransactError> {
    /// client.transact(|tx| async move {
    ///     let Some(user) = tx.get("names/ann").await? else { return Ok(false) };
    ///     tx.delete("names/ann");
    ///     tx.put("names/anne", user);
    ///     Ok(true)
    /// }).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// That of `body`, and nothing was written. Or that of the commit, which is [`TransactError::Conflict`] only once
    /// the deadline has passed.
    pub async fn transact<T, E, F>(&self, body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<TransactError>,
    {
        self.caller().transact(body).await
    }

    /// [`Client::transact`] on this thread. `body` uses the transaction's blocking calls.
    ///
    /// # Errors
    /// As [`Client::transact`].
    pub fn transact_blocking<T, E: From<TransactError>>(
        &self,
        body: impl FnMut(Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        self.caller().transact_blocking(body)
    }

    /// Begins one attempt at a transaction, which ends with [`Transaction::commit`]. It sends nothing yet.
    pub fn begin(&self) -> Transaction {
        self.caller().begin()
    }

    /// Applies a batch on any keys, in any shards: all of it if all of its conditions hold, or nothing.
    ///
    /// It takes one round of consensus within one shard, and two across shards. Put a hot key first: the shard of the
    /// first key that is written decides, and locks nothing. Its range deletes need ends. It may have 16 MiB, of which
    /// only one shard may get more than 4.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let mut batch = floe::WriteBatch::new();
    /// batch.if_absent("names/ann").put("users/7", "ann").put("names/ann", "7");
    /// client.write_across_blocking(&batch)?.committed()?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    pub fn write_across(&self, batch: &WriteBatch) -> Call<CommitOutcome, WriteError> {
        Call::new(self.caller().begin_commit(batch.into()), commit_outcome)
    }

    /// [`Client::write_across`] on this thread.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn write_across_blocking(&self, batch: &WriteBatch) -> Result<CommitOutcome, WriteError> {
        self.write_across(batch).wait()
    }

    pub(crate) fn caller(&self) -> Caller {
        let port: Arc<dyn Port> = match self.backend.clone() {
            Backend::Node(node) => Arc::new(SinkPort(node)),
            Backend::Remote(remote) => Arc::new(SinkPort(remote)),
        };
        Caller {
            port,
            timeout_ns: self.timeout.as_nanos().try_into().unwrap_or(Nanos::MAX),
            once: self.once.clone(),
            rechecked_rows_max: RECHECKED_ROWS_MAX,
        }
    }
}
