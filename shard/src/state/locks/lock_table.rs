//! [`LockTable`] is a shard's replicated transaction state. It changes only when log entries are applied, and is
//! saved with the rows at the same log index, as one rkyv archive. A commit in two rounds uses three lists:
//!
//! - *Prepared parts* hold read locks, write locks and write intents, in every shard except the primary.
//! - *Commit records* show, in the primary, that a transaction has committed and may still have prepared parts.
//! - *Abort watermarks* show, for each coordinator, up to which id transactions can no longer commit in this
//!   primary. One watermark replaces a separate abort record for each transaction.
//!
//! For example, a coordinator prepares transaction 41 in shard B, and its `Commit` to the primary A is delayed.
//! When the part's time to live has passed, B sends `CheckStatus` to A. The order in A's log decides the outcome:
//!
//! - If `Commit` comes first, it stores a record. `CheckStatus` finds the record, and B writes its part.
//! - If `CheckStatus` comes first, it raises the coordinator's watermark to 41, and B discards its part. The late
//!   `Commit` is rejected. So is that of transaction 40, if it is still on its way, and the coordinator retries
//!   both with new ids.
//!
//! # Staged commits
//!
//! In a commit in one round, every shard has a *staged* part, including the primary. Each has a *witness*: the key at
//! which others ask about it. That is the primary key for the primary's part, and the lowest key for any other. The
//! transaction has committed when the coordinator has a confirmation for every part. If the coordinator dies, the
//! primary sends `CheckStatus` to all other witnesses, and a shard without the part raises its watermark, so that the
//! part can no longer be staged. The primary then proposes `Decide`, which commits only if no part is missing.
//!
//! A transaction can abort although all its parts are staged, because a coordinator that lacks a confirmation sends
//! `Decide` to abort it. The first `Decide` in the primary's log wins.
//!
//! A staged part that commits leaves a record at its witness. The primary's record names all parts, and every other
//! one names the primary key. Without these *receipts*, a primary that is resolved last would find a part missing,
//! and abort a committed transaction. If there are staged parts, the table is saved with a fourth list for them.
//!
//! # Invariants
//!
//! - A watermark is never lowered or removed. Otherwise a `Commit` that `CheckStatus` has overtaken would succeed.
//! - A record is removed only by `Forget`, after all parts that it names are resolved. Otherwise a shard that was
//!   unavailable would find no record, and abort its part of a committed transaction.
//! - Within one range epoch, a transaction has at most one witness in a shard, so an id identifies its record.
//! - Parts and records together take at most [`BYTES_MAX`].

use super::span_index::{AccessIndex, SpanIndex};
use crate::machine::{QueryResult, View};
use crate::message::archive::decode_with_magic;
use crate::message::command::transaction::{
    Access, Change, SmallBytes, Span, TransactionId, span_of, visit_batch, witness_of,
};
use crate::message::descriptor::KeyRange;
use crate::message::query::{Query, Versioned};
use bytes::Bytes;
use floe_raft::{if_planted, mix};
use rkyv::rancor::{Panic, ResultExt};
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

const BYTES_MAX: usize = 8 << 20;
/// The maximum size of an encoded table. It leaves room for the watermarks of 65,000 data directories.
pub(crate) const LOCKS_ENCODED_BYTES_MAX: usize = 10 << 20;
/// The fixed cost of a part or a record, in addition to its keys and values.
const ENTRY_BYTES: usize = 128;

/// A part whose conditions held, and whose keys are locked.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct PreparedPart {
    /// The primary key. The shard that owns it knows the outcome.
    pub(crate) primary: SmallBytes,
    pub(crate) time_to_live_ms: u32,
    /// The spans with read locks, which keep the conditions true until the part is resolved.
    pub(crate) reads: Vec<Span>,
    /// The write intents. Additions have already been turned into puts. After a split, a range may extend beyond
    /// the shard.
    pub(crate) changes: Vec<Change>,
}

/// The commit record of a transaction whose other parts may still be prepared.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommitRecord {
    /// The key at which the record is found: the primary key, or the witness of a staged part.
    pub(crate) key: SmallBytes,
    /// The spans to resolve before the record is removed. They are keys rather than shard ids, so they stay valid
    /// across splits. After two rounds they cover the prepared parts. A staged primary lists its own part too, and a
    /// receipt lists only the primary key.
    pub(crate) spans_to_resolve: Vec<Span>,
}

/// What a staged part has in addition to a prepared one. After a split, only the side with the witness keeps it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct StagedInfo {
    /// The record that the part leaves if it commits. It already counts toward the table's size.
    pub(crate) record: CommitRecord,
    /// In the primary, the fields of the exactly-once stamp that is recorded if the part commits.
    pub(crate) stamp: Option<(u128, u64, u64)>,
}

/// The status of a transaction at one of its witnesses.
pub(crate) enum WitnessStatus {
    /// The witness has a commit record.
    Committed,
    /// The witness has a staged part.
    Staged,
    /// The witness has neither. The part may never have arrived, or may have been resolved and forgotten.
    Absent,
}

/// What a shard holds for a transaction. The simulator checks this module's invariants across shards with it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LockTableItem {
    /// A prepared or staged part.
    Part {
        /// The transaction's primary key.
        primary: SmallBytes,
        /// The key at which a staged part is found, if this shard has that key.
        witness: Option<SmallBytes>,
    },
    /// A commit record, with the key at which it is found.
    Record(SmallBytes),
    /// The abort watermark of the transaction's coordinator. It bars this transaction and all earlier ones.
    Watermark,
}

/// The saved form of the table: parts, records and watermarks.
type SavedLists =
    (Vec<(TransactionId, PreparedPart)>, Vec<(TransactionId, CommitRecord)>, Vec<(u128, (u64, u64))>);

/// A shard's replicated transaction state.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockTable {
    parts: BTreeMap<TransactionId, PreparedPart>,
    records: BTreeMap<TransactionId, CommitRecord>,
    staged: BTreeMap<TransactionId, StagedInfo>,
    /// For each coordinator, the highest serial that is barred from committing here.
    watermarks: BTreeMap<u128, (u64, u64)>,
    /// An index over the spans of `parts`. It is rebuilt when the table is loaded.
    locks: AccessIndex<TransactionId>,
    bytes: usize,
}

impl PartialEq for LockTable {
    fn eq(&self, other: &Self) -> bool {
        (&self.parts, &self.records, &self.watermarks) == (&other.parts, &other.records, &other.watermarks)
            && self.staged == other.staged
    }
}

impl floe_raft::Part for LockTable {
    fn empty() -> &'static Self {
        static EMPTY: LockTable = LockTable {
            parts: BTreeMap::new(),
            records: BTreeMap::new(),
            staged: BTreeMap::new(),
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

impl PreparedPart {
    /// One of the part's keys, to identify it to operators.
    pub(crate) fn key(&self) -> Bytes {
        let span = self.changes.first().map(|change| change.span().cloned()).or(self.reads.first().cloned());
        span.map_or_else(Bytes::new, |span| span.to_range().start)
    }

    pub(crate) fn size(&self) -> usize {
        let items = self.reads.iter().map(Span::size).chain(self.changes.iter().map(Change::size));
        ENTRY_BYTES + self.primary.len() + items.sum::<usize>()
    }
}

impl CommitRecord {
    pub(crate) fn size(&self) -> usize {
        ENTRY_BYTES + self.key.len() + self.spans_to_resolve.iter().map(Span::size).sum::<usize>()
    }
}

impl LockTable {
    pub(crate) fn parts(&self) -> &BTreeMap<TransactionId, PreparedPart> {
        &self.parts
    }

    /// The transactions that have a part or a record here.
    pub(crate) fn holders(&self) -> impl Iterator<Item = TransactionId> {
        self.parts.keys().chain(self.records.keys()).copied()
    }

    pub(crate) fn holdings(&self) -> impl Iterator<Item = (TransactionId, LockTableItem)> {
        let parts = self.parts.iter().map(|(id, part)| {
            let witness = self.staged.get(id).map(|staged| staged.record.key.clone());
            (*id, LockTableItem::Part { primary: part.primary.clone(), witness })
        });
        let records =
            self.records.iter().map(|(id, record)| (*id, LockTableItem::Record(record.key.clone())));
        let barred =
            self.watermarks.iter().map(|(&coordinator, &serial)| TransactionId { coordinator, serial });
        parts.chain(records).chain(barred.map(|id| (id, LockTableItem::Watermark)))
    }

    pub(crate) fn has(&self, id: TransactionId) -> bool {
        self.parts.contains_key(&id) || self.records.contains_key(&id)
    }

    pub(crate) fn records(&self) -> &BTreeMap<TransactionId, CommitRecord> {
        &self.records
    }

    /// The size of the parts and records, or 0 if there are none.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn has_room_for(&self, bytes: usize) -> bool {
        self.bytes + bytes <= BYTES_MAX
    }

    /// Returns a transaction whose lock conflicts with this access.
    pub(crate) fn holder(&self, span: Span<&[u8]>, access: Access) -> Option<TransactionId> {
        self.locks.conflict(span, access)
    }

    /// Like [`LockTable::holder`], but considers only the transactions that `is_relevant` selects.
    pub(crate) fn holder_among(
        &self,
        span: Span<&[u8]>,
        access: Access,
        is_relevant: impl Fn(TransactionId) -> bool,
    ) -> Option<TransactionId> {
        self.locks.conflict_among(span, access, is_relevant)
    }

    /// Whether a lock conflicts with the plain command that has this payload.
    pub(crate) fn blocks(&self, payload: &[u8]) -> bool {
        let mut is_blocked = false;
        if !self.parts.is_empty() {
            visit_batch(payload, |span, access| is_blocked |= self.holder(span, access).is_some());
        }
        is_blocked
    }

    pub(crate) fn add_part(&mut self, id: TransactionId, part: PreparedPart) {
        // Remove any earlier part with this id, so that the index and the size stay consistent.
        self.take_part(id);
        for span in part.reads.iter() {
            self.locks.of(Access::Read).insert(span.clone(), id);
        }
        for change in part.changes.iter() {
            self.locks.writes.insert(change.span().cloned(), id);
        }
        self.bytes += part.size();
        self.parts.insert(id, part);
    }

    pub(crate) fn take_part(&mut self, id: TransactionId) -> Option<PreparedPart> {
        let part = self.parts.remove(&id)?;
        for span in part.reads.iter() {
            self.locks.of(Access::Read).remove(span.borrowed(), id);
        }
        for change in part.changes.iter() {
            self.locks.writes.remove(change.span().borrowed(), id);
        }
        self.bytes -= part.size();
        debug_assert!(
            !self.parts.is_empty() || (self.locks.reads.is_empty() && self.locks.writes.is_empty()),
            "{id:?} was the last part, but locks remain: {:?}",
            self.locks
        );
        Some(part)
    }

    /// Marks a part as staged.
    pub(crate) fn add_staged(&mut self, id: TransactionId, staged: StagedInfo) {
        self.take_staged(id);
        self.bytes += staged.record.size();
        self.staged.insert(id, staged);
    }

    pub(crate) fn take_staged(&mut self, id: TransactionId) -> Option<StagedInfo> {
        let staged = self.staged.remove(&id)?;
        self.bytes -= staged.record.size();
        Some(staged)
    }

    pub(crate) fn is_staged(&self, id: TransactionId) -> bool {
        self.staged.contains_key(&id)
    }

    /// If this shard has the transaction's staged primary, returns the covering spans of all its parts.
    pub(crate) fn staged_covering_spans(&self, id: TransactionId) -> Option<&[Span]> {
        let record = &self.staged.get(&id)?.record;
        (record.key == self.parts.get(&id)?.primary).then_some(&record.spans_to_resolve[..])
    }

    /// Looks up a transaction at a witness. The key must match too, because after a merge the shard may have the part
    /// or the record of the former neighbor, which has the same id.
    pub(crate) fn status(&self, id: TransactionId, key: &SmallBytes) -> WitnessStatus {
        let is_at_key = |record: &CommitRecord| record.key == *key;
        if self.records.get(&id).is_some_and(is_at_key) {
            WitnessStatus::Committed
        } else if self.staged.get(&id).is_some_and(|staged| is_at_key(&staged.record)) {
            WitnessStatus::Staged
        } else {
            WitnessStatus::Absent
        }
    }

    pub(crate) fn add_record(&mut self, id: TransactionId, record: CommitRecord) {
        self.bytes += record.size();
        if let Some(replaced) = self.records.insert(id, record) {
            self.bytes -= replaced.size();
        }
    }

    pub(crate) fn forget(&mut self, id: TransactionId) {
        if let Some(record) = self.records.remove(&id) {
            self.bytes -= record.size();
        }
        debug_assert_eq!(
            self.bytes == 0,
            self.parts.is_empty() && self.records.is_empty() && self.staged.is_empty(),
            "the table counts {} bytes after forgetting {id:?}",
            self.bytes
        );
    }

    /// Whether the coordinator's watermark prevents this transaction from committing.
    pub(crate) fn is_barred(&self, id: TransactionId) -> bool {
        self.watermarks.get(&id.coordinator).is_some_and(|watermark| id.serial <= *watermark)
    }

    /// Prevents this transaction, and the coordinator's earlier ones, from committing here in the future. Existing
    /// commit records are not affected.
    pub(crate) fn bar(&mut self, id: TransactionId) {
        let watermark = self.watermarks.entry(id.coordinator).or_default();
        *watermark = id.serial.max(*watermark);
        if_planted!(Bug::WatermarkLowered => *watermark = id.serial);
    }

    /// Returns the table for one side of a split.
    ///
    /// Locked ranges are not clipped. Clipping would replace their bounds with the split key, which may be much
    /// longer, and could push the table over its size limit.
    pub(crate) fn within(&self, range: &KeyRange) -> Self {
        let own = Span::from(range.clone());
        let (mut parts, mut records, watermarks) = self.to_lists();
        parts.retain_mut(|(_, part)| {
            part.reads.retain(|span| span.overlaps(&own));
            part.changes.retain(|change| change.span().overlaps(&own));
            !part.reads.is_empty() || !part.changes.is_empty()
        });
        // A record follows its key, because `CheckStatus` is routed by that key. Both sides keep all
        // watermarks, because a barred transaction's primary key could be in either.
        records.retain(|(_, record)| range.contains(&record.key));
        let mut staged = self.staged_list();
        staged.retain(|(_, staged)| range.contains(&staged.record.key));
        let side = Self::from_lists((parts, records, watermarks), staged);
        debug_assert!(
            side.bytes <= self.bytes,
            "a split grew the table from {} to {}",
            self.bytes,
            side.bytes
        );
        side
    }

    /// Whether a part has a write lock on this key or a higher one.
    pub(crate) fn writes_from(&self, key: &[u8]) -> bool {
        self.locks.writes.first(Span::Range(key, &[])).is_some()
    }

    /// Whether a part has a read lock on this key or a higher one.
    pub(crate) fn reads_from(&self, key: &[u8]) -> bool {
        self.locks.reads.first(Span::Range(key, &[])).is_some()
    }

    /// Merges in the watermarks of a shard that this one absorbs. That shard is frozen, so it has no parts or
    /// records.
    pub(crate) fn absorb(&mut self, other: &Self) {
        for (&coordinator, &serial) in &other.watermarks {
            self.bar(TransactionId { coordinator, serial });
        }
    }

    /// One key and the primary key of each part. A staged primary also lists its transaction's parts in other shards,
    /// because it aborts the transaction if one of them is lost.
    pub(crate) fn keys_of_parts(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.parts.iter().flat_map(|(&id, part)| {
            let all_parts = self.staged_covering_spans(id).unwrap_or_default();
            let witnesses = all_parts.iter().map(|span| witness_of(span, &part.primary));
            let others = witnesses.filter(|key| *key != part.primary);
            let keys = std::iter::once(part.key()).chain(others.map(|key| key.to_bytes()));
            keys.map(|key| (key, part.primary.to_bytes()))
        })
    }

    /// Wraps a view so that reads fail wherever a write lock currently exists. Published views are read on other
    /// threads, which cannot consult the table.
    pub(crate) fn guard(&self, view: Arc<dyn View>) -> Arc<dyn View> {
        if self.locks.writes.is_empty() {
            return view;
        }
        Arc::new(GuardedView { view, locks: self.locks.writes.clone() })
    }

    /// A hash that is equal on all replicas at the same log index. Takes time linear in the number of entries.
    pub(crate) fn summary(&self) -> u64 {
        let serials = self.parts.keys().chain(self.records.keys()).map(|id| &id.serial);
        serials
            .chain(self.watermarks.values())
            .fold(self.bytes as u64, |hash, (boot_epoch, counter)| mix(mix(hash ^ boot_epoch) ^ counter))
    }

    /// Whether the table has staged parts, and therefore a fourth list in its encoding.
    pub(crate) fn has_staged(&self) -> bool {
        !self.staged.is_empty()
    }

    pub(crate) fn encode(&self) -> AlignedVec {
        if self.has_staged() {
            rkyv::to_bytes::<Panic>(&(self.to_lists(), self.staged_list())).always_ok()
        } else {
            rkyv::to_bytes::<Panic>(&self.to_lists()).always_ok()
        }
    }

    /// Returns `None` if the bytes are malformed or exceed the size limits.
    pub(crate) fn decode(bytes: &[u8], has_staged: bool) -> Option<Self> {
        let (lists, staged) = if has_staged {
            decode_with_magic(b"", bytes)?
        } else {
            (decode_with_magic(b"", bytes)?, Vec::new())
        };
        let table = Self::from_lists(lists, staged);
        let is_consistent =
            table.has_staged() == has_staged && table.staged.keys().all(|id| table.parts.contains_key(id));
        (is_consistent && bytes.len() <= LOCKS_ENCODED_BYTES_MAX && table.has_room_for(0)).then_some(table)
    }

    fn to_lists(&self) -> SavedLists {
        let Self { parts, records, watermarks, .. } = self.clone();
        (Vec::from_iter(parts), Vec::from_iter(records), Vec::from_iter(watermarks))
    }

    fn staged_list(&self) -> Vec<(TransactionId, StagedInfo)> {
        Vec::from_iter(self.staged.clone())
    }

    fn from_lists(
        (parts, records, watermarks): SavedLists,
        staged: Vec<(TransactionId, StagedInfo)>,
    ) -> Self {
        let mut table = Self { watermarks: BTreeMap::from_iter(watermarks), ..Self::default() };
        for (id, part) in parts {
            table.add_part(id, part);
        }
        for (id, record) in records {
            table.add_record(id, record);
        }
        for (id, staged) in staged {
            table.add_staged(id, staged);
        }
        table
    }
}

/// A view together with the write locks that existed when it was taken. If a read fails on a lock, the reader sends
/// its request to the core, where it waits.
struct GuardedView {
    view: Arc<dyn View>,
    locks: SpanIndex<TransactionId>,
}

impl GuardedView {
    fn view_if_unlocked(&self, span: Span<&[u8]>) -> Result<&dyn View, &'static str> {
        if self.locks.first(span).is_some() {
            return Err("a transaction has locked the key");
        }
        Ok(&*self.view)
    }
}

impl View for GuardedView {
    fn get(&self, key: &[u8]) -> Result<Option<Versioned>, String> {
        self.view_if_unlocked(Span::Key(key))?.get(key)
    }

    fn read(&self, query: &Query, range: &KeyRange) -> Result<QueryResult, String> {
        self.view_if_unlocked(span_of(query))?.read(query, range)
    }

    fn get_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        self.view_if_unlocked(Span::Key(key)).ok()?.get_now(key)
    }

    fn read_now(&self, query: &Query, range: &KeyRange) -> Option<QueryResult> {
        self.view_if_unlocked(span_of(query)).ok()?.read_now(query, range)
    }

    fn is_corrupt(&self) -> bool {
        self.view.is_corrupt()
    }

    fn is_outdated(&self) -> bool {
        self.view.is_outdated()
    }
}
