//! Batches the gets of a [`Transaction`] that are awaited together, whether they go to the leaders or to a snapshot.
//!
//! Each get yields once before it is sent. The gets that start in the meantime form a batch, which is read like one
//! `get_many`. They thus share requests, and also the limit on how much is in flight.

use super::Transaction;
use super::reader::{ReadMode, Values};
use crate::error::{ReadError, TransactError};
use crate::routing::shared_future::SharedFuture;
use crate::routing::task::yield_now;
use floe_raft::Nanos;
use floe_shard::BusyReason;
use floe_shard::transaction::SmallBytes;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

type BatchResult = SharedFuture<Result<Values, TransactError>>;

/// The gets that have not been sent yet. Checked and unchecked gets each have their own.
#[derive(Default)]
pub(super) struct UnsentGets {
    /// A get has yielded to let others join it.
    is_collecting: bool,
    batch: Option<UnsentBatch>,
}

struct UnsentBatch {
    keys: Arc<Mutex<Vec<SmallBytes>>>,
    /// Weak, because the batch refers to the transaction, and ends if all of its gets are dropped.
    result: Weak<BatchResult>,
}

/// A get's batch, and the position of its value in the result.
struct BatchedGet {
    result: Arc<BatchResult>,
    at: usize,
}

impl UnsentBatch {
    fn add(&self, key: &SmallBytes) -> Option<BatchedGet> {
        let result = self.result.upgrade()?;
        let mut keys = self.keys.lock();
        keys.push(key.clone());
        Some(BatchedGet { result, at: keys.len() - 1 })
    }
}

impl Transaction {
    /// Reads one key, without the transaction's own writes.
    pub(super) async fn stored_value(&self, key: SmallBytes) -> Result<Option<SmallBytes>, TransactError> {
        let reader = &self.shared.reader;
        let deadline = self.deadline();
        let is_validated = self.mode == ReadMode::Checked && self.shared.snapshot.is_none();
        if is_validated && let Some(value) = reader.get_from_view(&key) {
            return self.fail_on_conflict(reader.settle(self.mode, deadline).await).map(|()| value);
        }

        if let Some(BatchedGet { result, at }) = self.join_other_gets(&key, deadline).await {
            match result.wait().await {
                Ok(values) => return Ok(values[at].clone()),
                Err(
                    error @ (TransactError::Conflict
                    | TransactError::Read(ReadError::Busy(BusyReason::Transport))),
                ) => {
                    return Err(error.clone());
                }
                // The error may concern another key of the batch, so read this key alone.
                Err(_) => {}
            }
        }
        if is_validated {
            return self.fail_on_conflict(reader.get(key, deadline).await);
        }
        Ok(Box::pin(self.stored_values(&[key], deadline)).await?.remove(0))
    }

    /// Yields once. Returns the key's place in a batch, or `None` if no other get has started at the same time.
    async fn join_other_gets(&self, key: &SmallBytes, deadline: Nanos) -> Option<BatchedGet> {
        let unsent = &self.shared.unsent_gets[usize::from(self.mode == ReadMode::Unchecked)];
        // The first get joins a batch only if another has created one, so a lone get allocates nothing.
        let joined = {
            let mut unsent = unsent.lock();
            let is_first = !std::mem::replace(&mut unsent.is_collecting, true);
            (!is_first).then(|| self.add_to_batch(&mut unsent, key, deadline))
        };
        yield_now().await;

        // Whichever get resumes first closes the batch, so it does not matter if the first one was dropped. The key is
        // added under the lock, because another get may start to read the batch as soon as it is closed.
        let mut unsent = unsent.lock();
        let closed = std::mem::take(&mut *unsent).batch;
        joined.or_else(|| closed?.add(key))
    }

    fn add_to_batch(&self, unsent: &mut UnsentGets, key: &SmallBytes, deadline: Nanos) -> BatchedGet {
        if let Some(joined) = unsent.batch.as_ref().and_then(|batch| batch.add(key)) {
            return joined;
        }
        let keys = Arc::new(Mutex::new(vec![key.clone()]));
        let all_keys = Arc::clone(&keys);
        let this = self.clone();
        let result = SharedFuture::new(&self.shared.reader.caller.port, async move {
            let keys = std::mem::take(&mut *all_keys.lock());
            this.stored_values(&keys, deadline).await
        });
        unsent.batch = Some(UnsentBatch { keys, result: Arc::downgrade(&result) });
        BatchedGet { result, at: 0 }
    }
}
