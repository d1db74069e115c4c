//! A core's event loop on a proactor. Each iteration collects inputs, steps the worker once, starts the I/O that it
//! requests, and enters the proactor to submit that I/O and wait.

use super::super::assembler::ReceiveBuffer;
use super::super::background::Background;
use super::super::core_host::CoreHost;
use super::super::links::{ConnectionId, Links};
use super::connection::{Connection, ConnectionError};
use super::files::Files;
use super::{Completion, CoreSetup, IoOperation, Proactor};
use crate::session::client_poller::{ClientPoller, PollerLoan};
use floe_core::seam::Input;
use floe_os::clock;
use floe_os::sys::poll::EventFd;
use floe_os::throttled;
use floe_raft::Nanos;
use floe_wal::disk::{DiskError, DiskErrorKind};
use std::io;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

/// How long a stopping core waits for its last frames and WAL writes.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);
/// How long it then waits for the remaining operations to complete, after all of them have been told to end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(2);

pub(super) struct CoreLoop<P> {
    // This is the first field so that it is dropped first, which answers the waiting callers.
    host: CoreHost,
    clients: Option<PollerLoan>,
    links: Links<Connection>,
    spin: Duration,
    files: Files,
    waker: Waker,
    proactor: P,
    /// A reusable buffer that is empty between turns.
    completed: Vec<Completion>,
}

impl<P: Proactor> CoreLoop<P> {
    /// Probes the data directory and then creates the worker.
    pub(super) fn new(mut proactor: P, setup: CoreSetup, background: Background) -> Result<Self, DiskError> {
        let files = Files::new(setup.data_dir.clone(), setup.me.core)?;
        let event_fd = EventFd::new().map(Arc::new).map_err(|error| DiskError {
            kind: DiskErrorKind::Io,
            message: format!("creating an eventfd: {error}"),
        })?;
        proactor.start(IoOperation::wake(&event_fd));
        Ok(Self {
            clients: None,
            links: Links::new(setup.send_queue_bytes_max),
            spin: setup.spin_before_park.unwrap_or_default(),
            files,
            waker: event_fd.into(),
            proactor,
            completed: Vec::new(),
            host: CoreHost::new(setup, background),
        })
    }

    /// Runs until the worker reports that it has stopped.
    pub(super) fn run(mut self) -> io::Result<()> {
        self.execute_effects();
        while !self.host.stopped {
            self.collect();
            if self.host.turn() {
                self.execute_effects();
            }
            self.with_client_poller(ClientPoller::send);
            self.enter()?;
            self.with_client_poller(|client_poller| client_poller.suppress_wakeups());
            self.reap();
            self.files.retry_due_writes(&mut self.proactor);
        }
        self.finish()
    }

    fn with_client_poller(&mut self, action: impl FnOnce(&mut ClientPoller)) {
        if let Some(clients) = &mut self.clients {
            action(clients.client_poller());
        }
    }

    fn collect(&mut self) {
        let collected = self.host.collect();
        let start = |opened| Connection::start(opened, &mut self.proactor);
        self.links.update(&mut self.host, collected.accepted, collected.disconnects_all, start);
        if let Some(clients) = collected.clients {
            let poller_handle = Arc::clone(&self.clients.insert(clients).client_poller().poller_handle);
            self.proactor.start(IoOperation::Clients(poller_handle));
        }
    }

    /// Carries out a turn's effects. Frames are sent first, so that the followers' WAL writes overlap with this
    /// core's.
    fn execute_effects(&mut self) {
        self.links.queue_frames(&mut self.host);
        for connection in self.links.all() {
            connection.send(&mut self.proactor);
        }
        for (op, call) in self.host.effects.disk.drain(..) {
            if let Err(error) = self.files.start_call(&mut self.proactor, &self.host.background, op, call) {
                self.host.inputs.push(Input::Disk { op, result: Err(error) });
            }
        }
        self.links.close_requested(&mut self.host);
        self.host.execute_effects();
    }

    /// Submits the pending operations. If there is no work, also sleeps until there is input or a deadline is
    /// reached.
    fn enter(&mut self) -> io::Result<()> {
        if self.host.has_pending_work() {
            return self.proactor.enter(None);
        }
        if !self.spin.is_zero() && self.spin()? {
            return Ok(());
        }

        // Register the waker before the final check for work, so that anything that arrives later signals the
        // eventfd.
        let may_sleep = self.host.mailbox.sleep(&self.waker) && !self.host.background.has_done();
        let now = clock::now();
        self.host.end_turn(now);
        let pause = may_sleep.then(|| until(self.host.deadline().min(self.files.deadline()), now));
        let result = self.proactor.enter(pause);
        self.host.mailbox.awake();
        result
    }

    /// Busy-polls for up to `spin`. Returns true if work has arrived.
    fn spin(&mut self) -> io::Result<bool> {
        let now = clock::now();
        self.host.end_turn(now);
        let end = now + self.spin.as_nanos() as Nanos;
        loop {
            self.proactor.enter(None)?;
            self.proactor.take_completed(&mut self.completed);
            let now = clock::now();
            if !self.completed.is_empty() || self.host.has_pending_work() || self.host.deadline() <= now {
                return Ok(true);
            }
            if now >= end {
                return Ok(false);
            }
            std::hint::spin_loop();
        }
    }

    /// Handles the completed operations, and restarts those that recur.
    fn reap(&mut self) {
        let mut completed = std::mem::take(&mut self.completed);
        self.proactor.take_completed(&mut completed);
        for Completion { work, result, more } in completed.drain(..) {
            match work {
                IoOperation::Wake { event_fd, count } if !self.host.stopped => {
                    self.proactor.start(IoOperation::Wake { event_fd, count });
                }
                IoOperation::Clients(poller_handle) if !self.host.stopped => {
                    self.with_client_poller(|client_poller| client_poller.receive(false));
                    self.proactor.start(IoOperation::Clients(poller_handle));
                }
                IoOperation::Wake { .. } | IoOperation::Clients(_) => {}
                IoOperation::Receive { connection_id, receive_buffer, .. } => {
                    self.on_received(connection_id, receive_buffer, result, more)
                }
                IoOperation::Send { connection_id, parts, .. } => {
                    self.on_connection(connection_id, |connection, proactor, _| {
                        connection.on_sent(parts, result)?;
                        connection.send(proactor);
                        Ok(())
                    })
                }
                IoOperation::Write(write) => {
                    if let Some((op, result)) = self.files.on_written(&mut self.proactor, write, result) {
                        self.host.inputs.push(Input::Disk { op, result });
                    }
                }
            }
        }
        self.completed = completed;
    }

    fn on_received(
        &mut self,
        connection_id: ConnectionId,
        receive_buffer: ReceiveBuffer,
        result: io::Result<usize>,
        more: bool,
    ) {
        let from = connection_id.peer;
        self.on_connection(connection_id, |connection, proactor, inputs| {
            let before = inputs.len();
            let each = &mut |kind, body| inputs.push(Input::of_frame(from, kind, body));
            connection.on_received(receive_buffer, result, each)?;
            // No frame was completed, so tell the worker that data is still arriving from this peer.
            if inputs.len() == before {
                inputs.push(Input::Arriving { from });
            }
            connection.receive(proactor, !more);
            Ok(())
        });
    }

    /// Calls `handle` with a connection, unless it was closed or replaced. Closes the connection if that fails.
    fn on_connection(
        &mut self,
        connection_id: ConnectionId,
        handle: impl FnOnce(&mut Connection, &mut P, &mut Vec<Input>) -> Result<(), ConnectionError>,
    ) {
        let Some(connection) = self.links.get(connection_id) else { return };
        if let Err(error) = handle(connection, &mut self.proactor, &mut self.host.inputs) {
            if let ConnectionError::Frame(_) = error {
                throttled!(WARN, "connection closed", peer = connection_id.peer.node.0, %error);
            }
            self.links.on_ended(&mut self.host, connection_id, &error.to_string());
        }
    }

    /// Shuts down after the worker has stopped: sends the remaining frames, closes everything, and waits for the
    /// operations in flight.
    fn finish(mut self) -> io::Result<()> {
        self.host.close();
        let is_flushed = |core: &Self| core.files.writing() == 0 && !core.links.has_queued_bytes();
        self.wait_for(FLUSH_TIMEOUT, is_flushed)?;

        // Make every remaining operation complete, by shutting down the sockets and signaling the eventfds.
        self.links.clear();
        self.waker.wake_by_ref();
        self.with_client_poller(|client_poller| client_poller.poller_handle.ring());
        self.wait_for(DRAIN_TIMEOUT, |core| core.proactor.in_flight() == 0)
    }

    fn wait_for(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> io::Result<()> {
        let end = clock::now() + limit.as_nanos() as Nanos;
        while !is_done(self) && clock::now() < end {
            self.proactor.enter(Some(TICK))?;
            self.reap();
        }
        Ok(())
    }
}

/// Returns how long to sleep until a deadline.
fn until(deadline: Nanos, now: Nanos) -> Duration {
    match deadline {
        Nanos::MAX => Duration::MAX,
        deadline => Duration::from_nanos(deadline.saturating_sub(now)),
    }
}
