//! A few threads for work that may wait, which a core must not do. Threads start when they are needed, and end when
//! they have been idle for a while. They don't inherit the processor that a core is pinned to.
//!
//! One thread at a time is *called*: woken or started. When it takes a task and sees more, it calls the next one. So a
//! burst costs whoever hands it in one system call, and short tasks are done by the threads that run already. Tasks
//! that wait for the disk still get a thread each.
//!
//! No thread gets a lower priority. Beside a busy application, a thread at nice 19 gets about 1% of a CPU, and callers
//! end up waiting for all background work: for the memory that it frees, or for a lock that it holds. A thread also
//! can't raise its priority again, and the threads that it starts inherit it. Background work is rate limited instead.
//!
//! The queue has no bound of its own: whoever hands work in bounds it.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// A thread ends after this long without work.
const IDLE_MAX: Duration = Duration::from_secs(2);

type Task = Box<dyn FnOnce() + Send>;

/// A bounded set of threads, started on demand, that run queued tasks.
pub struct Pool {
    name: String,
    threads_max: usize,
    /// The processors of the thread that made the pool. A pinned core would else pass its own one on.
    processors: Option<CpuSet>,
    /// Not parking_lot's, which hands a lock over to a thread that waits. A core would then wait until that thread has
    /// been scheduled.
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    tasks: VecDeque<Task>,
    /// Threads that will look for another task.
    serving: usize,
    /// Those of them that wait for one.
    idle: usize,
    /// A thread was woken or started, and hasn't looked at the tasks yet.
    is_calling: bool,
    threads: Vec<JoinHandle<()>>,
    is_closed: bool,
}

impl State {
    fn keep(&mut self, thread: JoinHandle<()>) {
        self.threads.retain(|thread| !thread.is_finished());
        self.threads.push(thread);
    }
}

impl Pool {
    pub fn new(name: impl Into<String>, threads_max: usize) -> Arc<Self> {
        let (name, processors) = (name.into(), sched_getaffinity(None).ok());
        Arc::new(Self { name, threads_max, processors, state: Mutex::default(), changed: Condvar::new() })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No task runs under the lock.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has a thread run the task.
    ///
    /// # Errors
    /// The pool is closed, or there is no thread and none can be started.
    pub fn run(self: &Arc<Self>, task: impl FnOnce() + Send + 'static) -> Result<(), String> {
        self.hand_in(Box::new(task)).map_err(|(_, reason)| reason)
    }

    /// Has a thread run the task. If there is none, the caller runs it.
    pub fn run_anyway(self: &Arc<Self>, task: impl FnOnce() + Send + 'static) {
        if let Err((task, reason)) = self.hand_in(Box::new(task)) {
            tracing::warn!(reason, "a core waits for the disk itself: raise the limit of processes");
            task();
        }
    }

    fn hand_in(self: &Arc<Self>, task: Task) -> Result<(), (Task, String)> {
        let mut state = self.lock();
        if state.is_closed {
            return Err((task, "the node has shut down".into()));
        }
        // A task is queued only if a thread is sure to come for it. So the first thread is started under the lock.
        if state.serving == 0 {
            match self.spawn() {
                Ok(thread) => state.keep(thread),
                Err(error) => return Err((task, format!("no thread can be started: {error}"))),
            }
            (state.serving, state.is_calling) = (1, true);
        }
        state.tasks.push_back(task);
        self.maybe_call_thread(state);
        Ok(())
    }

    /// Wakes or starts a thread for the tasks that wait, unless one is on its way or all are busy. Unlocks first.
    fn maybe_call_thread(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if state.tasks.is_empty() || state.is_calling || state.idle == 0 && state.serving == self.threads_max
        {
            return;
        }
        state.is_calling = true;
        if state.idle > 0 {
            drop(state);
            return self.changed.notify_one();
        }
        state.serving += 1;
        drop(state);
        let started = self.spawn();
        let mut state = self.lock();
        match started {
            Ok(thread) => state.keep(thread),
            // The threads that there are do the tasks.
            Err(_) => (state.serving, state.is_calling) = (state.serving - 1, false),
        }
    }

    fn spawn(self: &Arc<Self>) -> io::Result<JoinHandle<()>> {
        let pool = Arc::clone(self);
        thread::Builder::new().name(self.name.clone()).spawn(move || pool.serve())
    }

    fn serve(self: &Arc<Self>) {
        if let Some(Err(error)) = self.processors.as_ref().map(|all| sched_setaffinity(None, all)) {
            tracing::debug!(%error, "a thread keeps the processors of the one that started it");
        }
        self.lock().is_calling = false;
        while let Some(task) = self.next_task() {
            if catch_unwind(AssertUnwindSafe(task)).is_err() {
                tracing::error!(pool = self.name, "work panicked; its requests end at their deadlines");
            }
        }
    }

    /// `None` = the calling thread is to end.
    fn next_task(self: &Arc<Self>) -> Option<Task> {
        let (mut state, mut has_waited_enough) = (self.lock(), false);
        loop {
            if let Some(task) = state.tasks.pop_front() {
                self.maybe_call_thread(state);
                return Some(task);
            }
            if state.is_closed || has_waited_enough {
                state.serving -= 1;
                return None;
            }
            state.idle += 1;
            let (woken, wait) =
                self.changed.wait_timeout(state, IDLE_MAX).unwrap_or_else(PoisonError::into_inner);
            (state, has_waited_enough) = (woken, wait.timed_out());
            state.idle -= 1;
            state.is_calling = false;
        }
    }

    /// Drops the tasks that wait, and returns when the threads have ended.
    pub fn close(&self) {
        let waiting = std::mem::take(&mut self.lock().tasks);
        drop(waiting);
        self.finish();
    }

    /// Takes no more tasks, and returns when all are done and the threads have ended.
    pub fn finish(&self) {
        self.lock().is_closed = true;
        self.changed.notify_all();
        loop {
            let mut state = self.lock();
            let (thread, serving) = (state.threads.pop(), state.serving);
            drop(state);
            match thread {
                // The threads catch their tasks' panics.
                Some(thread) => drop(thread.join()),
                None if serving == 0 => return,
                // A thread is being started.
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

    const GUARD: Duration = Duration::from_secs(30);

    #[test]
    fn an_idle_thread_ends_and_the_next_task_gets_a_new_one() {
        let (pool, (ran, runs)) = (Pool::new("test", 1), channel());
        let threads = [(); 2].map(|()| {
            let ran = ran.clone();
            pool.run(move || ran.send(thread::current().id()).unwrap()).unwrap();
            let id = runs.recv_timeout(GUARD).unwrap();
            let until = std::time::Instant::now() + GUARD;
            while pool.lock().serving > 0 {
                assert!(std::time::Instant::now() < until, "the thread stays");
                thread::sleep(IDLE_MAX / 100);
            }
            id
        });
        assert_ne!(threads[0], threads[1]);
    }

    #[test]
    fn no_task_waits_behind_another_while_a_thread_may_be_started() {
        let (pool, (ran, runs)) = (Pool::new("test", 4), channel());
        for at_once in [1, 4, 2, 4].repeat(50) {
            let all_run = Arc::new(std::sync::Barrier::new(at_once));
            for _ in 0..at_once {
                let (ran, all_run) = (ran.clone(), Arc::clone(&all_run));
                pool.run(move || ran.send(all_run.wait().is_leader()).unwrap()).unwrap();
            }
            let leaders = (0..at_once).filter(|_| runs.recv_timeout(GUARD).unwrap());
            assert_eq!(leaders.count(), 1);
        }
    }

    #[test]
    fn threads_that_a_pinned_core_starts_may_use_all_processors() {
        let (pool, (ran, runs)) = (Pool::new("test", 1), channel());
        let all = sched_getaffinity(None).unwrap();
        let core = thread::spawn(move || {
            sys::pin(rustix::thread::sched_getcpu()).unwrap();
            pool.run(move || ran.send(sched_getaffinity(None).unwrap()).unwrap()).unwrap();
        });
        core.join().unwrap();
        assert!(runs.recv_timeout(GUARD).unwrap() == all);
    }
}
