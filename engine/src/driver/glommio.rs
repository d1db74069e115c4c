//! The glommio driver, which runs one glommio executor per core. Only this file and those in `driver/glommio/`
//! import glommio.
//!
//! A core's worker runs in a single task (`core_loop`). Next to it run a reader and a writer task per connection
//! (`net`), one task per WAL write in flight (`files`), and the ticker that is described below.
//!
//! The dependency is the `glommio-ng` crate, because the C code in glommio 0.9 does not compile against glibc 2.43.
//! It is one person's release of the community fork, so its version is pinned and the driver is behind a cargo
//! feature.
//!
//! # Workarounds
//!
//! The driver works around the following behavior of glommio 0.9. Do not remove a workaround without checking that
//! its reason no longer applies.
//!
//! - **A ticker task sleeps in a loop**, for 2 ms at a time, or 20 ms when the core is idle. An executor can park
//!   with runnable tasks if its preempt timer fires in a window of two instructions, which happens when the thread
//!   is descheduled there for the length of the timer. The ticker bounds that stall, so no executor may run without
//!   it.
//! - **The preempt timer is long** (50 ms). This makes the same stall rare at startup, before the ticker has
//!   first run. A short timer is not needed, because the core's loop parks after every turn.
//! - **The core's loop parks after every turn**, for 1 us if work is already waiting. glommio does not poll for I/O
//!   while tasks merely yield, or sleep for 0 or 1 ns.
//! - **A separate thread wakes the core every 20 ms.** An executor can stay asleep indefinitely although it has
//!   runnable tasks, including the ticker, so the wake-up has to come from outside.
//! - **The first file that is opened with O_DIRECT is a probe file with data.** glommio probes the first such file
//!   at offset 0 and caches the result per device, so that file must not be empty.
//! - **Connections are established by `transport`, on separate threads, and the core adopts their sockets.**
//!   glommio's listener sets SO_REUSEPORT, which would let two nodes share a port unnoticed, and its `connect`
//!   resolves names on the core's thread.

mod core_loop;
mod files;
mod inbox;
mod net;

use super::background::Background;
use super::{CloseMailbox, CoreSetup, launch};
use crate::mailbox::Mailbox;
use ::glommio::{LocalExecutor, LocalExecutorBuilder, Placement};
use floe_core::seam::{Event, Failure};
use floe_os::sys;
use std::future::{pending, poll_fn};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::task::Poll;
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Shorter timers make the stall described above more likely.
const PREEMPT_TIMER: Duration = Duration::from_millis(50);
/// glommio refuses to start with a lower limit on locked memory.
const LOCKED_MEMORY_MIN: u64 = 512 << 10;
const IO_MEMORY_MIN: u64 = 64 << 10;
const IO_MEMORY_MAX: u64 = 4 << 20;
/// The number of rings per executor. Each of them registers the I/O memory.
const RINGS: u64 = 3;

/// How often a core is woken from outside its executor, which can otherwise stay asleep with runnable tasks.
const NUDGE_EVERY: Duration = Duration::from_millis(20);

/// Starts a core; see [`super::spawn`].
pub(super) fn spawn(setup: CoreSetup) -> io::Result<JoinHandle<()>> {
    let io_memory = io_memory(&setup)?;
    let nudger = start_nudger(&setup)?;
    launch(
        setup,
        move |setup| executor(setup, io_memory),
        |executor, setup, background| {
            run(executor, setup, background);
            drop(nudger);
        },
    )
}

/// Starts the thread that periodically wakes the core. The thread exits when the returned sender is dropped.
fn start_nudger(setup: &CoreSetup) -> io::Result<Sender<()>> {
    let (nudger, dropped) = channel();
    let mailbox = Arc::clone(&setup.mailbox);
    thread::Builder::new().name(format!("{}-nudge", setup.thread_name())).spawn(move || {
        while dropped.recv_timeout(NUDGE_EVERY) == Err(RecvTimeoutError::Timeout) {
            mailbox.nudge();
        }
    })?;
    Ok(nudger)
}

/// Returns the size of the registered I/O memory: the configured value, or else this core's share of half the
/// locked memory limit.
fn io_memory(setup: &CoreSetup) -> io::Result<usize> {
    let limit = sys::locked_memory_max();
    if limit < LOCKED_MEMORY_MIN {
        return Err(io::Error::other(format!(
            "the limit of locked memory is {limit} bytes, at least {LOCKED_MEMORY_MIN} are needed: raise it \
             with `ulimit -l 8192`, LimitMEMLOCK= in a systemd unit, or --ulimit memlock= for a container"
        )));
    }
    let share = limit / 2 / RINGS / u64::from(setup.cores.max(1));
    let fair = share.clamp(IO_MEMORY_MIN, IO_MEMORY_MAX) as usize;
    Ok(setup.io_memory.unwrap_or(fair))
}

fn executor(setup: &CoreSetup, io_memory: usize) -> io::Result<LocalExecutor> {
    let placement = setup.pin.map_or(Placement::Unbound, Placement::Fixed);
    let mut builder = LocalExecutorBuilder::new(placement)
        .name(&setup.thread_name())
        .io_memory(io_memory)
        .preempt_timer(PREEMPT_TIMER);
    if let Some(spin) = setup.spin_before_park {
        builder = builder.spin_before_park(spin);
    }
    builder.make().map_err(|error| {
        let pin = setup.pin.map_or(String::new(), |cpu| format!(" on CPU {cpu}"));
        io::Error::other(format!("starting an executor{pin}: {error}"))
    })
}

/// Runs the core until it has stopped.
fn run(executor: LocalExecutor, setup: CoreSetup, background: Background) {
    let me = setup.me;
    let events = setup.events.clone();
    let mailbox = Arc::clone(&setup.mailbox);
    // An executor can stall before it first polls the task that `run` is given. `spawn` polls its task at once, so this
    // one gives the nudging thread a waker until then.
    let stand_in = executor.spawn({
        let mailbox = Arc::clone(&mailbox);
        async move {
            register_waker(&mailbox).await;
            pending::<()>().await;
        }
    });
    executor.run(async move {
        // This guard is dropped after the core's loop, and then rejects the last requests in the mailbox.
        let _closing = CloseMailbox(Arc::clone(&mailbox));
        register_waker(&mailbox).await;
        drop(stand_in);
        match core_loop::CoreLoop::new(setup, background).await {
            Ok(core_loop) => core_loop.run().await,
            Err(error) => {
                // The receiver may be gone if the node is shutting down.
                let _ = events.send((me.core, Event::Failed(Failure::Disk(error.message))));
            }
        }
    });
}

/// Registers this task's waker with the mailbox. This has to happen before the first wait, because an executor can
/// already stall at startup and the nudging thread needs a waker to wake it.
async fn register_waker(mailbox: &Mailbox) {
    poll_fn(|context| {
        mailbox.sleep(context.waker());
        Poll::Ready(())
    })
    .await;
    mailbox.awake();
}
