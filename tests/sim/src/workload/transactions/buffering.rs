//! Transactions that read their own writes, and undo some of them with savepoints.
//!
//! Such a transaction first reads all keys. From then on, each of its reads must return those rows with its own writes
//! applied, or fail.

use super::ClientPort;
use super::workload::{Attempt, own_rows};
use crate::checker::transactions::{Rows, apply};
use floe_core::error::TransactError;
use floe_core::transaction::Transaction;
use floe_shard::KeyRange;
use floe_shard::transaction::Change;
use std::sync::Arc;

/// A transaction, and the rows that it must see.
struct Buffer {
    port: Arc<dyn ClientPort>,
    transaction: Transaction,
    rows: Rows,
}

pub(crate) async fn transact(port: Arc<dyn ClientPort>) {
    let attempt = Attempt::begin(&port);
    let count = port.checkers().keys;
    if attempt.get_many(&Vec::from_iter((0..count).map(|at| port.key(at)))).await.is_err() {
        return;
    }
    let mut changes = port.any_changes();
    let writer = attempt.register(&mut changes);
    let mut buffer =
        Buffer { port: port.clone(), transaction: attempt.transaction.clone(), rows: attempt.rows() };
    match buffer.write_with_rollbacks(changes).await {
        Ok(()) => drop(attempt.commit_buffered(writer).await),
        Err(_) => port.checkers().committed.on_outcome(writer, false),
    }
}

impl Buffer {
    async fn write_with_rollbacks(&mut self, changes: Vec<Change>) -> Result<(), TransactError> {
        for change in changes {
            if self.port.below(2) == 0 {
                self.write_and_undo().await?;
            }
            self.write(change)?;
            self.check_any_read().await?;
        }
        Ok(())
    }

    async fn write_and_undo(&mut self) -> Result<(), TransactError> {
        let savepoint = self.transaction.savepoint();
        let rows = self.rows.clone();
        let usage = self.transaction.usage();
        for change in self.port.any_changes() {
            // A key cannot have both an addition and a mutation. The rejected write must leave no trace.
            drop(self.write(change));
        }
        // These are never committed, so they may cover the other clients' rows.
        let KeyRange { start, end } = self.port.any_range(4);
        match self.port.below(4) {
            0 => {
                self.transaction.delete_prefix(&start[..1]);
                self.rows.retain(|key, _| key[0] != start[0]);
            }
            1 => {
                self.transaction.try_delete_range(end.clone()..)?;
                self.rows.retain(|key, _| *key < end);
            }
            _ => {}
        }
        self.check_any_read().await?;

        self.transaction.rollback_to(&savepoint)?;
        self.rows = rows;
        let after = self.transaction.usage();
        if (after.range_deletes, after.additions) != (usage.range_deletes, usage.additions) {
            self.port.checkers().fail("savepoint", format!("the usage was {usage:?}, and is {after:?}"));
        }
        Ok(())
    }

    fn write(&mut self, change: Change) -> Result<(), TransactError> {
        let transaction = &self.transaction;
        match change.clone() {
            Change::Put(key, value) => transaction.try_put(key.to_bytes(), value.to_bytes()),
            Change::Delete(key) => transaction.try_delete(key.to_bytes()),
            Change::DeleteRange(start, end) => transaction.try_delete_range(start.to_bytes()..end.to_bytes()),
            Change::Add(key, amount) => transaction.try_add(key.to_bytes(), amount),
            Change::Mutate(key, mutations) => {
                for mutation in mutations {
                    transaction.try_mutate(key.to_bytes(), mutation)?;
                }
                Ok(())
            }
            Change::Append(_) => unreachable!("only a queue's producer appends"),
        }?;
        apply(change, &mut self.rows);
        Ok(())
    }

    async fn check_any_read(&self) -> Result<(), TransactError> {
        let (found, mut expected) =
            if self.port.below(3) == 0 { self.get().await? } else { self.scan().await? };
        expected.retain(|key, _| key.ends_with(b"tx"));
        if found != expected {
            self.port.checkers().fail("read your writes", format!("{found:?} instead of {expected:?}"));
        }
        Ok(())
    }

    /// Reads a row, and sometimes requires that it keeps its version. Returns what was found and what was expected.
    async fn get(&self) -> Result<(Rows, Rows), TransactError> {
        let key = self.port.key(self.port.any_key_index()).to_bytes();
        let row = self.transaction.get_versioned(&key).await?;
        if let Some(row) = row.as_ref().filter(|row| row.version > 0 && self.port.below(2) == 0) {
            self.transaction.if_version(&key, row.version);
        }
        let expected = self.rows.get(&key).map(|value| (key.clone(), value.clone()));
        Ok((row.map(|row| (key, row.value)).into_iter().collect(), expected.into_iter().collect()))
    }

    /// Scans and counts a range. Returns what was found and what was expected.
    async fn scan(&self) -> Result<(Rows, Rows), TransactError> {
        let KeyRange { start, end } = self.port.any_range(8);
        let is_reversed = self.port.below(2) == 0;
        let scan = self.transaction.scan_range(start.clone()..end.clone());
        let mut stream = if is_reversed { scan.reverse() } else { scan }.stream();
        let mut rows = Vec::new();
        while let Some(row) = stream.next().await {
            rows.push(row?);
        }
        let count = self.transaction.count(start.clone()..end.clone()).await?;
        let is_ordered =
            rows.is_sorted_by(|one, next| if is_reversed { one.key > next.key } else { one.key < next.key });
        if count != rows.len() as u64 || !is_ordered {
            self.port.checkers().fail("read your writes", format!("{count} rows are scanned as {rows:?}"));
        }
        let mut found = own_rows(rows);
        found.retain(|key, _| key.ends_with(b"tx"));
        Ok((found, self.rows.range(start..end).map(|(key, value)| (key.clone(), value.clone())).collect()))
    }
}
