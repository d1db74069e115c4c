//! Lets a node's flushes and compactions overlap, although the simulator has only one thread.
//!
//! The store calls `environment::preempt` after it has written SSTables and before it commits them. [`Overlap`] may
//! then run a compaction step, or a flush that a replica has handed out, before the first piece of work continues. For
//! example, a flush can cut a deleted range out of an SSTable that the interrupted compaction has just read.
//!
//! That needs a compaction to be due while a flush is waiting, which is rare. In some runs, compactions therefore wait
//! for the next flush, which starts them just before it would run itself.
//!
//! A flush that has run early keeps its result, and returns it when its own disk call completes.

use floe_checker::random::Random;
use floe_shard::Dump;
use floe_store::BackgroundGuard;
use std::cell::RefCell;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

/// How many pieces of work may be interrupted at once.
const DEPTH_MAX: u8 = 2;

thread_local! {
    /// The node whose store is running.
    static CURRENT: RefCell<Option<Overlap>> = const { RefCell::new(None) };
}

/// The background work of one node that may run in the middle of other such work.
#[derive(Clone, Default)]
pub struct Overlap(Arc<Mutex<Option<ProcessWork>>>);

struct ProcessWork {
    background: Weak<BackgroundGuard>,
    /// The flushes that have not run yet.
    flushes: Vec<Weak<Mutex<FlushState>>>,
    random: Random,
    depth: u8,
    flushes_start_compactions: bool,
}

enum FlushState {
    Waiting(Box<dyn Dump>),
    Running,
    Finished(io::Result<Vec<u8>>),
}

/// A flush that may run before its disk call does.
struct EarlyFlush(Arc<Mutex<FlushState>>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the lock is not poisoned")
}

impl Overlap {
    /// Starts again with the store of a new process.
    pub(super) fn begin(
        &self,
        background: &Arc<BackgroundGuard>,
        random: Random,
        flushes_start_compactions: bool,
    ) {
        let background = Arc::downgrade(background);
        *lock(&self.0) = Some(ProcessWork {
            background,
            flushes: Vec::new(),
            random,
            depth: 0,
            flushes_start_compactions,
        });
    }

    /// Lets a flush run early.
    pub(super) fn register(&self, flush: Box<dyn Dump>) -> Box<dyn Dump> {
        let state = Arc::new(Mutex::new(FlushState::Waiting(flush)));
        if let Some(work) = &mut *lock(&self.0) {
            work.flushes.retain(|other| other.strong_count() > 0);
            work.flushes.push(Arc::downgrade(&state));
        }
        Box::new(EarlyFlush(state))
    }

    /// Runs work of this node, which its other work may interrupt.
    pub(crate) fn during<T>(&self, work: impl FnOnce() -> T) -> T {
        let before = CURRENT.replace(Some(self.clone()));
        let result = work();
        CURRENT.set(before);
        result
    }

    /// Runs a compaction step, if flushes start them in this run.
    fn start_compaction() {
        let background = CURRENT.with_borrow(|overlap| {
            let locked = lock(&overlap.as_ref()?.0);
            locked.as_ref().filter(|work| work.flushes_start_compactions)?.background.upgrade()
        });
        if let Some(background) = background {
            background.compact_next();
        }
    }

    /// Interrupts the work that is running, most of the time.
    pub(crate) fn preempt() {
        let Some(overlap) = CURRENT.with_borrow(Clone::clone) else { return };
        let mut locked = lock(&overlap.0);
        let Some(work) = locked.as_mut().filter(|work| work.depth < DEPTH_MAX) else { return };
        let flushes = Vec::from_iter(work.flushes.extract_if(.., |_| work.random.percent(75)));
        let background = work.background.upgrade().filter(|_| work.random.percent(25));
        work.depth += 1;
        drop(locked);

        for flush in flushes.iter().filter_map(Weak::upgrade) {
            let state = std::mem::replace(&mut *lock(&flush), FlushState::Running);
            *lock(&flush) = match state {
                FlushState::Waiting(flush) => {
                    let mut body = Vec::new();
                    FlushState::Finished(flush.write(&mut body).map(|()| body))
                }
                other => other,
            };
        }
        if let Some(background) = background {
            background.compact_next();
        }
        if let Some(work) = &mut *lock(&overlap.0) {
            work.depth -= 1;
        }
    }
}

impl Dump for EarlyFlush {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        Overlap::start_compaction();
        let state = std::mem::replace(&mut *lock(&self.0), FlushState::Running);
        match state {
            FlushState::Waiting(flush) => flush.write(out),
            FlushState::Finished(body) => out.write_all(&body?),
            FlushState::Running => unreachable!("no disk call starts during another"),
        }
    }
}

impl std::fmt::Debug for Overlap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Overlap")
    }
}
