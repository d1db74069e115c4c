//! [`LockTable`]: a shard's prepared parts, commit records and abort watermarks. It is replicated state, and is saved
//! as one rkyv archive of three lists.
//!
//! Invariants:
//! - A watermark never falls and is never dropped. Otherwise a `Commit` that `CheckStatus` has overtaken would succeed.
//! - A record goes only by `Forget`. Otherwise a shard that was away would find none, and abort its part.
//! - Parts and records take at most [`BYTES_MAX`].

use super::part::Change;
use super::small_bytes::SmallBytes;
use super::span::{Access, Span, span_of, visit_batch};
use super::span_index::{AccessIndex, SpanIndex};
use super::step::TransactionId;
use crate::archive::unpack_behind;
use crate::descriptor::KeyRange;
use crate::machine::{QueryResult, View};
use crate::query::{Query, Versioned};
use bytes::Bytes;
use floe_raft::{Bug, mix};
use rkyv::rancor::{Panic, ResultExt};
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

const BYTES_MAX: usize = 8 << 20;
/// No encoded table is longer. It has room for the watermarks of 65,000 data directories.
pub(crate) const LOCKS_ENCODED_BYTES_MAX: usize = 10 << 20;
/// What a part or a record counts for besides its keys and values.
const ENTRY_BYTES: usize = 128;

/// A part whose conditions held, and whose keys are locked.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(super) struct Prepared {
    pub(super) primary: SmallBytes,
    pub(super) time_to_live_ms: u32,
    pub(super) reads: Vec<Span>,
    /// None of them is an addition. After a split a range may reach beyond the shard.
    pub(super) changes: Vec<Change>,
}

/// A committed transaction whose other parts may still be prepared.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) primary: SmallBytes,
    pub(super) others: Vec<Span>,
}

type Lists = (Vec<(TransactionId, Prepared)>, Vec<(TransactionId, Record)>, Vec<(u128, (u64, u64))>);

/// What a shard has to remember of transactions.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockTable {
    parts: BTreeMap<TransactionId, Prepared>,
    records: BTreeMap<TransactionId, Record>,
    /// By coordinator: no transaction up to this serial commits here any more.
    watermarks: BTreeMap<u128, (u64, u64)>,
    locks: AccessIndex<TransactionId>,
    bytes: usize,
}

impl PartialEq for LockTable {
    fn eq(&self, other: &Self) -> bool {
        (&self.parts, &self.records, &self.watermarks) == (&other.parts, &other.records, &other.watermarks)
    }
}

impl floe_raft::Part for LockTable {
    fn empty() -> &'static Self {
        static EMPTY: LockTable = LockTable {
            parts: BTreeMap::new(),
            records: BTreeMap::new(),
            watermarks: BTreeMap::new(),
            locks: AccessIndex::EMPTY,
            bytes: 0,
        };
        &EMPTY
    }

    fn is_empty(&self) -> bool {
        self.bytes == 0 && self.watermarks.is_empty()
    }
}

impl Prepared {
    /// One of its keys, for operators.
    pub(super) fn key(&self) -> Bytes {
        let span = self.changes.first().map(|it| it.span().cloned()).or(self.reads.first().cloned());
        span.map_or_else(Bytes::new, |span| span.to_range().start)
    }

    pub(super) fn size(&self) -> usize {
        let items = self.reads.iter().map(Span::size).chain(self.changes.iter().map(Change::size));
        ENTRY_BYTES + self.primary.len() + items.sum::<usize>()
    }
}

impl Record {
    pub(super) fn size(&self) -> usize {
        ENTRY_BYTES + self.primary.len() + self.others.iter().map(Span::size).sum::<usize>()
    }
}

impl LockTable {
    pub(super) fn parts(&self) -> &BTreeMap<TransactionId, Prepared> {
        &self.parts
    }

    /// The transactions that have a part or a record here.
    pub(crate) fn holders(&self) -> impl Iterator<Item = TransactionId> {
        self.parts.keys().chain(self.records.keys()).copied()
    }

    pub(crate) fn has(&self, id: TransactionId) -> bool {
        self.parts.contains_key(&id) || self.records.contains_key(&id)
    }

    pub(super) fn records(&self) -> &BTreeMap<TransactionId, Record> {
        &self.records
    }

    /// What the parts and records take; 0 if there are none.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_room_for(&self, bytes: usize) -> bool {
        self.bytes + bytes <= BYTES_MAX
    }

    /// A transaction whose lock forbids this access.
    pub(super) fn holder(&self, span: Span<&[u8]>, access: Access) -> Option<TransactionId> {
        self.locks.conflict(span, access)
    }

    /// Whether a lock forbids the plain command with this payload.
    pub(crate) fn blocks(&self, payload: &[u8]) -> bool {
        let mut is_blocked = false;
        if !self.parts.is_empty() {
            visit_batch(payload, |span, access| is_blocked |= self.holder(span, access).is_some());
        }
        is_blocked
    }

    pub(super) fn add_part(&mut self, id: TransactionId, part: Prepared) {
        self.take_part(id);
        part.reads.iter().for_each(|span| self.locks.of(Access::Read).insert(span.clone(), id));
        part.changes.iter().for_each(|change| self.locks.writes.insert(change.span().cloned(), id));
        self.bytes += part.size();
        self.parts.insert(id, part);
    }

    pub(super) fn take_part(&mut self, id: TransactionId) -> Option<Prepared> {
        let part = self.parts.remove(&id)?;
        part.reads.iter().for_each(|span| self.locks.of(Access::Read).remove(span.borrowed(), id));
        part.changes.iter().for_each(|change| self.locks.writes.remove(change.span().borrowed(), id));
        self.bytes -= part.size();
        Some(part)
    }

    pub(super) fn add_record(&mut self, id: TransactionId, record: Record) {
        self.bytes += record.size();
        self.bytes -= self.records.insert(id, record).map_or(0, |former| former.size());
    }

    pub(super) fn forget(&mut self, id: TransactionId) {
        self.bytes -= self.records.remove(&id).map_or(0, |record| record.size());
    }

    pub(super) fn is_barred(&self, id: TransactionId) -> bool {
        self.watermarks.get(&id.coordinator).is_some_and(|watermark| id.serial <= *watermark)
    }

    /// Keeps this transaction, and the coordinator's earlier ones, from committing here.
    pub(super) fn bar(&mut self, id: TransactionId) {
        let watermark = self.watermarks.entry(id.coordinator).or_default();
        *watermark = if Bug::WatermarkLowered.is_planted() { id.serial } else { id.serial.max(*watermark) };
    }

    /// The table of a shard that a split has left with this range. Ranges stay whole, so that it can't grow.
    pub(crate) fn within(&self, range: &KeyRange) -> Self {
        let (own, (mut parts, mut records, watermarks)) = (Span::from(range.clone()), self.lists());
        parts.retain_mut(|(_, part)| {
            part.reads.retain(|span| span.overlaps(&own));
            part.changes.retain(|change| change.span().overlaps(&own));
            !part.reads.is_empty() || !part.changes.is_empty()
        });
        records.retain(|(_, record)| range.contains(&record.primary));
        Self::of((parts, records, watermarks))
    }

    /// Whether a part writes this key or a higher one.
    pub(crate) fn writes_from(&self, key: &[u8]) -> bool {
        self.locks.writes.first(Span::Range(key, &[])).is_some()
    }

    /// Takes in the watermarks of a frozen shard, which has nothing else.
    pub(crate) fn absorb(&mut self, other: &Self) {
        for (&coordinator, &serial) in &other.watermarks {
            self.bar(TransactionId { coordinator, serial });
        }
    }

    /// A key and the primary key of each part.
    pub(crate) fn keys_of_parts(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.parts.values().map(|part| (part.key(), part.primary.to_bytes()))
    }

    /// A view that fails wherever a write lock lies now.
    pub(crate) fn guard(&self, view: Arc<dyn View>) -> Arc<dyn View> {
        if self.locks.writes.is_empty() || Bug::ViewIgnoresLocks.is_planted() {
            return view;
        }
        Arc::new(GuardedView { view, locks: self.locks.writes.clone() })
    }

    /// Equal on all replicas at one mark. O(parts and records).
    pub(crate) fn summary(&self) -> u64 {
        let serials = self.parts.keys().chain(self.records.keys()).map(|id| &id.serial);
        serials
            .chain(self.watermarks.values())
            .fold(self.bytes as u64, |hash, it| mix(mix(hash ^ it.0) ^ it.1))
    }

    pub(crate) fn encode(&self) -> AlignedVec {
        rkyv::to_bytes::<Panic>(&self.lists()).always_ok()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let table = Self::of(unpack_behind(b"", bytes)?);
        (bytes.len() <= LOCKS_ENCODED_BYTES_MAX && table.has_room_for(0)).then_some(table)
    }

    fn lists(&self) -> Lists {
        let Self { parts, records, watermarks, .. } = self.clone();
        (Vec::from_iter(parts), Vec::from_iter(records), Vec::from_iter(watermarks))
    }

    fn of((parts, records, watermarks): Lists) -> Self {
        let mut table = Self { watermarks: BTreeMap::from_iter(watermarks), ..Self::default() };
        parts.into_iter().for_each(|(id, part)| table.add_part(id, part));
        records.into_iter().for_each(|(id, record)| table.add_record(id, record));
        table
    }
}

/// A view with the write locks of its moment. A reader whose view fails asks the core, and waits there.
struct GuardedView {
    view: Arc<dyn View>,
    locks: SpanIndex<TransactionId>,
}

impl GuardedView {
    fn open(&self, span: Span<&[u8]>) -> Result<&dyn View, &'static str> {
        self.locks.first(span).map_or(Ok(&*self.view), |_| Err("a transaction has locked the key"))
    }
}

impl View for GuardedView {
    fn get(&self, key: &[u8]) -> Result<Option<Versioned>, String> {
        self.open(Span::Key(key))?.get(key)
    }

    fn read(&self, query: &Query, range: &KeyRange) -> Result<QueryResult, String> {
        self.open(span_of(query))?.read(query, range)
    }

    fn get_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        self.open(Span::Key(key)).ok()?.get_now(key)
    }

    fn read_now(&self, query: &Query, range: &KeyRange) -> Option<QueryResult> {
        self.open(span_of(query)).ok()?.read_now(query, range)
    }

    fn is_damaged(&self) -> bool {
        self.view.is_damaged()
    }

    fn is_outdated(&self) -> bool {
        self.view.is_outdated()
    }
}
