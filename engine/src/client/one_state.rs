//! Lets scans and `get_many` see one state of the cluster, however its keys are divided into shards.
//!
//! Shards split automatically, so a program that is right on one shard must stay right on two. The cost depends on
//! what a call turns out to need:
//!
//! | the call | reads |
//! |---|---|
//! | a scan whose range is in one shard, or whose first page reaches its limit | one view of that shard |
//! | `get_many`, a scan into memory, or a scan whose rows fit into a page | a read-only transaction |
//! | any other scan | a snapshot of its range |
//!
//! A custom state machine has neither transactions nor snapshots. It rejects the transaction's first read, and the call
//! then reads each shard by itself.

use super::Client;
use super::call::{WaitMode, complete};
use super::scan::ScanOptions;
use crate::error::{ReadError, TransactError};
use bytes::Bytes;
use floe_core::routing::task::block_on;
use floe_core::transaction::{Transaction, Views};
use floe_shard::kinds::{NODE_WITHOUT_TRANSACTIONS, SHARD_WITHOUT_TRANSACTIONS};
use floe_shard::{Consistency, KeyRange, Row};
use std::sync::Arc;

/// Where the rows of a scan across shards come from.
pub(super) enum AcrossShards {
    /// These are all of them.
    Rows(Vec<Row>),
    /// They are too many to return at once, and are to be read from this snapshot.
    Snapshot(Arc<Views>),
    /// The state machine cannot provide one state.
    Unsupported,
}

impl Client {
    /// Returns a clone of this client whose scans and `get_many` read each shard by itself, so they may see half of a
    /// transaction. In exchange, they pause no writer, and a scan gets as far as the first shard that is down.
    ///
    /// Stale reads always work like this, and so do custom state machines.
    pub fn per_shard(&self) -> Self {
        Self { is_per_shard: true, ..self.clone() }
    }

    pub(super) fn reads_one_state(&self) -> bool {
        !self.is_per_shard && !matches!(self.consistency, Consistency::Stale { .. })
    }

    /// Returns `None` if the state machine has no transactions.
    pub(super) async fn get_in_one_state(
        &self,
        keys: &[Bytes],
        wait_mode: WaitMode,
    ) -> Result<Option<Vec<Option<Bytes>>>, ReadError> {
        if_supported(match wait_mode {
            WaitMode::Async => self.read(|tx| tx.get_many(keys.to_vec())).await,
            WaitMode::Blocking => self.read_blocking(|tx| tx.get_many_blocking(keys)),
        })
    }

    /// Reads the rows of a scan if they take at most `bytes_max`, and otherwise takes a snapshot of its range.
    pub(super) async fn scan_across_shards(
        &self,
        options: &ScanOptions,
        bytes_max: usize,
        wait_mode: WaitMode,
    ) -> Result<AcrossShards, ReadError> {
        let attempt = |tx| rows_within(tx, options.clone(), bytes_max, wait_mode);
        let found = match wait_mode {
            WaitMode::Async => self.read(attempt).await,
            WaitMode::Blocking => self.read_blocking(|tx| complete(attempt(tx))),
        };
        match if_supported(found)? {
            None => return Ok(AcrossShards::Unsupported),
            Some(Some(rows)) => return Ok(AcrossShards::Rows(rows)),
            Some(None) => {}
        }

        let caller = self.caller();
        let snapshot =
            caller.snapshot(vec![KeyRange { start: options.start.clone(), end: options.end.clone() }]);
        let views = match wait_mode {
            WaitMode::Async => snapshot.await,
            WaitMode::Blocking => block_on(snapshot, self.deadline()).unwrap_or(Err(ReadError::TimedOut)),
        };
        views.map(AcrossShards::Snapshot)
    }
}

/// Returns the rows of a scan, or `None` as soon as they exceed `bytes_max`.
async fn rows_within(
    tx: Transaction,
    options: ScanOptions,
    bytes_max: usize,
    wait_mode: WaitMode,
) -> Result<Option<Vec<Row>>, TransactError> {
    let mut pages = tx.pages(options);
    let mut rows = Vec::new();
    let mut bytes = 0;
    loop {
        let page = match wait_mode {
            WaitMode::Async => pages.next().await,
            WaitMode::Blocking => pages.next_blocking(),
        };
        let Some(page) = page.transpose()? else { return Ok(Some(rows)) };
        bytes += page.iter().map(|row| row.key.len() + row.value.value.len()).sum::<usize>();
        if bytes > bytes_max {
            return Ok(None);
        }
        rows.extend(page);
    }
}

/// Converts the result of a read-only transaction. `None` means that the state machine has rejected its reads.
fn if_supported<T>(result: Result<T, TransactError>) -> Result<Option<T>, ReadError> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(TransactError::Read(ReadError::Refused(why)))
            if [NODE_WITHOUT_TRANSACTIONS, SHARD_WITHOUT_TRANSACTIONS].contains(&&*why) =>
        {
            Ok(None)
        }
        Err(TransactError::Read(error)) => Err(error),
        Err(other) => Err(ReadError::Refused(other.to_string())),
    }
}
