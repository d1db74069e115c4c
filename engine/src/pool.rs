//! A few threads for work that may wait, which a core must not do. Threads start when they are needed, and end when
//! they have been idle for a while.
//!
//! The queue has no bound of its own: whoever hands work in bounds it.

use crate::sys;
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// A thread ends after this long without work.
const IDLE_MAX: Duration = Duration::from_secs(2);

type Task = Box<dyn FnOnce() + Send>;

/// See the head of this file.
pub(crate) struct Pool {
    name: String,
    threads_max: usize,
    priority: Priority,
    /// The processors of the thread that made the pool. A pinned core would else pass its own one on.
    processors: Option<CpuSet>,
    state: Mutex<State>,
    changed: Condvar,
}

/// How a pool's threads are scheduled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    Normal,
    /// Everything else runs first. A busy machine can keep such a thread waiting for seconds.
    Low,
}

#[derive(Default)]
struct State {
    tasks: VecDeque<Task>,
    /// Threads that will look for another task.
    serving: usize,
    threads: Vec<JoinHandle<()>>,
    is_closed: bool,
}

impl Pool {
    pub(crate) fn new(name: impl Into<String>, threads_max: usize, priority: Priority) -> Arc<Self> {
        let (name, processors) = (name.into(), sched_getaffinity(None).ok());
        Arc::new(Self {
            name,
            threads_max,
            priority,
            processors,
            state: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    /// Has a thread run the task.
    ///
    /// # Errors
    /// The pool is closed, or there is no thread and none can be started.
    pub(crate) fn run(self: &Arc<Self>, task: impl FnOnce() + Send + 'static) -> Result<(), String> {
        let mut state = self.state.lock();
        self.find_thread(&mut state)?;
        state.tasks.push_back(Box::new(task));
        Ok(())
    }

    /// Has a thread run the task. If there is none, the caller runs it.
    pub(crate) fn run_anyway(self: &Arc<Self>, task: impl FnOnce() + Send + 'static) {
        let mut state = self.state.lock();
        let Err(reason) = self.find_thread(&mut state) else { return state.tasks.push_back(Box::new(task)) };
        drop(state);
        tracing::warn!(reason, "a core waits for the disk itself: raise the limit of processes");
        task();
    }

    /// Makes sure that a thread will look at the queue.
    fn find_thread(self: &Arc<Self>, state: &mut State) -> Result<(), String> {
        if state.is_closed {
            return Err("the node has shut down".into());
        }
        if self.changed.notify_one() || state.serving == self.threads_max {
            return Ok(());
        }
        let pool = Arc::clone(self);
        match thread::Builder::new().name(self.name.clone()).spawn(move || pool.serve()) {
            Ok(thread) => {
                state.threads.retain(|thread| !thread.is_finished());
                state.threads.push(thread);
                state.serving += 1;
                Ok(())
            }
            Err(error) if state.serving == 0 => Err(format!("no thread can be started: {error}")),
            Err(_) => Ok(()),
        }
    }

    fn serve(&self) {
        if let Some(Err(error)) = self.processors.as_ref().map(|all| sched_setaffinity(None, all)) {
            tracing::debug!(%error, "a thread keeps the processors of the one that started it");
        }
        if self.priority == Priority::Low
            && let Err(error) = sys::lower_priority()
        {
            tracing::debug!(%error, "a thread keeps its priority");
        }
        let mut state = self.state.lock();
        loop {
            if let Some(task) = state.tasks.pop_front() {
                if MutexGuard::unlocked(&mut state, || catch_unwind(AssertUnwindSafe(task))).is_err() {
                    tracing::error!(pool = self.name, "work panicked; its requests end at their deadlines");
                }
            } else if state.is_closed
                || self.changed.wait_for(&mut state, IDLE_MAX).timed_out() && state.tasks.is_empty()
            {
                state.serving -= 1;
                return;
            }
        }
    }

    /// Drops the tasks that wait, and returns when the threads have ended.
    pub(crate) fn close(&self) {
        let waiting = std::mem::take(&mut self.state.lock().tasks);
        drop(waiting);
        self.finish();
    }

    /// Takes no more tasks, and returns when all are done and the threads have ended.
    pub(crate) fn finish(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        let threads = std::mem::take(&mut state.threads);
        drop(state);
        self.changed.notify_all();
        for thread in threads {
            // The threads catch their tasks' panics.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    const GUARD: Duration = Duration::from_secs(30);

    #[test]
    fn an_idle_thread_ends_and_the_next_task_gets_a_new_one() {
        let (pool, (ran, runs)) = (Pool::new("test", 1, Priority::Normal), channel());
        let threads = [(); 2].map(|()| {
            let ran = ran.clone();
            pool.run(move || ran.send(thread::current().id()).unwrap()).unwrap();
            let id = runs.recv_timeout(GUARD).unwrap();
            let until = std::time::Instant::now() + GUARD;
            while pool.state.lock().serving > 0 {
                assert!(std::time::Instant::now() < until, "the thread stays");
                thread::sleep(IDLE_MAX / 100);
            }
            id
        });
        assert_ne!(threads[0], threads[1]);
    }

    #[test]
    fn threads_that_a_pinned_core_starts_may_use_all_processors() {
        let (pool, (ran, runs)) = (Pool::new("test", 1, Priority::Normal), channel());
        let all = sched_getaffinity(None).unwrap();
        let core = thread::spawn(move || {
            sys::pin(rustix::thread::sched_getcpu()).unwrap();
            pool.run(move || ran.send(sched_getaffinity(None).unwrap()).unwrap()).unwrap();
        });
        core.join().unwrap();
        assert!(runs.recv_timeout(GUARD).unwrap() == all);
    }
}
