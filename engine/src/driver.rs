//! Drivers carry inputs to a core and its effects into the world.
//!
//! | driver | sockets | the log's writes |
//! |---|---|---|
//! | [`ring`] | one system call submits a turn's work and waits for what comes next | the same call |
//! | `epoll` | a send at once, a receive when the socket is ready | a thread for each write in flight |
//! | `glommio` | two tasks per connection | a task per write |
//!
//! The first two share the loop of `proactor`. `choice` says which driver a node gets. The simulator has its own, in
//! the tests' crate.
//!
//! All three share a core's worker and its ways in and out (`core_host`), its connections (`links`) with their two
//! directions (`send_queue`, `assembler`), blocking file calls (`background`), the table of callers that wait
//! (`requests`), and the probe for direct writes (`direct`).
//!
//! Invariant: when a core's thread has ended, however it did, every caller has been answered and nothing touches
//! the disk for this core any more. A panic on it aborts the process.

mod assembler;
mod background;
mod backlog;
mod choice;
mod core_host;
mod direct;
mod epoll;
#[cfg(feature = "glommio")]
pub mod glommio;
mod hosted;
mod links;
mod pacer;
mod proactor;
pub mod probe;
mod requests;
pub mod ring;
mod send_queue;
mod zeros;

use self::background::Background;
pub(crate) use self::choice::choose;
pub use self::hosted::Hosted;
pub use self::proactor::LogDisk;
pub use crate::config::{Driver, DriverKind};
use crate::mailbox::Mailbox;
use crate::tls::Keyring;
use crate::transport::{DialPool, HelloIdentity, PeerStores};
use floe_core::metrics::CoreMetrics;
use floe_core::seam::{Effects, Event};
use floe_raft::Nanos;
use floe_shard::{CoreAddr, NodeId};
use std::io::{self, Write};
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::mpsc::{Sender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::thread::JoinHandle;
use std::time::Duration;

/// Makes a core's worker, on the core's thread.
pub type WorkerFactory = Box<dyn FnOnce(&mut Effects, Nanos) -> Box<dyn Hosted> + Send>;

/// Everything that one core needs.
pub struct CoreSetup {
    /// Makes the core's worker.
    pub worker: WorkerFactory,
    /// The core's node and number.
    pub me: CoreAddr,
    /// How many cores this node has.
    pub cores: u16,
    /// The node's data directory; made if it doesn't exist.
    pub data_dir: PathBuf,
    /// The core's mailbox.
    pub mailbox: Arc<Mailbox>,
    /// The mailboxes of all cores of the node, in order.
    pub siblings: Vec<Arc<Mailbox>>,
    /// The other nodes and their addresses. The core connects to those with higher ids; the others connect to it.
    pub peers: Vec<(NodeId, String)>,
    /// Who this node is, for hellos; set before [`crate::mailbox::Control::Connect`] is posted.
    pub identity: Arc<OnceLock<HelloIdentity>>,
    /// The directory ids of the peers.
    pub stores: Arc<PeerStores>,
    /// The node's threads that connect to peers.
    pub dial_pool: Arc<DialPool>,
    /// The node's TLS, if it has any.
    pub keyring: Option<Arc<Keyring>>,
    /// Where events go, with the core's number.
    pub events: Sender<(u16, Event)>,
    /// The core's metrics, where dropped frames are counted.
    pub metrics: Arc<CoreMetrics>,
    /// The CPU to run on.
    pub pin: Option<usize>,
    /// How long to poll before going to sleep; `None` = not at all. Polling for 100 us shortens a wake-up from 25-55 us
    /// to 5 us, but keeps a CPU busy.
    pub spin_before_park: Option<Duration>,
    /// Bytes of registered I/O memory; `None` = by the limit of locked memory.
    pub io_memory: Option<usize>,
    /// Bound of bytes that wait for one peer; frames beyond it are dropped and counted.
    pub send_queue_bytes_max: usize,
    /// Bound of callers that wait for answers; beyond it they get `Busy(Requests)`.
    pub requests_max: usize,
}

/// Starts a core on a thread of its own, named `floe-n{node}-c{core}`.
///
/// # Errors
/// If io_uring can't be used, memory can't be locked, or a thread can't be started. The error says what to change.
pub fn spawn(driver: impl Into<DriverKind>, setup: CoreSetup) -> io::Result<JoinHandle<()>> {
    match choose(Some(driver.into())).map_err(io::Error::other)? {
        DriverKind::Epoll => epoll::spawn(setup),
        #[cfg(feature = "glommio")]
        DriverKind::Glommio => glommio::spawn(setup),
        _ => ring::spawn(setup),
    }
}

/// Starts a core's thread, which calls `prepare` and then `run`. Returns when `prepare` is done.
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
                // The other end waits right below.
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

/// Runs a core. If it panics, the process ends, because state that broke an invariant must not be used any further.
/// Everybody who waits has been told by then.
fn abort_on_panic(me: CoreAddr, run: impl FnOnce()) {
    if std::panic::catch_unwind(AssertUnwindSafe(run)).is_err() {
        // `eprintln!` would panic on a full disk, and the process would go on.
        _ = writeln!(
            io::stderr(),
            "floe: core {me} panicked (see above); its state is not used further: the process aborts"
        );
        tracing::error!(core = %me, "panic on a core; the process aborts");
        std::process::abort();
    }
}

impl CoreSetup {
    fn thread_name(&self) -> String {
        format!("floe-{}-c{}", self.me.node, self.me.core)
    }
}

/// Refuses what comes in after the core's end.
struct CloseMailbox(Arc<Mailbox>);

impl Drop for CloseMailbox {
    fn drop(&mut self) {
        self.0.close();
        self.0.refuse_posts();
        // Drops sockets that were handed over too late.
        self.0.drop_controls();
        // Replaces the core's waker, because what it wakes ends with the thread.
        self.0.sleep(Waker::noop());
    }
}
