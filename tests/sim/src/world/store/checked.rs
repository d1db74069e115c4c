//! [`CheckedStore`]: a replica's real store, which is compared with a memory store that applies the same commands.
//!
//! The store's state hash covers only the commands and their results. Equal hashes therefore would not show that a
//! compaction has lost a row or brought one back. So each hash is mapped to the rows that those commands produce in a
//! memory store, the *model*. All replicas share that map, which lets one find its model after a restart or a snapshot
//! from the leader. A difference panics.
//!
//! A model is not shrunk by a split, because both halves continue from the same hash. Only the rows within the shard's
//! range are compared.

use super::Overlap;
use crate::workload::transactions::expiry::rows_of;
use crate::workload::transactions::workload::scan;
use crate::world::machine::{Applied, MachineFiles, OpenedFiles};
use bytes::Bytes;
use floe_core::worker::MachineFactory;
use floe_raft::Mark;
use floe_shard::kinds::{CHECKPOINT_MAGIC, LSM_SNAPSHOT_MAGIC};
use floe_shard::{
    BadPayload, CommandResult, Dump, DumpHead, Job, KeyRange, MemoryStore, Pressure, Query, QueryResult,
    Rows, ShardId, Stage, StateMachine, StoreInternals, View,
};
use floe_store::{LsmStore, Stores};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

/// All rows are compared after a restore, a split or a merge, and otherwise once in this many commands.
const COMMANDS_PER_COMPARISON: u64 = 16;

/// The rows that belong to each state hash.
#[derive(Clone, Default)]
pub(super) struct Models {
    by_hash: Arc<Mutex<BTreeMap<u64, MemoryStore>>>,
    may_fail_reads: Arc<AtomicBool>,
}

impl Models {
    pub(super) fn allow_failed_reads(&self) {
        self.may_fail_reads.store(true, Relaxed);
    }

    fn get(&self, hash: u64) -> MemoryStore {
        let model = self.by_hash.lock().expect("the lock is not poisoned").get(&hash).cloned();
        assert!(hash == 0 || model.is_some(), "no replica has ever had the state hash {hash:x}");
        model.unwrap_or_default()
    }

    fn insert(&self, hash: u64, model: MemoryStore) {
        self.by_hash.lock().expect("the lock is not poisoned").entry(hash).or_insert(model);
    }
}

pub(super) struct CheckedStore {
    shard: ShardId,
    store: Box<dyn StateMachine>,
    models: Models,
    /// Where the applied commands are reported to the checkers of transactions.
    reports: Arc<OpenedFiles>,
    overlap: Overlap,
    /// Whether the rows have been compared since they were last replaced.
    is_compared: bool,
}

impl CheckedStore {
    pub(super) fn factory(
        stores: Arc<Stores>,
        models: &Models,
        files: &MachineFiles,
        overlap: &Overlap,
    ) -> MachineFactory {
        let overlap = overlap.clone();
        let models = models.clone();
        let reports = files.open(u64::MAX);
        Arc::new(move |shard| {
            let store = Box::new(LsmStore::new(shard, &stores));
            let models = models.clone();
            let reports = reports.clone();
            Box::new(Self { shard, store, models, reports, overlap: overlap.clone(), is_compared: true })
        })
    }

    fn compare_rows(&mut self, model: &MemoryStore, range: &KeyRange) {
        let view = self.store.view().expect("the store has views");
        let found = match view.read(&scan(range.clone(), None), range) {
            Ok(QueryResult::Rows(rows, _)) => rows,
            Err(_) if self.models.may_fail_reads.load(Relaxed) => return,
            failed => panic!("a scan of {} fails although no fault is injected: {failed:?}", self.shard),
        };
        let expected = rows_of(&*model.view().expect("the model has views"), range);
        if let Some(at) = (0..found.len().max(expected.len())).find(|&at| found.get(at) != expected.get(at)) {
            let [found, expected] =
                [&found, &expected].map(|rows| rows.get(at).map(|row| (&row.key, row.value.version)));
            panic!("the store of {} has the row {found:?} where its log says {expected:?}", self.shard);
        }
        self.is_compared = true;
    }
}

/// Returns the tree that the body of a store's snapshot or checkpoint refers to, if any.
pub(crate) fn tree_of(body: &[u8]) -> Option<u64> {
    let is_of_store = body.starts_with(LSM_SNAPSHOT_MAGIC) || body.starts_with(CHECKPOINT_MAGIC);
    number_at(body, 24).filter(|&tree| is_of_store && tree > 0)
}

fn number_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide the store's own method")]
impl StateMachine for CheckedStore {
    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        let mut model = self.models.get(self.store.state_hash());
        if !self.is_compared || at.index.is_multiple_of(COMMANDS_PER_COMPARISON) {
            self.compare_rows(&model, range);
        }
        let result = self.store.apply(at, payload, range);
        if result == CommandResult::Pending {
            return result;
        } else if result != CommandResult::OutOfRange {
            let expected = model.apply(at, payload, &KeyRange::all());
            assert_eq!(result, expected, "the result of the command at {at} in {}", self.shard);
        }
        if result == CommandResult::Written {
            assert_eq!(
                self.store.reply(),
                model.reply(),
                "the reply to the command at {at} in {}",
                self.shard
            );
        }
        self.reports.record_applied(Applied::new(self.shard, at, payload, result, range, &model));
        self.models.insert(self.store.state_hash(), model);
        result
    }

    fn restore(&mut self, snapshot: &Bytes) -> Result<(), BadPayload> {
        if snapshot.starts_with(CHECKPOINT_MAGIC) {
            self.reports.count_checkpoint();
        }
        self.is_compared = false;
        self.store.restore(snapshot)
    }

    fn split(&self, shard: ShardId, range: &KeyRange) -> Option<Box<dyn StateMachine>> {
        let store = self.store.split(shard, range)?;
        let models = self.models.clone();
        let reports = self.reports.clone();
        Some(Box::new(Self {
            shard,
            store,
            models,
            reports,
            overlap: self.overlap.clone(),
            is_compared: false,
        }))
    }

    fn merge(&mut self, at: Mark, range: &KeyRange, snapshot: &Bytes) -> Result<(), BadPayload> {
        let mut model = self.models.get(self.store.state_hash());
        self.store.merge(at, range, snapshot)?;
        let mut absorbed = self.models.get(number_at(snapshot, 16).expect("the store has read the header"));
        absorbed.shrink(range);
        let mut rows = Vec::new();
        absorbed.dump().write(&mut rows).expect("writing to memory cannot fail");
        model.merge(at, range, &rows.into())?;
        self.models.insert(self.store.state_hash(), model);
        self.is_compared = false;
        Ok(())
    }

    fn flush(&mut self, head: &DumpHead) -> Option<Box<dyn Dump>> {
        self.store.flush(head).map(|flush| self.overlap.register(flush))
    }

    fn flush_with(&mut self, head: &DumpHead, results: Bytes) -> Option<Box<dyn Dump>> {
        self.store.flush_with(head, results).map(|flush| self.overlap.register(flush))
    }

    // The other methods only forward.

    fn kind_name(&self) -> &'static str {
        self.store.kind_name()
    }

    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
        self.store.check(payload, range)
    }

    fn only_deletes(&self, payload: &[u8]) -> bool {
        self.store.only_deletes(payload)
    }

    fn fetch(&mut self) -> Job {
        self.store.fetch()
    }

    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult {
        self.store.read(query, range)
    }

    fn read_job(&self, query: &Query, range: &KeyRange) -> Option<Job> {
        self.store.read_job(query, range)
    }

    fn view(&self) -> Option<Arc<dyn View>> {
        self.store.view()
    }

    fn dump(&self) -> Box<dyn Dump> {
        self.store.dump()
    }

    fn has_files(&self) -> bool {
        self.store.has_files()
    }

    fn stage(&mut self) -> Box<dyn Stage> {
        self.store.stage()
    }

    fn unstage(&mut self) {
        self.store.unstage();
    }

    fn unflushed_bytes(&self) -> u64 {
        self.store.unflushed_bytes()
    }

    fn is_mostly_deleted(&self) -> bool {
        self.store.is_mostly_deleted()
    }

    fn flush_ended(&mut self) {
        self.store.flush_ended();
    }

    fn pressure(&self) -> Pressure {
        self.store.pressure()
    }

    fn installed(&mut self) {
        self.store.installed();
    }

    fn newer(&self) -> Option<DumpHead> {
        self.store.newer()
    }

    fn destroy(&mut self) {
        self.store.destroy();
    }

    fn size_bytes(&self) -> u64 {
        self.store.size_bytes()
    }

    fn state_hash(&self) -> u64 {
        self.store.state_hash()
    }

    fn shrink(&mut self, range: &KeyRange) {
        self.store.shrink(range);
    }

    fn can_merge(&self) -> bool {
        self.store.can_merge()
    }

    fn rows(&self) -> Option<Rows> {
        self.store.rows()
    }

    fn span(&self, payload: &[u8]) -> Option<KeyRange> {
        self.store.span(payload)
    }

    fn reply(&self) -> Bytes {
        self.store.reply()
    }

    fn takes_long_results(&self) -> bool {
        self.store.takes_long_results()
    }

    fn checkpoint(&mut self, head: &DumpHead) -> Option<Box<dyn Dump>> {
        self.store.checkpoint(head)
    }

    fn newer_results(&self) -> Option<Bytes> {
        self.store.newer_results()
    }

    fn query(&self, key: &[u8], payload: &[u8], range: &KeyRange) -> Result<Bytes, BadPayload> {
        self.store.query(key, payload, range)
    }

    fn query_job(&self, key: &[u8], payload: &[u8], range: &KeyRange) -> Option<Job> {
        self.store.query_job(key, payload, range)
    }

    fn has_rows(&self) -> bool {
        self.store.has_rows()
    }

    fn refusal(&self) -> Option<String> {
        self.store.refusal()
    }

    fn internals(&self) -> &dyn StoreInternals {
        self.store.internals()
    }

    fn internals_mut(&mut self) -> &mut dyn StoreInternals {
        self.store.internals_mut()
    }
}
