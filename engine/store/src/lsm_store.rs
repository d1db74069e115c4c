//! [`LsmStore`]: the durable state machine of one replica, made of memtables on top of a tree of SSTables.
//!
//! The shard's core calls it through the `StateMachine` trait, and none of these calls may wait for SSTable data. A
//! command changes only the active memtable. A flush seals that memtable and writes it in the background
//! (`flush.rs`), and the memtable is released once the new SSTables are published. Reads use a point-in-time view
//! (`view.rs`).
//!
//! A conditional write may need a row from disk. For example, suppose that a command requires key `k` to have
//! version 7. If neither the memtables nor the caches know `k` (`cached_reads.rs`), `apply` returns `Pending` without
//! changing anything. A background job then evaluates the condition, and the command is applied again with the result
//! ([`Fetched`]).

mod cached_reads;
mod internals;
mod preread;
#[cfg(test)]
mod probes;
mod restore;

use super::checkpoint::{Checkpoint, suits_checkpoint};
use super::error::StoreError;
use super::flush::{TreeFlush, snapshot_body};
use super::gaps::GapTracker;
use super::memtable::{ActiveMemtable, BufferCharge, Memtable, SealedMemtable};
use super::shrinkage;
use super::snapshot_format::{self, FullSnapshot};
use super::state_hash::chain;
use super::stores::{Stores, TreeHandle};
use super::transfer::staging::{StagedTree, Staging};
use super::tree::Tables;
use super::view::LsmView;
use bytes::Bytes;
use floe_os::clock;
use floe_raft::{Mark, if_planted};
use floe_shard::command::as_plain;
use floe_shard::kinds::LSM_KIND;
use floe_shard::{
    BadPayload, Batch, CommandResult, CommandView, Dump, DumpHead, EffectView, Fetched, Job, JobDone,
    KeyRange, Pressure, Query, QueryResult, Rows, ShardId, Stage, StateMachine, StoreInternals, StoredKey,
    Sums, View, check_command, is_within, only_deletes, with_batch,
};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

/// One in this many commands is timed, because timing costs as much as a small command. The number is prime so that
/// the samples do not align with the batches in which rows enter the memtable.
const APPLIED_PER_MEASURED: u64 = 61;

/// The durable state of one shard's replica.
pub struct LsmStore {
    shard: ShardId,
    stores: Arc<Stores>,
    /// Only the core takes this lock. It exists because reads through `&self` have to insert the buffered rows
    /// first.
    active: Mutex<ActiveMemtable>,
    gap_tracker: GapTracker,
    /// The share of the write buffer that `active` uses.
    charge: BufferCharge,
    /// Immutable memtables that are waiting to be flushed or released, newest first.
    sealed: Vec<Arc<SealedMemtable>>,
    tree_handle: Arc<TreeHandle>,
    /// The tree of the shard that this one was split from. It is used until the first flush has copied it.
    origin: Option<Arc<TreeHandle>>,
    /// The shard's key range. Memtables and SSTables may contain rows outside it, which are ignored.
    range: KeyRange,
    /// Previous trees that the last durable snapshot may still refer to. They are deleted once a snapshot of
    /// another tree is installed, or by the next flush.
    retired: Vec<Arc<TreeHandle>>,
    /// A snapshot from the leader that has not been installed yet.
    staged: Option<Arc<StagedTree>>,
    hash: u64,
    /// The total size of the commands applied since the last flush or checkpoint.
    applied_bytes: u64,
    /// The snapshot header and the command results that a restore found in the tree. The results may be large, so
    /// they are handed out only once.
    restored_head: Option<Box<(DumpHead, Mutex<Bytes>)>>,
    /// The counter values that the last batch computed.
    sums: Sums,
    fetched: Fetched,
    /// See [`StoreInternals::blocks_read`]. Only the core uses it.
    blocks_read: AtomicU32,
    /// Whether this store is a backup's copy of a shard. It is never compacted, because that would duplicate all
    /// the SSTables that it shares with the shard.
    is_frozen: bool,
    /// Whether the last flush failed to write its memtables.
    has_failed_flush: bool,
    /// Whether the compaction debt was urgent when the last flush ended. If not, writes do not need to check the
    /// tree.
    has_urgent_debt: bool,
    /// Why the last restore could not open its tree, unless the cause was corruption.
    open_error: Option<Box<StoreError>>,
}

impl LsmStore {
    /// Creates an empty store. It uses no disk space until its first flush.
    pub fn new(shard: ShardId, stores: &Arc<Stores>) -> Self {
        Self {
            shard,
            stores: stores.clone(),
            active: Mutex::default(),
            gap_tracker: GapTracker::default(),
            charge: BufferCharge::new(stores.write_buffer()),
            sealed: Vec::new(),
            tree_handle: stores.new_tree_handle(),
            retired: Vec::new(),
            staged: None,
            hash: 0,
            applied_bytes: 0,
            restored_head: None,
            origin: None,
            range: KeyRange::all(),
            sums: Sums::default(),
            fetched: Fetched::default(),
            blocks_read: AtomicU32::new(0),
            is_frozen: false,
            has_failed_flush: false,
            has_urgent_debt: false,
            open_error: None,
        }
    }

    /// Returns a point-in-time view. The SSTables are captured last, so they contain every memtable that was
    /// released earlier.
    pub(super) fn current_view(&self) -> LsmView {
        let (at, gaps) = self.gap_tracker.for_new_view();
        LsmView {
            active: self.active.lock().drained().clone(),
            sealed: self.sealed.clone(),
            tables: self.published_tables(),
            tree_handle: Arc::downgrade(&self.tree_handle),
            at,
            gaps,
        }
    }

    fn published_tables(&self) -> Option<Arc<Tables>> {
        self.tree_handle.tables().or_else(|| self.origin.as_ref()?.tables())
    }

    /// Returns views of the memtables that are not in the SSTables yet, newest first. The views do not count
    /// against the write buffer.
    fn share_unflushed(&self) -> Vec<Arc<SealedMemtable>> {
        let share = |memtable: &Memtable| {
            SealedMemtable::new(memtable.clone(), BufferCharge::new(self.stores.write_buffer()))
        };
        let older = self.sealed.iter().filter(|sealed| !sealed.is_flushed());
        let older = older.map(|sealed| {
            if_planted!(Bug::HalvesShareFlush => return sealed.clone());
            share(&sealed.memtable)
        });
        [share(self.active.lock().drained())].into_iter().chain(older).collect()
    }

    /// Releases the memtables whose contents are in the published SSTables.
    fn release_flushed(&mut self) {
        while let Some(oldest) = self.sealed.pop_if(|oldest| oldest.is_flushed()) {
            self.stores.free(oldest);
        }
    }

    /// Releases all memtables. They are freed in the background, because that would take the core too long.
    fn drop_memtables(&mut self) {
        let active = std::mem::take(self.active.get_mut());
        let sealed = std::mem::take(&mut self.sealed);
        if active.bytes() > 0 || !sealed.is_empty() {
            self.stores.free((active, sealed));
        }
        self.charge.set(0);
        self.has_failed_flush = false;
    }

    /// Applies one put or delete without conditions.
    fn apply_plain(&mut self, at: Mark, key: &[u8], value: Option<&[u8]>, range: &KeyRange) -> CommandResult {
        if !range.contains(key) {
            return CommandResult::OutOfRange;
        }
        self.sums = Sums::default();
        self.gap_tracker.begin(at.index);
        self.set_rows(at, std::iter::once((key, value)));
        self.end_command();
        CommandResult::Written
    }

    fn apply_command(&mut self, at: Mark, batch: &Batch<'_>, range: &KeyRange) -> CommandResult {
        if !is_within(batch.command, range) {
            return CommandResult::OutOfRange;
        }
        let sums = match self.evaluate_conditions(at, batch) {
            Ok(sums) => sums,
            Err(result) => return result,
        };

        self.apply_effects(at, batch.command, &sums, range);
        self.sums = sums;
        CommandResult::Written
    }

    fn apply_effects<'a>(&mut self, at: Mark, command: &'a CommandView, sums: &'a Sums, range: &KeyRange) {
        self.gap_tracker.begin(at.index);
        let row = |(effect, position): (&'a EffectView, usize)| match effect {
            EffectView::Put { key, value } => Some((key.get(), Some(sums.value(position, value)))),
            EffectView::Delete { key } => Some((key.get(), None)),
            EffectView::DeleteRange { .. } => None,
        };
        // Apply the effects in order, in groups of puts and deletes that each end with at most one range delete.
        let mut first = 0;
        for effects in
            command.effects.split_inclusive(|effect| matches!(effect, EffectView::DeleteRange { .. }))
        {
            self.set_rows(at, effects.iter().zip(first..).filter_map(row));
            first += effects.len();
            if let Some(EffectView::DeleteRange { start, end }) = effects.last()
                && let Some((low, high)) = range.clip(start, end)
            {
                let range = (StoredKey::new(low), high.map(StoredKey::new));
                self.gap_tracker.on_delete_range(range.clone());
                self.active.get_mut().delete_range(range.0, range.1);
            }
        }
        self.end_command();
    }

    /// Sets keys to values; `None` deletes a key.
    #[inline]
    fn set_rows<'a>(&mut self, at: Mark, rows: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + Clone) {
        let active = self.active.get_mut();
        self.gap_tracker.on_rows(rows.clone());
        for (key, value) in rows {
            active.set(key, at.index, value);
        }
    }

    #[inline]
    fn end_command(&mut self) {
        self.active.get_mut().end_command(clock::now, self.stores.write_buffer());
        // This comes last, because the search for gaps must see the state after the whole command.
        if let Some(row) = self.gap_tracker.take_sampled_delete()
            && self.gap_tracker.tombstone_scanner().add(self.current_view(), row)
        {
            self.stores.search_gaps(self.gap_tracker.tombstone_scanner());
        }
    }

    /// Returns a checkpoint if this is a backup's copy of a small shard without SSTables, which needs no tree.
    fn checkpoint_for_backup(&mut self, head: &DumpHead) -> Option<Checkpoint> {
        let is_small = self.is_frozen && suits_checkpoint(self.size_bytes(), 0);
        if !is_small || self.origin.as_ref()?.tables().is_some() {
            return None;
        }
        self.origin = None;
        let range = self.range.clone();
        let memtable = SealedMemtable::combined(&self.sealed);
        Some(Checkpoint { hash: self.hash, index: head.mark.index, range, tree: None, memtable })
    }

    /// Whether flushes are failing or are blocked until compaction catches up.
    fn is_flush_stalled(&self) -> bool {
        self.has_failed_flush || self.tree_handle.tables().is_some_and(|tables| tables.has_too_many_runs())
    }

    /// Switches to a new, empty tree, and keeps the old one until it is safe to delete.
    fn retire_tree(&mut self) {
        self.origin = None;
        let tree_handle = std::mem::replace(&mut self.tree_handle, self.stores.new_tree_handle());
        // A running flush may still create the tree.
        if tree_handle.tables().is_some() || Arc::strong_count(&tree_handle) > 1 {
            self.retired.push(tree_handle);
        }
    }
}

/// Deletes a range that a shard merge is about to fill. The SSTables may still hold rows of that range from before an
/// earlier split, which must not reappear.
fn delete_stale_rows(active: &mut ActiveMemtable, range: &KeyRange) {
    if_planted!(Bug::OldRowsNotDeleted => return);
    let end = (!range.end.is_empty()).then(|| StoredKey::new(&range.end));
    active.delete_range(StoredKey::new(&range.start), end);
}

impl StateMachine for LsmStore {
    fn kind_name(&self) -> &'static str {
        LSM_KIND
    }

    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
        check_command(payload, range)
    }

    fn only_deletes(&self, payload: &[u8]) -> bool {
        only_deletes(payload)
    }

    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        let started_at = at.index.is_multiple_of(APPLIED_PER_MEASURED).then(clock::now);
        self.release_flushed();
        let result = match as_plain(payload) {
            Some((key, value)) => self.apply_plain(at, key, value, range),
            None => with_batch(payload, |batch| self.apply_command(at, batch, range))
                .unwrap_or(CommandResult::Malformed),
        };
        // A pending command will be applied again, so it must not be counted yet.
        if result != CommandResult::Pending {
            self.hash = chain(self.hash, at, payload, result);
            self.applied_bytes += payload.len() as u64;
            self.charge.set_lazily(self.active.get_mut().bytes());
        }
        if let Some(started_at) = started_at {
            self.stores.apply_latency().record_all([clock::now().saturating_sub(started_at)]);
        }
        result
    }

    fn fetch(&mut self) -> Job {
        self.fetched.job(Arc::new(self.current_view()))
    }

    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult {
        self.current_view().read(query, range).expect("a query that needs the disk goes through `read_job`")
    }

    fn read_job(&self, query: &Query, range: &KeyRange) -> Option<Job> {
        let view = self.current_view();
        let in_memory = match query {
            Query::Get { key } => view.get_in_memory(key).is_some(),
            Query::Scan { .. } => view.tables.is_none() && view.is_quick_to_scan(),
        };
        if in_memory {
            return None;
        }
        let query = query.clone();
        let range = range.clone();
        Some(Box::new(move || view.read(&query, &range).map(JobDone::Read)))
    }

    fn view(&self) -> Option<Arc<dyn View>> {
        Some(Arc::new(self.current_view()))
    }

    fn dump(&self) -> Box<dyn Dump> {
        Box::new(FullSnapshot::new(self.current_view(), self.range.clone(), self.hash))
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

    /// Returns `None` while too many runs are waiting for compaction. The memtable is not sealed in that case, so
    /// the next attempt also includes the writes that arrive in the meantime.
    fn flush_with(&mut self, head: &DumpHead, results: Bytes) -> Option<Box<dyn Dump>> {
        self.release_flushed();
        if let Some(checkpoint) = self.checkpoint_for_backup(head) {
            return Some(Box::new(checkpoint));
        }
        if self.tree_handle.tables().is_some_and(|tables| !tables.accepts_flushes()) {
            self.stores.compact(&self.tree_handle);
            return None;
        }

        self.applied_bytes = 0;
        if let Some(tree) = self.tree_handle.tree() {
            tree.shrinkage.reset();
        }
        let active = self.active.get_mut().take();
        if !active.is_empty() {
            self.charge.set(active.bytes());
            let charge = std::mem::replace(&mut self.charge, BufferCharge::new(self.stores.write_buffer()));
            self.sealed.insert(0, SealedMemtable::new(active, charge));
        }

        Some(Box::new(TreeFlush {
            stores: self.stores.clone(),
            tree_handle: self.tree_handle.clone(),
            sealed: self.sealed.clone(),
            head: head.clone(),
            results,
            origin: self.origin.clone(),
            retired: std::mem::take(&mut self.retired),
            body: snapshot_body(self.hash, &self.tree_handle),
            is_frozen: self.is_frozen,
        }))
    }

    /// Returns `None` if a real flush is needed: the memtable is large or has deleted ranges, or a failure or a
    /// split has left work for a flush. It also declines if the memtable is about to be flushed to free memory, because
    /// the checkpoint would be wasted.
    fn checkpoint(&mut self, head: &DumpHead) -> Option<Box<dyn Dump>> {
        self.release_flushed();
        let flushed = self.tree_handle.tables().and_then(|tables| tables.flushed.clone());
        let active = self.active.get_mut();
        // Only a flush lets the shard use hashed rows again, so in that case only a very small memtable qualifies.
        let applied_bytes = if active.has_left_hashed_rows() { 0 } else { self.applied_bytes };
        let memtable = active.drained();
        self.charge.set(memtable.bytes());

        let is_small = suits_checkpoint(memtable.row_bytes(), applied_bytes);
        let mut has_deleted_ranges = !memtable.ranges().is_empty();
        if_planted!(Bug::CheckpointLosesRanges if is_small && has_deleted_ranges => has_deleted_ranges = false);
        let has_work_for_flush = !self.sealed.is_empty()
            || self.origin.is_some()
            || !self.retired.is_empty()
            || flushed.as_ref().is_some_and(|flushed| !flushed.has_range(&head.descriptor.range));
        let is_flush_due = self.stores.write_buffer().is_next_to_flush(memtable.bytes());
        if !is_small || has_deleted_ranges || has_work_for_flush || is_flush_due {
            return None;
        }

        self.applied_bytes = 0;
        self.stores.checkpoints.fetch_add(1, Relaxed);
        Some(Box::new(Checkpoint {
            hash: self.hash,
            index: head.mark.index,
            range: head.descriptor.range.clone(),
            tree: flushed.map(|flushed| (self.tree_handle.number(), flushed.index)),
            memtable: memtable.clone(),
        }))
    }

    fn flush_ended(&mut self) {
        // Once this shard has a tree of its own, it no longer reads its parent's.
        if self.origin.is_some() && self.tree_handle.tables().is_some() {
            self.origin = None;
        }
        self.release_flushed();
        self.has_failed_flush = !self.sealed.is_empty();
        self.has_urgent_debt = self.tree_handle.debt().is_urgent();
    }

    fn stage(&mut self) -> Box<dyn Stage> {
        let tree = StagedTree::new(&self.stores, &self.tree_handle);
        self.staged = Some(tree.clone());
        Box::new(Staging::new(tree))
    }

    fn unstage(&mut self) {
        self.staged = None;
    }

    /// Includes memtables that an earlier flush sealed but failed to write, because the next flush will write them.
    fn unflushed_bytes(&self) -> u64 {
        let sealed = self.sealed.iter().filter(|sealed| !sealed.is_flushed());
        self.active.lock().bytes() + sealed.map(|sealed| sealed.memtable.bytes()).sum::<u64>()
    }

    fn is_mostly_deleted(&self) -> bool {
        shrinkage::frees_much(&self.tree_handle, &mut self.active.lock())
    }

    fn pressure(&self) -> Pressure {
        self.stores.write_buffer().pressure()
    }

    fn restore(&mut self, snapshot: &Bytes) -> Result<(), BadPayload> {
        Ok(self.replace_state(snapshot)?)
    }

    fn installed(&mut self) {
        self.stores.remove_staged(|shard, _| shard == self.shard);
        for tree_handle in self.retired.drain(..) {
            self.stores.remove(tree_handle);
        }
    }

    fn newer(&self) -> Option<DumpHead> {
        self.restored_head.as_deref().map(|(head, _)| head.clone())
    }

    fn newer_results(&self) -> Option<Bytes> {
        let Some((_, results)) = self.restored_head.as_deref() else { return Some(Bytes::new()) };
        Some(std::mem::take(&mut results.lock()))
    }

    fn destroy(&mut self) {
        self.unstage();
        self.drop_memtables();
        self.retire_tree();
        self.installed();
    }

    fn size_bytes(&self) -> u64 {
        let sealed: u64 = self.sealed.iter().map(|sealed| sealed.memtable.row_bytes()).sum();
        self.active.lock().row_bytes()
            + sealed
            + self.tree_handle.tables().map_or(0, |tables| tables.live_bytes())
    }

    fn state_hash(&self) -> u64 {
        self.hash
    }

    /// The child shares the parent's memtables and SSTables. Each of the two tracks separately which memtables it
    /// has flushed.
    fn split(&self, shard: ShardId, range: &KeyRange) -> Option<Box<dyn StateMachine>> {
        let origin = Some(self.origin.as_ref().unwrap_or(&self.tree_handle).clone());
        let sealed = self.share_unflushed();
        let range = range.clone();
        Some(Box::new(Self { sealed, origin, range, hash: self.hash, ..Self::new(shard, &self.stores) }))
    }

    fn shrink(&mut self, range: &KeyRange) {
        self.range = range.clone();
    }

    fn can_merge(&self) -> bool {
        true
    }

    fn merge(&mut self, at: Mark, range: &KeyRange, snapshot: &Bytes) -> Result<(), BadPayload> {
        // Forget the known gaps, because they may extend into the absorbed range.
        self.gap_tracker = GapTracker::default();
        self.gap_tracker.begin(at.index);
        let active = self.active.get_mut();
        let mut rows = snapshot_format::RowReader::default();
        delete_stale_rows(active, range);

        let set = |key: &[u8], version, value: &[u8]| {
            active.set(key, version, Some(value));
            Ok(())
        };
        rows.add(snapshot)?;
        rows.read(set)?;
        rows.finish()?;
        self.range.end = range.end.clone();
        self.hash = chain(self.hash, at, snapshot, CommandResult::Written);
        self.end_command();
        self.charge.set_lazily(self.active.get_mut().bytes());
        Ok(())
    }

    fn rows(&self) -> Option<Rows> {
        let view = self.current_view();
        Some(Box::new(move |visitor| Ok(view.sample(visitor)?)))
    }

    fn span(&self, payload: &[u8]) -> Option<KeyRange> {
        with_batch(payload, |batch| batch.span()).ok()
    }

    fn reply(&self) -> Bytes {
        self.sums.reply()
    }

    fn internals(&self) -> &dyn StoreInternals {
        self
    }

    fn internals_mut(&mut self) -> &mut dyn StoreInternals {
        self
    }
}
