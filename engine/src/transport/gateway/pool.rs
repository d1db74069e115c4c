//! A few threads for clients' work that may wait, which a core must not do. Threads start when they are needed.
//!
//! The queue has no bound of its own: each session bounds what it hands in.

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

/// See the head of this file.
pub(super) struct Pool {
    name: &'static str,
    threads_max: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    tasks: VecDeque<Box<dyn FnOnce() + Send>>,
    threads: Vec<JoinHandle<()>>,
    is_closed: bool,
}

impl Pool {
    pub(super) fn new(name: &'static str, threads_max: usize) -> Arc<Self> {
        Arc::new(Self { name, threads_max, state: Mutex::default(), changed: Condvar::new() })
    }

    /// Has a thread run the task.
    ///
    /// # Errors
    /// There is no thread, and none can be started.
    pub(super) fn run(self: &Arc<Self>, task: impl FnOnce() + Send + 'static) -> Result<(), String> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err("the node has shut down".into());
        }
        if !self.changed.notify_one() && state.threads.len() < self.threads_max {
            let pool = Arc::clone(self);
            match thread::Builder::new().name(self.name.into()).spawn(move || pool.serve()) {
                Ok(thread) => state.threads.push(thread),
                Err(error) if state.threads.is_empty() => {
                    return Err(format!("no thread can be started: {error}"));
                }
                Err(_) => {}
            }
        }
        state.tasks.push_back(Box::new(task));
        Ok(())
    }

    fn serve(&self) {
        let mut state = self.state.lock();
        while !state.is_closed {
            let Some(task) = state.tasks.pop_front() else {
                self.changed.wait(&mut state);
                continue;
            };
            if MutexGuard::unlocked(&mut state, || catch_unwind(AssertUnwindSafe(task))).is_err() {
                tracing::error!("work for a client panicked; its requests end at their deadlines");
            }
        }
    }

    /// Drops the tasks that wait, and returns when the threads have ended.
    pub(super) fn close(&self) {
        let last = std::mem::replace(&mut *self.state.lock(), State { is_closed: true, ..State::default() });
        self.changed.notify_all();
        for thread in last.threads {
            // The threads catch their tasks' panics.
            let _ = thread.join();
        }
    }
}
