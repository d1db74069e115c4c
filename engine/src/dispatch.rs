//! Runs [`RoutedRequest`]s. The thread that brings an answer sends the next copy, so a call goes on whether or not its
//! caller waits for it. Copies that have to pause are sent by one thread per process, which ends when there are none.

pub(crate) mod change;

use super::mailbox::Rerouter;
use floe_core::op::{Op, Reply};
use floe_core::routing::port::Port;
use floe_core::routing::routed_request::{RoutedRequest, RoutingKey};
use floe_core::routing::routing_table::{Position, RoutingTable};
use floe_core::routing::slot::{Slot, Wait};
use floe_core::seam::Misrouted;
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::Refusal;
use parking_lot::{Condvar, MappedMutexGuard, Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Where a caller's requests go: a node's mailboxes, or a remote client's connections.
pub(crate) trait RequestSink: Send + Sync + 'static {
    /// Whether a request that is aimed at a gap waits for [`RequestSink::look_up`]. A node's routing table fills its
    /// gaps by itself.
    const LOOKS_UP: bool = false;

    fn routing_table(&self) -> &RoutingTable;
    /// Sends one copy. Its answer goes into the slot.
    fn send(&self, request: Op, deadline: Nanos, slot: Arc<Slot>) -> Result<(), Refusal>;
    /// [`RequestSink::send`] with a slot that also gets a refusal that comes at once.
    fn ask(&self, request: Op, deadline: Nanos, slot: Arc<Slot>) {
        self.send(request, deadline, slot.clone())
            .unwrap_or_else(|refusal| slot.answer(Reply::Refused(refusal)));
    }
    /// Has the routing table learn what a node knows of the ranges at `position`. The slot then gets [`Reply::Done`],
    /// or else a refusal. A request of `bytes` waits for that.
    fn look_up(&self, _: Position, _bytes: usize, _deadline: Nanos, slot: Arc<Slot>) -> Result<(), Refusal> {
        slot.answer(Reply::Done);
        Ok(())
    }
}

/// Sends a routed request's first copy. `done` gets the outcome, unless that copy is refused at once.
pub(crate) fn start(
    sink: &Arc<impl RequestSink>,
    routed_request: RoutedRequest,
    done: impl FnOnce(Reply) + Send + 'static,
) -> Result<(), Refusal> {
    Run { sink: Arc::downgrade(sink), routed_request, done }.send(sink).map_err(|(refusal, _)| refusal)
}

impl<W: RequestSink> Rerouter for W {
    fn resume(self: Arc<Self>, misrouted: Misrouted, done: Box<dyn FnOnce(Reply) + Send>) {
        let Misrouted { request, deadline, refusal } = misrouted;
        let routed_request = RoutedRequest::new(request, RoutingKey::Inside, deadline);
        Run { sink: Arc::downgrade(&self), routed_request, done }.on_answer(Reply::Refused(refusal));
    }
}

struct Run<W, F> {
    /// Weak, because a sink holds the slots of its requests.
    sink: Weak<W>,
    routed_request: RoutedRequest,
    done: F,
}

impl<W: RequestSink, F: FnOnce(Reply) + Send + 'static> Run<W, F> {
    /// Sends the next copy, or looks its range up first. A refusal comes with the slot that would have got the answer.
    fn send(self, sink: &W) -> Result<(), (Refusal, Arc<Slot>)> {
        if W::LOOKS_UP
            && let Some(position) = self.routed_request.position_in_gap()
        {
            let (bytes, deadline) = (self.routed_request.size(), self.routed_request.deadline());
            let slot = Slot::calling(Box::new(|answer| self.on_lookup(answer)));
            return sink.look_up(position, bytes, deadline, slot.clone()).map_err(|refusal| (refusal, slot));
        }
        let (request, deadline) = self.routed_request.copy(clock::now);
        let slot = Slot::calling(Box::new(|answer| self.on_answer(answer)));
        sink.send(request, deadline, slot.clone()).map_err(|refusal| (refusal, slot))
    }

    fn on_lookup(mut self, answer: Reply) {
        if answer != Reply::Done {
            return self.on_answer(answer);
        }
        let Some(sink) = self.sink.upgrade() else { return self.give_up("the client is gone".into()) };
        let next = self.routed_request.on_lookup(clock::now(), sink.routing_table());
        self.go_on(next);
    }

    fn on_answer(mut self, answer: Reply) {
        let has_failed = matches!(answer, Reply::Refused(_) | Reply::Unknown(_));
        let Some(sink) = has_failed.then(|| self.sink.upgrade()).flatten() else { return self.end(answer) };
        if W::LOOKS_UP
            && let Reply::Refused(Refusal::NoSuchShard { .. }) = answer
            && let Some(position) = self.routed_request.position()
        {
            // The shard may be gone since before the node's start. A later copy goes by what this brings.
            _ = sink.look_up(position, 0, self.routed_request.deadline(), Slot::new());
        }
        let next = self.routed_request.on_answer(clock::now(), answer, sink.routing_table());
        self.go_on(next);
    }

    /// Sends the next copy after a pause, or ends the call.
    fn go_on(self, next: Result<Nanos, Reply>) {
        match next {
            Ok(0) => self.send_again(),
            Ok(pause) => match alarm(clock::now() + pause) {
                Ok(mut due) => due.push(Box::new(|| self.send_again())),
                Err(error) => self.give_up(format!("no thread to try again with: {error}")),
            },
            Err(answer) => self.end(answer),
        }
    }

    fn send_again(mut self) {
        let Some(sink) = self.sink.upgrade() else { return self.give_up("the client is gone".into()) };
        if let Err(answer) = self.routed_request.reroute(sink.routing_table()) {
            return self.end(answer);
        }
        if let Err((refusal, slot)) = self.send(&sink) {
            slot.answer(Reply::Refused(refusal));
        }
    }

    fn give_up(self, reason: String) {
        self.end(Reply::Refused(Refusal::Unavailable { reason }));
    }

    fn end(self, answer: Reply) {
        let answer = self.routed_request.end_with(answer);
        // The write's number is free before its caller can begin the next one.
        drop(self.routed_request);
        (self.done)(answer);
    }
}

/// A sink with this process's clocks, as transactions need it.
pub(crate) struct SinkPort<S>(pub(crate) Arc<S>);

/// A slot that gets the refusal, too, if there is one at once.
fn begin(deadline: Nanos, send: impl FnOnce(Arc<Slot>) -> Result<(), Refusal>) -> Wait {
    let slot = Slot::new();
    send(slot.clone()).unwrap_or_else(|refusal| slot.answer(Reply::Refused(refusal)));
    Wait { slot, deadline }
}

impl<S: RequestSink> Port for SinkPort<S> {
    fn now(&self) -> Nanos {
        clock::now()
    }

    fn wall(&self) -> u64 {
        clock::wall()
    }

    fn random(&self) -> u64 {
        clock::random()
    }

    fn sleep(&self, ns: Nanos) -> Wait {
        let until = clock::now() + ns;
        begin(until, |slot| {
            let no_thread =
                |error| Refusal::Unavailable { reason: format!("no thread to wait with: {error}") };
            alarm(until).map_err(no_thread)?.push(Box::new(move || slot.answer(Reply::Done)));
            Ok(())
        })
    }

    fn routing_table(&self) -> &RoutingTable {
        self.0.routing_table()
    }

    fn look_up(&self, position: Position, deadline: Nanos) -> Wait {
        begin(deadline, |slot| self.0.look_up(position, 0, deadline, slot))
    }

    fn send(&self, request: Op, deadline: Nanos) -> Wait {
        begin(deadline, |slot| self.0.send(request, deadline, slot))
    }
}

struct Timers {
    due: BTreeMap<Nanos, Due>,
    has_thread: bool,
}

type Due = Vec<Box<dyn FnOnce() + Send>>;

/// How long the timers' thread outlasts its last timer, so that a stream of short pauses starts only one thread.
const LINGER: Duration = Duration::from_millis(100);

static TIMERS: Mutex<Timers> = Mutex::new(Timers { due: BTreeMap::new(), has_thread: false });
static CHANGED: Condvar = Condvar::new();

/// What is called at this time. The timers' thread looks at it once it is unlocked.
fn alarm(at: Nanos) -> std::io::Result<MappedMutexGuard<'static, Due>> {
    let mut timers = TIMERS.lock();
    if !timers.has_thread {
        std::thread::Builder::new().name("floe-retry".into()).spawn(serve_timers)?;
        timers.has_thread = true;
    }
    if timers.due.first_key_value().is_none_or(|(first, _)| at < *first) {
        CHANGED.notify_one();
    }
    Ok(MutexGuard::map(timers, |timers| timers.due.entry(at).or_default()))
}

fn serve_timers() {
    let mut timers = TIMERS.lock();
    while let Some(first) = timers.due.first_entry() {
        match first.key().saturating_sub(clock::now()) {
            0 => {
                let due = first.remove();
                MutexGuard::unlocked(&mut timers, || due.into_iter().for_each(|send| send()));
                if timers.due.is_empty() {
                    CHANGED.wait_for(&mut timers, LINGER);
                }
            }
            left => drop(CHANGED.wait_for(&mut timers, Duration::from_nanos(left))),
        }
    }
    timers.has_thread = false;
}
