//! Checks the invariants of transactions that span shards, after every turn of a replica.
//!
//! A broken invariant rarely shows in a client's results, because that takes further rare events. For example, a part
//! that has outlived its commit record is lost only if its own recovery then comes before the next `Resolve`. These
//! checks fail at the moment when the rule is broken:
//!
//! - No part outlives its primary's commit record.
//! - No receipt is removed while the primary's part is staged.
//! - The abort watermark that applies to a key is never lowered, whichever shard has the key.
//! - No two shards serve the same key, and a frozen shard has no parts or records.

use super::Violation;
use floe_shard::ownership::Service;
use floe_shard::transaction::{LockTableItem, SmallBytes, Span, TransactionId};
use floe_shard::{Descriptor, MultiRaft, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The newest state that any replica of a shard has applied.
struct ShardState {
    version: u64,
    descriptor: Descriptor,
    service: Service,
    /// The parts and records.
    holdings: Vec<(TransactionId, LockTableItem)>,
    watermarks: Vec<TransactionId>,
}

/// What was ever seen of a transaction that has had a part.
struct TransactionRecord {
    primary: SmallBytes,
    /// The keys at which it has had a record.
    records: BTreeSet<SmallBytes>,
}

#[derive(Default)]
pub(crate) struct ProtocolChecker {
    shards: BTreeMap<ShardId, ShardState>,
    has_changed: bool,
    /// The shards whose leaders have optimistic locks or claims.
    with_leader_locks: BTreeSet<ShardId>,
    transactions: BTreeMap<TransactionId, TransactionRecord>,
    /// Every watermark that a shard has had, with that shard's range at the time.
    watermarks: BTreeSet<(TransactionId, Span)>,
}

impl ProtocolChecker {
    /// The descriptors of the shards that serve their keys.
    pub fn serving(&self) -> impl Iterator<Item = &Descriptor> {
        self.shards.values().filter(|shard| shard.service == Service::Serving).map(|shard| &shard.descriptor)
    }

    pub fn has_locks(&self) -> bool {
        !self.with_leader_locks.is_empty() || self.holdings().next().is_some()
    }

    pub fn has_frozen_shard(&self) -> bool {
        self.shards.values().any(|shard| shard.service == Service::Frozen)
    }

    fn holdings(&self) -> impl Iterator<Item = &(TransactionId, LockTableItem)> {
        self.shards.values().flat_map(|shard| &shard.holdings)
    }

    /// Records the state of a shard's only replica after its turn.
    pub fn observe_leader(&mut self, shard: ShardId, multi: &MultiRaft) {
        if multi.lock_stats().optimistic_bytes > 0 {
            self.with_leader_locks.insert(shard);
        } else {
            self.with_leader_locks.remove(&shard);
        }
        if !self.observe(shard, multi) {
            self.has_changed |= self.shards.remove(&shard).is_some();
        }
    }

    /// Records the state of a replica. Returns false if the core has no such replica.
    pub fn observe(&mut self, shard: ShardId, multi: &MultiRaft) -> bool {
        let (Some(descriptor), Some(version), Some(service)) =
            (multi.replicas().descriptor(shard), multi.version(shard), multi.service(shard))
        else {
            return false;
        };
        if self.shards.get(&shard).is_none_or(|known| known.version < version) {
            let mut holdings = multi.holdings(shard);
            let watermarks = holdings.extract_if(.., |(_, holding)| *holding == LockTableItem::Watermark);
            let watermarks = Vec::from_iter(watermarks.map(|(id, _)| id));
            self.watermarks.extend(watermarks.iter().map(|id| (*id, descriptor.range.clone().into())));
            let descriptor = descriptor.clone();
            self.shards.insert(shard, ShardState { version, descriptor, service, holdings, watermarks });
            self.has_changed = true;
        }
        true
    }

    pub fn check(&mut self) -> Result<(), Violation> {
        if !std::mem::take(&mut self.has_changed) {
            return Ok(());
        }
        self.record_transactions();
        match self.check_ownership().or_else(|| self.check_records()).or_else(|| self.check_watermarks()) {
            Some(property) => Err(Violation::new(property, self.to_string())),
            None => Ok(()),
        }
    }

    /// Like [`ProtocolChecker::check`], but waits while the observed shards leave a gap. In a cluster, the child of a
    /// split appears later than its parent shrinks, and has some of the records.
    pub fn check_if_complete(&mut self) -> Result<(), Violation> {
        if !self.has_changed {
            return Ok(());
        }
        let starts = BTreeSet::from_iter(self.serving().map(|descriptor| &descriptor.range.start[..]));
        let is_complete = starts.contains(&b""[..])
            && self.serving().all(|descriptor| starts.contains(&descriptor.range.end[..]));
        if is_complete { self.check() } else { Ok(()) }
    }

    fn record_transactions(&mut self) {
        for (id, holding) in self.shards.values().flat_map(|shard| &shard.holdings) {
            match (holding, self.transactions.get_mut(id)) {
                (LockTableItem::Record(key), Some(transaction)) => {
                    _ = transaction.records.insert(key.clone())
                }
                (LockTableItem::Part { primary, .. }, None) => {
                    self.transactions.insert(
                        *id,
                        TransactionRecord { primary: primary.clone(), records: BTreeSet::new() },
                    );
                }
                _ => {}
            }
        }
    }

    fn check_ownership(&self) -> Option<&'static str> {
        let spans = Vec::from_iter(self.serving().map(|descriptor| Span::from(descriptor.range.clone())));
        if spans.iter().enumerate().any(|(at, span)| spans[..at].iter().any(|other| other.overlaps(span))) {
            return Some("one shard per key");
        }
        let is_stuck = |shard: &ShardState| shard.service == Service::Frozen && !shard.holdings.is_empty();
        self.shards.values().any(is_stuck).then_some("frozen with locks")
    }

    fn check_watermarks(&self) -> Option<&'static str> {
        let is_lowered = |(barred, span): &(TransactionId, Span)| {
            let bars =
                |own: &TransactionId| own.coordinator == barred.coordinator && own.serial >= barred.serial;
            self.shards.values().any(|shard| {
                shard.service == Service::Serving
                    && span.overlaps(&Span::from(shard.descriptor.range.clone()))
                    && !shard.watermarks.iter().any(bars)
            })
        };
        self.watermarks.iter().any(is_lowered).then_some("watermark lowered")
    }

    fn check_records(&self) -> Option<&'static str> {
        self.holdings().find_map(|(id, holding)| {
            let LockTableItem::Part { witness, .. } = holding else { return None };
            let TransactionRecord { primary, records } = &self.transactions[id];
            let is_gone = |key: &SmallBytes| {
                !self.holdings().any(|held| *held == (*id, LockTableItem::Record(key.clone())))
            };
            if records.contains(primary) && is_gone(primary) {
                return Some("part outlives record");
            }
            (witness.as_ref() == Some(primary) && records.iter().any(is_gone))
                .then_some("receipt removed early")
        })
    }
}

impl fmt::Display for ProtocolChecker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (shard, ShardState { descriptor, service, holdings, .. }) in &self.shards {
            let leader_locks =
                if self.with_leader_locks.contains(shard) { ", and its leader has locks" } else { "" };
            write!(
                f,
                "\n  shard {} is {service:?} with {:?} and {holdings:?}{leader_locks}",
                shard.0, descriptor.range
            )?;
        }
        Ok(())
    }
}
