//! [`Compactors`]: the threads that merge the runs of a node's trees.
//!
//! Each step goes to the tree with the most runs. A tree in which they pile up takes no flushes, and so holds up the
//! log of all shards of its core. The regular compactors may all be busy with long, rate-limited merges, so extra
//! threads step in as soon as writers are slowed.

#[cfg(test)]
mod tests;

use super::stores::Home;
use super::tree::{Step, Tree};
use floe_os::clock;
use floe_os::pool::Pool;
use floe_shard::LogThrottle;
use parking_lot::{Condvar, Mutex};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Pause before a blocked compaction is tried again, and the shortest pause after a failed one.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The pause after a failed compaction is this many times as long as the attempt, so that failures don't keep the disk
/// busy.
const RETRY_PART: u32 = 10;

pub(super) struct Compactors {
    threads: Arc<Pool>,
    /// How many more may be started. One that is started stays until the node stops.
    threads_left: Mutex<usize>,
    due: Due,
    urgent_threads: Arc<Pool>,
    /// The trees that wait for one of these.
    urgent: Mutex<BTreeSet<u64>>,
    /// The trees that may be compacted, by their numbers.
    watched: Mutex<BTreeMap<u64, Weak<Home>>>,
    pub(super) failures: AtomicU64,
    failure_log: Mutex<LogThrottle>,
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
            failure_log: Mutex::default(),
        })
    }

    /// Compacts a tree if that is due.
    pub(super) fn compact(self: &Arc<Self>, home: &Arc<Home>) {
        self.watch(home);
        self.due.add(home);
        if home.lag().is_urgent() && self.urgent.lock().insert(home.number()) {
            let (this, tree) = (self.clone(), home.clone());
            if self.urgent_threads.run(move || this.catch_up(&tree)).is_err() {
                self.urgent.lock().remove(&home.number());
            }
        }
        let mut left = self.threads_left.lock();
        if *left > 0 {
            let this = self.clone();
            match self
                .threads
                .run(move || std::iter::from_fn(|| this.due.next()).for_each(|home| _ = this.step(&home)))
            {
                Ok(()) => *left -= 1,
                Err(reason) => tracing::warn!(reason, "a compactor is missing; the next flush tries again"),
            }
        }
    }

    /// From now on scans can make a merge due in this tree.
    pub(super) fn watch(&self, home: &Arc<Home>) {
        self.watched.lock().insert(home.number(), Arc::downgrade(home));
    }

    /// Compacts the trees that are scanned much, or idle. O(trees).
    pub(super) fn look_at_reads(self: &Arc<Self>) {
        let mut homes = Vec::new();
        self.watched.lock().retain(|_, home| home.upgrade().map(|home| homes.push(home)).is_some());
        homes
            .iter()
            .filter(|home| home.tree().is_some_and(Tree::is_due_for_reads))
            .for_each(|home| self.compact(home));
    }

    pub(super) fn have_stopped(&self) -> bool {
        self.due.trees.lock().stops
    }

    /// No further merge begins.
    pub(super) fn stop(&self) {
        self.due.stop();
    }

    /// Returns when the threads have ended.
    pub(super) fn finish(&self) {
        self.stop();
        self.threads.finish();
        self.urgent_threads.close();
    }

    /// While this merge runs, another one may take the runs that come on top.
    fn catch_up(self: &Arc<Self>, home: &Arc<Home>) {
        self.urgent.lock().remove(&home.number());
        if home.lag().is_urgent() && self.step(home) {
            self.compact(home);
        }
    }

    /// Returns whether it has merged something.
    fn step(&self, home: &Arc<Home>) -> bool {
        let (begun, step) = (Instant::now(), home.compact());
        match &step {
            Ok(Step::Done) => self.due.add(home),
            Ok(Step::Idle) => {}
            Ok(Step::Blocked) => self.due.add_later(home, RETRY_AFTER),
            Err(_) if self.have_stopped() => {}
            Err(error) => {
                self.failures.fetch_add(1, Ordering::Relaxed);
                if let Some(suppressed) = self.failure_log.lock().admit(clock::now()) {
                    tracing::error!(%error, suppressed, "a tree could not be compacted; it will be tried again");
                }
                self.due.add_later(home, RETRY_AFTER.max(RETRY_PART * begun.elapsed()));
            }
        }
        step == Ok(Step::Done)
    }
}

/// Trees that are to be compacted.
#[derive(Default)]
struct Due {
    trees: Mutex<Waiting>,
    changed: Condvar,
}

/// A waiting tree's place: more runs come first, and of equals the tree that has waited longest. Only a
/// flush adds a run, and it ranks its tree anew.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    runs: Reverse<usize>,
    joined: u64,
    tree: u64,
}

#[derive(Default)]
struct Waiting {
    /// The tree that is next comes first.
    homes: BTreeMap<Rank, Weak<Home>>,
    /// The keys of `homes`, by the numbers of the trees.
    ranks: BTreeMap<u64, Rank>,
    /// How many trees have joined `homes` so far.
    joined: u64,
    /// Trees that join `homes` at the given time.
    later: BTreeMap<(Instant, u64), Weak<Home>>,
    /// Their numbers.
    put_off: BTreeSet<u64>,
    /// The threads are to end.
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
            waiting.later.insert((Instant::now() + pause, home.number()), Arc::downgrade(home));
        }
        self.changed.notify_one();
    }

    fn stop(&self) {
        self.trees.lock().stops = true;
        self.changed.notify_all();
    }

    /// Waits for trees to compact, and takes the one in which most tables wait. `None` = the thread is to end.
    fn next(&self) -> Option<Arc<Home>> {
        let mut waiting = self.trees.lock();
        loop {
            if waiting.stops {
                return None;
            }
            waiting.ripen(Instant::now());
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
    /// Takes a tree in, or ranks it anew. O(log trees).
    fn add(&mut self, home: &Arc<Home>) {
        self.joined += 1;
        let mut rank = Rank { runs: Reverse(home.runs()), joined: self.joined, tree: home.number() };
        if let Some(former) = self.ranks.get(&home.number()) {
            self.homes.remove(former);
            rank.joined = former.joined;
        }
        self.ranks.insert(home.number(), rank);
        self.homes.insert(rank, Arc::downgrade(home));
    }

    /// Takes in what was put off until now.
    fn ripen(&mut self, now: Instant) {
        while let Some(first) = self.later.first_entry().filter(|first| first.key().0 <= now) {
            self.put_off.remove(&first.key().1);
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
