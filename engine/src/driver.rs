//! Drivers: the event loops that perform all I/O for a core.
//!
//! A core's `Worker` is a pure function from inputs to effects. Its driver owns the core's thread, waits for
//! sockets, disk completions and callers, steps the worker, and carries out the resulting effects.
//!
//! | driver | sockets | WAL writes |
//! |---|---|---|
//! | [`ring`] | One io_uring system call submits a turn's work and waits for the next event. | part of the same call |
//! | `epoll` | Sends immediately, and receives when the socket is ready. | one thread per write in flight |
//! | `glommio` | Runs two tasks per connection. | one task per write |
//!
//! The first two share the event loop in `proactor`, and `choice` selects a node's driver. The simulator has its
//! own driver in `tests/sim`. All three real drivers share these modules:
//!
//! - `core_host` runs the worker and handles its mailbox, from which `mailbox::admission` lets writes in.
//! - `requests` tracks the callers that are waiting for a response.
//! - `links` holds the peer connections, with `send_queue` for outgoing and `assembler` for incoming frames.
//! - `background` runs blocking file calls on other threads. `floe-directory` carries them out.
//! - `direct` tests whether the file system supports direct I/O.
//!
//! Invariant: once a core's thread has ended, for whatever reason, every caller has received a response and nothing
//! accesses the disk on that core's behalf. A panic on a core's thread aborts the process.

mod assembler;
mod background;
mod choice;
mod core_host;
mod direct;
mod epoll;
#[cfg(feature = "glommio")]
pub mod glommio;
mod hosted;
mod links;
mod proactor;
pub mod probe;
mod requests;
pub mod ring;
mod send_queue;

use self::background::Background;
use self::choice::choose;
pub(crate) use self::choice::with_chosen;
pub use self::hosted::Hosted;
pub use self::proactor::LogDisk;
pub use crate::config::{Driver, DriverKind};
use crate::mailbox::Mailbox;
use crate::tls::Keyring;
use crate::transport::{DialPool, HelloIdentity, PeerStores};
use floe_core::metrics::CoreMetrics;
use floe_core::seam::{Effects, Event};
use floe_os::vfs::DataPath;
use floe_raft::Nanos;
use floe_shard::{CoreAddr, NodeId};
use std::io::{self, Write};
use std::panic::AssertUnwindSafe;
use std::sync::mpsc::{Sender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::thread::JoinHandle;
use std::time::Duration;

/// Creates a core's worker. It is called on the core's thread.
pub type WorkerFactory = Box<dyn FnOnce(&mut Effects, Nanos) -> Box<dyn Hosted> + Send>;

/// Everything that is needed to start one core.
pub struct CoreSetup {
    /// Creates the core's worker.
    pub worker: WorkerFactory,
    /// The core's node and number.
    pub me: CoreAddr,
    /// How many cores this node has.
    pub cores: u16,
    /// The node's data directory.
    pub data_dir: DataPath,
    /// The core's mailbox.
    pub mailbox: Arc<Mailbox>,
    /// The mailboxes of all cores of the node, in order.
    pub siblings: Vec<Arc<Mailbox>>,
    /// The other nodes and their addresses. The core dials those with higher ids, and the others dial it.
    pub peers: Vec<(NodeId, String)>,
    /// This node's identity in connection hellos. It must be set before [`crate::mailbox::Control::Connect`] is
    /// posted.
    pub identity: Arc<OnceLock<HelloIdentity>>,
    /// The record of the peers' data directory ids.
    pub stores: Arc<PeerStores>,
    /// The node's threads for dialing peers.
    pub dial_pool: Arc<DialPool>,
    /// The node's TLS credentials, if it uses TLS.
    pub keyring: Option<Arc<Keyring>>,
    /// The channel for the core's events, each of which is tagged with the core's number.
    pub events: Sender<(u16, Event)>,
    /// The core's metrics, which include the count of dropped frames.
    pub metrics: Arc<CoreMetrics>,
    /// The CPU to pin the core's thread to, if any.
    pub pin: Option<usize>,
    /// How long to busy-poll before sleeping, or `None` to sleep immediately. Polling for 100 us reduces the
    /// wake-up latency from 25-55 us to 5 us, but keeps a CPU busy.
    pub spin_before_park: Option<Duration>,
    /// The bytes of registered I/O memory for the glommio driver. `None` derives it from the locked memory limit.
    pub io_memory: Option<usize>,
    /// The maximum bytes queued for one peer. Frames beyond this limit are dropped and counted.
    pub send_queue_bytes_max: usize,
    /// The maximum number of requests that wait for a response. Further requests get `Busy(Requests)`.
    pub requests_max: usize,
}

/// Starts a core on its own thread, named `floe-n{node}-c{core}`.
///
/// # Errors
/// Fails if io_uring is unavailable, memory cannot be locked, or a thread cannot be started. The error says what to
/// change.
pub fn spawn(driver: impl Into<DriverKind>, setup: CoreSetup) -> io::Result<JoinHandle<()>> {
    match choose(Some(driver.into())).map_err(io::Error::other)? {
        DriverKind::Epoll => epoll::spawn(setup),
        #[cfg(feature = "glommio")]
        DriverKind::Glommio => glommio::spawn(setup),
        _ => ring::spawn(setup),
    }
}

/// Starts a core's thread, which calls `prepare` and then `run`. Returns once `prepare` has finished, with its
/// error if it failed.
fn launch<R>(
    setup: CoreSetup,
    prepare: impl FnOnce(&CoreSetup) -> io::Result<R> + Send + 'static,
    run: impl FnOnce(R, CoreSetup, Background) + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let background = Background::new(&setup.thread_name(), &setup.data_dir, &setup.mailbox);
    let (started, start) = sync_channel(1);
    let thread =
        std::thread::Builder::new().name(setup.thread_name()).spawn(move || match prepare(&setup) {
            Ok(runtime) => {
                // This cannot fail, because the receiver is waiting below.
                let _ = started.send(Ok(()));
                abort_on_panic(setup.me, move || run(runtime, setup, background));
            }
            Err(error) => {
                let _ = started.send(Err(error));
            }
        })?;
    start.recv().map_err(|_| io::Error::other("the core's thread panicked while starting"))??;
    Ok(thread)
}

/// Runs a core and aborts the process if it panics, because state that has violated an invariant must not be used
/// any further. Unwinding has already answered all waiting callers by then.
fn abort_on_panic(me: CoreAddr, run: impl FnOnce()) {
    if std::panic::catch_unwind(AssertUnwindSafe(run)).is_err() {
        // `eprintln!` would panic on a full disk, which would skip the abort.
        _ = writeln!(
            io::stderr(),
            "floe: core {me} panicked (see above); its state is not used further: the process aborts"
        );
        tracing::error!(node = me.node.0, core = me.core, "panic on a core; the process aborts");
        std::process::abort();
    }
}

impl CoreSetup {
    fn thread_name(&self) -> String {
        format!("floe-{}-c{}", self.me.node, self.me.core)
    }
}

/// A guard that closes the mailbox when the core ends, and rejects the requests that are still in it.
struct CloseMailbox(Arc<Mailbox>);

impl Drop for CloseMailbox {
    fn drop(&mut self) {
        self.0.close();
        self.0.reject_posts();
        // Close any sockets that were handed over too late.
        self.0.drop_controls();
        // Replace the core's waker, because its target does not outlive the thread.
        self.0.sleep(Waker::noop());
    }
}
