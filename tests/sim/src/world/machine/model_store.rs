//! `ModelStore`, a state machine that stands in for the durable store.
//!
//! Towards the shard layer it behaves like the real one. It flushes into a tree, takes checkpoints, and receives a
//! leader's snapshot piece by piece. After a crash, its tree may be ahead of the snapshot that names it. Reading a
//! row that was written before the last flush takes a background job. The cache of fetched rows ([`Fetched`]) is
//! the production code.
//!
//! All rows are in fact kept in memory. The model only tracks which keys would be in a memtable, and pretends that
//! the others need a disk read.
//!
//! The state hash covers the rows, and the sequence of commands that produced them.

use super::checkpoint::Checkpoint;
use super::files::{Applied, Flushed, MachineFiles, OpenedFiles};
use super::stage::{Staged, Staging};
use bytes::Bytes;
use floe_core::worker::MachineFactory;
use floe_raft::{Index, Mark};
use floe_shard::{
    BadPayload, Batch, CommandResult, Dump, DumpHead, EffectView, Fetched, Job, JobDone, KeyRange,
    MemoryStore, Pressure, Query, QueryResult, Rows, ShardId, Stage, StateMachine, StoreInternals, Versioned,
    View, is_within, with_batch, with_command,
};
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// For one in this many commands that wait for a fetch, the memtable's rows are evicted meanwhile, as by a flush.
const FLUSHED_WHILE_WAITING: u64 = 3;
/// One in this many flushes is declined.
const FLUSHES_PER_DECLINE: u64 = 8;
/// A tree is not rewritten to save fewer bytes than this.
const SHRINKS_MIN: u64 = 4 << 10;

/// The state machine.
pub struct ModelStore {
    shard: ShardId,
    files: Arc<OpenedFiles>,
    rows: MemoryStore,
    hash: u64,
    /// The tree that it is flushed into.
    tree: u64,
    /// The trees of earlier states, which the WAL may still refer to.
    former_trees: Vec<u64>,
    /// A snapshot from a leader, not installed yet.
    staged: Option<Arc<Staged>>,
    /// The head of the state that was found in the tree.
    restored_head: Option<DumpHead>,
    /// The results of exactly-once writes that were flushed with that state.
    results: Bytes,
    /// What was written since the last flush began.
    written: Memtable,
    /// The writes that are being flushed or whose flush failed, and whether they have reached the tree.
    flushing: (Memtable, Arc<AtomicBool>),
    flushes: u64,
    /// The size of the tree's contents.
    flushed_bytes: u64,
    fetched: Fetched,
    /// The last command that had to wait for a fetch, and whether that fetch has completed.
    waited: (Index, Arc<AtomicBool>),
}

/// Models a memtable: the keys that can be read without a job, and the memory that is charged for them.
struct Memtable {
    files: Arc<OpenedFiles>,
    keys: BTreeSet<Bytes>,
    bytes: u64,
}

impl Memtable {
    fn new(files: &Arc<OpenedFiles>) -> Self {
        Self { files: files.clone(), keys: BTreeSet::new(), bytes: 0 }
    }

    fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.files.count_written(bytes, 0);
    }

    fn append(&mut self, other: &mut Self) {
        self.keys.append(&mut other.keys);
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for Memtable {
    fn drop(&mut self) {
        self.files.count_written(0, self.bytes);
    }
}

impl ModelStore {
    /// Opens the files for a new process, and returns the factory for its model stores. They report full memory at
    /// `written_max` unflushed bytes.
    pub(crate) fn factory(files: &MachineFiles, written_max: u64) -> MachineFactory {
        let files = files.open(written_max);
        Arc::new(move |shard| Box::new(Self::new(shard, &files)))
    }

    pub(super) fn new(shard: ShardId, files: &Arc<OpenedFiles>) -> Self {
        Self {
            shard,
            files: files.clone(),
            rows: MemoryStore::new(),
            hash: 0,
            tree: files.take_number(),
            former_trees: Vec::new(),
            staged: None,
            restored_head: None,
            results: Bytes::new(),
            written: Memtable::new(files),
            flushing: (Memtable::new(files), Arc::default()),
            flushes: 0,
            flushed_bytes: 0,
            fetched: Fetched::default(),
            waited: Default::default(),
        }
    }

    fn is_in_memtable(&self, key: &Bytes) -> bool {
        self.written.keys.contains(key) || self.flushing.0.keys.contains(key)
    }

    /// Evaluates a command's conditions. Returns `Pending` if a row must be fetched first.
    fn evaluate_conditions(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        let view = rows_of(&self.rows);
        let mut fetched = std::mem::take(&mut self.fetched);
        let judged = with_batch(payload, |batch @ &Batch { command, .. }| {
            if command.conditions.is_empty() || !is_within(command, range) {
                return CommandResult::Written;
            }
            let known = |key: &[u8], _| {
                view.get(key).ok().filter(|_| self.is_in_memtable(&Bytes::copy_from_slice(key)))
            };
            fetched.judge(at, batch, known).err().unwrap_or(CommandResult::Written)
        });
        self.fetched = fetched;
        judged.unwrap_or(CommandResult::Malformed)
    }

    fn record_applied(&mut self, at: Mark, payload: &[u8], result: CommandResult) {
        let outcome = match result {
            CommandResult::ConditionFailed(number) => u64::from(number) + 2,
            CommandResult::Written => 1,
            _ => 0,
        };
        self.hash =
            (self.hash.rotate_left(23) ^ at.index ^ outcome << 48).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        if result != CommandResult::Written {
            return;
        }
        self.written.add(payload.len() as u64);
        let decoded = with_command(payload, |command| {
            for effect in command.effects.iter() {
                if let EffectView::Put { key, .. } | EffectView::Delete { key } = effect {
                    self.written.keys.insert(Bytes::copy_from_slice(key));
                }
            }
        });
        decoded.expect("the command was just applied");
    }

    /// Loads the tree that a snapshot names, which is either staged or already on the disk.
    fn load_tree(&mut self, name: &TreeRef) -> Result<(), String> {
        let Flushed { head, results, hash, rows } = self.files.read(name.tree)?;
        if head.shard != self.shard {
            return Err(format!("tree {} is of {}, not of {}", name.tree, head.shard, self.shard));
        }
        match self.staged.take_if(|staged| staged.number == name.tree) {
            Some(staged) => staged.keep(),
            None => {
                self.restored_head = Some(head);
                self.results = results;
            }
        }
        self.rows = rows;
        self.hash = hash;
        self.tree = name.tree;
        self.flushed_bytes = self.rows.size_bytes();
        Ok(())
    }

    /// Loads the state of a checkpoint, or that of its tree if the tree is at least as new.
    fn load_checkpoint(&mut self, saved: Checkpoint) -> Result<(), String> {
        self.files.count_checkpoint();
        if let Some(tree) = saved.tree {
            self.load_tree(&TreeRef { tree, hash: 0 })?;
            if self.restored_head.as_ref().is_some_and(|head| head.mark.index >= saved.index) {
                return Ok(());
            }
        }
        self.rows = saved.rows;
        self.hash = saved.hash;
        self.restored_head = None;
        self.written.add(saved.written_bytes);
        Ok(())
    }

    /// Switches to a new tree, and remembers the old one for later removal.
    fn replace_tree(&mut self) {
        let left = std::mem::replace(&mut self.tree, self.files.take_number());
        self.former_trees.push(left);
    }
}

fn rows_of(rows: &MemoryStore) -> Arc<dyn View> {
    rows.view().expect("a memory store has views")
}

/// A view for which every read counts as a disk read.
struct OnDisk(Arc<dyn View>);

impl View for OnDisk {
    fn get(&self, key: &[u8]) -> Result<Option<floe_shard::Versioned>, String> {
        self.0.get(key)
    }

    fn read(&self, query: &Query, range: &KeyRange) -> Result<QueryResult, String> {
        self.0.read(query, range)
    }
}

impl StateMachine for ModelStore {
    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
        self.rows.check(payload, range)
    }

    fn only_deletes(&self, payload: &[u8]) -> bool {
        self.rows.only_deletes(payload)
    }

    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        let result = match self.evaluate_conditions(at, payload, range) {
            CommandResult::Pending => {
                let (waited, is_fetched) = &self.waited;
                let has_all = *waited == at.index && is_fetched.load(Ordering::Relaxed);
                assert!(!has_all, "the command at {at} waits again after its fetch has completed");
                self.waited = (at.index, Arc::default());
                return CommandResult::Pending;
            }
            CommandResult::Written => self.rows.apply(at, payload, range),
            failed => failed,
        };
        self.files.record_applied(Applied::new(self.shard, at, payload, result, range, &self.rows));
        self.record_applied(at, payload, result);
        result
    }

    fn reply(&self) -> Bytes {
        self.rows.reply()
    }

    fn fetch(&mut self) -> Job {
        let view = rows_of(&self.rows);
        let (waited, is_fetched) = self.waited.clone();
        if waited.is_multiple_of(FLUSHED_WHILE_WAITING) {
            self.written.keys.clear();
            self.flushing.0.keys.clear();
        }
        let job = self.fetched.job(view);
        Box::new(move || job().inspect(|_| is_fetched.store(true, Ordering::Relaxed)))
    }

    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult {
        self.rows.read(query, range)
    }

    fn read_job(&self, query: &Query, range: &KeyRange) -> Option<Job> {
        if matches!(query, Query::Get { key } if self.is_in_memtable(key)) {
            return None;
        }
        let view = self.rows.view()?;
        let query = query.clone();
        let range = range.clone();
        Some(Box::new(move || view.read(&query, &range).map(JobDone::Read)))
    }

    fn view(&self) -> Option<Arc<dyn View>> {
        let view = self.rows.view()?;
        // Vary this, so that replicas differ in what they can read without a job.
        Some(if (self.hash ^ self.tree).is_multiple_of(3) { Arc::new(OnDisk(view)) } else { view })
    }

    fn dump(&self) -> Box<dyn Dump> {
        Box::new(FullSnapshot { hash: self.hash, rows: self.rows.dump() })
    }

    fn has_files(&self) -> bool {
        true
    }

    fn flush(&mut self, head: &DumpHead) -> Option<Box<dyn Dump>> {
        self.flush_with(head, Bytes::new())
    }

    fn takes_long_results(&self) -> bool {
        true
    }

    fn flush_with(&mut self, head: &DumpHead, results: Bytes) -> Option<Box<dyn Dump>> {
        self.flush_ended();
        self.flushes += 1;
        if self.flushes.is_multiple_of(FLUSHES_PER_DECLINE) {
            return None;
        }
        // Writes that an earlier flush failed to save stay in `flushing`, and are retried with this one.
        self.flushing.0.append(&mut self.written);
        self.flushing.1 = Arc::default();
        self.flushed_bytes = self.rows.size_bytes();
        let hash = self.hash;
        let rows = self.rows.clone();
        Some(Box::new(Flush {
            files: self.files.clone(),
            tree: self.tree,
            flushed: Flushed { head: head.clone(), results, hash, rows },
            former_trees: std::mem::take(&mut self.former_trees),
            is_done: self.flushing.1.clone(),
        }))
    }

    fn checkpoint(&mut self, head: &DumpHead) -> Option<Box<dyn Dump>> {
        self.flush_ended();
        if self.flushing.0.bytes > 0 || !self.former_trees.is_empty() {
            return None;
        }
        Some(Box::new(Checkpoint {
            tree: self.files.is_flushed(self.tree).then_some(self.tree),
            index: head.mark.index,
            written_bytes: self.written.bytes,
            hash: self.hash,
            rows: self.rows.clone(),
        }))
    }

    fn flush_ended(&mut self) {
        if self.flushing.1.load(Ordering::Relaxed) {
            self.flushing = (Memtable::new(&self.files), Arc::default());
        }
    }

    fn stage(&mut self) -> Box<dyn Stage> {
        let staged = Staged::new(&self.files, self.shard);
        self.staged = Some(staged.clone());
        Box::new(Staging(staged))
    }

    fn unstage(&mut self) {
        self.staged = None;
    }

    fn unflushed_bytes(&self) -> u64 {
        self.written.bytes + self.flushing.0.bytes
    }

    fn is_mostly_deleted(&self) -> bool {
        self.flushed_bytes > 2 * self.rows.size_bytes() + SHRINKS_MIN
    }

    fn pressure(&self) -> Pressure {
        self.files.pressure()
    }

    fn restore(&mut self, snapshot: &Bytes) -> Result<(), BadPayload> {
        self.replace_tree();
        self.rows = MemoryStore::new();
        self.hash = 0;
        self.restored_head = None;
        self.fetched = Fetched::default();
        self.waited = Default::default();
        self.flushed_bytes = 0;
        self.written = Memtable::new(&self.files);
        self.flushing = (Memtable::new(&self.files), Arc::default());
        if let Some(saved) = Checkpoint::decode(snapshot) {
            return self.load_checkpoint(saved).map_err(BadPayload::Malformed);
        }
        let name = TreeRef::decode(snapshot).ok_or_else(|| "not the name of a model store's tree".to_owned());
        name.and_then(|name| self.load_tree(&name)).map_err(BadPayload::Malformed)
    }

    fn installed(&mut self) {
        self.files.with_staged(self.shard, |files| files.clear());
        for tree in self.former_trees.drain(..) {
            self.files.remove(tree);
        }
    }

    fn newer(&self) -> Option<DumpHead> {
        self.restored_head.clone()
    }

    fn destroy(&mut self) {
        self.unstage();
        self.replace_tree();
        self.installed();
    }

    fn size_bytes(&self) -> u64 {
        self.rows.size_bytes()
    }

    fn state_hash(&self) -> u64 {
        self.hash.wrapping_add(self.rows.state_hash())
    }

    fn newer_results(&self) -> Option<Bytes> {
        Some(self.results.clone())
    }

    fn split(&self, shard: ShardId, range: &KeyRange) -> Option<Box<dyn StateMachine>> {
        let mut part = Self {
            rows: self.rows.clone(),
            hash: self.hash,
            flushes: self.flushes,
            ..Self::new(shard, &self.files)
        };
        part.shrink(range);
        Some(Box::new(part))
    }

    fn shrink(&mut self, range: &KeyRange) {
        self.rows.shrink(range);
    }

    fn can_merge(&self) -> bool {
        true
    }

    fn merge(&mut self, at: Mark, range: &KeyRange, snapshot: &Bytes) -> Result<(), BadPayload> {
        self.written.add(snapshot.len() as u64);
        self.rows.merge(at, range, &snapshot.slice(8..))
    }

    fn rows(&self) -> Option<Rows> {
        self.rows.rows()
    }

    fn span(&self, payload: &[u8]) -> Option<KeyRange> {
        self.rows.span(payload)
    }

    fn internals(&self) -> &dyn StoreInternals {
        self
    }
}

impl StoreInternals for ModelStore {
    fn supports_transactions(&self) -> bool {
        true
    }

    /// Reads through the view, which sometimes pretends that the row is on disk.
    fn row_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        self.view()?.get_now(key)
    }

    /// Unlike the durable store, this waits as soon as the memtables are full, so that runs get here often.
    fn must_wait_for_room(&self, _is_leader: bool, _only_deletes: &dyn Fn() -> bool) -> bool {
        self.pressure() == Pressure::Full
    }

    fn suits_wal_snapshots(&self) -> bool {
        true
    }

    fn export(&self) -> Option<Arc<dyn floe_shard::Export>> {
        (!self.flushes.is_multiple_of(3)).then(|| Arc::new(super::export::Exported::of(self.dump())) as _)
    }
}

/// A pending flush. Writing it updates the tree, and produces the snapshot that names the tree.
struct Flush {
    files: Arc<OpenedFiles>,
    tree: u64,
    flushed: Flushed,
    /// The trees that nothing refers to any more, which the flush removes.
    former_trees: Vec<u64>,
    is_done: Arc<AtomicBool>,
}

impl Dump for Flush {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let name = TreeRef { tree: self.tree, hash: self.flushed.hash };
        self.files.write(self.tree, self.flushed);
        self.is_done.store(true, Ordering::Relaxed);
        for tree in &self.former_trees {
            self.files.remove(*tree);
        }
        out.write_all(&name.encode())
    }
}

/// The snapshot of a flushed model store: the number of its tree, and the hash of the commands that led to its state.
pub(super) struct TreeRef {
    pub(super) tree: u64,
    pub(super) hash: u64,
}

impl TreeRef {
    const MAGIC: &[u8; 8] = b"SHELFTRE";

    pub(super) fn encode(&self) -> Bytes {
        [*Self::MAGIC, self.tree.to_le_bytes(), self.hash.to_le_bytes()].concat().into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let [magic, tree, hash] = bytes.as_chunks().0 else { return None };
        let is_name = bytes.len() == 24 && magic == Self::MAGIC;
        is_name.then_some(Self { tree: u64::from_le_bytes(*tree), hash: u64::from_le_bytes(*hash) })
    }
}

/// The snapshot for followers: the hash, then all rows.
struct FullSnapshot {
    hash: u64,
    rows: Box<dyn Dump>,
}

impl Dump for FullSnapshot {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.hash.to_le_bytes())?;
        self.rows.write(out)
    }
}

/// Parses the output of a [`FullSnapshot`].
pub(super) fn decode_full_snapshot(body: &Bytes) -> Option<(u64, MemoryStore)> {
    let hash = u64::from_le_bytes(*body.first_chunk()?);
    let mut rows = MemoryStore::new();
    rows.restore(&body.slice(8..)).ok()?;
    Some((hash, rows))
}
