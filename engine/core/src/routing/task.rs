//! Runs futures without an executor: a spawned future is polled by whichever thread wakes it. Coordinators and
//! background tasks use this, so they need no async runtime and also run in the simulator.

use super::slot::GRACE_NS;
use floe_os::clock;
use floe_raft::Nanos;
use parking_lot::Mutex;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

type BoxedFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

enum TaskState {
    Waiting(BoxedFuture),
    /// A thread is polling the future, or the future has completed.
    Polled {
        is_woken: bool,
    },
}

struct Task(Mutex<TaskState>);

/// Polls a future now, and again on whichever thread wakes it. That thread may be a core, so the future must never
/// block.
pub fn spawn(future: impl Future<Output = ()> + Send + 'static) {
    Arc::new(Task(Mutex::new(TaskState::Waiting(Box::pin(future))))).wake();
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let mut state = self.0.lock();
        // If another thread is already polling the future, setting the flag makes that thread poll once more.
        let TaskState::Waiting(mut future) =
            std::mem::replace(&mut *state, TaskState::Polled { is_woken: true })
        else {
            return;
        };

        let waker = Waker::from(Arc::clone(&self));
        // Poll without holding the lock, because the future may wake itself or be woken meanwhile.
        while let TaskState::Polled { is_woken: is_woken @ true } = &mut *state {
            *is_woken = false;
            drop(state);
            if future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                return;
            }
            state = self.0.lock();
        }
        debug_assert!(matches!(*state, TaskState::Polled { is_woken: false }), "a wakeup would be lost");
        *state = TaskState::Waiting(future);
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks this thread on a future. Returns `None` if the future is still pending one second after its deadline,
/// which happens when a core hangs.
pub fn block_on<T>(future: impl Future<Output = T>, deadline: Nanos) -> Option<T> {
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        let remaining_ns = deadline.saturating_add(GRACE_NS).checked_sub(clock::now())?;
        thread::park_timeout(Duration::from_nanos(remaining_ns));
    }
}

/// Yields to the executor once.
pub async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// The result of one task, for which several futures can wait.
pub(crate) struct Promise<T> {
    value: OnceLock<T>,
    wakers: Mutex<Vec<Waker>>,
}

impl<T> Default for Promise<T> {
    fn default() -> Self {
        Self { value: OnceLock::new(), wakers: Mutex::default() }
    }
}

impl<T> Promise<T> {
    /// Sets the value, unless it is already set, and wakes all waiters.
    pub(crate) fn fulfill(&self, value: T) {
        _ = self.value.set(value);
        let wakers = std::mem::take(&mut *self.wakers.lock());
        for waker in wakers {
            waker.wake();
        }
    }

    pub(crate) fn wait(&self) -> impl Future<Output = &T> {
        let mut waker_index = None;
        std::future::poll_fn(move |context| {
            // Check the value under the lock. `fulfill` sets it before taking the wakers, so no wakeup is lost.
            let mut wakers = self.wakers.lock();
            if let Some(value) = self.value.get() {
                return Poll::Ready(value);
            }
            let at = *waker_index.get_or_insert(wakers.len());
            match wakers.get_mut(at) {
                Some(waker) => waker.clone_from(context.waker()),
                None => wakers.push(context.waker().clone()),
            }
            Poll::Pending
        })
    }
}
