//! [`Slot`] is a one-shot channel for the response to one request. The caller can await it as a future, block on it
//! without an executor, or supply a callback. Plain puts and gets use the shared `Completions` instead.

use crate::op::Response;
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::request::UnknownReason;
use parking_lot::{Condvar, Mutex};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

enum SlotState {
    Empty,
    Waiting(Waker),
    /// Nobody is waiting. This callback gets the response instead.
    Callback(Box<dyn FnOnce(Response) + Send>),
    Answered(Response),
    Taken,
}

/// Receives one response.
pub struct Slot {
    state: Mutex<SlotState>,
    arrived: Condvar,
}

impl Slot {
    /// An empty slot.
    pub fn new() -> Arc<Self> {
        Arc::new(Self { state: Mutex::new(SlotState::Empty), arrived: Condvar::new() })
    }

    /// Creates a slot with a callback. `call` runs on the thread that delivers the response, which may be a core,
    /// so it must be quick.
    pub fn calling(call: Box<dyn FnOnce(Response) + Send>) -> Arc<Self> {
        Arc::new(Self { state: Mutex::new(SlotState::Callback(call)), arrived: Condvar::new() })
    }

    /// Stores the response and wakes the waiter. Any later response is ignored.
    pub fn answer(&self, answer: Response) {
        let mut state = self.state.lock();
        let waker = match std::mem::replace(&mut *state, SlotState::Taken) {
            before @ (SlotState::Answered(_) | SlotState::Taken) => {
                *state = before;
                return;
            }
            SlotState::Callback(call) => {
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

    /// Whether the response has been delivered.
    pub fn is_taken(&self) -> bool {
        matches!(*self.state.lock(), SlotState::Taken)
    }

    /// Passes the response to `call` instead of a waiter, now or when it arrives. Does nothing if it was already taken.
    pub fn redirect(&self, call: impl FnOnce(Response) + Send + 'static) {
        let mut state = self.state.lock();
        match std::mem::replace(&mut *state, SlotState::Taken) {
            SlotState::Answered(answer) => {
                drop(state);
                call(answer);
            }
            SlotState::Empty | SlotState::Waiting(_) => *state = SlotState::Callback(Box::new(call)),
            other @ (SlotState::Callback(_) | SlotState::Taken) => *state = other,
        }
    }

    /// Blocks this thread until the response arrives, or until [`floe_os::clock::now`] reaches `until`. In the
    /// latter case the outcome of the request is unknown.
    pub fn wait(&self, until: Nanos) -> Response {
        let mut state = self.state.lock();
        loop {
            match std::mem::replace(&mut *state, SlotState::Taken) {
                SlotState::Answered(answer) => return answer,
                other => *state = other,
            }
            let left = until.saturating_sub(clock::now());
            if left == 0 {
                return Response::Unknown(UnknownReason::DeadlinePassed);
            }
            self.arrived.wait_for(&mut state, Duration::from_nanos(left));
        }
    }

    fn poll(&self, waker: &Waker) -> Poll<Response> {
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
            SlotState::Taken | SlotState::Callback(_) => {
                panic!("polled a slot whose reply was already taken, or goes to a callback")
            }
        }
    }
}

/// How long a thread keeps waiting after its request's deadline. The core responds at the deadline and knows more
/// about the outcome, but it may be late or may hang.
pub const GRACE_NS: Nanos = 1_000_000_000;

/// A future for a slot's response. Dropping it stops the waiting, but does not cancel the request.
pub struct Wait {
    /// The slot that receives the response.
    pub slot: Arc<Slot>,
    /// The request's deadline.
    pub deadline: Nanos,
}

impl Wait {
    /// Blocks this thread until the response arrives, or until one second after the deadline.
    pub fn wait(&self) -> Response {
        self.slot.wait(self.deadline.saturating_add(GRACE_NS))
    }
}

impl Future for Wait {
    type Output = Response;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Response> {
        self.slot.poll(context.waker())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocking_wait_times_out_after_the_deadline_and_grace_period() {
        let slot = Slot::new();
        let deadline = clock::now();
        let unknown = Response::Unknown(UnknownReason::DeadlinePassed);
        assert_eq!(Wait { slot: slot.clone(), deadline }.wait(), unknown, "no response has arrived");
        assert!(clock::now() >= deadline + GRACE_NS, "the wait includes the grace period");
        slot.answer(Response::Done);
        assert_eq!(
            Wait { slot, deadline }.wait(),
            Response::Done,
            "a stored response is returned even after the deadline"
        );
    }
}
