//! Runs futures without an executor. Coordinators and background tasks use this, so they need no async runtime and
//! also run in the simulator.
//!
//! The thread that delivers a response is usually a core, which serves nothing else while it polls a task. Where a
//! future runs therefore depends on how much it does between two responses:
//!
//! | work | how it runs | examples |
//! |---|---|---|
//! | little | [`spawn`]: on whichever thread wakes it, which saves a context switch | a small commit, a renewal |
//! | much, for a node | [`spawn_on`] or [`spawn_resuming_on`]: on a pool | a large commit, a sweep |
//! | any, for an application's call | in that call's future, or in a `SharedFuture` | a transaction's reads |

use super::slot::GRACE_NS;
use floe_os::clock;
use floe_os::pool::Pool;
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

struct Task {
    state: Mutex<TaskState>,
    /// The threads that poll the future after a wakeup. Without them, the waking thread does.
    pool: Option<Arc<Pool>>,
}

/// Polls a future now, and again on whichever thread wakes it. That thread may be a core, so the future must never
/// block, and its work between two responses must be small whatever a client sends.
pub fn spawn(future: impl Future<Output = ()> + Send + 'static) {
    Task::new(future, None).poll();
}

/// Polls a future only on the threads of a pool.
pub fn spawn_on(pool: &Arc<Pool>, future: impl Future<Output = ()> + Send + 'static) {
    Task::new(future, Some(pool.clone())).wake();
}

/// Polls a future now, and after that only on the threads of a pool.
pub fn spawn_resuming_on(pool: &Arc<Pool>, future: impl Future<Output = ()> + Send + 'static) {
    Task::new(future, Some(pool.clone())).poll();
}

impl Task {
    fn new(future: impl Future<Output = ()> + Send + 'static, pool: Option<Arc<Pool>>) -> Arc<Self> {
        Arc::new(Self { state: Mutex::new(TaskState::Waiting(Box::pin(future))), pool })
    }

    fn poll(self: Arc<Self>) {
        let mut state = self.state.lock();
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
            state = self.state.lock();
        }
        debug_assert!(matches!(*state, TaskState::Polled { is_woken: false }), "a wakeup would be lost");
        *state = TaskState::Waiting(future);
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if let Some(pool) = &self.pool {
            let task = Arc::clone(&self);
            if pool.run(move || task.poll()).is_ok() {
                return;
            }
            // The pool is closed or cannot start a thread. The task must still finish, because it owes a response.
        }
        self.poll();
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
    block_on_until(future, || deadline)
}

/// Like [`block_on`], for a future whose deadline may be extended while it runs.
pub(crate) fn block_on_until<T>(future: impl Future<Output = T>, deadline: impl Fn() -> Nanos) -> Option<T> {
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        let remaining_ns = deadline().saturating_add(GRACE_NS).checked_sub(clock::now())?;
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
