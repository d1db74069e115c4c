//! How callers' threads hand requests to a core.
//!
//! A [`Mailbox`] is one bounded queue, so the core takes requests in the order in which they came. A short put is
//! encoded straight into the `Writes` at the queue's end, under the queue's lock. Any other request is a [`Post`].
//!
//! A core that is about to sleep says so. Whoever then posts the first request that is due wakes it. Writes
//! aren't due while the core lets them gather (`driver/pacer.rs`).

pub(crate) mod completions;
pub(crate) mod load_shedder;
pub(crate) mod writes;

pub use floe_core::routing::slot::{Slot, Wait};

use crate::mailbox::completions::{Completion, PLACES, Places};
use crate::mailbox::load_shedder::LoadShedder;
use crate::mailbox::writes::Writes;
use crate::session::client_poller::PollerLoan;
use crate::tls::Cipher;
use crossbeam_queue::SegQueue;
use floe_core::op::{Lane, Op, Reply};
use floe_core::seam::{BackgroundTask, CoreMessage, Misrouted};
use floe_core::tuning::CoreTuning;
use floe_raft::Nanos;
use floe_shard::{BusyReason, CoreAddr, Refusal, ShardId, ShardStatus};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Weak};
use std::task::Waker;

/// From this many requests in a turn on, a new group of writes is expected to fill.
const BUSY_FROM: usize = 8;

/// Whoever gets the answers to requests. Each request has a place there.
pub trait Recipient: Send + Sync {
    /// Takes an answer. This runs on a core's thread, so it must be quick.
    fn receive(&self, place: u32, answer: Reply);

    /// Takes a request back that took an outdated route.
    fn reroute(self: Arc<Self>, place: u32, misrouted: Misrouted) {
        self.receive(place, Reply::Refused(misrouted.refusal));
    }
}

impl Recipient for Slot {
    fn receive(&self, _place: u32, answer: Reply) {
        self.answer(answer);
    }
}

/// Takes over a request that was sent without a [`RoutedRequest`], and has come back.
pub(crate) trait Rerouter: Send + Sync {
    /// Routes the request anew by the keys in it. `done` gets the outcome.
    fn resume(self: Arc<Self>, misrouted: Misrouted, done: Box<dyn FnOnce(Reply) + Send>);
}

/// A caller's request.
pub struct Post {
    /// What is asked.
    pub request: Op,
    /// When the caller stops waiting, by [`floe_os::clock::now`].
    pub deadline: Nanos,
    /// Until when the request may wait here for a leader to be known. After that it is refused as
    /// [`Refusal::NotLeader`].
    pub park_until: Nanos,
    /// Where the answer goes.
    pub slot: Arc<Slot>,
}

/// What a core takes from its mailbox.
pub enum Posting {
    /// One request.
    One(Post),
    /// Short writes.
    Writes(Writes),
}

impl Posting {
    /// How many requests it has.
    pub fn count(&self) -> usize {
        if let Self::Writes(writes) = self { writes.count() } else { 1 }
    }

    /// Whether its requests are writes.
    pub fn is_write(&self) -> bool {
        matches!(self, Self::Writes(_) | Self::One(Post { request: Op::Write { .. }, .. }))
    }

    /// Keeps the first `count` requests, and refuses the others. `None` = none is left.
    pub fn keep(mut self, count: usize, refusal: &Refusal) -> Option<Self> {
        match &mut self {
            Self::One(post) if count == 0 => post.slot.answer(Reply::Refused(refusal.clone())),
            Self::One(_) => {}
            Self::Writes(writes) => writes.refuse_from(count, refusal),
        }
        (count > 0).then_some(self)
    }
}

/// Begins a [`BackgroundTask`]. It is called on a core's thread, so it must be quick.
pub type TaskRunner = Arc<dyn Fn(BackgroundTask) + Send + Sync>;

/// A connection with a core of another node, both hellos exchanged.
#[derive(Debug)]
pub struct PeerSocket {
    /// The connection.
    pub socket: OwnedFd,
    /// Its TLS, if it has any.
    pub cipher: Option<Cipher>,
    /// Who is at the other end.
    pub peer: CoreAddr,
    /// How many cores the peer's node has.
    pub cores: u16,
    /// The newest protocol version that the peer speaks.
    pub version: u16,
}

/// A message to a core that is no request to a shard. The queue has no bound of its own; the senders bound what they
/// send.
pub enum Control {
    /// A caller's op that isn't of [`Lane::Shard`].
    Post(Post),
    /// The node has booted, and does the core's background tasks from now on.
    RunTasks(TaskRunner),
    /// Another core of this node.
    Core {
        /// The other core's number.
        from: u16,
        /// What the other core says.
        message: CoreMessage,
    },
    /// A connection with a core of another node is up.
    Accepted(PeerSocket),
    /// Remote clients for the core to serve. It comes once, with the first of them.
    Serve(PollerLoan),
    /// Asks for the status of this core's replicas. If the core doesn't run, the sender is dropped without an answer.
    Status(Sender<Vec<ShardStatus>>),
    /// The node has booted and its identity is set: connect to the peers.
    Connect,
    /// These are the cluster's nodes and their addresses from now on.
    Peers(Vec<(floe_shard::NodeId, String)>),
    /// The node runs on an older copy of its directory: close the connections with peers.
    LeavePeers,
    /// The core has these settings from now on.
    Tune(Arc<CoreTuning>),
    /// Shut down cleanly.
    Shutdown,
}

#[derive(Default)]
struct Queue {
    postings: VecDeque<Posting>,
    places: Places,
    /// How many requests the core took last.
    taken: usize,
}

/// The way into one core.
pub struct Mailbox {
    /// Refuses writes while the core is overloaded.
    pub load_shedder: LoadShedder,
    /// The writes that the core has taken and not answered, for the other cores to see.
    pub(crate) in_worker: AtomicUsize,
    queue: Mutex<Queue>,
    capacity: usize,
    /// Requests in the queue. It changes only under the queue's lock, as `closed` does.
    len: AtomicUsize,
    closed: AtomicBool,
    /// The queue may have a request that is no write. It changes only under the queue's lock.
    is_urgent: AtomicBool,
    /// Writes alone don't wake the core.
    writes_wait: AtomicBool,
    control: SegQueue<Control>,
    asleep: AtomicBool,
    waker: Mutex<Waker>,
}

impl Mailbox {
    /// A mailbox that holds up to `capacity` requests.
    pub fn new(capacity: usize) -> Self {
        Self {
            load_shedder: LoadShedder::new(),
            in_worker: AtomicUsize::new(0),
            queue: Mutex::default(),
            capacity,
            len: AtomicUsize::new(0),
            closed: AtomicBool::new(false),
            is_urgent: AtomicBool::new(false),
            writes_wait: AtomicBool::new(false),
            control: SegQueue::new(),
            asleep: AtomicBool::new(false),
            waker: Mutex::new(Waker::noop().clone()),
        }
    }

    /// Hands a request in.
    ///
    /// # Errors
    /// The mailbox is full or the core is overloaded (`Busy`), or the mailbox is closed (`Unavailable`).
    pub fn post(&self, post: Post) -> Result<(), Refusal> {
        if post.request.lane() != Lane::Shard {
            let has_room = self.control.len() < self.capacity || post.request.frees();
            return has_room
                .then(|| self.control(Control::Post(post)))
                .ok_or(Refusal::Busy(BusyReason::Requests));
        }
        let posting = Posting::One(post);
        self.admit_write_if(posting.is_write())?;
        self.push(posting).map_err(|(refusal, _)| refusal)
    }

    /// Hands a write in whose command `append` encodes, in about `bytes`.
    ///
    /// # Errors
    /// As [`Mailbox::post`].
    pub(crate) fn write(
        &self,
        (shard, deadline): (ShardId, Nanos),
        bytes: usize,
        append: impl FnOnce(&mut Vec<u8>),
        rerouter: impl FnOnce() -> Weak<dyn Rerouter>,
    ) -> Result<Completion, Refusal> {
        self.admit_write_if(true)?;
        let mut guard = self.lock_for(1)?;
        let queue = &mut *guard;
        let completion = queue.places.next(deadline, rerouter);
        let (block, place) = (completion.block(), completion.place());
        match queue.postings.back_mut() {
            Some(Posting::Writes(writes))
                if std::ptr::addr_eq(&*writes.recipient, &**block) && !writes.is_full() =>
            {
                writes.push_with(shard, deadline, append);
            }
            _ => {
                let mut writes = Writes::new(block.clone(), place, Nanos::MAX);
                let is_busy = queue.taken.max(self.len()) >= BUSY_FROM;
                writes.reserve(if is_busy { PLACES - place as usize } else { 1 }, bytes);
                writes.push_with(shard, deadline, append);
                queue.postings.push_back(Posting::Writes(writes));
            }
        }
        self.count_in(guard, 1, true);
        Ok(completion)
    }

    /// Hands writes in. Their recipient gets the refusals of [`Mailbox::post`].
    pub(crate) fn post_writes(&self, writes: Writes) {
        let fitting = writes.count().min(self.capacity.saturating_sub(self.len()));
        let admitted = (0..fitting).filter(|_| self.admit_write_if(true).is_ok()).count();
        if let Some(posting) = Posting::Writes(writes).keep(admitted, &Refusal::Busy(BusyReason::Requests))
            && let Err((refusal, posting)) = self.push(posting)
        {
            posting.keep(0, &refusal);
        }
    }

    fn admit_write_if(&self, is_write: bool) -> Result<(), Refusal> {
        let is_shed = is_write && !self.is_closed() && !self.load_shedder.enter();
        if is_shed { Err(Refusal::Busy(BusyReason::Requests)) } else { Ok(()) }
    }

    #[allow(clippy::result_large_err, reason = "a refused posting is handed back")]
    fn push(&self, posting: Posting) -> Result<(), (Refusal, Posting)> {
        let (count, is_write) = (posting.count(), posting.is_write());
        match self.lock_for(count) {
            Ok(mut queue) => {
                queue.postings.push_back(posting);
                self.count_in(queue, count, is_write);
                Ok(())
            }
            Err(refusal) => Err((refusal, posting)),
        }
    }

    /// Locks the queue, if so many more requests may come in.
    fn lock_for(&self, count: usize) -> Result<MutexGuard<'_, Queue>, Refusal> {
        let queue = self.queue.lock();
        if self.is_closed() {
            return Err(Refusal::Unavailable { reason: "the node has shut down".into() });
        }
        if self.len() + count > self.capacity { Err(Refusal::Busy(BusyReason::Requests)) } else { Ok(queue) }
    }

    /// Unlocks the queue after requests were added, and wakes the core if they are the first that are due.
    fn count_in(&self, queue: MutexGuard<'_, Queue>, count: usize, is_write: bool) {
        let before = self.len();
        self.len.store(before + count, Ordering::Relaxed);
        let is_first = if is_write { before == 0 } else { !self.is_urgent.swap(true, Ordering::Relaxed) };
        drop(queue);
        if is_first {
            // Either this thread sees that writes wait no longer, or the core sees the request before it sleeps.
            fence(Ordering::SeqCst);
            if self.has_requests_due() {
                self.wake();
            }
        }
    }

    /// The core says whether writes are to wait. It then looks for them by itself. Any other request is due at once,
    /// and with it the writes before it.
    pub fn let_writes_wait(&self, wait: bool) {
        if self.writes_wait.load(Ordering::Relaxed) != wait {
            self.writes_wait.store(wait, Ordering::Relaxed);
        }
    }

    /// Whether the core should take requests.
    pub fn has_requests_due(&self) -> bool {
        self.has_requests()
            && (!self.writes_wait.load(Ordering::Relaxed) || self.is_urgent.load(Ordering::Relaxed))
    }

    /// Whether the core should take anything.
    pub fn has_due(&self) -> bool {
        self.has_requests_due() || !self.control.is_empty()
    }

    /// Whether a write would be refused for overload. Its caller can then spare the encoding.
    pub(crate) fn is_overloaded(&self) -> bool {
        !self.is_closed() && self.load_shedder.refuses()
    }

    /// Whether no further request fits.
    pub fn is_full(&self) -> bool {
        self.len() >= self.capacity
    }

    /// Refuses all requests that still wait in a closed mailbox.
    pub fn refuse_posts(&self) {
        let (mut postings, refusal) = (Vec::new(), core_stopped());
        self.take(usize::MAX, &mut postings);
        postings.into_iter().for_each(|posting| drop(posting.keep(0, &refusal)));
    }

    /// Hands in something that isn't a request. A closed mailbox drops it.
    pub fn control(&self, control: Control) {
        self.control.push(control);
        self.wake();
        if self.is_closed() {
            self.drop_controls();
        }
    }

    /// Drops the control messages in a closed mailbox, and refuses the ops among them.
    pub(crate) fn drop_controls(&self) {
        while let Some(control) = self.take_control() {
            if let Control::Post(post) = control {
                post.slot.answer(Reply::Refused(core_stopped()));
            }
        }
    }

    /// The core takes what waits, until it has `count` requests or a few more.
    pub fn take(&self, count: usize, postings: &mut Vec<Posting>) {
        if !self.has_requests() {
            return;
        }
        let (mut queue, mut taken) = (self.queue.lock(), 0);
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

    /// Takes the next request, if it came by [`Mailbox::post`].
    pub fn take_post(&self) -> Option<Post> {
        let mut queue = self.queue.lock();
        let Posting::One(post) = queue.postings.pop_front_if(|next| matches!(next, Posting::One(_)))? else {
            return None;
        };
        self.len.store(self.len() - 1, Ordering::Relaxed);
        Some(post)
    }

    /// The core takes its next control message.
    pub fn take_control(&self) -> Option<Control> {
        self.control.pop()
    }

    /// Requests that wait.
    pub fn len(&self) -> usize {
        self.len.load(Ordering::Relaxed)
    }

    fn has_requests(&self) -> bool {
        self.len.load(Ordering::Relaxed) > 0
    }

    /// Whether nothing at all waits.
    pub fn is_empty(&self) -> bool {
        !self.has_requests() && self.control.is_empty()
    }

    /// Refuses requests from now on. Those that are already in can still be taken.
    pub fn close(&self) {
        let _queue = self.queue.lock();
        self.closed.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
    }

    /// Whether `close` was called.
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// The core is about to sleep: from now on, whoever posts wakes `waker`. Returns false if something waits already;
    /// then the core must not sleep.
    pub fn sleep(&self, waker: &Waker) -> bool {
        self.waker.lock().clone_from(waker);
        self.asleep.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        if !self.has_due() {
            return true;
        }
        self.asleep.store(false, Ordering::SeqCst);
        false
    }

    /// The core is awake again.
    pub fn awake(&self) {
        self.asleep.store(false, Ordering::SeqCst);
    }

    /// Wakes the core even if it hasn't said that it sleeps. This is for a watchdog: a runtime may have lost a wake-up
    /// of its own, and its thread sleeps with work to do.
    pub fn nudge(&self) {
        let waker = self.waker.lock().clone();
        waker.wake();
    }

    /// Wakes the core if it sleeps. Drivers call this when they have something else for it.
    pub fn wake(&self) {
        fence(Ordering::SeqCst);
        if self.asleep.load(Ordering::SeqCst) && self.asleep.swap(false, Ordering::SeqCst) {
            self.nudge();
        }
    }
}

/// The refusal of a request that a core leaves undone when it stops.
pub(crate) fn core_stopped() -> Refusal {
    Refusal::Unavailable { reason: "the core has stopped".into() }
}
