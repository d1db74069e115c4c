//! [`Transaction::append`] writes under a versionstamped key, and [`AppendedKey`] tells the caller that key.
//! `shard/src/message/command/transaction/mutation.rs` describes how the shard forms it.

use super::Transaction;
use crate::error::{TransactError, WriteError};
use bytes::Bytes;
use floe_shard::Data;
use floe_shard::transaction::{Append, Change, SmallBytes};
use std::sync::{Arc, OnceLock};

/// The key of a [`Transaction::append`], which becomes known when the transaction commits.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AppendedKey(Arc<OnceLock<Bytes>>);

impl AppendedKey {
    /// Returns the key once the commit has succeeded. It stays `None` if the append was rolled back, or if its attempt
    /// has failed or has an unknown outcome.
    pub fn get(&self) -> Option<Bytes> {
        self.0.get().cloned()
    }
}

impl Transaction {
    /// Stores a value under a new key when the transaction commits. That key is `prefix` followed by 10 bytes, which
    /// make it sort after those of all earlier appends to the prefix, even if they were imported from another cluster.
    ///
    /// The keys are therefore in the serial order of their transactions, and a scan that has seen one of them has
    /// missed none before it. Appends do not conflict with each other.
    ///
    /// A transaction may append several values, but only to one prefix. They are written after its other writes, and it
    /// cannot read them. Every shard other than the prefix's may then receive at most 4 MiB. Appends need cluster
    /// version 0.5.
    pub fn append<P, V>(&self, prefix: impl Data<P>, value: impl Data<V>) -> AppendedKey {
        let key = AppendedKey(Arc::default());
        let append = Append::new(prefix.into_bytes().into(), value.into_bytes().into());
        self.buffer(|writes| writes.append(append, key.clone()));
        key
    }

    /// Like [`Transaction::append`], but reports a rejected write at once.
    ///
    /// # Errors
    /// The same as for [`Transaction::try_put`], or the transaction has already appended to another prefix.
    pub fn try_append<P, V>(
        &self,
        prefix: impl Data<P>,
        value: impl Data<V>,
    ) -> Result<AppendedKey, TransactError> {
        let key = AppendedKey(Arc::default());
        let append = Append::new(prefix.into_bytes().into(), value.into_bytes().into());
        self.try_buffer(|writes| writes.append(append, key.clone()))?;
        Ok(key)
    }
}

/// The buffered appends of one transaction, in order.
#[derive(Default)]
pub(super) struct Appends(Vec<(Append, AppendedKey)>);

impl Appends {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn truncate(&mut self, len: usize) {
        self.0.truncate(len);
    }

    /// Adds an append, and returns its size.
    pub(super) fn push(&mut self, append: Append, key: AppendedKey) -> Result<usize, TransactError> {
        let change = Change::Append(append.clone().into());
        change.check().map_err(TransactError::of_limit)?;
        if self.primary().is_some_and(|primary| primary != append.routing_key()) {
            return Err(WriteError::Refused("a transaction can append to only one prefix".into()).into());
        }
        self.0.push((append, key));
        Ok(change.size())
    }

    /// The key whose shard has to decide the commit, because the new keys contain the version of that decision.
    pub(super) fn primary(&self) -> Option<SmallBytes> {
        self.0.first().map(|(append, _)| append.routing_key())
    }

    pub(super) fn changes(&self) -> impl Iterator<Item = Change> {
        self.0.iter().map(|(append, _)| Change::Append(append.clone().into()))
    }

    pub(super) fn on_committed(&self, version: u64) {
        for ((append, key), position) in self.0.iter().zip(0..) {
            key.0.get_or_init(|| append.key(version, position).to_bytes());
        }
    }
}
