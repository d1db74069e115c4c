//! The queue through which other threads pass requests to a core.
//!
//! Each core has one [`Mailbox`]. It is a single bounded FIFO queue for both reads and writes, so the core sees
//! requests in the order in which they were made. A short put is encoded directly into the `Writes` batch at the
//! tail of the queue, under the queue's lock. Any other request is a [`Post`]. Control messages have a separate,
//! unbounded queue.
//!
//! # Waking the core
//!
//! A core that is about to sleep sets `asleep`, issues a fence, and checks the queues once more. A sender adds its
//! request, issues a fence, and checks `asleep`. At least one of them sees the other's store, so no wake-up is
//! lost.
//!
//! Only the sender of the first *due* request wakes the core. Writes are not due while the core is holding them
//! back to form a larger batch (`mailbox/admission.rs`). Any other request is due immediately.

pub(crate) mod admission;
pub(crate) mod completions;
pub(crate) mod writes;

pub use floe_core::routing::slot::{Slot, Wait};

use crate::mailbox::admission::LoadShedder;
use crate::mailbox::completions::{Completion, CompletionAllocator, PLACES};
use crate::mailbox::writes::Writes;
use crate::session::client_poller::PollerLoan;
use crate::tls::Cipher;
use crossbeam_queue::SegQueue;
use floe_core::op::{Op, OpClass, Response};
use floe_core::seam::{BackgroundTask, CoreMessage, Misrouted};
use floe_core::tuning::CoreTuning;
use floe_os::large_reads::LargeReads;
use floe_raft::Nanos;
use floe_shard::{BusyReason, CoreAddr, Rejection, ShardId, ShardStatus};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Weak};
use std::task::Waker;

/// With at least this many requests per turn, a new batch of writes is expected to fill, and is allocated at full
/// size.
const BUSY_REQUESTS_MIN: usize = 8;

/// Receives the responses to requests. `place` is the index that identifies a request within its recipient.
pub trait Recipient: Send + Sync {
    /// Delivers a response. This runs on a core's thread, so it must be fast.
    fn receive(&self, place: u32, answer: Response);

    /// Hands back a request that was sent by a stale route. By default, the request simply fails.
    fn reroute(self: Arc<Self>, place: u32, misrouted: Misrouted) {
        self.receive(place, Response::Rejected(misrouted.rejection));
    }
}

impl Recipient for Slot {
    fn receive(&self, _place: u32, answer: Response) {
        self.answer(answer);
    }
}

/// Retries a request that was sent on the fast path, without a [`RoutedRequest`], and turned out to be misrouted.
pub(crate) trait Rerouter: Send + Sync {
    /// Routes the request again, by the keys that it contains. `done` receives the outcome.
    fn resume(self: Arc<Self>, misrouted: Misrouted, done: Box<dyn FnOnce(Response) + Send>);
}

/// A caller's request.
pub struct Post {
    /// The operation.
    pub request: Op,
    /// When the caller stops waiting, on the clock of [`floe_os::clock::now`].
    pub deadline: Nanos,
    /// How long the request may wait on this node for a leader to become known. After this time it is rejected with
    /// [`Rejection::NotLeader`].
    pub park_until: Nanos,
    /// Receives the response.
    pub slot: Arc<Slot>,
}

/// An item in the mailbox's queue.
pub enum Posting {
    /// One request.
    One(Post),
    /// A batch of short writes.
    Writes(Writes),
}

impl Posting {
    /// The number of requests in this item.
    pub fn count(&self) -> usize {
        if let Self::Writes(writes) = self { writes.count() } else { 1 }
    }

    /// Whether its requests are writes.
    pub fn is_write(&self) -> bool {
        matches!(self, Self::Writes(_) | Self::One(Post { request: Op::Write { .. }, .. }))
    }

    /// Keeps the first `count` requests and rejects the rest. Returns `None` if none is left.
    pub fn keep(mut self, count: usize, rejection: &Rejection) -> Option<Self> {
        match &mut self {
            Self::One(post) if count == 0 => post.slot.answer(Response::Rejected(rejection.clone())),
            Self::One(_) => {}
            Self::Writes(writes) => writes.reject_from(count, rejection),
        }
        (count > 0).then_some(self)
    }
}

/// Starts a [`BackgroundTask`]. It is called on a core's thread, so it must be fast.
pub type TaskRunner = Arc<dyn Fn(BackgroundTask) + Send + Sync>;

/// A connection to a core of another node, after the handshake has completed.
#[derive(Debug)]
pub struct PeerSocket {
    /// The connection.
    pub socket: OwnedFd,
    /// The TLS state, if the connection is encrypted.
    pub cipher: Option<Cipher>,
    /// The core at the other end.
    pub peer: CoreAddr,
    /// How many cores the peer's node has.
    pub cores: u16,
}

/// A message to a core, other than a request for a shard. The control queue itself is unbounded, so each sender
/// must limit what it sends.
pub enum Control {
    /// A caller's operation whose class is not [`OpClass::Shard`].
    Post(Post),
    /// The node has booted, and this runner executes the core's background tasks from now on.
    RunTasks(TaskRunner),
    /// A message from another core of this node.
    Core {
        /// The other core's number.
        from: u16,
        /// The message.
        message: CoreMessage,
    },
    /// A connection with a core of another node is up.
    Accepted(PeerSocket),
    /// The poller for the remote clients that this core should serve. It is sent once, with the first client.
    Serve(PollerLoan),
    /// Requests the status of this core's replicas. If the core is not running, the sender is dropped without a
    /// response.
    Status(Sender<Vec<ShardStatus>>),
    /// The node has booted and its identity is set: connect to the peers.
    Connect,
    /// The cluster's current nodes and their addresses.
    Peers(Vec<(floe_shard::NodeId, String)>),
    /// The node turned out to be running on an outdated copy of its directory, so close all peer connections.
    LeavePeers,
    /// New settings for the core.
    Tune(Arc<CoreTuning>),
    /// Shut down cleanly.
    Shutdown,
}

#[derive(Default)]
struct Queue {
    postings: VecDeque<Posting>,
    places: CompletionAllocator,
    /// The number of requests that the core took last time.
    taken: usize,
}

/// The request queue and the control queue of one core.
pub struct Mailbox {
    /// Rejects writes while the core is overloaded.
    pub load_shedder: LoadShedder,
    /// Limits the memory of the reads of this core's shards, both on the reader threads and in the core's jobs.
    pub(crate) large_reads: Arc<LargeReads>,
    /// The number of writes that the core has taken but not yet answered, published for the other cores.
    pub(crate) in_worker: AtomicUsize,
    queue: Mutex<Queue>,
    capacity: usize,
    /// The requests that have found the mailbox full, until the core adds them to its metrics.
    overflowed: AtomicU64,
    /// The number of queued requests. Like `closed`, it is modified only under the queue's lock.
    len: AtomicUsize,
    closed: AtomicBool,
    /// Whether the queue may contain a request other than a write. It is modified only under the queue's lock.
    is_urgent: AtomicBool,
    /// Writes alone wake the core only once this many are queued.
    writes_due_from: AtomicUsize,
    control: SegQueue<Control>,
    asleep: AtomicBool,
    waker: Mutex<Waker>,
}

impl Mailbox {
    /// Creates a mailbox that holds up to `capacity` requests.
    pub fn new(capacity: usize) -> Self {
        Self {
            load_shedder: LoadShedder::new(),
            large_reads: Arc::default(),
            in_worker: AtomicUsize::new(0),
            queue: Mutex::default(),
            capacity,
            overflowed: AtomicU64::new(0),
            len: AtomicUsize::new(0),
            closed: AtomicBool::new(false),
            is_urgent: AtomicBool::new(false),
            writes_due_from: AtomicUsize::new(1),
            control: SegQueue::new(),
            asleep: AtomicBool::new(false),
            waker: Mutex::new(Waker::noop().clone()),
        }
    }

    /// Enqueues a request.
    ///
    /// # Errors
    /// Returns `Busy` if the mailbox is full or the core is overloaded, and `Unavailable` if the mailbox is closed.
    pub fn post(&self, post: Post) -> Result<(), Rejection> {
        if post.request.class() != OpClass::Shard {
            // A request that releases a lock, a pause or frozen keys is exempt from backpressure.
            let has_room = self.control.len() < self.capacity || post.request.releases_locks();
            if !has_room {
                return Err(self.overflow(1));
            }
            self.control(Control::Post(post));
            return Ok(());
        }

        let posting = Posting::One(post);
        self.admit_write_if(posting.is_write())?;
        self.push(posting).map_err(|(rejection, _)| rejection)
    }

    /// Enqueues a short write. `append` encodes its command, of about `bytes` bytes, directly into the batch's
    /// buffer.
    ///
    /// # Errors
    /// The same as for [`Mailbox::post`].
    pub(crate) fn write(
        &self,
        (shard, deadline): (ShardId, Nanos),
        bytes: usize,
        append: impl FnOnce(&mut Vec<u8>),
        rerouter: impl FnOnce() -> Weak<dyn Rerouter>,
    ) -> Result<Completion, Rejection> {
        self.admit_write_if(true)?;
        let mut guard = self.lock_for(1)?;
        let queue = &mut *guard;
        let completion = queue.places.next(deadline, rerouter);
        let block = completion.block();
        let place = completion.place();

        // A batch's responses go to consecutive places in one block, so extend the last batch only if it uses the
        // same block.
        match queue.postings.back_mut() {
            Some(Posting::Writes(writes))
                if std::ptr::addr_eq(&*writes.recipient, &**block) && !writes.is_full() =>
            {
                debug_assert_eq!(
                    writes.first as usize + writes.count(),
                    place as usize,
                    "a batch's places have a gap"
                );
                writes.push_with(shard, deadline, append);
            }
            _ => {
                let mut writes = Writes::new(block.clone(), place, Nanos::MAX);
                let is_busy = queue.taken.max(self.len()) >= BUSY_REQUESTS_MIN;
                writes.reserve(if is_busy { PLACES - place as usize } else { 1 }, bytes);
                writes.push_with(shard, deadline, append);
                queue.postings.push_back(Posting::Writes(writes));
            }
        }
        self.publish_added(guard, 1, true);
        Ok(completion)
    }

    /// Enqueues a batch of writes. Rejections, as for [`Mailbox::post`], are delivered to the batch's recipient.
    pub(crate) fn post_writes(&self, writes: Writes) {
        let fitting = writes.count().min(self.capacity.saturating_sub(self.len()));
        if fitting < writes.count() {
            self.overflow(writes.count() - fitting);
        }
        let mut admitted = 0;
        for _ in 0..fitting {
            if self.admit_write_if(true).is_ok() {
                admitted += 1;
            }
        }
        if let Some(posting) = Posting::Writes(writes).keep(admitted, &Rejection::Busy(BusyReason::Requests))
            && let Err((rejection, posting)) = self.push(posting)
        {
            posting.keep(0, &rejection);
        }
    }

    fn admit_write_if(&self, is_write: bool) -> Result<(), Rejection> {
        let is_shed = is_write && !self.is_closed() && !self.load_shedder.enter();
        if is_shed { Err(Rejection::Busy(BusyReason::Requests)) } else { Ok(()) }
    }

    #[allow(clippy::result_large_err, reason = "a refused posting is handed back")]
    fn push(&self, posting: Posting) -> Result<(), (Rejection, Posting)> {
        let count = posting.count();
        let is_write = posting.is_write();
        match self.lock_for(count) {
            Ok(mut queue) => {
                queue.postings.push_back(posting);
                self.publish_added(queue, count, is_write);
                Ok(())
            }
            Err(rejection) => Err((rejection, posting)),
        }
    }

    /// Locks the queue, provided that it is open and has room for `count` more requests.
    fn lock_for(&self, count: usize) -> Result<MutexGuard<'_, Queue>, Rejection> {
        let queue = self.queue.lock();
        if self.is_closed() {
            return Err(Rejection::Unavailable { reason: "the node has shut down".into() });
        }
        if self.len() + count > self.capacity { Err(self.overflow(count)) } else { Ok(queue) }
    }

    /// Counts requests for which there is no room, and returns their rejection.
    #[cold]
    fn overflow(&self, count: usize) -> Rejection {
        self.overflowed.fetch_add(count as u64, Ordering::Relaxed);
        Rejection::Busy(BusyReason::Requests)
    }

    /// Returns how many requests have found the mailbox full since the last call.
    pub(crate) fn take_overflowed(&self) -> u64 {
        // Don't write the cache line in every turn.
        if self.overflowed.load(Ordering::Relaxed) == 0 {
            0
        } else {
            self.overflowed.swap(0, Ordering::Relaxed)
        }
    }

    /// Accounts for newly added requests, unlocks the queue, and wakes the core if they are the first ones that are
    /// due.
    fn publish_added(&self, queue: MutexGuard<'_, Queue>, count: usize, is_write: bool) {
        let before = self.len();
        debug_assert!(!self.is_closed(), "a request was added to a closed mailbox");
        debug_assert!(
            before + count <= self.capacity,
            "{before} + {count} requests exceed {}",
            self.capacity
        );
        self.len.store(before + count, Ordering::Relaxed);
        // A stale threshold may delay a wake-up, but only while writes are held back, and that has a deadline.
        let reaches_threshold =
            || (before + 1..=before + count).contains(&self.writes_due_from.load(Ordering::Relaxed));
        let is_first = if is_write {
            before == 0 || reaches_threshold()
        } else {
            !self.is_urgent.swap(true, Ordering::Relaxed)
        };
        drop(queue);
        if is_first {
            // This pairs with the fence in `sleep`. Either this thread sees that the threshold has been lowered, or
            // the core sees the request before it sleeps.
            fence(Ordering::SeqCst);
            if self.has_requests_due() {
                self.wake();
            }
        }
    }

    /// Called by the core to hold back writes until `count` are queued. With a count above 1, the core must set a
    /// deadline to check for them itself. Any other request is due immediately, together with the writes ahead of it.
    pub fn hold_writes_until(&self, count: usize) {
        if self.writes_due_from.load(Ordering::Relaxed) != count {
            self.writes_due_from.store(count, Ordering::Relaxed);
        }
    }

    /// Whether the core should take requests.
    pub fn has_requests_due(&self) -> bool {
        self.has_requests()
            && (self.len() >= self.writes_due_from.load(Ordering::Relaxed)
                || self.is_urgent.load(Ordering::Relaxed))
    }

    /// Whether the core should take any requests or control messages.
    pub fn has_due(&self) -> bool {
        self.has_requests_due() || !self.control.is_empty()
    }

    /// Whether a write would be rejected because of overload. This lets the caller skip encoding it.
    pub(crate) fn is_overloaded(&self) -> bool {
        !self.is_closed() && self.load_shedder.rejects()
    }

    /// Whether the request queue is at capacity.
    pub fn is_full(&self) -> bool {
        self.len() >= self.capacity
    }

    /// Rejects all requests that remain in a closed mailbox.
    pub fn reject_posts(&self) {
        let mut postings = Vec::new();
        let rejection = core_stopped();
        self.take(usize::MAX, &mut postings);
        for posting in postings {
            drop(posting.keep(0, &rejection));
        }
    }

    /// Enqueues a control message. If the mailbox is closed, the message is dropped.
    pub fn control(&self, control: Control) {
        self.control.push(control);
        self.wake();
        // Check after pushing, because the core may have closed and drained the mailbox concurrently.
        if self.is_closed() {
            self.drop_controls();
        }
    }

    /// Drops the control messages in a closed mailbox, and rejects the callers' operations among them.
    pub(crate) fn drop_controls(&self) {
        while let Some(control) = self.take_control() {
            if let Control::Post(post) = control {
                post.slot.answer(Response::Rejected(core_stopped()));
            }
        }
    }

    /// Moves up to `count` queued requests into `postings`. It may take a few more, because a batch is never split.
    pub fn take(&self, count: usize, postings: &mut Vec<Posting>) {
        if !self.has_requests() {
            return;
        }
        let mut queue = self.queue.lock();
        let mut taken = 0;
        while taken < count
            && let Some(posting) = queue.postings.pop_front()
        {
            taken += posting.count();
            postings.push(posting);
        }

        queue.taken = taken;
        self.is_urgent.fetch_and(!queue.postings.is_empty(), Ordering::Relaxed);
        self.len.store(self.len() - taken, Ordering::Relaxed);
    }

    /// Takes the next request, if it was enqueued by [`Mailbox::post`].
    pub fn take_post(&self) -> Option<Post> {
        let mut queue = self.queue.lock();
        let Posting::One(post) = queue.postings.pop_front_if(|next| matches!(next, Posting::One(_)))? else {
            return None;
        };
        self.len.store(self.len() - 1, Ordering::Relaxed);
        Some(post)
    }

    /// Takes the next control message.
    pub fn take_control(&self) -> Option<Control> {
        self.control.pop()
    }

    /// The number of queued requests.
    pub fn len(&self) -> usize {
        self.len.load(Ordering::Relaxed)
    }

    fn has_requests(&self) -> bool {
        self.len.load(Ordering::Relaxed) > 0
    }

    /// Whether both queues are empty.
    pub fn is_empty(&self) -> bool {
        !self.has_requests() && self.control.is_empty()
    }

    /// Rejects all future requests. Requests that are already queued can still be taken.
    pub fn close(&self) {
        // Senders check `closed` under this lock, so nothing can be added to the queue after this returns.
        let _queue = self.queue.lock();
        self.closed.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
    }

    /// Whether `close` was called.
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Announces that the core is about to sleep, so that the next sender wakes `waker`. Returns false if work is
    /// already due, in which case the core must not sleep.
    pub fn sleep(&self, waker: &Waker) -> bool {
        self.waker.lock().clone_from(waker);
        self.asleep.store(true, Ordering::SeqCst);
        // This pairs with the fence in `wake`: either the sender sees `asleep`, or the check below sees its
        // message.
        fence(Ordering::SeqCst);
        if !self.has_due() {
            return true;
        }
        self.asleep.store(false, Ordering::SeqCst);
        false
    }

    /// Announces that the core is awake again.
    pub fn awake(&self) {
        self.asleep.store(false, Ordering::SeqCst);
    }

    /// Wakes the core even if it has not announced that it is sleeping. A watchdog uses this when a runtime may
    /// have lost one of its own wake-ups, leaving its thread asleep with work to do.
    pub fn nudge(&self) {
        let waker = self.waker.lock().clone();
        waker.wake();
    }

    /// Wakes the core if it is sleeping. Drivers also call this when they have other work for it.
    pub fn wake(&self) {
        fence(Ordering::SeqCst);
        // The load avoids a contended write in the common case, and the swap lets only one sender do the wake-up.
        if self.asleep.load(Ordering::SeqCst) && self.asleep.swap(false, Ordering::SeqCst) {
            self.nudge();
        }
    }
}

/// The rejection for a request that a core leaves unprocessed when it stops.
pub(crate) fn core_stopped() -> Rejection {
    Rejection::Unavailable { reason: "the core has stopped".into() }
}
