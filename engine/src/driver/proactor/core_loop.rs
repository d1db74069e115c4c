//! A core's loop: take what waits, step the worker once, start what it wants, enter the proactor.

use super::super::assembler::Landing;
use super::super::background::Background;
use super::super::core_host::CoreHost;
use super::super::links::{ConnectionId, Links};
use super::connection::{Connection, ConnectionError};
use super::files::Files;
use super::{Completion, CoreSetup, Proactor, Work};
use crate::session::client_poller::{ClientPoller, PollerLoan};
use floe_core::seam::Input;
use floe_os::clock;
use floe_os::sys::poll::Bell;
use floe_raft::Nanos;
use floe_wal::disk::{DiskError, DiskErrorKind};
use std::io;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

/// For how long a stopping core waits for its last frames to be sent and writes to end.
const FLUSH_LIMIT: Duration = Duration::from_millis(200);
/// For how long it then waits for operations in flight to come back. All of them have been told to end.
const DRAIN_LIMIT: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(2);

pub(super) struct CoreLoop<P> {
    // The first field is dropped first: callers that wait are answered.
    host: CoreHost,
    clients: Option<PollerLoan>,
    links: Links<Connection>,
    spin: Duration,
    files: Files,
    waker: Waker,
    proactor: P,
    /// Empty between turns.
    completed: Vec<Completion>,
}

impl<P: Proactor> CoreLoop<P> {
    /// Prepares the disk, then makes the worker.
    pub(super) fn new(mut proactor: P, setup: CoreSetup, background: Background) -> Result<Self, DiskError> {
        let files = Files::new(setup.data_dir.clone(), setup.me.core)?;
        let bell = Bell::new().map(Arc::new).map_err(|error| DiskError {
            kind: DiskErrorKind::Io,
            message: format!("making an eventfd: {error}"),
        })?;
        proactor.start(Work::wake(&bell));
        Ok(Self {
            clients: None,
            links: Links::new(setup.send_queue_bytes_max),
            spin: setup.spin_before_park.unwrap_or_default(),
            files,
            waker: bell.into(),
            proactor,
            completed: Vec::new(),
            host: CoreHost::new(setup, background),
        })
    }

    /// Runs until the worker reports that it has stopped.
    pub(super) fn run(mut self) -> io::Result<()> {
        self.carry_out();
        while !self.host.stopped {
            self.collect();
            if self.host.turn() {
                self.carry_out();
            }
            self.at_poller(ClientPoller::send);
            self.enter()?;
            self.at_poller(|client_poller| client_poller.attend());
            self.reap();
            self.files.try_again(&mut self.proactor);
        }
        self.finish()
    }

    fn at_poller(&mut self, act: impl FnOnce(&mut ClientPoller)) {
        if let Some(clients) = &mut self.clients {
            act(clients.client_poller());
        }
    }

    fn collect(&mut self) {
        let collected = self.host.collect();
        collected.names.into_iter().for_each(|change| self.files.on_name_change(change));
        let start = |opened| Connection::start(opened, &mut self.proactor);
        self.links.update(&mut self.host, collected.accepted, collected.leaves_peers, start);
        if let Some(clients) = collected.clients {
            let poller_handle = Arc::clone(&self.clients.insert(clients).client_poller().poller_handle);
            self.proactor.start(Work::Clients(poller_handle));
        }
    }

    /// Frames go first, so that followers write while this core's own disk does.
    fn carry_out(&mut self) {
        self.links.queue_frames(&mut self.host);
        self.links.all().for_each(|connection| connection.send(&mut self.proactor));
        for (op, call) in self.host.effects.disk.drain(..) {
            if let Err(error) = self.files.start_call(&mut self.proactor, &self.host.background, op, call) {
                self.host.inputs.push(Input::Disk { op, result: Err(error) });
            }
        }
        self.links.close_unwanted(&mut self.host);
        self.host.carry_out();
    }

    /// Submits what was started, and sleeps if there is nothing to do: until something comes in or the worker's
    /// deadline.
    fn enter(&mut self) -> io::Result<()> {
        if self.host.must_go_on() {
            return self.proactor.enter(None);
        }
        if !self.spin.is_zero() && self.spin()? {
            return Ok(());
        }
        // The mailbox must know that the core sleeps before the last look for work: what comes later rings the bell.
        let rest = self.host.mailbox.sleep(&self.waker) && !self.host.background.has_done();
        let now = clock::now();
        self.host.rest(now);
        let result =
            self.proactor.enter(rest.then(|| until(self.host.deadline().min(self.files.deadline()), now)));
        self.host.mailbox.awake();
        result
    }

    /// Looks for work without sleeping; true if there is some.
    fn spin(&mut self) -> io::Result<bool> {
        let now = clock::now();
        self.host.rest(now);
        let end = now + self.spin.as_nanos() as Nanos;
        loop {
            self.proactor.enter(None)?;
            self.proactor.take_completed(&mut self.completed);
            let now = clock::now();
            if !self.completed.is_empty() || self.host.must_go_on() || self.host.deadline() <= now {
                return Ok(true);
            }
            if now >= end {
                return Ok(false);
            }
            std::hint::spin_loop();
        }
    }

    /// Takes what the proactor has brought.
    fn reap(&mut self) {
        let mut completed = std::mem::take(&mut self.completed);
        self.proactor.take_completed(&mut completed);
        for Completion { work, result, more } in completed.drain(..) {
            match work {
                Work::Wake { bell, count } if !self.host.stopped => {
                    self.proactor.start(Work::Wake { bell, count });
                }
                Work::Clients(poller_handle) if !self.host.stopped => {
                    self.at_poller(|client_poller| client_poller.receive(false));
                    self.proactor.start(Work::Clients(poller_handle));
                }
                Work::Wake { .. } | Work::Clients(_) => {}
                Work::Receive { of, landing, .. } => self.on_received(of, landing, result, more),
                Work::Send { of, parts, .. } => self.on_connection(of, |connection, proactor, _| {
                    connection.on_sent(parts, result)?;
                    connection.send(proactor);
                    Ok(())
                }),
                Work::Write(write) => {
                    if let Some((op, result)) = self.files.on_written(&mut self.proactor, write, result) {
                        self.host.inputs.push(Input::Disk { op, result });
                    }
                }
            }
        }
        self.completed = completed;
    }

    fn on_received(&mut self, of: ConnectionId, landing: Landing, result: io::Result<usize>, more: bool) {
        let from = of.peer;
        self.on_connection(of, |connection, proactor, inputs| {
            let before = inputs.len();
            let each = &mut |kind, body| inputs.push(Input::of_frame(from, kind, body));
            connection.on_received(landing, result, each)?;
            if inputs.len() == before {
                inputs.push(Input::Arriving { from });
            }
            connection.receive(proactor, !more);
            Ok(())
        });
    }

    /// Goes on with a connection, unless it is gone; ends it if it can't go on.
    fn on_connection(
        &mut self,
        of: ConnectionId,
        go_on: impl FnOnce(&mut Connection, &mut P, &mut Vec<Input>) -> Result<(), ConnectionError>,
    ) {
        let Some(connection) = self.links.get(of) else { return };
        if let Err(error) = go_on(connection, &mut self.proactor, &mut self.host.inputs) {
            if let ConnectionError::Frame(_) = error {
                tracing::warn!(peer = %of.peer, %error, "connection closed");
            }
            self.links.on_ended(&mut self.host, of, &error.to_string());
        }
    }

    /// The worker has stopped: sends what is left, closes everything, waits for what is in flight.
    fn finish(mut self) -> io::Result<()> {
        self.host.close();
        let is_flushed = |core: &Self| core.files.writing() == 0 && !core.links.have_queue();
        self.wait_for(FLUSH_LIMIT, is_flushed)?;
        self.links.clear();
        self.waker.wake_by_ref();
        self.at_poller(|client_poller| client_poller.poller_handle.ring());
        self.wait_for(DRAIN_LIMIT, |core| core.proactor.in_flight() == 0)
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

/// How long to sleep for a deadline.
fn until(deadline: Nanos, now: Nanos) -> Duration {
    match deadline {
        Nanos::MAX => Duration::MAX,
        deadline => Duration::from_nanos(deadline.saturating_sub(now)),
    }
}
