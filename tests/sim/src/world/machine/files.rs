//! The simulated files of a node's state machines. They belong to its disk, so they outlive the process, are lost
//! with the disk, and are restored with an older copy of it.
//!
//! Each shard has a *tree*, which stands for the durable store's LSM tree. A flush updates it atomically and
//! durably. The removal of a tree is not immediately durable: when the process ends, the tree may come back, whole
//! or in part. Rows are shared rather than copied.
//!
//! Jobs and state machines of a process that has ended may still be referenced somewhere. `OpenedFiles` ensures that
//! they can no longer change anything.

use crate::checker::transactions::writer_of;
use bytes::Bytes;
use floe_checker::random::Random;
use floe_raft::{Index, Mark};
use floe_shard::{CommandResult, DumpHead, KeyRange, MemoryStore, Pressure, ShardId, StateMachine, View};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// A shard's state as of its last flush, with its mark.
#[derive(Clone)]
pub(super) struct Flushed {
    pub(super) head: DumpHead,
    pub(super) results: Bytes,
    /// The hash of the commands that led to this state.
    pub(super) hash: u64,
    pub(super) rows: MemoryStore,
}

/// A tree. It is `None`, and cannot be opened, while it is being created or after a partial removal.
type Tree = Option<Flushed>;

#[derive(Clone, Default)]
struct Trees {
    trees: BTreeMap<u64, Tree>,
    /// The trees that the running process has removed.
    removed: BTreeMap<u64, Tree>,
    /// The trees that existed when the running process started, and that it has not opened.
    strays: BTreeSet<u64>,
    /// The number of the next tree. Numbers are not reused within one process.
    next: u64,
    /// Changes whenever a process starts or ends, which invalidates every earlier `OpenedFiles`.
    process: u64,
    /// How many machines have started from a checkpoint.
    checkpoints_restored: u64,
    applied: Vec<Applied>,
    /// The parts of leaders' files that have been received, by shard and checksum.
    staged: BTreeMap<ShardId, StagedFiles>,
}

pub(super) type StagedFiles = BTreeMap<u64, Vec<u8>>;

/// A record that a command has reached a state machine, for the checkers of transactions and watches.
#[derive(Clone)]
pub(crate) struct Applied {
    pub shard: ShardId,
    pub version: Index,
    /// The writer and the key of each put.
    pub puts: Vec<(usize, Bytes)>,
    pub range: KeyRange,
    /// The rows after the command.
    pub rows: Arc<dyn View>,
}

impl Applied {
    pub(crate) fn new(
        shard: ShardId,
        at: Mark,
        payload: &[u8],
        result: CommandResult,
        range: &KeyRange,
        rows: &MemoryStore,
    ) -> Self {
        let puts = if result == CommandResult::Written { marked_puts(payload) } else { Vec::new() };
        let rows = rows.view().expect("a memory store has views");
        Self { shard, version: at.index, puts, range: range.clone(), rows }
    }
}

/// The writer and the key of each put that a transaction's client has made.
fn marked_puts(payload: &[u8]) -> Vec<(usize, Bytes)> {
    let mut puts = Vec::new();
    _ = floe_shard::with_batch(payload, |batch| {
        for effect in batch.command.effects.iter() {
            if let floe_shard::EffectView::Put { key, value } = effect
                && let Some(writer) = writer_of(value)
            {
                puts.push((writer, Bytes::copy_from_slice(key)));
            }
        }
    });
    puts
}

/// All files of a node's state machines.
#[derive(Clone, Default)]
pub struct MachineFiles(Arc<Mutex<Trees>>);

impl std::fmt::Debug for MachineFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.lock().trees.keys()).finish()
    }
}

impl MachineFiles {
    pub(crate) fn take_applied(&self) -> Vec<Applied> {
        std::mem::take(&mut self.lock().applied)
    }

    fn lock(&self) -> MutexGuard<'_, Trees> {
        self.0.lock().expect("the lock is not poisoned")
    }

    /// Opens the files for a starting process. Its machines report full memory at `written_max` unflushed bytes.
    pub(crate) fn open(&self, written_max: u64) -> Arc<OpenedFiles> {
        let mut trees = self.lock();
        trees.process += 1;
        trees.strays = trees.trees.keys().copied().collect();
        trees.next = trees.strays.last().map_or(1, |last| last + 1);
        let process = trees.process;
        let trees = self.0.clone();
        Arc::new(OpenedFiles { trees, process, written: AtomicU64::new(0), written_max })
    }

    /// Simulates a crash or a power failure. Staged files may be truncated, and removed trees may come back.
    pub(crate) fn end(&self, random: &mut Random) {
        let mut trees = self.lock();
        trees.process += 1;
        for file in trees.staged.values_mut().flat_map(|files| files.values_mut()) {
            file.truncate(random.below(2 * file.len() as u64 + 1) as usize);
        }
        for (number, tree) in std::mem::take(&mut trees.removed) {
            if random.percent(50) {
                let is_intact = tree.is_some() && random.percent(50);
                trees.trees.insert(number, if is_intact { tree } else { None });
            }
        }
    }

    /// Removes the trees that no replica has opened. Called once the running process has restored all of its
    /// replicas.
    pub(crate) fn remove_strays(&self) {
        let mut trees = self.lock();
        for number in std::mem::take(&mut trees.strays) {
            trees.trees.remove(&number);
        }
    }

    /// Returns the numbers of the existing trees.
    pub(crate) fn trees(&self) -> Vec<u64> {
        self.lock().trees.keys().copied().collect()
    }

    /// Returns how many trees the running process has removed.
    pub(crate) fn removed(&self) -> u64 {
        self.lock().removed.len() as u64
    }

    /// How many machines have started from a checkpoint.
    pub(crate) fn checkpoints_restored(&self) -> u64 {
        self.lock().checkpoints_restored
    }

    /// Returns an independent copy.
    pub(crate) fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(self.lock().clone())))
    }
}

/// One process's handle to the files, which its state machines share.
pub(crate) struct OpenedFiles {
    trees: Arc<Mutex<Trees>>,
    process: u64,
    /// Bytes of commands that aren't flushed.
    written: AtomicU64,
    written_max: u64,
}

impl OpenedFiles {
    pub(crate) fn record_applied(&self, applied: Applied) {
        if let Some(mut trees) = self.lock() {
            trees.applied.push(applied);
        }
    }

    /// Locks the files, or returns `None` if the process has ended.
    fn lock(&self) -> Option<MutexGuard<'_, Trees>> {
        let trees = self.trees.lock().expect("the lock is not poisoned");
        (trees.process == self.process).then_some(trees)
    }

    /// Calls `with` on a shard's staged files. Returns `None` if the process has ended.
    pub(super) fn with_staged<T>(
        &self,
        shard: ShardId,
        with: impl FnOnce(&mut StagedFiles) -> T,
    ) -> Option<T> {
        Some(with(self.lock()?.staged.entry(shard).or_default()))
    }

    /// Allocates the number for a new tree.
    pub(super) fn take_number(&self) -> u64 {
        let Some(mut trees) = self.lock() else { return 0 };
        trees.next += 1;
        trees.next - 1
    }

    /// Creates an incomplete tree, unless the tree exists.
    pub(super) fn begin(&self, number: u64) {
        if let Some(mut trees) = self.lock() {
            trees.trees.entry(number).or_default();
        }
    }

    /// Atomically makes a state durable in a tree. A tree that was removed meanwhile stays removed.
    pub(super) fn write(&self, number: u64, flushed: Flushed) {
        if let Some(mut trees) = self.lock()
            && !trees.removed.contains_key(&number)
        {
            trees.trees.insert(number, Some(flushed));
        }
    }

    /// Whether a tree holds a flush.
    pub(super) fn is_flushed(&self, number: u64) -> bool {
        self.lock().is_some_and(|trees| trees.trees.get(&number).is_some_and(Option::is_some))
    }

    /// Counts a state machine that starts from a checkpoint.
    pub(crate) fn count_checkpoint(&self) {
        if let Some(mut trees) = self.lock() {
            trees.checkpoints_restored += 1;
        }
    }

    /// Opens the tree that a snapshot names, and returns its state.
    pub(super) fn read(&self, number: u64) -> Result<Flushed, String> {
        let mut trees = self.lock().ok_or("the process has ended")?;
        let tree = trees.trees.get(&number).ok_or_else(|| format!("tree {number} is missing"))?;
        let flushed = tree.clone().ok_or_else(|| format!("tree {number} holds no flush"))?;
        trees.strays.remove(&number);
        Ok(flushed)
    }

    /// Removes a tree that nothing refers to any more, if it exists.
    pub(super) fn remove(&self, number: u64) {
        if let Some(mut trees) = self.lock() {
            let tree = trees.trees.remove(&number).flatten();
            trees.removed.insert(number, tree);
        }
    }

    /// Adjusts the count of unflushed bytes.
    pub(super) fn count_written(&self, added: u64, removed: u64) {
        self.written.fetch_add(added.wrapping_sub(removed), Ordering::Relaxed);
    }

    pub(super) fn pressure(&self) -> Pressure {
        match self.written.load(Ordering::Relaxed) {
            written if written >= self.written_max => Pressure::Full,
            written if written > self.written_max / 2 => Pressure::Tight,
            _ => Pressure::None,
        }
    }
}
