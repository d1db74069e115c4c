//! Drives [`RoutedRequest`]s to completion, for both embedded and remote clients.
//!
//! `RoutedRequest` decides where to send a request and whether to retry it. This module supplies the clock, the
//! timers and the I/O. Retries are driven by callbacks: the thread that delivers a response also sends the next
//! attempt, so a call makes progress whether or not its future is polled. For example, if a shard has split and
//! rejects a write, the core that delivers the rejection reroutes the write to the new shard.
//!
//! Attempts that need a backoff are sent by one timer thread per process, which exits when it has no more timers.

pub(crate) mod change;

use super::mailbox::Rerouter;
use floe_core::op::{Op, Response};
use floe_core::routing::port::{DatedRow, Port};
use floe_core::routing::routed_request::{RoutedRequest, RoutingKey};
use floe_core::routing::routing_table::{Position, RoutingTable};
use floe_core::routing::slot::{Slot, Wait};
use floe_core::seam::Misrouted;
use floe_core::views::read_cell::ReadCells;
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::{Consistency, KeyRange, Rejection, StateView, Versioned, ViewId};
use parking_lot::{Condvar, MappedMutexGuard, Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The destination of a caller's requests: a node's mailboxes, or a remote client's connections.
pub(crate) trait RequestSink: Send + Sync + 'static {
    /// Whether a request whose key falls in a gap of the routing table must wait for [`RequestSink::look_up`]. This
    /// is false on a node, whose routing table fills its gaps automatically.
    const LOOKS_UP: bool = false;

    fn routing_table(&self) -> &RoutingTable;
    /// The published views that the caller may read, if the node is in its process.
    fn cells(&self) -> Option<&ReadCells> {
        None
    }
    /// See [`Port::readable_ranges`].
    fn readable_ranges(&self, _denial: Option<&str>) -> Vec<KeyRange> {
        vec![KeyRange::all()]
    }
    /// Sends one attempt. The response is delivered to `slot`, unless the request is rejected immediately.
    fn send(&self, request: Op, deadline: Nanos, slot: Arc<Slot>) -> Result<(), Rejection>;
    /// Like [`RequestSink::send`], but also delivers an immediate rejection to the slot.
    fn ask(&self, request: Op, deadline: Nanos, slot: Arc<Slot>) {
        self.send(request, deadline, slot.clone())
            .unwrap_or_else(|rejection| slot.answer(Response::Rejected(rejection)));
    }
    /// Asks a node for the ranges at `position` and adds them to the routing table. The slot then receives
    /// [`Response::Done`] or a rejection. `bytes` is the size of the request that is waiting for the lookup.
    fn look_up(
        &self,
        _: Position,
        _bytes: usize,
        _deadline: Nanos,
        slot: Arc<Slot>,
    ) -> Result<(), Rejection> {
        slot.answer(Response::Done);
        Ok(())
    }
}

/// Sends the first attempt of a request. `done` receives the final outcome, unless this function returns an error
/// because the attempt was rejected immediately.
pub(crate) fn start(
    sink: &Arc<impl RequestSink>,
    routed_request: RoutedRequest,
    done: impl FnOnce(Response) + Send + 'static,
) -> Result<(), Rejection> {
    DispatchedCall { sink: Arc::downgrade(sink), routed_request, done }
        .send(sink)
        .map_err(|(rejection, _)| rejection)
}

impl<W: RequestSink> Rerouter for W {
    fn resume(self: Arc<Self>, misrouted: Misrouted, done: Box<dyn FnOnce(Response) + Send>) {
        let Misrouted { request, deadline, rejection } = misrouted;
        let routed_request = RoutedRequest::new(request, RoutingKey::Inside, deadline);
        DispatchedCall { sink: Arc::downgrade(&self), routed_request, done }
            .on_answer(Response::Rejected(rejection));
    }
}

/// A call in progress. It is owned by whichever slot or timer will advance it next.
struct DispatchedCall<W, F> {
    /// Weak to avoid a reference cycle, because a sink holds the slots of its requests.
    sink: Weak<W>,
    routed_request: RoutedRequest,
    done: F,
}

impl<W: RequestSink, F: FnOnce(Response) + Send + 'static> DispatchedCall<W, F> {
    /// Sends the next attempt, or first looks up its range. An immediate rejection is returned together with the
    /// slot that owns the call.
    fn send(self, sink: &W) -> Result<(), (Rejection, Arc<Slot>)> {
        if W::LOOKS_UP
            && let Some(position) = self.routed_request.position_in_gap()
        {
            let bytes = self.routed_request.size();
            let deadline = self.routed_request.deadline();
            let slot = Slot::calling(Box::new(|answer| self.on_lookup(answer)));
            return sink
                .look_up(position, bytes, deadline, slot.clone())
                .map_err(|rejection| (rejection, slot));
        }

        let (request, deadline) = self.routed_request.copy(clock::now);
        let slot = Slot::calling(Box::new(|answer| self.on_answer(answer)));
        sink.send(request, deadline, slot.clone()).map_err(|rejection| (rejection, slot))
    }

    fn on_lookup(mut self, answer: Response) {
        if answer != Response::Done {
            return self.on_answer(answer);
        }
        let Some(sink) = self.sink.upgrade() else {
            return self.fail_unavailable("the client is gone".into());
        };
        let next = self.routed_request.on_lookup(clock::now(), sink.routing_table());
        self.advance(next);
    }

    fn on_answer(mut self, answer: Response) {
        let has_failed = matches!(answer, Response::Rejected(_) | Response::Unknown(_));
        if !has_failed {
            return self.finish(answer);
        }
        let Some(sink) = self.sink.upgrade() else { return self.finish(answer) };
        if W::LOOKS_UP
            && let Response::Rejected(Rejection::NoSuchShard { .. }) = answer
            && let Some(position) = self.routed_request.position()
        {
            // The shard may have been removed before the node started. Refresh the route in the background, so that
            // a later attempt can use it.
            _ = sink.look_up(position, 0, self.routed_request.deadline(), Slot::new());
        }
        let next = self.routed_request.on_response(clock::now(), answer, sink.routing_table());
        self.advance(next);
    }

    /// Sends the next attempt after the given delay, or finishes the call with the given response.
    fn advance(self, next: Result<Nanos, Response>) {
        match next {
            Ok(0) => self.send_again(),
            Ok(pause) => match callbacks_at(clock::now() + pause) {
                Ok(mut due) => due.push(Box::new(|| self.send_again())),
                Err(error) => self.fail_unavailable(format!("can't start a thread to retry: {error}")),
            },
            Err(answer) => self.finish(answer),
        }
    }

    fn send_again(mut self) {
        let Some(sink) = self.sink.upgrade() else {
            return self.fail_unavailable("the client is gone".into());
        };
        if let Err(answer) = self.routed_request.reroute(sink.routing_table()) {
            return self.finish(answer);
        }
        if let Err((rejection, slot)) = self.send(&sink) {
            slot.answer(Response::Rejected(rejection));
        }
    }

    fn fail_unavailable(self, reason: String) {
        self.finish(Response::Rejected(Rejection::Unavailable { reason }));
    }

    fn finish(self, answer: Response) {
        let answer = self.routed_request.final_response(answer);
        // Release the write's sequence number before the caller can start its next write.
        drop(self.routed_request);
        (self.done)(answer);
    }
}

/// Combines a sink with this process's clocks to implement `Port`, which transactions use.
pub(crate) struct SinkPort<S>(pub(crate) Arc<S>);

/// Calls `send` with a new slot, and delivers an immediate rejection to that slot too.
fn begin(deadline: Nanos, send: impl FnOnce(Arc<Slot>) -> Result<(), Rejection>) -> Wait {
    let slot = Slot::new();
    send(slot.clone()).unwrap_or_else(|rejection| slot.answer(Response::Rejected(rejection)));
    Wait { slot, deadline }
}

impl<S: RequestSink> Port for SinkPort<S> {
    fn now(&self) -> Nanos {
        clock::now()
    }

    fn wall_clock(&self) -> u64 {
        clock::wall()
    }

    fn random(&self) -> u64 {
        clock::random()
    }

    fn sleep(&self, ns: Nanos) -> Wait {
        let until = clock::now() + ns;
        begin(until, |slot| {
            let no_thread =
                |error| Rejection::Unavailable { reason: format!("can't start a thread to wait: {error}") };
            callbacks_at(until).map_err(no_thread)?.push(Box::new(move || slot.answer(Response::Done)));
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

    fn get_from_view(&self, key: &[u8]) -> Option<DatedRow> {
        let cells = self.0.cells()?;
        cells.get_dated(key, clock::now).inspect(|_| cells.served.count(Consistency::Linearizable))
    }

    fn get_from_snapshot(&self, view: ViewId, key: &[u8]) -> Option<Option<Versioned>> {
        let cells = self.0.cells()?;
        cells.views.get_from_snapshot(view, key).inspect(|_| cells.served.count(Consistency::Linearizable))
    }

    fn hold_view(&self, snapshot: u128, state: StateView) -> Option<ViewId> {
        self.0.cells()?.views.hold_alone(clock::now(), snapshot, state)
    }

    fn readable_ranges(&self, denial: Option<&str>) -> Vec<KeyRange> {
        self.0.readable_ranges(denial)
    }
}

struct Timers {
    due: BTreeMap<Nanos, Callbacks>,
    has_thread: bool,
}

type Callbacks = Vec<Box<dyn FnOnce() + Send>>;

/// How long the timer thread stays alive after its last timer, so that a series of short backoffs reuses one
/// thread.
const LINGER: Duration = Duration::from_millis(100);

static TIMERS: Mutex<Timers> = Mutex::new(Timers { due: BTreeMap::new(), has_thread: false });
static CHANGED: Condvar = Condvar::new();

/// Returns the locked list of callbacks to run at time `at`, for the caller to add to. The timer thread cannot see
/// the list until the guard is dropped.
fn callbacks_at(at: Nanos) -> std::io::Result<MappedMutexGuard<'static, Callbacks>> {
    let mut timers = TIMERS.lock();
    if !timers.has_thread {
        std::thread::Builder::new().name("floe-retry".into()).spawn(run_timers)?;
        timers.has_thread = true;
    }
    // Wake the thread only if this timer is earlier than the one it is waiting for.
    if timers.due.first_key_value().is_none_or(|(first, _)| at < *first) {
        CHANGED.notify_one();
    }
    Ok(MutexGuard::map(timers, |timers| timers.due.entry(at).or_default()))
}

fn run_timers() {
    let mut timers = TIMERS.lock();
    while let Some(first) = timers.due.first_entry() {
        match first.key().saturating_sub(clock::now()) {
            0 => {
                let due = first.remove();
                // Run the callbacks without the lock, because they may set new timers.
                MutexGuard::unlocked(&mut timers, || {
                    for callback in due {
                        callback();
                    }
                });
                if timers.due.is_empty() {
                    CHANGED.wait_for(&mut timers, LINGER);
                }
            }
            left => drop(CHANGED.wait_for(&mut timers, Duration::from_nanos(left))),
        }
    }
    timers.has_thread = false;
}
