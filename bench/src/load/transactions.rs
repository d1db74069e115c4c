//! Transactions and conditional writes on the keys of one [`Caller`].
//!
//! Nobody else writes those keys, so nothing conflicts, and every value that is read has one correct result. The
//! workloads that write visit the caller's keys in turn. After a compaction, each operation therefore finds its rows
//! in SSTables, until the caller has used all its keys and starts again. The tally counts those `rewrites`.

use crate::load::caller::Caller;
use crate::load::prefix;
use crate::load::tally::{ErrorKind, Operation};
use crate::load::worker::Worker;
use crate::load::workload::{KeyState, Verdict, fill_value, key};
use floe::{TransactError, WriteBatch, WriteOutcome};

/// The number of rows that a read-only transaction reads.
const ROWS_READ: usize = 10;

/// What each operation of a phase does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionKind {
    /// Reads ten rows of random shards, one after another.
    Gets,
    /// Reads the same rows with one `get_many`.
    GetMany,
    /// Reads a row, and writes it on the condition that its version is unchanged.
    ConditionalPut,
    /// Reads and writes two rows of one shard.
    Update,
}

/// Runs operations of one kind until the phase ends.
pub async fn work(caller: &mut Caller, kind: TransactionKind, worker: &Worker<'_>) {
    let mut started = 0;
    let mut next_of = |count: usize| {
        let number = started;
        started += 1;
        worker.tally.borrow_mut().rewrites += u64::from(number >= count);
        number % count
    };
    match kind {
        TransactionKind::Gets => worker.repeat(async || read(caller, false, worker).await).await,
        TransactionKind::GetMany => worker.repeat(async || read(caller, true, worker).await).await,
        TransactionKind::ConditionalPut => {
            let count = caller.keys.len();
            worker.repeat(async || conditional_put(caller, next_of(count), worker).await).await;
        }
        TransactionKind::Update => {
            let pairs = pairs_within_shards(&caller.keys);
            worker.repeat(async || update(caller, pairs[next_of(pairs.len())], worker).await).await;
        }
    }
}

/// Returns the indexes of disjoint pairs of keys that share a shard. There is at least one pair if there are more keys
/// than shards.
fn pairs_within_shards(keys: &[KeyState]) -> Vec<[usize; 2]> {
    let mut indexes = Vec::from_iter(0..keys.len());
    indexes.sort_by_key(|&index| keys[index].shard);
    let shards = indexes.chunk_by(|&one, &next| keys[one].shard == keys[next].shard);
    let mut pairs = Vec::from_iter(shards.flat_map(|shard| shard.as_chunks().0).copied());
    // Go back to the order of the ids. Otherwise all callers would write to the same shard at the same time.
    pairs.sort_unstable_by_key(|&[_, second]| second);
    pairs
}

/// Reads ten rows in a transaction. Consecutive ids have unrelated keys, so the rows are in random shards.
pub async fn read(
    caller: &mut Caller,
    uses_get_many: bool,
    worker: &Worker<'_>,
) -> Result<Operation, ErrorKind> {
    let first = caller.random_index();
    let indexes: [usize; ROWS_READ] = std::array::from_fn(|row| (first + row) % caller.keys.len());
    let keys = &indexes.map(|index| key(caller.keys[index].id));
    let transaction = caller.client(first, worker).transact(|tx| async move {
        if uses_get_many {
            return tx.get_many(keys.iter().map(|key| prefix::before(key))).await;
        }
        let mut values = Vec::with_capacity(ROWS_READ);
        for key in keys {
            values.push(tx.get(prefix::before(key)).await?);
        }
        Ok(values)
    });
    let values = transaction.await.map_err(|error| transaction_failed(&error, worker))?;
    for (row, index) in indexes.into_iter().enumerate() {
        caller.verify_read(index, values[row].as_deref(), worker);
    }
    Ok(Operation::Get)
}

/// Reads and writes two different rows in a transaction.
pub async fn update(
    caller: &mut Caller,
    pair: [usize; 2],
    worker: &Worker<'_>,
) -> Result<Operation, ErrorKind> {
    let rows = &pair.map(|index| issue_write(&mut caller.keys[index], worker));
    let transaction = caller.client(pair[0], worker).transact(|tx| async move {
        let found = [tx.get(&rows[0].0).await?, tx.get(&rows[1].0).await?];
        for (key, value) in rows {
            tx.put(key.clone(), value.clone());
        }
        Ok(found)
    });
    let outcome = transaction.await.map_err(|error| transaction_failed(&error, worker));
    for (row, index) in pair.into_iter().enumerate() {
        if let Ok(found) = &outcome {
            caller.verify_read(index, found[row].as_deref(), worker);
        }
        caller.end_write(index, outcome.as_ref().err().copied());
    }
    outcome.map(|_| Operation::Put)
}

async fn conditional_put(
    caller: &mut Caller,
    index: usize,
    worker: &Worker<'_>,
) -> Result<Operation, ErrorKind> {
    let client = caller.client(index, worker);
    let (key, value) = issue_write(&mut caller.keys[index], worker);
    let found = worker.read(client.get_versioned(&key)).await.map_err(|error| worker.read_failed(&error))?;
    caller.verify_read(index, found.as_ref().map(|row| &row.value[..]), worker);
    // All keys were loaded, so a missing row has just been counted as lost.
    let version = found.ok_or(ErrorKind::Read)?.version;

    let mut batch = WriteBatch::new();
    batch.if_version(key.clone(), version).put(key, value);
    let failure = match client.write(&batch).await {
        Ok(WriteOutcome::Written { .. }) => None,
        Ok(outcome) => {
            // Only an earlier write with an unknown outcome can have changed the row since it was read.
            let state = &caller.keys[index];
            if !caller.unknown.contains_key(&state.id) {
                let describe =
                    || format!("{state:?} was unchanged, but its conditional put ended as {outcome:?}");
                worker.tally.borrow_mut().verdict(Verdict::Wrong, describe);
            }
            worker.tally.borrow_mut().error(ErrorKind::Rejected, &"the condition did not hold");
            Some(ErrorKind::Rejected)
        }
        Err(error) => Some(worker.write_failed(&error)),
    };
    caller.end_write(index, failure);
    failure.map_or(Ok(Operation::Put), Err)
}

/// Issues the key's next version, and returns the key and the value to write.
fn issue_write(state: &mut KeyState, worker: &Worker<'_>) -> (Vec<u8>, Vec<u8>) {
    state.issued += 1;
    let mut value = vec![0; worker.target.payload];
    fill_value(state.id, state.issued, &mut value);
    (prefix::before(&key(state.id)).into_owned(), value)
}

/// Counts a failed transaction, and returns its kind.
fn transaction_failed(error: &TransactError, worker: &Worker<'_>) -> ErrorKind {
    match error {
        TransactError::Read(error) => worker.read_failed(error),
        TransactError::Write(error) => worker.write_failed(error),
        _ => {
            worker.tally.borrow_mut().error(ErrorKind::Rejected, error);
            ErrorKind::Rejected
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_share_a_shard_use_no_key_twice_and_alternate_between_shards() {
        let shards = [1, 0, 1, 0, 2, 1, 1, 0];
        let keys = Vec::from_iter((0..).zip(shards).map(|(id, shard)| KeyState::new(id, shard)));
        assert_eq!(pairs_within_shards(&keys), [[0, 2], [1, 3], [5, 6]]);
    }
}
