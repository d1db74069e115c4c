//! A minimal single-threaded executor that drives one thread's callers.
//!
//! Each caller is one boxed future with one waker for the whole phase, so the executor allocates nothing per
//! operation. A waker pushes its caller's index onto a ready list, and unparks the thread only if it is asleep. The
//! thread takes the whole list at once.
//!
//! A caller that never has to wait yields from time to time ([`Timers::yield_now`]). Only one such caller resumes
//! between two looks at the ready list, so a response does not wait for all of them.
//!
//! Invariant: an index is in the ready list at most once (`Wakeup::queued`), so the list is never longer than the
//! number of callers.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Instant;

/// The ready list, which holds the indexes of the futures that were woken and need to be polled.
struct Ready {
    list: Mutex<Vec<u32>>,
    asleep: AtomicBool,
    thread: Thread,
}

impl Ready {
    fn list(&self) -> MutexGuard<'_, Vec<u32>> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, index: u32) {
        self.list().push(index);
        // The executor sets `asleep` before it checks the list. So either it sees the new entry or this thread sees
        // the flag, and no wakeup is lost.
        if self.asleep.load(Ordering::SeqCst) && self.asleep.swap(false, Ordering::SeqCst) {
            self.thread.unpark();
        }
    }

    /// Sleeps until the list isn't empty or `until` is reached. May return early.
    fn sleep(&self, until: Option<Instant>) {
        self.asleep.store(true, Ordering::SeqCst);
        if self.list().is_empty() {
            match until {
                None => std::thread::park(),
                Some(until) => std::thread::park_timeout(until.saturating_duration_since(Instant::now())),
            }
        }
        self.asleep.store(false, Ordering::SeqCst);
    }
}

/// The waker of one slot. `queued` is set while the slot's index is in the ready list.
struct Wakeup {
    index: u32,
    queued: AtomicBool,
    ready: Arc<Ready>,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::AcqRel) {
            self.ready.push(self.index);
        }
    }
}

/// The tasks of one thread that wait for a deadline or for their turn.
#[derive(Default)]
pub struct Timers {
    waiting: RefCell<BTreeMap<(Instant, u64), Waker>>,
    yielded: RefCell<VecDeque<Waker>>,
}

impl Timers {
    /// Returns a future that completes at `at`.
    pub fn sleep_until(&self, at: Instant) -> Sleep<'_> {
        Sleep { timers: self, at, armed: false }
    }

    /// Waits until the tasks that were woken and those that yielded earlier have run.
    pub async fn yield_now(&self) {
        let mut has_yielded = false;
        poll_fn(|context| {
            if std::mem::replace(&mut has_yielded, true) {
                return Poll::Ready(());
            }
            self.yielded.borrow_mut().push_back(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Wakes the task that yielded first.
    fn resume_one(&self) {
        if let Some(waker) = self.yielded.borrow_mut().pop_front() {
            waker.wake();
        }
    }

    fn add(&self, at: Instant, waker: Waker) {
        let mut waiting = self.waiting.borrow_mut();
        // Timers with the same deadline fire in the order in which they were set.
        let last = waiting.range((at, 0)..=(at, u64::MAX)).next_back().map(|((_, order), _)| *order);
        waiting.insert((at, last.map_or(0, |order| order + 1)), waker);
    }

    /// Wakes the timers that have expired, and returns the next deadline.
    fn wake_due(&self) -> Option<Instant> {
        let mut waiting = self.waiting.borrow_mut();
        if waiting.is_empty() {
            return None;
        }
        let now = Instant::now();
        while let Some(first) = waiting.first_entry() {
            if first.key().0 > now {
                return Some(first.key().0);
            }
            first.remove().wake();
        }
        None
    }
}

/// A future that waits until a deadline. It must be polled by [`run`] with the same [`Timers`].
pub struct Sleep<'a> {
    timers: &'a Timers,
    at: Instant,
    armed: bool,
}

impl Future for Sleep<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if Instant::now() >= self.at {
            return Poll::Ready(());
        }
        if !self.armed {
            self.armed = true;
            self.timers.add(self.at, context.waker().clone());
        }
        Poll::Pending
    }
}

struct Slot<F, T> {
    task: Option<(F, T)>,
    wakeup: Arc<Wakeup>,
    waker: Waker,
}

/// A set of in-flight futures on this thread, each with a tag. Slots and their wakers are reused.
pub struct Pool<F, T> {
    ready: Arc<Ready>,
    slots: Vec<Slot<F, T>>,
    free: Vec<u32>,
    woken: Vec<u32>,
}

impl<F: Future + Unpin, T> Pool<F, T> {
    /// Creates an empty pool that belongs to the current thread.
    pub fn new() -> Self {
        let ready =
            Ready { list: Mutex::default(), asleep: AtomicBool::new(false), thread: std::thread::current() };
        Self { ready: Arc::new(ready), slots: Vec::new(), free: Vec::new(), woken: Vec::new() }
    }

    /// Whether every future has finished.
    pub fn is_empty(&self) -> bool {
        self.free.len() == self.slots.len()
    }

    /// Adds a future and polls it once. Returns its output and tag if it completes immediately.
    pub fn start(&mut self, future: F, tag: T) -> Option<(F::Output, T)> {
        let index = self.free.pop().unwrap_or_else(|| {
            let index = u32::try_from(self.slots.len()).expect("2^32 futures don't fit in memory");
            let wakeup =
                Arc::new(Wakeup { index, queued: AtomicBool::new(false), ready: self.ready.clone() });
            self.slots.push(Slot { task: None, waker: wakeup.clone().into(), wakeup });
            index
        });
        self.slots[index as usize].task = Some((future, tag));
        self.poll(index)
    }

    /// Polls the futures that were woken, and calls `finished` for each one that completes.
    pub fn poll_woken(&mut self, mut finished: impl FnMut(F::Output, T)) {
        let mut woken = std::mem::replace(&mut *self.ready.list(), std::mem::take(&mut self.woken));
        for index in woken.drain(..) {
            // Clear the flag before polling, so that a wakeup during the poll queues the task again.
            self.slots[index as usize].wakeup.queued.store(false, Ordering::Release);
            if let Some((output, tag)) = self.poll(index) {
                finished(output, tag);
            }
        }
        self.woken = woken;
    }

    /// Sleeps until a future is woken or `until` is reached. May return early.
    pub fn sleep(&self, until: Option<Instant>) {
        self.ready.sleep(until);
    }

    fn poll(&mut self, index: u32) -> Option<(F::Output, T)> {
        let slot = &mut self.slots[index as usize];
        let (future, _) = slot.task.as_mut()?;
        let Poll::Ready(output) = Pin::new(future).poll(&mut Context::from_waker(&slot.waker)) else {
            return None;
        };
        self.free.push(index);
        slot.task.take().map(|(_, tag)| (output, tag))
    }
}

/// Runs all tasks to completion on the current thread.
pub fn run(tasks: impl Iterator<Item = impl Future<Output = ()>>, timers: &Timers) {
    let mut pool = Pool::new();
    for task in tasks {
        pool.start(Box::pin(task), ());
    }
    while !pool.is_empty() {
        let next_deadline = timers.wake_due();
        timers.resume_one();
        pool.sleep(next_deadline);
        pool.poll_woken(|(), ()| ());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::sync::mpsc;
    use std::time::Duration;

    /// A future that is ready on its second poll. In between, its waker is handed to another thread.
    struct WokenByOtherThread(Option<mpsc::Sender<Waker>>);

    impl Future for WokenByOtherThread {
        type Output = ();

        fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
            match self.0.take() {
                None => Poll::Ready(()),
                Some(sender) => {
                    sender.send(context.waker().clone()).expect("the thread below receives");
                    Poll::Pending
                }
            }
        }
    }

    #[test]
    fn executor_misses_no_wakeup_from_another_thread() {
        let (sender, receiver) = mpsc::channel::<Waker>();
        let waking = std::thread::spawn(move || {
            for waker in receiver {
                waker.wake();
            }
        });
        let rounds = Cell::new(0);
        let timers = Timers::default();
        let task = |sender: mpsc::Sender<Waker>| {
            let rounds = &rounds;
            async move {
                for _ in 0..2000 {
                    WokenByOtherThread(Some(sender.clone())).await;
                    rounds.set(rounds.get() + 1);
                }
            }
        };
        run((0..8).map(|_| task(sender.clone())), &timers);
        drop(sender);
        waking.join().expect("the other thread doesn't panic");
        assert_eq!(rounds.get(), 16_000);
    }

    #[test]
    fn woken_task_runs_before_the_tasks_that_yielded() {
        let timers = Timers::default();
        let order = RefCell::new(Vec::new());
        let task = async |index: u32| {
            if index < 3 {
                timers.yield_now().await;
            } else {
                let mut is_woken = false;
                let wake_once = |context: &mut Context<'_>| {
                    if std::mem::replace(&mut is_woken, true) {
                        return Poll::Ready(());
                    }
                    context.waker().wake_by_ref();
                    Poll::Pending
                };
                poll_fn(wake_once).await;
            }
            order.borrow_mut().push(index);
        };
        run((0..4).map(task), &timers);
        assert_eq!(*order.borrow(), [3, 0, 1, 2]);
    }

    #[test]
    fn timers_fire_in_deadline_order_and_never_early() {
        let timers = Timers::default();
        let order = RefCell::new(Vec::new());
        let start = Instant::now();
        let task = |index: u64| {
            let timers = &timers;
            let order = &order;
            async move {
                let at = start + Duration::from_millis(20 - 2 * (index / 2));
                // Set the timer directly, because a sleep sets none if a busy machine has already reached `at`.
                let mut is_set = false;
                poll_fn(|context| {
                    if std::mem::replace(&mut is_set, true) {
                        return Poll::Ready(());
                    }
                    timers.add(at, context.waker().clone());
                    Poll::Pending
                })
                .await;
                assert!(Instant::now() >= at);
                order.borrow_mut().push(index);

                let later = Instant::now() + Duration::from_millis(2);
                timers.sleep_until(later).await;
                assert!(Instant::now() >= later);
            }
        };
        run((0..10).map(task), &timers);
        assert_eq!(*order.borrow(), [8, 9, 6, 7, 4, 5, 2, 3, 0, 1]);
    }
}
