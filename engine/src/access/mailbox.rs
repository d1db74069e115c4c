//! How callers' threads hand requests to a core and wait for the answers.
//!
//! A [`Mailbox`] is bounded and lock-free on the way in. A core that is about to sleep says so;
//! whoever posts then wakes it, once per batch and not once per item. An answer travels back through
//! a [`Slot`], which is a plain future and can be waited for without any executor.

use super::client_poller::PollerLoan;
use super::load_shedder::LoadShedder;
use crate::clock;
use crate::config::core_tuning::CoreTuning;
use crate::control::{ControlError, MetaResult};
use crate::meta::MetaRequest;
use crate::seam::CoreMessage;
use crate::tls::Cipher;
use crossbeam_queue::{ArrayQueue, SegQueue};
use floe_raft::Nanos;
use floe_shard::request::{Answer, BusyReason, Refusal, Request, UnknownReason};
use floe_shard::{CoreAddr, ShardStatus};
use parking_lot::{Condvar, Mutex};
use std::future::Future;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::mpsc::Sender;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// A caller's request.
pub struct Post {
    /// What is asked.
    pub request: Request,
    /// When the caller stops waiting, by [`crate::clock::now`].
    pub deadline: Nanos,
    /// Until when the request may wait here for a leader to be known. After that it is refused as
    /// [`Refusal::NotLeader`].
    pub park_until: Nanos,
    /// Where the answer goes.
    pub slot: Arc<Slot>,
}

/// The slot of a meta request in a core's hands. Dropping it tells the caller that the core has stopped, unless the
/// slot has its reply.
pub struct Asker(Arc<Slot<MetaResult>>);

impl Asker {
    /// Gives the caller its reply.
    pub fn reply(self, reply: MetaResult) {
        self.0.answer(reply);
    }
}

impl Drop for Asker {
    fn drop(&mut self) {
        self.0.answer(Err(ControlError::Unavailable("the core has stopped".into())));
    }
}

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
    /// A caller's request to the placement driver.
    Meta {
        /// What is asked.
        request: Arc<MetaRequest>,
        /// As in a [`Post`].
        deadline: Nanos,
        /// As in a [`Post`].
        park_until: Nanos,
        /// Where the reply goes.
        asker: Asker,
    },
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

/// The way into one core.
pub struct Mailbox {
    /// Refuses writes while the core is overloaded.
    pub load_shedder: LoadShedder,
    posts: ArrayQueue<Post>,
    control: SegQueue<Control>,
    asleep: AtomicBool,
    closed: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl Mailbox {
    /// A mailbox that holds up to `capacity` requests.
    pub fn new(capacity: usize) -> Self {
        Self {
            load_shedder: LoadShedder::new(),
            posts: ArrayQueue::new(capacity),
            control: SegQueue::new(),
            asleep: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            waker: Mutex::new(None),
        }
    }

    /// Hands a request in.
    ///
    /// # Errors
    /// The mailbox is full or the core is overloaded (`Busy`), or the mailbox is closed (`Unavailable`).
    pub fn post(&self, post: Post) -> Result<(), Refusal> {
        if self.closed.load(Ordering::Acquire) {
            return Err(Refusal::Unavailable { reason: "the node has shut down".into() });
        }
        if matches!(post.request, Request::Write { .. }) && !self.load_shedder.enter() {
            return Err(Refusal::Busy(BusyReason::Requests));
        }
        self.posts.push(post).map_err(|_| Refusal::Busy(BusyReason::Requests))?;
        self.wake();
        if self.is_closed() {
            // The mailbox was closed in between, and the core may have looked for the last time already.
            self.refuse_posts();
        }
        Ok(())
    }

    /// Hands a meta request in. As many of them may wait as requests to shards.
    pub(crate) fn ask(
        &self,
        request: MetaRequest,
        deadline: Nanos,
        park_until: Nanos,
        slot: Arc<Slot<MetaResult>>,
    ) {
        if self.control.len() >= self.posts.capacity() {
            return slot.answer(Err(ControlError::Unanswered(BusyReason::Requests.to_string())));
        }
        self.control(Control::Meta { request: Arc::new(request), deadline, park_until, asker: Asker(slot) });
    }

    /// Whether a write would be refused for overload. Its caller can then spare the encoding.
    pub(crate) fn is_overloaded(&self) -> bool {
        !self.is_closed() && self.load_shedder.refuses()
    }

    /// Whether no further request fits.
    pub fn is_full(&self) -> bool {
        self.posts.is_full()
    }

    /// Refuses all requests that still wait in a closed mailbox.
    pub fn refuse_posts(&self) {
        while let Some(post) = self.take_post() {
            let reason = "the core has stopped".to_owned();
            post.slot.answer(Answer::Refused(Refusal::Unavailable { reason }));
        }
    }

    /// Hands in something that isn't a request. A closed mailbox drops it.
    pub fn control(&self, control: Control) {
        self.control.push(control);
        self.wake();
        while self.is_closed() && self.take_control().is_some() {}
    }

    /// The core takes its next request.
    pub fn take_post(&self) -> Option<Post> {
        self.posts.pop()
    }

    /// The core takes its next control message.
    pub fn take_control(&self) -> Option<Control> {
        self.control.pop()
    }

    /// Requests that wait.
    pub fn len(&self) -> usize {
        self.posts.len()
    }

    /// Whether nothing at all waits.
    pub fn is_empty(&self) -> bool {
        self.posts.is_empty() && self.control.is_empty()
    }

    /// Refuses requests from now on. Those that are already in can still be taken.
    pub fn close(&self) {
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
        {
            let mut slot = self.waker.lock();
            match &*slot {
                Some(old) if old.will_wake(waker) => {}
                _ => *slot = Some(waker.clone()),
            }
        }
        self.asleep.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        if self.is_empty() {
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
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Wakes the core if it sleeps. Drivers call this when they have something else for it.
    pub fn wake(&self) {
        fence(Ordering::SeqCst);
        if self.asleep.load(Ordering::SeqCst) && self.asleep.swap(false, Ordering::SeqCst) {
            let waker = self.waker.lock().clone();
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}

/// What can arrive in a [`Slot`].
pub trait Outcome {
    /// What a caller gets if nothing has arrived in time.
    fn timed_out() -> Self;
}

impl Outcome for Answer {
    fn timed_out() -> Self {
        Self::Unknown(UnknownReason::DeadlinePassed)
    }
}

impl Outcome for MetaResult {
    fn timed_out() -> Self {
        Err(ControlError::Unanswered(ControlError::NO_LEADER.into()))
    }
}

enum SlotState<A> {
    Empty,
    Waiting(Waker),
    /// Nobody waits: this is called with the answer.
    Calls(Box<dyn FnOnce(A) + Send>),
    Answered(A),
    Taken,
}

/// Where one answer arrives.
pub struct Slot<A = Answer> {
    state: Mutex<SlotState<A>>,
    arrived: Condvar,
}

impl<A: Outcome> Slot<A> {
    /// An empty slot.
    pub fn new() -> Arc<Self> {
        Arc::new(Self { state: Mutex::new(SlotState::Empty), arrived: Condvar::new() })
    }

    /// A slot that nobody waits for. `call` gets the answer on the thread that brings it, so it must be quick.
    pub fn calling(call: Box<dyn FnOnce(A) + Send>) -> Arc<Self> {
        Arc::new(Self { state: Mutex::new(SlotState::Calls(call)), arrived: Condvar::new() })
    }

    /// Puts the answer in and wakes the waiter. Only the first answer counts.
    pub fn answer(&self, answer: A) {
        let mut state = self.state.lock();
        let waker = match std::mem::replace(&mut *state, SlotState::Taken) {
            before @ (SlotState::Answered(_) | SlotState::Taken) => {
                *state = before;
                return;
            }
            SlotState::Calls(call) => {
                drop(state);
                return call(answer);
            }
            SlotState::Waiting(waker) => Some(waker),
            SlotState::Empty => None,
        };
        *state = SlotState::Answered(answer);
        drop(state);
        self.arrived.notify_one();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Waits on this thread, without an executor, until `until` by [`crate::clock::now`] at the latest. If no answer
    /// has come by then, the outcome of the request isn't known, and this returns [`Outcome::timed_out`].
    pub fn wait(&self, until: Nanos) -> A {
        let mut state = self.state.lock();
        loop {
            match std::mem::replace(&mut *state, SlotState::Taken) {
                SlotState::Answered(answer) => return answer,
                other => *state = other,
            }
            let left = until.saturating_sub(clock::now());
            if left == 0 {
                return A::timed_out();
            }
            self.arrived.wait_for(&mut state, Duration::from_nanos(left));
        }
    }

    fn poll(&self, waker: &Waker) -> Poll<A> {
        let mut state = self.state.lock();
        match std::mem::replace(&mut *state, SlotState::Taken) {
            SlotState::Answered(answer) => Poll::Ready(answer),
            SlotState::Waiting(old) if old.will_wake(waker) => {
                *state = SlotState::Waiting(old);
                Poll::Pending
            }
            SlotState::Empty | SlotState::Waiting(_) => {
                *state = SlotState::Waiting(waker.clone());
                Poll::Pending
            }
            SlotState::Taken | SlotState::Calls(_) => {
                panic!("an answer is awaited that was taken, or that nobody waits for")
            }
        }
    }
}

/// How long a thread waits beyond the deadline of its request: the core answers at the deadline and knows more about
/// the outcome, but it may be late, or hang.
const GRACE_NS: Nanos = 1_000_000_000;

/// Waits for a slot's answer. Dropping it abandons the wait, not the command.
pub struct Wait<A = Answer> {
    /// Where the answer arrives.
    pub slot: Arc<Slot<A>>,
    /// The request's deadline.
    pub deadline: Nanos,
}

impl<A: Outcome> Wait<A> {
    /// Waits on this thread: for the core's answer, or, should it never come, until a second after the deadline.
    pub fn wait(&self) -> A {
        self.slot.wait(self.deadline.saturating_add(GRACE_NS))
    }
}

impl<A: Outcome> Future for Wait<A> {
    type Output = A;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<A> {
        self.slot.poll(context.waker())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_waits_for_a_core_that_hangs_until_the_deadline_and_a_grace_and_no_longer() {
        let (slot, deadline) = (Slot::new(), clock::now());
        let unknown = Answer::Unknown(UnknownReason::DeadlinePassed);
        assert_eq!(Wait { slot: slot.clone(), deadline }.wait(), unknown, "nobody answers");
        assert!(clock::now() >= deadline + GRACE_NS, "the core may be late");
        slot.answer(Answer::Done);
        assert_eq!(Wait { slot, deadline }.wait(), Answer::Done, "what is there is taken at any time");
    }
}
