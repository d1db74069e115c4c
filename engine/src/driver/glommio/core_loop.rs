//! The task that runs a core on glommio. Each iteration collects inputs, steps the worker once, carries out its
//! effects, and parks.

use super::super::background::Background;
use super::super::core_host::CoreHost;
use super::super::links::Links;
use super::CoreSetup;
use super::files::Files;
use super::inbox::Inbox;
use super::net::Connection;
use ::glommio::timer::{Timer, sleep};
use ::glommio::{Task, spawn_local};
use floe_core::seam::Input;
use floe_os::clock;
use floe_raft::Nanos;
use floe_wal::disk::{DiskCall, DiskError, OpId};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

/// The shortest sleep during which glommio is guaranteed to poll for I/O.
const SLEEP_MIN: Duration = Duration::from_micros(1);
const TICK: Duration = Duration::from_millis(2);
const TICK_IDLE: Duration = Duration::from_millis(20);
/// After this many ticks without activity, the ticker slows down to `TICK_IDLE`.
const TICKS_UNTIL_IDLE: u32 = 50;
/// How many ticks a stopping core waits for its last frames and WAL writes.
const FLUSH_TICKS_MAX: u32 = 100;

pub(super) struct CoreLoop {
    // This is the first field so that it is dropped first, which answers the waiting callers.
    host: CoreHost,
    inbox: Rc<Inbox>,
    ticker: Task<()>,
    files: Rc<Files>,
    links: Links<Connection>,
}

impl CoreLoop {
    /// Probes the data directory and then creates the worker.
    pub(super) async fn new(setup: CoreSetup, background: Background) -> Result<Self, DiskError> {
        let inbox = Rc::<Inbox>::default();
        let ticker = spawn_local(tick(Rc::clone(&inbox)));
        let files = Files::new(setup.data_dir.clone(), setup.me.core).await?;
        Ok(Self {
            inbox,
            ticker,
            files: Rc::new(files),
            links: Links::new(setup.send_queue_bytes_max),
            host: CoreHost::new(setup, background),
        })
    }

    /// Runs until the worker reports that it has stopped.
    pub(super) async fn run(mut self) {
        self.execute_effects();
        while !self.host.stopped {
            self.collect();
            if self.host.turn() {
                self.inbox.active.set(true);
                self.execute_effects();
            }
            // Sleep even if there is more work, because glommio polls for I/O only while the executor is parked.
            if !self.inbox.is_empty() || self.host.has_pending_work() {
                sleep(SLEEP_MIN).await;
            } else {
                self.park().await;
            }
        }
        self.finish().await;
    }

    fn collect(&mut self) {
        self.inbox.take(&mut self.host.inputs);
        for connection in self.links.all() {
            connection.on_taken();
        }
        for ended in self.inbox.take_ended() {
            self.links.on_ended(&mut self.host, ended.id, &ended.reason);
        }
        let collected = self.host.collect();
        let start = |opened| Connection::start(opened, Rc::clone(&self.inbox));
        self.links.update(&mut self.host, collected.accepted, collected.disconnects_all, start);
    }

    /// Carries out a turn's effects. Frames are sent first, so that the followers' WAL writes overlap with this
    /// core's.
    fn execute_effects(&mut self) {
        let host = &mut self.host;
        self.links.queue_frames(host);
        for (op, call) in host.effects.disk.drain(..) {
            start_call(&self.files, &host.background, &self.inbox, op, call);
        }
        self.links.close_requested(host);
        host.execute_effects();
    }

    /// Sleeps until there is input or the worker's deadline is reached.
    async fn park(&mut self) {
        let now = clock::now();
        self.host.end_turn(now);
        let mut timer = timer_at(self.host.deadline(), now);
        let CoreHost { mailbox, background, .. } = &self.host;
        poll_fn(|context| {
            self.inbox.sleep(context.waker());
            // Register the waker before the final check for work, so that anything that arrives later wakes the
            // core.
            if !self.inbox.is_empty() || !mailbox.sleep(context.waker()) || background.has_done() {
                return Poll::Ready(());
            }
            match &mut timer {
                Some(timer) => Pin::new(timer).poll(context).map(drop),
                None => Poll::Pending,
            }
        })
        .await;
        mailbox.awake();
    }

    /// Sends the remaining frames and closes everything, after the worker has stopped.
    async fn finish(mut self) {
        self.host.mailbox.close();
        for _ in 0..FLUSH_TICKS_MAX {
            if self.files.writing.get() == 0 && !self.links.has_queued_bytes() {
                break;
            }
            sleep(TICK).await;
        }
        self.host.close();
        self.links.clear();
        self.files.close().await;
        self.ticker.cancel().await;
        // Cancelled tasks release their sockets only when they are next scheduled.
        sleep(SLEEP_MIN).await;
    }
}

fn timer_at(deadline: Nanos, now: Nanos) -> Option<Timer> {
    let wait = Duration::from_nanos(deadline.saturating_sub(now));
    (deadline != Nanos::MAX).then(|| Timer::new(wait.max(SLEEP_MIN)))
}

fn start_call(files: &Rc<Files>, background: &Background, inbox: &Rc<Inbox>, op: OpId, call: DiskCall) {
    match call {
        DiskCall::Write { path, offset, data } if files.direct => {
            let files = Rc::clone(files);
            let inbox = Rc::clone(inbox);
            files.writing.set(files.writing.get() + 1);
            spawn_local(async move {
                let result = files.write(path, offset, data).await;
                files.writing.set(files.writing.get() - 1);
                inbox.push(Input::Disk { op, result });
            })
            .detach();
        }
        other => {
            files.close_affected(&other);
            background.start_call(op, other);
        }
    }
}

/// The ticker, which bounds how long the executor can stay parked with runnable tasks.
async fn tick(inbox: Rc<Inbox>) {
    let mut quiet = 0;
    loop {
        sleep(if quiet < TICKS_UNTIL_IDLE { TICK } else { TICK_IDLE }).await;
        quiet = if inbox.active.replace(false) { 0 } else { quiet.saturating_add(1) };
    }
}
