//! `Call`, the future that most client methods return, and the helpers that let one implementation serve both the
//! async and the blocking version of a method.

use crate::mailbox::completions::Completion;
use floe_core::op::Response;
use floe_core::routing::slot::Wait;
use std::cell::Cell;
use std::future::Future;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

/// A request in flight. Await it on any executor, or block on it with `wait`.
///
/// The request starts when the method is called, not when the future is first polled. Dropping a `Call` stops the
/// wait, but does not cancel the request.
#[must_use = "a call is executed even if it is not awaited, but only awaiting it reveals the outcome"]
pub struct Call<T, E> {
    state: CallState<T, E>,
}

enum CallState<T, E> {
    /// The outcome is already known, because the call was rejected at once or was served on the calling thread.
    Known(Result<T, E>),
    /// The response will arrive in a block of completions that is shared with other calls.
    SharedBlock(Completion, fn(Response) -> Result<T, E>),
    /// The response will arrive in a slot that belongs to this call alone.
    OwnSlot(Wait, fn(Response) -> Result<T, E>),
    /// The outcome has been returned.
    Taken,
}

impl<T, E> Call<T, E> {
    pub(crate) fn new(started: Result<Wait, E>, decide: fn(Response) -> Result<T, E>) -> Self {
        let state = match started {
            Ok(wait) => CallState::OwnSlot(wait, decide),
            Err(error) => CallState::Known(Err(error)),
        };
        Self { state }
    }

    pub(crate) fn shared(started: Result<Completion, E>, decide: fn(Response) -> Result<T, E>) -> Self {
        let state = match started {
            Ok(completion) => CallState::SharedBlock(completion, decide),
            Err(error) => CallState::Known(Err(error)),
        };
        Self { state }
    }

    pub(crate) fn known(outcome: T) -> Self {
        Self { state: CallState::Known(Ok(outcome)) }
    }

    /// Blocks the calling thread until the call completes. No executor is needed.
    ///
    /// The wait ends a second after the deadline even if the core hangs. Awaiting the future has no such safeguard,
    /// because it has no timer and only the core wakes it.
    ///
    /// # Errors
    /// The call's own error.
    ///
    /// # Panics
    /// If the call has already been polled to completion.
    pub fn wait(self) -> Result<T, E> {
        match self.state {
            CallState::Known(outcome) => outcome,
            CallState::SharedBlock(completion, decide) => decide(completion.wait()),
            CallState::OwnSlot(wait, decide) => decide(wait.wait()),
            CallState::Taken => panic!("a call was awaited again after it completed"),
        }
    }
}

/// How a future that makes several calls waits for each of them.
#[derive(Clone, Copy)]
pub(super) enum WaitMode {
    /// It yields to its executor.
    Async,
    /// It blocks its thread, so it is never pending. [`complete`] runs it.
    Blocking,
}

impl<T: Unpin, E: Unpin> Call<T, E> {
    pub(super) async fn outcome(self, wait_mode: WaitMode) -> Result<T, E> {
        match wait_mode {
            WaitMode::Async => self.await,
            WaitMode::Blocking => self.wait(),
        }
    }
}

/// Runs a future that waits with [`WaitMode::Blocking`], and therefore completes in one poll.
pub(super) fn complete<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => unreachable!("a future that blocks is never pending"),
    }
}

/// How many calls on one thread may complete immediately before one of them yields to the executor. The call that
/// yields takes as long as a round of all tasks, so fewer than one call in a hundred should do it.
const READY_MAX: u32 = 128;

/// Whether a call that is ready should yield first, for cooperative scheduling. Otherwise a task that awaits one
/// ready call after another would never return to its executor, and would starve the tasks that wait for a core.
pub(crate) fn should_yield() -> bool {
    thread_local!(static READY: Cell<u32> = const { Cell::new(0) });
    READY.with(|ready| {
        let due = ready.get() >= READY_MAX;
        ready.set(if due { 0 } else { ready.get() + 1 });
        due
    })
}

impl<T: Unpin, E: Unpin> Future for Call<T, E> {
    type Output = Result<T, E>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.state {
            CallState::SharedBlock(completion, decide) => {
                return completion.poll(context.waker()).map(*decide);
            }
            CallState::OwnSlot(wait, decide) => return Pin::new(wait).poll(context).map(*decide),
            CallState::Known(_) | CallState::Taken => {}
        }
        if should_yield() {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        match std::mem::replace(&mut self.state, CallState::Taken) {
            CallState::Known(outcome) => Poll::Ready(outcome),
            _ => panic!("a call was awaited again after it completed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ReadError;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::task::Wake;

    #[test]
    fn immediately_ready_calls_periodically_yield_to_the_executor() {
        struct Woken(AtomicU32);
        impl Wake for Woken {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        let woken = Arc::new(Woken(AtomicU32::new(0)));
        let waker = woken.clone().into();
        let mut context = Context::from_waker(&waker);
        let mut waits = 0;
        for answer in 0..10 * (READY_MAX + 1) {
            let mut call = Call::<u32, ReadError>::known(answer);
            while let outcome = Pin::new(&mut call).poll(&mut context)
                && outcome != Poll::Ready(Ok(answer))
            {
                waits += 1;
                assert_eq!(woken.0.load(Ordering::Relaxed), waits, "a call that yields wakes itself");
            }
        }
        assert!((9..=11).contains(&waits), "every {READY_MAX} calls, not {waits} times");
    }
}
