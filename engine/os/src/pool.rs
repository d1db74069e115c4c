//! A small thread pool for blocking work, which a core must not do itself. Threads start on demand, and exit after
//! they have been idle for a while. They do not inherit the CPU affinity of a pinned core.
//!
//! Only one thread at a time is *called*, which means woken or started. When it takes a task and sees that more are
//! queued, it calls the next thread. A burst of tasks therefore costs the submitter a single system call, and short
//! tasks are handled by threads that are already running. Tasks that block on the disk still get a thread each, up
//! to the pool's limit.
//!
//! No thread runs at a lowered priority. Next to a busy application, a thread at nice 19 gets about 1 % of a CPU,
//! and callers would end up waiting for background work: for the memory that it frees, or for a lock that it holds.
//! A thread also cannot raise its priority again, and the threads that it starts inherit it. Background work is
//! rate limited instead.
//!
//! The queue is unbounded, so each submitter must limit its own work.
//!
//! In a [simulation](crate::environment), a pool has no threads, and the simulator runs its tasks.

use crate::environment::if_simulated;
use crate::throttled;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// A thread exits after this long without work.
const IDLE_MAX: Duration = Duration::from_secs(2);

type Task = Box<dyn FnOnce() + Send>;

/// A bounded set of threads, started on demand, that run queued tasks.
pub struct Pool {
    name: String,
    threads_max: usize,
    is_simulated: bool,
    /// The CPU affinity of the thread that created the pool. New threads would otherwise inherit that of the pinned
    /// core that starts them.
    cpus: Option<CpuSet>,
    /// This is deliberately not parking_lot's mutex, which can hand the lock directly to a waiting thread. A core
    /// would then block until that thread has been scheduled.
    state: Mutex<PoolState>,
    changed: Condvar,
}

#[derive(Default)]
struct PoolState {
    tasks: VecDeque<Task>,
    /// The number of threads that will look for another task.
    live_threads: usize,
    /// How many of those are waiting for one.
    idle_threads: usize,
    /// Whether a thread was woken or started, and has not looked at the queue yet.
    is_thread_called: bool,
    threads: Vec<JoinHandle<()>>,
    is_closed: bool,
}

impl PoolState {
    fn add_thread(&mut self, thread: JoinHandle<()>) {
        self.threads.retain(|thread| !thread.is_finished());
        self.threads.push(thread);
    }
}

impl Pool {
    pub fn new(name: impl Into<String>, threads_max: usize) -> Arc<Self> {
        let name = name.into();
        let cpus = sched_getaffinity(None).ok();
        let is_simulated = if_simulated(|_| ()).is_some();
        let state = Mutex::default();
        let pool = Arc::new(Self { name, threads_max, is_simulated, cpus, state, changed: Condvar::new() });
        if_simulated(|simulation| simulation.adopt(&pool));
        pool
    }

    /// Runs the oldest task of a simulated pool on the calling thread. Returns false if there is none.
    pub fn run_next(&self) -> bool {
        let Some(task) = self.lock().tasks.pop_front() else { return false };
        task();
        true
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        // No task runs under the lock, so a poisoned lock still guards a consistent state.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a task to run on one of the pool's threads.
    ///
    /// # Errors
    /// If the pool is closed, or if it has no thread and none can be started.
    pub fn run(self: &Arc<Self>, task: impl FnOnce() + Send + 'static) -> Result<(), String> {
        self.submit(Box::new(task)).map_err(|(_, reason)| reason)
    }

    /// Queues a task like `run`, but runs it on the calling thread if that fails.
    pub fn run_or_block(self: &Arc<Self>, task: impl FnOnce() + Send + 'static) {
        if let Err((task, reason)) = self.submit(Box::new(task)) {
            throttled!(
                WARN,
                "a core is blocking on disk I/O because it has no I/O thread: raise the process limit",
                reason
            );
            task();
        }
    }

    fn submit(self: &Arc<Self>, task: Task) -> Result<(), (Task, String)> {
        let mut state = self.lock();
        if state.is_closed {
            return Err((task, "the node has shut down".into()));
        }
        if self.is_simulated {
            state.tasks.push_back(task);
            return Ok(());
        }

        // A task may be queued only if a thread is certain to take it, so the first thread is started under the
        // lock.
        if state.live_threads == 0 {
            match self.spawn() {
                Ok(thread) => state.add_thread(thread),
                Err(error) => return Err((task, format!("cannot start a thread: {error}"))),
            }
            state.live_threads = 1;
            state.is_thread_called = true;
        }

        state.tasks.push_back(task);
        self.maybe_call_thread(state);
        Ok(())
    }

    /// Wakes or starts a thread for the queued tasks, unless one has already been called or the pool is at its
    /// limit. It releases the lock before it does so.
    fn maybe_call_thread(self: &Arc<Self>, mut state: MutexGuard<'_, PoolState>) {
        let are_all_busy = state.idle_threads == 0 && state.live_threads == self.threads_max;
        if state.tasks.is_empty() || state.is_thread_called || are_all_busy {
            return;
        }

        state.is_thread_called = true;
        if state.idle_threads > 0 {
            drop(state);
            return self.changed.notify_one();
        }

        // Count the thread before starting it, so that the lock is not held during the spawn and the limit still
        // holds.
        state.live_threads += 1;
        drop(state);
        let started = self.spawn();
        let mut state = self.lock();
        match started {
            Ok(thread) => state.add_thread(thread),
            // The existing threads will run the tasks.
            Err(_) => {
                state.live_threads -= 1;
                state.is_thread_called = false;
            }
        }
    }

    fn spawn(self: &Arc<Self>) -> io::Result<JoinHandle<()>> {
        let pool = Arc::clone(self);
        thread::Builder::new().name(self.name.clone()).spawn(move || pool.run_tasks())
    }

    fn run_tasks(self: &Arc<Self>) {
        if let Some(cpus) = &self.cpus
            && let Err(error) = sched_setaffinity(None, cpus)
        {
            tracing::debug!(%error, "cannot reset a thread's CPU affinity; it keeps that of the thread that started \
                                     it");
        }
        self.lock().is_thread_called = false;
        while let Some(task) = self.next_task() {
            if catch_unwind(AssertUnwindSafe(task)).is_err() {
                throttled!(ERROR, "a background job panicked; its requests will time out", pool = self.name);
            }
        }
    }

    /// Waits for the next task. Returns `None` if the calling thread should exit.
    fn next_task(self: &Arc<Self>) -> Option<Task> {
        let mut state = self.lock();
        let mut has_timed_out = false;
        loop {
            if let Some(task) = state.tasks.pop_front() {
                self.maybe_call_thread(state);
                return Some(task);
            }

            if state.is_closed || has_timed_out {
                state.live_threads -= 1;
                return None;
            }

            state.idle_threads += 1;
            debug_assert!(
                state.idle_threads <= state.live_threads,
                "{} of {} threads are idle",
                state.idle_threads,
                state.live_threads
            );
            let (woken, wait) =
                self.changed.wait_timeout(state, IDLE_MAX).unwrap_or_else(PoisonError::into_inner);
            state = woken;
            has_timed_out = wait.timed_out();
            state.idle_threads -= 1;
            state.is_thread_called = false;
        }
    }

    /// Drops the queued tasks, and waits until the threads have exited.
    pub fn close(&self) {
        let waiting = std::mem::take(&mut self.lock().tasks);
        drop(waiting);
        self.finish();
    }

    /// Stops accepting tasks, and waits until all queued ones are done and the threads have exited.
    pub fn finish(&self) {
        self.lock().is_closed = true;
        self.changed.notify_all();
        while self.is_simulated && self.run_next() {}
        loop {
            let mut state = self.lock();
            let thread = state.threads.pop();
            let live_threads = state.live_threads;
            drop(state);
            match thread {
                // The result can be ignored, because the threads catch their tasks' panics.
                Some(thread) => drop(thread.join()),
                None if live_threads == 0 => return,
                // A thread is being started, and its handle is not stored yet.
                None => thread::sleep(Duration::from_millis(1)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys;
    use std::sync::mpsc::channel;

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[test]
    fn idle_thread_exits_and_next_task_starts_a_new_one() {
        let pool = Pool::new("test", 1);
        let (ran, runs) = channel();
        let threads = [(); 2].map(|()| {
            let ran = ran.clone();
            pool.run(move || ran.send(thread::current().id()).unwrap()).unwrap();
            let id = runs.recv_timeout(TIMEOUT).unwrap();
            let until = std::time::Instant::now() + TIMEOUT;
            while pool.lock().live_threads > 0 {
                assert!(std::time::Instant::now() < until, "the idle thread does not exit");
                thread::sleep(IDLE_MAX / 100);
            }
            id
        });
        assert_ne!(threads[0], threads[1]);
    }

    #[test]
    fn blocking_tasks_run_concurrently_up_to_the_thread_limit() {
        let pool = Pool::new("test", 4);
        let (ran, runs) = channel();
        for at_once in [1, 4, 2, 4].repeat(50) {
            let all_run = Arc::new(std::sync::Barrier::new(at_once));
            for _ in 0..at_once {
                let ran = ran.clone();
                let all_run = Arc::clone(&all_run);
                pool.run(move || ran.send(all_run.wait().is_leader()).unwrap()).unwrap();
            }
            let mut leaders = 0;
            for _ in 0..at_once {
                leaders += usize::from(runs.recv_timeout(TIMEOUT).unwrap());
            }
            assert_eq!(leaders, 1);
        }
    }

    #[test]
    fn threads_started_by_a_pinned_core_may_use_all_cpus() {
        let pool = Pool::new("test", 1);
        let (ran, runs) = channel();
        let all = sched_getaffinity(None).unwrap();
        let core = thread::spawn(move || {
            sys::pin(rustix::thread::sched_getcpu()).unwrap();
            pool.run(move || ran.send(sched_getaffinity(None).unwrap()).unwrap()).unwrap();
        });
        core.join().unwrap();
        assert!(runs.recv_timeout(TIMEOUT).unwrap() == all);
    }
}
