//! [`Compactors`]: the compaction threads of a node, and the queue of trees that wait for them.
//!
//! Each step goes to the waiting tree with the most runs, because a tree with too many runs stops accepting
//! flushes, which prevents WAL truncation for all shards on its core. The regular threads may all be busy with
//! long, rate-limited compactions, so a second pool steps in as soon as a tree's debt is high enough to throttle
//! writers.

#[cfg(test)]
mod tests;

use super::stores::TreeHandle;
use super::tree::CompactionStep;
use floe_os::environment;
use floe_os::pool::Pool;
use floe_os::throttled;
use parking_lot::{Condvar, Mutex};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The delay before a blocked compaction is retried, and the minimum delay after a failed one.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The delay after a failed compaction is this many times as long as the attempt, so that repeated failures do not
/// keep the disk busy.
const RETRY_DELAY_FACTOR: u32 = 10;

pub(super) struct Compactors {
    threads: Arc<Pool>,
    /// How many more regular threads may be started. Once started, a thread runs until the node stops.
    threads_left: Mutex<usize>,
    queue: CompactionQueue,
    urgent_threads: Arc<Pool>,
    /// The trees that are waiting for one of the urgent threads.
    urgent: Mutex<BTreeSet<u64>>,
    /// The trees that may be compacted, by number.
    watched: Mutex<BTreeMap<u64, Weak<TreeHandle>>>,
    pub(super) completions: AtomicU64,
    pub(super) failures: AtomicU64,
}

impl Compactors {
    pub(super) fn new(threads: usize) -> Arc<Self> {
        Arc::new(Self {
            threads: Pool::new("floe-compact", threads),
            threads_left: Mutex::new(threads),
            queue: CompactionQueue::default(),
            urgent_threads: Pool::new("floe-catch-up", threads),
            urgent: Mutex::default(),
            watched: Mutex::default(),
            completions: AtomicU64::new(0),
            failures: AtomicU64::new(0),
        })
    }

    /// Queues a tree, so that it is compacted if a compaction is due.
    pub(super) fn compact(self: &Arc<Self>, tree_handle: &Arc<TreeHandle>) {
        self.watch(tree_handle);
        self.queue.add(tree_handle);

        if tree_handle.debt().is_urgent() && self.urgent.lock().insert(tree_handle.number()) {
            let this = self.clone();
            let tree = tree_handle.clone();
            if self.urgent_threads.run(move || this.catch_up(&tree)).is_err() {
                self.urgent.lock().remove(&tree_handle.number());
            }
        }

        let mut threads_left = self.threads_left.lock();
        if *threads_left > 0 {
            let this = self.clone();
            match self.threads.run(move || this.run_until_stopped()) {
                Ok(()) => *threads_left -= 1,
                Err(reason) => throttled!(
                    WARN,
                    "a compaction thread is missing; the next flush will try to start it again",
                    reason
                ),
            }
        }
    }

    /// The main loop of a regular compaction thread.
    fn run_until_stopped(&self) {
        while let Some(tree_handle) = self.queue.next() {
            self.step(&tree_handle);
        }
    }

    /// Registers a tree, so that scans or the passing of time can trigger a compaction in it.
    pub(super) fn watch(&self, tree_handle: &Arc<TreeHandle>) {
        self.watched.lock().insert(tree_handle.number(), Arc::downgrade(tree_handle));
    }

    /// Queues the trees in which a compaction may have become due without a flush. Takes O(trees).
    pub(super) fn queue_overdue(self: &Arc<Self>) {
        let mut tree_handles = Vec::new();
        self.watched.lock().retain(|_number, tree_handle| {
            let Some(tree_handle) = tree_handle.upgrade() else { return false };
            tree_handles.push(tree_handle);
            true
        });
        for tree_handle in &tree_handles {
            if tree_handle.tree().is_some_and(|tree| tree.is_due_for_reads() || tree.is_due_for_space()) {
                self.compact(tree_handle);
            }
        }
    }

    /// Runs one step on the calling thread, for a store without compaction threads. Returns false if no tree waits.
    pub(super) fn run_next(&self) -> bool {
        let mut state = self.queue.state.lock();
        state.enqueue_deferred(environment::now());
        let next = state.take();
        drop(state);
        let Some(tree_handle) = next else { return false };
        self.step(&tree_handle);
        true
    }

    pub(super) fn have_stopped(&self) -> bool {
        self.queue.state.lock().is_stopping
    }

    /// Prevents further compactions from starting.
    pub(super) fn stop(&self) {
        self.queue.stop();
    }

    /// Stops the threads and waits for them to exit.
    pub(super) fn finish(&self) {
        self.stop();
        self.threads.finish();
        self.urgent_threads.close();
    }

    /// Runs one urgent step. The tree leaves `urgent` first, so that another thread can compact the runs that are
    /// flushed in the meantime.
    fn catch_up(self: &Arc<Self>, tree_handle: &Arc<TreeHandle>) {
        self.urgent.lock().remove(&tree_handle.number());
        if tree_handle.debt().is_urgent() && self.step(tree_handle) {
            self.compact(tree_handle);
        }
    }

    /// Runs one step and requeues the tree as needed. Returns whether a compaction ran.
    fn step(&self, tree_handle: &Arc<TreeHandle>) -> bool {
        let started_at = environment::now();
        let step = tree_handle.compact();
        match &step {
            Ok(CompactionStep::Done) => {
                self.completions.fetch_add(1, Ordering::Relaxed);
                self.queue.add(tree_handle);
            }
            Ok(CompactionStep::Idle) => {}
            Ok(CompactionStep::Blocked) => self.queue.defer(tree_handle, RETRY_AFTER),
            Err(_) if self.have_stopped() => {}
            Err(error) => {
                self.failures.fetch_add(1, Ordering::Relaxed);
                throttled!(ERROR, "a compaction failed; it will be retried", %error);
                self.queue
                    .defer(tree_handle, RETRY_AFTER.max(RETRY_DELAY_FACTOR * environment::since(started_at)));
            }
        }
        step == Ok(CompactionStep::Done)
    }
}

/// The blocking priority queue of trees that may need compaction.
#[derive(Default)]
struct CompactionQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

/// A tree's position in the queue. Trees with more runs come first, and ties go to the one that has waited longest.
/// The rank stays current because only a flush adds a run, and each flush ranks its tree again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueueRank {
    runs: Reverse<usize>,
    arrival: u64,
    tree: u64,
}

#[derive(Default)]
struct QueueState {
    /// The queue, with the next tree first.
    tree_handles: BTreeMap<QueueRank, Weak<TreeHandle>>,
    /// The keys of `tree_handles`, by tree number.
    ranks: BTreeMap<u64, QueueRank>,
    /// A counter that records the order of arrival.
    arrival: u64,
    /// Deferred trees, which enter `tree_handles` at the given time.
    deferred: BTreeMap<(Instant, u64), Weak<TreeHandle>>,
    /// The numbers of the trees in `deferred`.
    deferred_numbers: BTreeSet<u64>,
    /// Tells the threads to exit.
    is_stopping: bool,
}

impl CompactionQueue {
    fn add(&self, tree_handle: &Arc<TreeHandle>) {
        self.state.lock().add(tree_handle);
        self.changed.notify_one();
    }

    fn defer(&self, tree_handle: &Arc<TreeHandle>, pause: Duration) {
        let mut state = self.state.lock();
        if state.deferred_numbers.insert(tree_handle.number()) {
            state
                .deferred
                .insert((environment::now() + pause, tree_handle.number()), Arc::downgrade(tree_handle));
        }
        debug_assert_eq!(
            state.deferred.len(),
            state.deferred_numbers.len(),
            "a tree is deferred at most once"
        );
        self.changed.notify_one();
    }

    fn stop(&self) {
        self.state.lock().is_stopping = true;
        self.changed.notify_all();
    }

    /// Waits for a tree to compact, and returns the one with the most runs. Returns `None` if the thread should
    /// exit.
    fn next(&self) -> Option<Arc<TreeHandle>> {
        let mut state = self.state.lock();
        loop {
            if state.is_stopping {
                return None;
            }
            state.enqueue_deferred(environment::now());
            if let Some(tree_handle) = state.take() {
                return Some(tree_handle);
            }
            match state.deferred.keys().next() {
                Some(&(at, _)) => drop(self.changed.wait_until(&mut state, at)),
                None => self.changed.wait(&mut state),
            }
        }
    }
}

impl QueueState {
    /// Queues a tree or updates its rank. Takes O(log trees).
    fn add(&mut self, tree_handle: &Arc<TreeHandle>) {
        self.arrival += 1;
        let mut rank = QueueRank {
            runs: Reverse(tree_handle.runs()),
            arrival: self.arrival,
            tree: tree_handle.number(),
        };
        if let Some(previous) = self.ranks.get(&tree_handle.number()) {
            self.tree_handles.remove(previous);
            rank.arrival = previous.arrival;
        }
        self.ranks.insert(tree_handle.number(), rank);
        self.tree_handles.insert(rank, Arc::downgrade(tree_handle));
        debug_assert_eq!(self.tree_handles.len(), self.ranks.len(), "a tree is queued at most once");
    }

    /// Queues the deferred trees whose time has come.
    fn enqueue_deferred(&mut self, now: Instant) {
        while let Some(first) = self.deferred.first_entry().filter(|first| first.key().0 <= now) {
            let (_, number) = *first.key();
            self.deferred_numbers.remove(&number);
            if let Some(tree_handle) = first.remove().upgrade() {
                self.add(&tree_handle);
            }
        }
    }

    fn take(&mut self) -> Option<Arc<TreeHandle>> {
        loop {
            let (rank, tree_handle) = self.tree_handles.pop_first()?;
            self.ranks.remove(&rank.tree);
            if let Some(tree_handle) = tree_handle.upgrade() {
                return Some(tree_handle);
            }
        }
    }
}
