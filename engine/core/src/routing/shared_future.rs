//! [`SharedFuture`] is work that several of an application's calls wait for, such as a transaction's validation round.
//!
//! Such work can be of any size, so it must not be a task that a core resumes. The waiting futures poll it instead, on
//! the application's threads. A response wakes all of them, because the application may drop any of them, or stop
//! polling it. The first one to run continues the work, and dropping the last one cancels it.

use super::port::Port;
use parking_lot::{Mutex, MutexGuard};
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Wake, Waker};

/// The thread that delivers a response wakes at most this many waiters itself, and leaves more to a timer.
const DIRECT_WAKEUPS_MAX: usize = 1024;

pub(crate) struct SharedFuture<T> {
    /// Only the waiter that has set `is_polled` locks this.
    future: Mutex<Option<Pin<Box<dyn Future<Output = T> + Send>>>>,
    output: OnceLock<T>,
    waiters: Arc<Waiters>,
}

/// The waker of the shared work. It does not own that work, which would be a reference cycle.
struct Waiters {
    port: Weak<dyn Port>,
    state: Mutex<WaitState>,
}

#[derive(Default)]
struct WaitState {
    wakers: Vec<Waker>,
    /// The work may be able to continue.
    is_woken: bool,
    /// A waiter is polling the work, or it has completed.
    is_polled: bool,
}

impl<T> SharedFuture<T> {
    /// The work starts when the first waiter is polled.
    pub(crate) fn new(port: &Arc<dyn Port>, future: impl Future<Output = T> + Send + 'static) -> Arc<Self> {
        let state = Mutex::new(WaitState { is_woken: true, ..WaitState::default() });
        Arc::new(Self {
            future: Mutex::new(Some(Box::pin(future))),
            output: OnceLock::new(),
            waiters: Arc::new(Waiters { port: Arc::downgrade(port), state }),
        })
    }

    pub(crate) fn wait(&self) -> impl Future<Output = &T> {
        let mut position = None;
        std::future::poll_fn(move |context| {
            // Check the output under the lock. It is set before the wakers are taken, so no wakeup is lost.
            let mut state = self.waiters.state.lock();
            if let Some(output) = self.output.get() {
                return Poll::Ready(output);
            }
            position = Some(state.register(context.waker(), position));
            if !state.is_woken || state.is_polled {
                return Poll::Pending;
            }
            state.is_woken = false;
            state.is_polled = true;
            drop(state);
            self.advance();
            self.output.get().map_or(Poll::Pending, Poll::Ready)
        })
    }

    /// Polls the work once.
    fn advance(&self) {
        let waker = Waker::from(Arc::clone(&self.waiters));
        let mut future = self.future.lock();
        let running = future.as_mut().expect("completed work is not polled again");
        let polled = running.as_mut().poll(&mut Context::from_waker(&waker));
        let completed = future.take_if(|_| polled.is_ready());
        drop(future);
        drop(completed);

        let is_pending = polled.is_pending();
        if let Poll::Ready(output) = polled {
            _ = self.output.set(output);
        }
        let mut state = self.waiters.state.lock();
        state.is_polled = !is_pending;
        // A wakeup during the poll has only set the flag, because no other waiter could have acted on it.
        if !is_pending || state.is_woken {
            wake_all(take_wakers(state));
        }
    }
}

impl WaitState {
    /// Adds a waker unless it is listed, and returns its position. `previous` is the result of the waiter's last call.
    fn register(&mut self, waker: &Waker, previous: Option<usize>) -> usize {
        // Futures that are joined often share one waker.
        let mut candidates = previous.into_iter().chain(self.wakers.len().checked_sub(1));
        let found = candidates.find(|at| self.wakers.get(*at).is_some_and(|listed| listed.will_wake(waker)));
        found.unwrap_or_else(|| {
            self.wakers.push(waker.clone());
            self.wakers.len() - 1
        })
    }
}

impl Wake for Waiters {
    fn wake(self: Arc<Self>) {
        let mut state = self.state.lock();
        state.is_woken = true;
        if state.is_polled {
            return;
        }
        let wakers = take_wakers(state);
        if wakers.len() > DIRECT_WAKEUPS_MAX
            && let Some(port) = self.port.upgrade()
        {
            port.sleep(0).slot.redirect(move |_| wake_all(wakers));
        } else {
            wake_all(wakers);
        }
    }
}

/// Also releases the lock, because a waker may poll its future immediately.
fn take_wakers(mut state: MutexGuard<'_, WaitState>) -> Vec<Waker> {
    std::mem::take(&mut state.wakers)
}

fn wake_all(wakers: Vec<Waker>) {
    for waker in wakers {
        waker.wake();
    }
}
