//! [`Slot`]: where the answer to one request arrives. It is a plain future, and can be waited for without any executor.
//! Plain puts and gets share `Completions` instead.

use crate::protocol::control::{ControlError, MetaResult};
use crate::protocol::transaction::{Failure, TransactionResult};
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::request::{Answer, UnknownReason};
use parking_lot::{Condvar, Mutex};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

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

impl Outcome for TransactionResult {
    fn timed_out() -> Self {
        Err(Failure::Unknown(UnknownReason::DeadlinePassed as u8))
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

    /// Waits on this thread, without an executor, until `until` by [`floe_os::clock::now`] at the latest. If no answer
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
pub const GRACE_NS: Nanos = 1_000_000_000;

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
