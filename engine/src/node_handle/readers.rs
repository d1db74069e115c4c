//! A thread pool for reads that need the disk, so that neither a caller's future nor a core has to block.
//!
//! A read arrives together with the view that answers it (`ReadCells::state_for`). It is therefore still
//! linearizable if the lease has expired by the time a thread is free. Each thread performs one read at a time.
//! Under load, a thread takes its next read without sleeping, so the hand-off costs two lock acquisitions and no
//! system call.
//!
//! Floe's futures have no timers, and a thread that is blocked on the disk cannot check a deadline. A watchdog
//! thread therefore fails the reads whose deadline has passed. It runs only while reads are in flight.
//!
//! A read that fails is forwarded to the shard's core, which handles corrupt files.

use crate::mailbox::{Mailbox, Post};
use floe_core::op::{Op, Response};
use floe_core::routing::slot::Slot;
use floe_core::views::read_cell::ReadCells;
use floe_os::clock;
use floe_os::pool::Pool;
use floe_raft::Nanos;
use floe_shard::StateView;
use floe_shard::request::{BusyReason, Query, Rejection};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The number of concurrent disk reads per node. At 100 µs each, this is more than a node's CPUs can issue.
const THREADS_MAX: usize = 64;
/// The threads are divided among the cores, but each core may use at least this many.
const CORE_THREADS_MIN: usize = 16;
/// How often the watchdog checks deadlines.
const WATCH_EVERY: Duration = Duration::from_millis(10);

/// The threads that read one core's shards for callers, local and remote.
pub(crate) struct Readers {
    cells: Arc<ReadCells>,
    threads: Arc<Pool>,
    watchdog: Arc<Pool>,
    reads_max: usize,
    reads: Mutex<Reads>,
}

#[derive(Default)]
struct Reads {
    /// The number of queued or running reads, including those whose deadline has passed.
    in_flight: usize,
    /// The reads whose callers are still waiting, keyed by deadline and sequence number.
    awaited: BTreeMap<(Nanos, u64), Arc<Slot>>,
    last_number: u64,
    has_watchdog: bool,
}

/// A permit for one in-flight read. Dropping it releases the permit, even if the view panics.
struct ReadPermit {
    readers: Arc<Readers>,
    key: (Nanos, u64),
    /// Whether the reader thread or the core will respond. If not, the read stays in `awaited` and the watchdog
    /// fails it.
    is_settled: bool,
}

impl Drop for ReadPermit {
    fn drop(&mut self) {
        let mut reads = self.readers.reads.lock();
        reads.in_flight -= 1;
        let slot = if self.is_settled { reads.awaited.remove(&self.key) } else { None };
        drop(reads);
        drop(slot);
    }
}

impl Readers {
    /// Creates a pool that accepts up to `reads_max` reads at a time. No thread starts until the first read.
    pub(crate) fn new(cells: &Arc<ReadCells>, reads_max: usize, cores: u16) -> Arc<Self> {
        Arc::new(Self {
            cells: cells.clone(),
            threads: Pool::new("floe-read", CORE_THREADS_MIN.max(THREADS_MAX / usize::from(cores))),
            watchdog: Pool::new("floe-read-watch", 1),
            reads_max,
            reads: Mutex::default(),
        })
    }

    /// Queues a read to be answered from `state`. `mailbox` belongs to the shard's core, which gets the read if it
    /// fails.
    ///
    /// # Errors
    /// Returns `Busy` if too many reads are in flight, and `Unavailable` if the node has stopped or no thread can
    /// be started.
    pub(crate) fn take(
        self: &Arc<Self>,
        post: Post,
        state: StateView,
        mailbox: &Arc<Mailbox>,
    ) -> Result<(), Rejection> {
        let permit = self.acquire_permit(&post)?;
        let mailbox = mailbox.clone();
        let key = permit.key;
        self.threads
            .run(move || permit.read(post, state, &mailbox))
            .or_else(|reason| self.reject(key, reason))
    }

    fn acquire_permit(self: &Arc<Self>, post: &Post) -> Result<ReadPermit, Rejection> {
        let mut reads = self.reads.lock();
        if reads.in_flight >= self.reads_max {
            return Err(Rejection::Busy(BusyReason::Requests));
        }
        if !reads.has_watchdog {
            let readers = self.clone();
            self.watchdog.run(move || readers.watch()).map_err(|reason| Rejection::Unavailable { reason })?;
            reads.has_watchdog = true;
        }

        reads.in_flight += 1;
        reads.last_number += 1;
        let key = (post.deadline, reads.last_number);
        reads.awaited.insert(key, post.slot.clone());
        Ok(ReadPermit { readers: self.clone(), key, is_settled: false })
    }

    /// Rejects a read that no thread will run, unless it has already been answered.
    fn reject(&self, key: (Nanos, u64), reason: String) -> Result<(), Rejection> {
        let slot = self.reads.lock().awaited.remove(&key);
        if slot.is_some() { Err(Rejection::Unavailable { reason }) } else { Ok(()) }
    }

    /// The watchdog's loop. It fails reads at their deadlines, and exits when no caller is waiting.
    fn watch(&self) {
        loop {
            std::thread::sleep(WATCH_EVERY);
            let mut reads = self.reads.lock();
            let in_time = reads.awaited.split_off(&(clock::now(), 0));
            let late = std::mem::replace(&mut reads.awaited, in_time);
            let keeps_running = !reads.awaited.is_empty();
            reads.has_watchdog = keeps_running;
            drop(reads);
            for slot in late.into_values() {
                slot.answer(Response::Rejected(Rejection::DeadlinePassed));
            }
            if !keeps_running {
                return;
            }
        }
    }

    /// Rejects the queued reads, and waits for the threads to exit.
    pub(crate) fn close(&self) {
        self.threads.close();
        let awaited = std::mem::take(&mut self.reads.lock().awaited);
        for slot in awaited.into_values() {
            slot.answer(Response::Rejected(Rejection::Stopped));
        }
        self.watchdog.close();
    }
}

impl ReadPermit {
    fn read(mut self, post: Post, state: StateView, mailbox: &Mailbox) {
        let Op::Read { query, .. } = &post.request else { unreachable!("only a read is given a view") };
        let views = &self.readers.cells.views;
        let (answer, _places) = mailbox.large_reads.run(|| match query {
            _ if clock::now() >= post.deadline => Ok(Response::Rejected(Rejection::DeadlinePassed)),
            Query::Get { key } => state.view.get(key).map(Response::Value),
            Query::Scan { .. } => {
                state.read(query).map(|page| views.hold_rest(clock::now(), post.request.view(), page.into()))
            }
        });
        if answer.is_ok() {
            self.readers.cells.served.count_request(&post.request);
        }
        // Release the permit before responding, so that it is available for the caller's next read.
        self.is_settled = true;
        drop(self);
        match answer {
            Ok(answer) => post.slot.answer(answer),
            Err(_) => {
                let slot = post.slot.clone();
                mailbox.post(post).unwrap_or_else(|rejection| slot.answer(Response::Rejected(rejection)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use floe_shard::request::{Consistency, Versioned};
    use floe_shard::{KeyRange, NodeId, QueryResult, ShardId, View};
    use std::sync::{Barrier, RwLock};

    const HANG_TIMEOUT_NS: Nanos = 30_000_000_000;
    const NOTHING: Response = Response::Value(None);

    /// A view whose gets run this function and find nothing.
    struct Slow<F>(F);

    impl<F: Fn() -> Result<(), String> + Send + Sync> View for Slow<F> {
        fn get(&self, _: &[u8]) -> Result<Option<Versioned>, String> {
            self.0().map(|()| None)
        }

        fn read(&self, _: &Query, _: &KeyRange) -> Result<QueryResult, String> {
            unreachable!("nothing is scanned")
        }
    }

    struct Node {
        readers: Arc<Readers>,
        mailbox: Arc<Mailbox>,
        state: StateView,
    }

    impl Node {
        fn new(reads_max: usize, get: impl Fn() -> Result<(), String> + Send + Sync + 'static) -> Self {
            let readers = Readers::new(&ReadCells::new(NodeId(1), 1, &[]), reads_max, 1);
            let state = StateView { view: Arc::new(Slow(get)), range: KeyRange::all() };
            Self { readers, mailbox: Arc::new(Mailbox::new(1)), state }
        }

        fn get(&self, within_ns: Nanos) -> Result<Arc<Slot>, Rejection> {
            let query = Query::Get { key: Bytes::from_static(b"a") };
            let consistency = Consistency::Linearizable;
            let request = Op::Read { shard: ShardId(1), range_epoch: 1, query, consistency };
            let slot = Slot::new();
            let deadline = clock::now() + within_ns;
            let post = Post { request, deadline, park_until: deadline, slot: slot.clone() };
            self.readers.take(post, self.state.clone(), &self.mailbox).map(|()| slot)
        }
    }

    fn answer(slot: &Arc<Slot>) -> Response {
        slot.wait(clock::now() + HANG_TIMEOUT_NS)
    }

    #[test]
    fn disk_reads_run_concurrently() {
        let all_read = Barrier::new(THREADS_MAX);
        let node = Node::new(1000, move || {
            all_read.wait();
            Ok(())
        });
        let slots = Vec::from_iter((0..4 * THREADS_MAX).map(|_| node.get(HANG_TIMEOUT_NS).unwrap()));
        assert!(slots.iter().all(|slot| answer(slot) == NOTHING));
    }

    #[test]
    fn reads_on_a_hung_disk_time_out_and_are_limited_in_number() {
        static DISK: RwLock<()> = RwLock::new(());
        let hanging = DISK.write().unwrap();
        let node = Node::new(THREADS_MAX + 2, || DISK.read().map(drop).map_err(|error| error.to_string()));
        let long_reads = Vec::from_iter((0..THREADS_MAX).map(|_| node.get(2 * HANG_TIMEOUT_NS).unwrap()));
        for _ in 0..2 {
            assert_eq!(answer(&node.get(1_000_000).unwrap()), Response::Rejected(Rejection::DeadlinePassed));
        }
        assert_eq!(node.get(HANG_TIMEOUT_NS).err(), Some(Rejection::Busy(BusyReason::Requests)));
        drop(hanging);
        assert!(long_reads.iter().all(|slot| answer(slot) == NOTHING));
        assert_eq!(answer(&node.get(HANG_TIMEOUT_NS).unwrap()), NOTHING);
        node.readers.close();
        assert!(matches!(node.get(HANG_TIMEOUT_NS), Err(Rejection::Unavailable { .. })));
    }

    #[test]
    fn failed_read_is_forwarded_to_the_core() {
        let node = Node::new(1, || Err("corrupt".into()));
        let slot = node.get(HANG_TIMEOUT_NS).unwrap();
        node.readers.threads.finish();
        assert!(Arc::ptr_eq(&node.mailbox.take_post().unwrap().slot, &slot));
    }
}
