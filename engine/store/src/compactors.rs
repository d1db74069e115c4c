//! [`Compactors`]: the compaction threads of a node, and the queue of trees that wait for them.
//!
//! Each step goes to the waiting tree with the most runs, because a tree with too many runs stops accepting
//! flushes, which prevents WAL truncation for all shards on its core. The regular threads may all be busy with
//! long, rate-limited compactions, so a second pool steps in as soon as a tree's debt is high enough to throttle
//! writers.

#[cfg(test)]
mod tests;

use super::stores::Home;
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
const RETRY_PART: u32 = 10;

pub(super) struct Compactors {
    threads: Arc<Pool>,
    /// How many more regular threads may be started. Once started, a thread runs until the node stops.
    threads_left: Mutex<usize>,
    due: Due,
    urgent_threads: Arc<Pool>,
    /// The trees that are waiting for one of the urgent threads.
    urgent: Mutex<BTreeSet<u64>>,
    /// The trees that may be compacted, by number.
    watched: Mutex<BTreeMap<u64, Weak<Home>>>,
    pub(super) failures: AtomicU64,
}

impl Compactors {
    pub(super) fn new(threads: usize) -> Arc<Self> {
        Arc::new(Self {
            threads: Pool::new("floe-compact", threads),
            threads_left: Mutex::new(threads),
            due: Due::default(),
            urgent_threads: Pool::new("floe-catch-up", threads),
            urgent: Mutex::default(),
            watched: Mutex::default(),
            failures: AtomicU64::new(0),
        })
    }

    /// Queues a tree, so that it is compacted if a compaction is due.
    pub(super) fn compact(self: &Arc<Self>, home: &Arc<Home>) {
        self.watch(home);
        self.due.add(home);

        if home.debt().is_urgent() && self.urgent.lock().insert(home.number()) {
            let this = self.clone();
            let tree = home.clone();
            if self.urgent_threads.run(move || this.catch_up(&tree)).is_err() {
                self.urgent.lock().remove(&home.number());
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
        while let Some(home) = self.due.next() {
            self.step(&home);
        }
    }

    /// Registers a tree, so that scans or the passing of time can trigger a compaction in it.
    pub(super) fn watch(&self, home: &Arc<Home>) {
        self.watched.lock().insert(home.number(), Arc::downgrade(home));
    }

    /// Queues the trees in which a compaction may have become due without a flush. Takes O(trees).
    pub(super) fn queue_overdue(self: &Arc<Self>) {
        let mut homes = Vec::new();
        self.watched.lock().retain(|_number, home| {
            let Some(home) = home.upgrade() else { return false };
            homes.push(home);
            true
        });
        for home in &homes {
            if home.tree().is_some_and(|tree| tree.is_due_for_reads() || tree.is_due_for_space()) {
                self.compact(home);
            }
        }
    }

    /// Runs one step on the calling thread, for a store without compaction threads. Returns false if no tree waits.
    pub(super) fn run_next(&self) -> bool {
        let mut waiting = self.due.trees.lock();
        waiting.ripen(environment::now());
        let next = waiting.take();
        drop(waiting);
        let Some(home) = next else { return false };
        self.step(&home);
        true
    }

    pub(super) fn have_stopped(&self) -> bool {
        self.due.trees.lock().stops
    }

    /// Prevents further compactions from starting.
    pub(super) fn stop(&self) {
        self.due.stop();
    }

    /// Stops the threads and waits for them to exit.
    pub(super) fn finish(&self) {
        self.stop();
        self.threads.finish();
        self.urgent_threads.close();
    }

    /// Runs one urgent step. The tree leaves `urgent` first, so that another thread can compact the runs that are
    /// flushed in the meantime.
    fn catch_up(self: &Arc<Self>, home: &Arc<Home>) {
        self.urgent.lock().remove(&home.number());
        if home.debt().is_urgent() && self.step(home) {
            self.compact(home);
        }
    }

    /// Runs one step and requeues the tree as needed. Returns whether a compaction ran.
    fn step(&self, home: &Arc<Home>) -> bool {
        let begun = environment::now();
        let step = home.compact();
        match &step {
            Ok(CompactionStep::Done) => self.due.add(home),
            Ok(CompactionStep::Idle) => {}
            Ok(CompactionStep::Blocked) => self.due.add_later(home, RETRY_AFTER),
            Err(_) if self.have_stopped() => {}
            Err(error) => {
                self.failures.fetch_add(1, Ordering::Relaxed);
                throttled!(ERROR, "a compaction failed; it will be retried", %error);
                self.due.add_later(home, RETRY_AFTER.max(RETRY_PART * environment::since(begun)));
            }
        }
        step == Ok(CompactionStep::Done)
    }
}

/// The blocking priority queue of trees that may need compaction.
#[derive(Default)]
struct Due {
    trees: Mutex<Waiting>,
    changed: Condvar,
}

/// A tree's position in the queue. Trees with more runs come first, and ties go to the one that has waited longest.
/// The rank stays current because only a flush adds a run, and each flush ranks its tree again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    runs: Reverse<usize>,
    joined: u64,
    tree: u64,
}

#[derive(Default)]
struct Waiting {
    /// The queue, with the next tree first.
    homes: BTreeMap<Rank, Weak<Home>>,
    /// The keys of `homes`, by tree number.
    ranks: BTreeMap<u64, Rank>,
    /// A counter that records the order of arrival.
    joined: u64,
    /// Deferred trees, which enter `homes` at the given time.
    later: BTreeMap<(Instant, u64), Weak<Home>>,
    /// The numbers of the trees in `later`.
    put_off: BTreeSet<u64>,
    /// Tells the threads to exit.
    stops: bool,
}

impl Due {
    fn add(&self, home: &Arc<Home>) {
        self.trees.lock().add(home);
        self.changed.notify_one();
    }

    fn add_later(&self, home: &Arc<Home>, pause: Duration) {
        let mut waiting = self.trees.lock();
        if waiting.put_off.insert(home.number()) {
            waiting.later.insert((environment::now() + pause, home.number()), Arc::downgrade(home));
        }
        debug_assert_eq!(waiting.later.len(), waiting.put_off.len(), "a tree is deferred at most once");
        self.changed.notify_one();
    }

    fn stop(&self) {
        self.trees.lock().stops = true;
        self.changed.notify_all();
    }

    /// Waits for a tree to compact, and returns the one with the most runs. Returns `None` if the thread should
    /// exit.
    fn next(&self) -> Option<Arc<Home>> {
        let mut waiting = self.trees.lock();
        loop {
            if waiting.stops {
                return None;
            }
            waiting.ripen(environment::now());
            if let Some(home) = waiting.take() {
                return Some(home);
            }
            match waiting.later.keys().next() {
                Some(&(at, _)) => drop(self.changed.wait_until(&mut waiting, at)),
                None => self.changed.wait(&mut waiting),
            }
        }
    }
}

impl Waiting {
    /// Queues a tree or updates its rank. Takes O(log trees).
    fn add(&mut self, home: &Arc<Home>) {
        self.joined += 1;
        let mut rank = Rank { runs: Reverse(home.runs()), joined: self.joined, tree: home.number() };
        if let Some(former) = self.ranks.get(&home.number()) {
            self.homes.remove(former);
            rank.joined = former.joined;
        }
        self.ranks.insert(home.number(), rank);
        self.homes.insert(rank, Arc::downgrade(home));
        debug_assert_eq!(self.homes.len(), self.ranks.len(), "a tree is queued at most once");
    }

    /// Queues the deferred trees whose time has come.
    fn ripen(&mut self, now: Instant) {
        while let Some(first) = self.later.first_entry().filter(|first| first.key().0 <= now) {
            let (_, number) = *first.key();
            self.put_off.remove(&number);
            if let Some(home) = first.remove().upgrade() {
                self.add(&home);
            }
        }
    }

    fn take(&mut self) -> Option<Arc<Home>> {
        loop {
            let (rank, home) = self.homes.pop_first()?;
            self.ranks.remove(&rank.tree);
            if let Some(home) = home.upgrade() {
                return Some(home);
            }
        }
    }
}
