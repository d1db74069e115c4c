//! The glommio driver: one thread with one executor per core. Only this file and those below `driver/glommio/` import
//! glommio.
//!
//! The dependency is the crate `glommio-ng`, because the C code in glommio 0.9 doesn't compile against glibc 2.43. It
//! is one person's release of the community's fork, so its version is pinned and it is behind a cargo feature.
//!
//! Everything of a core runs in one task, the `core_loop`; beside it there are a reader and a writer per
//! connection (`net`), a task per write in flight (`files`) and the ticker.
//!
//! Facts about glommio that this rests on, measured with 0.9 or read in its source:
//! - An executor parks with runnable tasks if its preempt timer fires between two certain instructions. That happens
//!   when it loses its processor there for as long as the timer runs. The *ticker*, a task that sleeps 2 ms in a loop,
//!   bounds that stall; no executor may run without it. Before its first turn the ticker bounds nothing, so the timer
//!   is long. Nothing here needs a short one, because the core's loop parks after every turn.
//! - While tasks keep yielding, or sleep for 0 or 1 ns, I/O is not polled. So the core's loop really parks after every
//!   turn: until something happens, or for 1 us if something already waits.
//! - An executor was seen asleep for good with work to do, its ticker included. So a thread outside of it *nudges* the
//!   core regularly.
//! - The first file opened with O_DIRECT must have data: glommio probes at offset 0 and caches
//!   the answer per device.
//! - Its listener sets SO_REUSEPORT, so two nodes could share a port in silence, and its `connect` resolves names on
//!   the core's thread. So `transport` makes connections on threads of its own, and a core adopts their sockets.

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
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::task::Poll;
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Shorter timers make the stall described above likelier: with 500 us cores were seen hanging at their start.
const PREEMPT_TIMER: Duration = Duration::from_millis(50);
/// With less locked memory than this glommio refuses to start.
const LOCKED_MEMORY_MIN: u64 = 512 << 10;
const IO_MEMORY_MIN: u64 = 64 << 10;
const IO_MEMORY_MAX: u64 = 4 << 20;
/// Rings per executor; each registers the I/O memory.
const RINGS: u64 = 3;

/// A core is woken from outside this often: an executor was seen asleep for good, its own ticker included, with work
/// to do.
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

/// Starts the thread that wakes the core from outside. It ends when the result is dropped.
fn start_nudger(setup: &CoreSetup) -> io::Result<Sender<()>> {
    let ((nudger, dropped), mailbox) = (channel(), Arc::clone(&setup.mailbox));
    thread::Builder::new().name(format!("{}-nudge", setup.thread_name())).spawn(move || {
        while dropped.recv_timeout(NUDGE_EVERY) == Err(RecvTimeoutError::Timeout) {
            mailbox.nudge();
        }
    })?;
    Ok(nudger)
}

/// Bytes of I/O memory: what the setup asks for, or else a fair part of what the process may lock.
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
    let (me, events) = (setup.me, setup.events.clone());
    let mailbox = Arc::clone(&setup.mailbox);
    executor.run(async move {
        // This is dropped after the core's loop, and then refuses the mailbox's last posts.
        let _closing = CloseMailbox(Arc::clone(&mailbox));
        be_watched(&mailbox).await;
        match core_loop::CoreLoop::new(setup, background).await {
            Ok(pump) => pump.run().await,
            Err(error) => {
                // Nobody listens any more if the node is being torn down.
                let _ = events.send((me.core, Event::Failed(Failure::Disk(error.message))));
            }
        }
    });
}

/// Tells the mailbox whom to nudge, before anything is waited for: a core was seen hanging at its start
/// without having used any processor time.
async fn be_watched(mailbox: &Mailbox) {
    poll_fn(|context| {
        mailbox.sleep(context.waker());
        Poll::Ready(())
    })
    .await;
    mailbox.awake();
}
