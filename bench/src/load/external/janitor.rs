//! The [`Janitor`] is a second process that cleans up the cluster if the benchmark does not finish.
//!
//! The benchmark cannot do this itself. SIGKILL or a crash gives it no chance, and after Ctrl-C its callers would
//! keep writing while it deletes. So it starts `floe-bench janitor`, and sends it the [`Footprint`] over a pipe
//! before each change. The kernel closes that pipe however the benchmark ends, and the janitor then undoes the last
//! footprint that it received.
//!
//! | if the benchmark | the cleanup is done by |
//! |---|---|
//! | finishes, or fails with an error | the benchmark itself, which then kills the janitor |
//! | gets SIGINT or SIGTERM | the janitor, while the benchmark replaces itself with a process that waits for it |
//! | is killed, or crashes | the janitor, in the background |

use super::cleanup::Footprint;
use super::{connector, failed};
use crate::common::error::BenchError;
use crate::common::options::Endpoints;
use floe::cli::signals::{StopSignals, ignore_hangup};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;

const EXIT_INTERRUPTED: i32 = 130;

/// A message to the janitor, which is sent as one line of JSON.
#[derive(Serialize, Deserialize)]
struct CleanupRequest {
    cluster: Endpoints,
    footprint: Footprint,
}

/// The benchmark's handle to the janitor process. Dropping it kills the janitor.
pub(super) struct Janitor {
    process: Child,
    cluster: Endpoints,
    /// Held while a node's settings are being changed. An interrupt waits for it, so that no change arrives at a node
    /// after the janitor has restored its settings.
    pub change_lock: Arc<Mutex<()>>,
}

impl Janitor {
    /// Starts the janitor process, and a thread that hands the cleanup over to it when one of `signals` arrives.
    pub fn start(cluster: &Endpoints, signals: StopSignals) -> io::Result<Self> {
        let program = std::env::current_exe()?;
        let mut command = Command::new(&program);
        // A separate process group protects the janitor from signals that a shell sends to the whole job.
        command.arg("janitor").process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn()?;
        let until_done: ChildStdout = process.stdout.take().expect("it is piped");

        let change_lock = Arc::new(Mutex::new(()));
        let janitor = Self { process, cluster: cluster.clone(), change_lock: change_lock.clone() };
        std::thread::Builder::new().name("bench-signals".into()).spawn(move || {
            if signals.wait().is_ok() {
                let _no_changes = change_lock.lock();
                // `exec` stops all callers and closes the janitor's pipe. If it fails, exiting has the same effect.
                _ = Command::new(program).arg("await-janitor").stdin(until_done).exec();
                std::process::exit(EXIT_INTERRUPTED);
            }
        })?;
        Ok(janitor)
    }

    /// Sends the janitor the current footprint, which replaces the previous one.
    pub fn record(&self, footprint: &Footprint) -> Result<(), BenchError> {
        let request = CleanupRequest { cluster: self.cluster.clone(), footprint: footprint.clone() };
        let line = serde_json::to_string(&request).map_err(failed)? + "\n";
        let mut pipe = self.process.stdin.as_ref().expect("it is piped");
        pipe.write_all(line.as_bytes())
            .map_err(|error| failed(format!("the cleanup process has exited: {error}")))
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

/// The janitor's main function. It waits until the benchmark has gone, and then cleans up.
pub fn run() -> Result<bool, BenchError> {
    // A service manager signals all processes of a unit, but this one has to outlive the benchmark.
    StopSignals::block().map_err(failed)?;
    ignore_hangup();
    // If the benchmark died while writing a line, that line doesn't parse. Skipping it is safe, because the change
    // that it announces was never made.
    let lines = io::stdin().lock().lines().map_while(Result::ok);
    if let Some(CleanupRequest { cluster, footprint }) =
        lines.filter_map(|line| serde_json::from_str(&line).ok()).last()
    {
        let connector = connector(&cluster)?;
        let client = connector.connect(&cluster.endpoints).map_err(|error| error.to_string());
        footprint.undo(&connector, client);
    }
    Ok(true)
}

/// The main function of the process that replaces an interrupted benchmark. Its standard input is the janitor's
/// standard output, so it reaches EOF when the janitor exits.
pub fn await_end() -> Result<bool, BenchError> {
    let signals = StopSignals::block().map_err(failed)?;
    std::thread::spawn(|| {
        _ = io::copy(&mut io::stdin(), &mut io::sink());
        std::process::exit(EXIT_INTERRUPTED);
    });
    // Print from another thread, because standard error may be a full pipe.
    std::thread::spawn(|| {
        writeln!(
            io::stderr(),
            "{:>14}  cleaning up; press Ctrl-C again to let it finish in the background",
            "stopped"
        )
    });
    _ = signals.wait();
    std::process::exit(EXIT_INTERRUPTED)
}
