//! The client's cross-shard calls: transactions, batches and snapshots. They are implemented in
//! `engine/core/src/transaction.rs`.

pub(super) mod snapshot;

use super::{Backend, Call, Client, require_applied};
use crate::dispatch::SinkPort;
use crate::error::{CommitOutcome, TransactError, WriteError};
use floe_core::routing::port::Port;
use floe_core::transaction::{Caller, RECHECKED_ROWS_MAX, Transaction, commit_outcome};
use floe_raft::Nanos;
use floe_shard::WriteBatch;
use std::sync::Arc;

impl Client {
    /// Runs `body` in a strictly serializable transaction, and commits if `body` returns `Ok`.
    ///
    /// After a conflict, `body` runs again in a new transaction, whatever it returned, so it should have no side
    /// effects outside the transaction. No attempt starts after the client's timeout has passed.
    ///
    /// The first attempt is optimistic and blocks nobody. Retries queue for the keys that they use: their reads
    /// wait for earlier calls and hold back later writers, so most calls succeed by their second attempt.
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
    /// The error that `body` returned, in which case nothing was written, or the error of the commit.
    /// [`TransactError::Conflict`] is returned only once the timeout has passed.
    pub async fn transact<T, E, F>(&self, body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<TransactError>,
    {
        self.caller().transact(body).await
    }

    /// Blocking version of [`Client::transact`]. `body` should use the transaction's blocking methods.
    ///
    /// # Errors
    /// The same as for [`Client::transact`].
    pub fn transact_blocking<T, E: From<TransactError>>(
        &self,
        body: impl FnMut(Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        self.caller().transact_blocking(body)
    }

    /// Runs `body` in a strictly serializable, read-only transaction that writers cannot make fail.
    ///
    /// The first attempt reads optimistically and costs the same as in [`Client::transact`]. After a conflict, the call
    /// takes a [snapshot](Client::snapshot) of the shards that it has touched, and runs `body` on that. If `body` then
    /// reads other keys, it runs again on a wider snapshot. The third widening covers all keys that the client's role
    /// may read. Writers wait only for the brief pause of a snapshot. A client spaces these snapshots out, so under
    /// constant conflicts its calls take longer.
    ///
    /// If a snapshot cannot be taken within a second, for example because it includes a shard that is down, the call
    /// queues for its keys as `transact` does. It therefore depends only on the keys that `body` reads.
    ///
    /// In an attempt that cannot continue, reads fail with [`TransactError::Conflict`], and whatever `body` returns is
    /// discarded. It should therefore have no side effects. No attempt starts after the client's timeout has passed.
    /// A write makes the later reads and the call fail. As in any transaction, reads through
    /// [`Transaction::unchecked`] may be inconsistent with the others.
    ///
    /// ```no_run
    /// # async fn is_consistent(client: floe::Client) -> Result<bool, floe::TransactError> {
    /// use floe::ScanOptions;
    /// client.read(|tx| async move {
    ///     let users = tx.scan(ScanOptions::prefix("users/")).await?;
    ///     let names = tx.scan(ScanOptions::prefix("names/")).await?;
    ///     Ok(users.len() == names.len())
    /// }).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error that `body` returned from a consistent state, or [`TransactError::Read`] if no attempt has succeeded
    /// in time. The call never fails with a conflict of its own reads.
    pub async fn read<T, E, F>(&self, body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<TransactError>,
    {
        self.caller().read(&self.snapshot_cache, body).await
    }

    /// Blocking version of [`Client::read`]. `body` should use the transaction's blocking methods.
    ///
    /// # Errors
    /// The same as for [`Client::read`].
    pub fn read_blocking<T, E: From<TransactError>>(
        &self,
        body: impl FnMut(Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        self.caller().read_blocking(&self.snapshot_cache, body)
    }

    /// Begins a transaction that you commit with [`Transaction::commit`], and that is not retried after a conflict.
    /// This call sends no request.
    pub fn begin(&self) -> Transaction {
        self.caller().begin()
    }

    /// Applies a batch atomically across any number of shards if all its conditions hold, and otherwise writes
    /// nothing.
    ///
    /// It takes one round of consensus within one shard, or if the first key written also has a condition. Otherwise
    /// it takes two, and does not lock the keys in that key's shard, so write a contended counter first.
    ///
    /// The batch may be up to 16 MiB, and only one shard may receive more than 4 MiB of it. Each range delete must
    /// have an end key.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let mut batch = floe::WriteBatch::new();
    /// batch.if_absent("names/ann").put("users/7", "ann").put("names/ann", "7");
    /// client.write_across_blocking(&batch)?.committed()?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// See `WriteError`. A failed condition is reported as an outcome, not as an error.
    pub fn write_across(&self, batch: &WriteBatch) -> Call<CommitOutcome, WriteError> {
        let decide = if batch.has_conditions() {
            commit_outcome
        } else {
            |response| commit_outcome(require_applied(response)?)
        };
        Call::new(self.caller().begin_commit(batch.into()), decide)
    }

    /// Blocking version of [`Client::write_across`].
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
