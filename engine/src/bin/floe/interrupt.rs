//! Ctrl-C and SIGTERM during an export or a watch.
//!
//! The first signal asks the command to stop after a complete line, so that another run can resume there. The command
//! can't notice that while it is blocked on its output, for example on a full pipe. The signal thread therefore ends
//! the process itself after a second signal, or when the command's grace period is over.

use floe::cli::signals::StopSignals;
use floe_core::routing::task::block_on;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};
use std::{io, thread};

/// Signals this close to the first one count as the same request. `timeout`, for example, signals both the process
/// and its group.
const DUPLICATES_WITHIN: Duration = Duration::from_secs(1);
/// The time allowed for printing the final message, because standard error may be the same full pipe.
const MESSAGE_LIMIT: Duration = Duration::from_millis(200);

/// The signal that has arrived, if any. The default value catches no signals.
#[derive(Default)]
pub struct Interrupt(Arc<OnceLock<&'static str>>);

impl Interrupt {
    /// Catches the signals for the calling thread, which must be the only one so far. After the first signal the
    /// command has `grace` to finish, or unlimited time if that is `None`.
    ///
    /// # Errors
    /// The signals can't be blocked, or the thread can't be started.
    pub fn catch(grace: Option<Duration>) -> io::Result<Self> {
        let signals = StopSignals::block()?;
        let interrupt = Self::default();
        let caught = Arc::clone(&interrupt.0);
        let command = thread::current();
        thread::Builder::new().name("floe-signals".into()).spawn(move || {
            let Ok(name) = signals.wait() else { return };
            caught.get_or_init(|| name);
            command.unpark();
            if await_second_request(&signals, grace).is_ok() {
                exit_now(name);
            }
        })?;
        Ok(interrupt)
    }

    /// Blocks on a future until it completes or a signal arrives. It must run on the thread that called
    /// [`Interrupt::catch`].
    ///
    /// # Errors
    /// Returns the name of a signal that arrived before or during the wait.
    pub fn wait<T>(&self, future: impl Future<Output = T>) -> Result<T, &'static str> {
        let mut future = pin!(future);
        let either = poll_fn(|context| match self.0.get() {
            Some(&name) => Poll::Ready(Err(name)),
            None => future.as_mut().poll(context).map(Ok),
        });
        block_on(either, u64::MAX).expect("the deadline never comes")
    }
}

/// Returns when another signal arrives that isn't a duplicate of the first, or when `grace` is over.
pub fn await_second_request(signals: &StopSignals, grace: Option<Duration>) -> io::Result<()> {
    let first_at = Instant::now();
    while grace.is_none_or(|grace| first_at.elapsed() < grace) {
        if signals.wait_for(DUPLICATES_WITHIN)?.is_some() && first_at.elapsed() >= DUPLICATES_WITHIN {
            break;
        }
    }
    Ok(())
}

fn exit_now(signal: &'static str) -> ! {
    let explain = move || {
        eprintln!("floe: stopped by {signal} before the output was complete; its last line may be cut off");
    };
    if crate::spawn("floe-message", explain).is_ok() {
        thread::sleep(MESSAGE_LIMIT);
    }
    std::process::exit(2)
}
