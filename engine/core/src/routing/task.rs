//! Runs futures without an executor.

use super::slot::GRACE_NS;
use floe_os::clock;
use floe_raft::Nanos;
use parking_lot::Mutex;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

type Boxed = Pin<Box<dyn Future<Output = ()> + Send>>;

enum State {
    Waiting(Boxed),
    /// A thread polls the future, or it is done.
    Polled {
        is_woken: bool,
    },
}

struct Task(Mutex<State>);

/// Polls a future now, and later on each thread that wakes it. That may be a core, so it must never block.
pub fn spawn(future: impl Future<Output = ()> + Send + 'static) {
    Arc::new(Task(Mutex::new(State::Waiting(Box::pin(future))))).wake();
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let mut state = self.0.lock();
        let State::Waiting(mut future) = std::mem::replace(&mut *state, State::Polled { is_woken: true })
        else {
            return;
        };
        let waker = Waker::from(Arc::clone(&self));
        while let State::Polled { is_woken: is_woken @ true } = &mut *state {
            *is_woken = false;
            drop(state);
            if future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                return;
            }
            state = self.0.lock();
        }
        *state = State::Waiting(future);
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Waits for a future on this thread. `None` = it isn't done a second after its deadline, because a core hangs.
pub fn block_on<T>(future: impl Future<Output = T>, deadline: Nanos) -> Option<T> {
    let (mut future, waker) = (pin!(future), Waker::from(Arc::new(Unpark(thread::current()))));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        thread::park_timeout(Duration::from_nanos(
            deadline.saturating_add(GRACE_NS).checked_sub(clock::now())?,
        ));
    }
}

/// Returns to the executor once.
pub async fn yield_now() {
    let mut went = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut went, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// One task's result, for which several futures wait.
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
    pub(crate) fn keep(&self, value: T) {
        _ = self.value.set(value);
        let wakers = std::mem::take(&mut *self.wakers.lock());
        wakers.into_iter().for_each(Waker::wake);
    }

    pub(crate) fn wait(&self) -> impl Future<Output = &T> {
        let mut place = None;
        std::future::poll_fn(move |context| {
            let mut wakers = self.wakers.lock();
            if let Some(value) = self.value.get() {
                return Poll::Ready(value);
            }
            let at = *place.get_or_insert(wakers.len());
            match wakers.get_mut(at) {
                Some(waker) => waker.clone_from(context.waker()),
                None => wakers.push(context.waker().clone()),
            }
            Poll::Pending
        })
    }
}
