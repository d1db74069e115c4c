//! Files of a node's state machines. They lie on its disk: they outlive the process, go with the disk, and come back
//! with an older copy of it.
//!
//! There is a *tree* per shard, which a flush changes as a whole and durably, as the durable store's do. What isn't
//! durable at once is that a tree is gone: until the next start it may come back, whole or in part. Rows are shared,
//! not copied.
//!
//! Of a process that has ended, jobs and machines may still be held somewhere: they change nothing any more.

use floe_checker::random::Random;
use floe_raft::Index;
use floe_shard::{DumpHead, KeyRange, MemoryStore, Pressure, ShardId, View};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// A shard's state as of its last flush, with its mark.
#[derive(Clone)]
pub(super) struct Flushed {
    pub(super) head: DumpHead,
    pub(super) results: bytes::Bytes,
    /// Of the commands that led to it.
    pub(super) hash: u64,
    pub(super) rows: MemoryStore,
}

/// `None` = it is still being made, or was only partly removed: it can't be opened.
type Tree = Option<Flushed>;

#[derive(Clone, Default)]
struct Trees {
    trees: BTreeMap<u64, Tree>,
    /// What the process that runs has removed.
    removed: BTreeMap<u64, Tree>,
    /// Which of them lay here when that process began, and weren't opened by it.
    strays: BTreeSet<u64>,
    /// The number for the next one. Not used twice while a process lives.
    next: u64,
    /// Counts processes.
    process: u64,
    /// How many machines have started from a checkpoint.
    checkpoints_restored: u64,
    applied: Vec<Applied>,
    /// What has come of leaders' files, by shard and checksum.
    staged: BTreeMap<ShardId, StagedFiles>,
}

pub(super) type StagedFiles = BTreeMap<u64, Vec<u8>>;

/// For the checkers of transactions and watches: a command has reached a machine.
#[derive(Clone)]
pub(crate) struct Applied {
    pub shard: ShardId,
    pub version: Index,
    /// The writer and the key of each put.
    pub puts: Vec<(usize, bytes::Bytes)>,
    pub range: KeyRange,
    /// As they are afterwards.
    pub rows: Arc<dyn View>,
}

/// All files of a node's state machines.
#[derive(Default)]
pub struct Files(Arc<Mutex<Trees>>);

impl std::fmt::Debug for Files {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.lock().trees.keys()).finish()
    }
}

impl Files {
    pub(crate) fn take_applied(&self) -> Vec<Applied> {
        std::mem::take(&mut self.lock().applied)
    }

    fn lock(&self) -> MutexGuard<'_, Trees> {
        self.0.lock().expect("nobody panics with it")
    }

    /// For a process that starts. What is written and not flushed should take less than `written_max` bytes.
    pub(super) fn open(&self, written_max: u64) -> Arc<Opened> {
        let mut trees = self.lock();
        trees.process += 1;
        trees.strays = trees.trees.keys().copied().collect();
        trees.next = trees.strays.last().map_or(1, |last| last + 1);
        let (process, trees) = (trees.process, self.0.clone());
        Arc::new(Opened { trees, process, written: AtomicU64::new(0), written_max })
    }

    /// The process, or the whole machine, has ended.
    pub(crate) fn end(&self, random: &mut Random) {
        let mut trees = self.lock();
        trees.process += 1;
        for file in trees.staged.values_mut().flat_map(|files| files.values_mut()) {
            file.truncate(random.below(2 * file.len() as u64 + 1) as usize);
        }
        for (number, tree) in std::mem::take(&mut trees.removed) {
            if random.percent(50) {
                trees.trees.insert(number, tree.filter(|_| random.percent(50)));
            }
        }
    }

    /// Every replica of the process that runs is restored: trees that none of them has opened go.
    pub(crate) fn remove_strays(&self) {
        let mut trees = self.lock();
        for number in std::mem::take(&mut trees.strays) {
            trees.trees.remove(&number);
        }
    }

    /// Numbers of the trees that are there.
    pub(crate) fn trees(&self) -> Vec<u64> {
        self.lock().trees.keys().copied().collect()
    }

    /// How many trees the machines of the process that runs have removed.
    pub(crate) fn removed(&self) -> u64 {
        self.lock().removed.len() as u64
    }

    /// How many machines have started from a checkpoint.
    pub(crate) fn checkpoints_restored(&self) -> u64 {
        self.lock().checkpoints_restored
    }

    /// A copy that nothing changes.
    pub(crate) fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(self.lock().clone())))
    }
}

/// What the machines of one process share.
pub(super) struct Opened {
    trees: Arc<Mutex<Trees>>,
    process: u64,
    /// Bytes of commands that aren't flushed.
    written: AtomicU64,
    written_max: u64,
}

impl Opened {
    pub(super) fn note_applied(&self, applied: Applied) {
        if let Some(mut trees) = self.lock() {
            trees.applied.push(applied);
        }
    }

    /// `None` = the process has ended.
    fn lock(&self) -> Option<MutexGuard<'_, Trees>> {
        let trees = self.trees.lock().expect("nobody panics with it");
        (trees.process == self.process).then_some(trees)
    }

    /// Uses a shard's staged files. `None` = the process has ended.
    pub(super) fn with_staged<T>(
        &self,
        shard: ShardId,
        with: impl FnOnce(&mut StagedFiles) -> T,
    ) -> Option<T> {
        Some(with(self.lock()?.staged.entry(shard).or_default()))
    }

    /// A number for a tree that isn't there yet.
    pub(super) fn take_number(&self) -> u64 {
        let Some(mut trees) = self.lock() else { return 0 };
        trees.next += 1;
        trees.next - 1
    }

    /// Begins a tree, unless it is there.
    pub(super) fn begin(&self, number: u64) {
        if let Some(mut trees) = self.lock() {
            trees.trees.entry(number).or_default();
        }
    }

    /// Makes a state durable in a tree, all of it or nothing. One that was removed meanwhile stays so.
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

    /// A machine starts from a checkpoint.
    pub(super) fn count_checkpoint(&self) {
        self.lock().iter_mut().for_each(|trees| trees.checkpoints_restored += 1);
    }

    /// What a snapshot names.
    pub(super) fn read(&self, number: u64) -> Result<Flushed, String> {
        let mut trees = self.lock().ok_or("the process has ended")?;
        let tree = trees.trees.get(&number).ok_or_else(|| format!("tree {number} is missing"))?;
        let flushed = tree.clone().ok_or_else(|| format!("tree {number} holds no flush"))?;
        trees.strays.remove(&number);
        Ok(flushed)
    }

    /// Nothing names this tree any more, if there is one.
    pub(super) fn remove(&self, number: u64) {
        if let Some(mut trees) = self.lock() {
            let tree = trees.trees.remove(&number).flatten();
            trees.removed.insert(number, tree);
        }
    }

    /// So many bytes more, or less, are written and not flushed.
    pub(super) fn count_written(&self, more: u64, less: u64) {
        self.written.fetch_add(more.wrapping_sub(less), Ordering::Relaxed);
    }

    pub(super) fn pressure(&self) -> Pressure {
        match self.written.load(Ordering::Relaxed) {
            written if written >= self.written_max => Pressure::Full,
            written if written > self.written_max / 2 => Pressure::Tight,
            _ => Pressure::None,
        }
    }
}
