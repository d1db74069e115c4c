//! Starts [`RoutedRequest`]s, for both embedded and remote clients, and gives them the clock, the timers and the I/O.
//!
//! Most calls end with their first response, which a callback passes on. Any other call becomes a task that runs on
//! whichever thread delivers its next response, so it makes progress whether or not its future is polled. For example,
//! if a shard has split and rejects a write, the core that delivers the rejection sends the write to the new shard.
//!
//! Attempts that need a backoff are sent by one timer thread per process, which exits when it has no more timers.

pub(crate) mod change;

use super::mailbox::Rerouter;
use floe_core::op::{Op, Response};
use floe_core::routing::port::{DatedRow, Port};
use floe_core::routing::routed_request::{RoutedRequest, RoutingKey};
use floe_core::routing::routing_table::{Position, RoutingTable};
use floe_core::routing::slot::{Slot, Wait};
use floe_core::routing::task;
use floe_core::seam::Misrouted;
use floe_core::views::read_cell::ReadCells;
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::{Consistency, KeyRange, Rejection, StateView, Versioned, ViewId};
use parking_lot::{Condvar, MappedMutexGuard, Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The destination of a caller's requests: a node's mailboxes, or a remote client's connections.
pub(crate) trait RequestSink: Send + Sync + 'static {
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
    if routed_request.position_in_gap().is_some() {
        spawn(sink.clone(), routed_request, None, done);
        return Ok(());
    }
    let (request, deadline) = routed_request.copy(clock::now);
    // Weak to avoid a reference cycle, because a sink holds the slots of its requests.
    let weak = Arc::downgrade(sink);
    let on_response = move |response| {
        if let Response::Rejected(_) | Response::Unknown(_) = response
            && let Some(sink) = weak.upgrade()
        {
            return spawn(sink, routed_request, Some(response), done);
        }
        done(routed_request.finish(response));
    };
    sink.send(request, deadline, Slot::calling(Box::new(on_response)))
}

/// Runs the rest of a call as a task, which keeps the sink alive until the call's deadline at most.
fn spawn(
    sink: Arc<impl RequestSink>,
    routed_request: RoutedRequest,
    response: Option<Response>,
    done: impl FnOnce(Response) + Send + 'static,
) {
    task::spawn(async move {
        let response = routed_request.run(&SinkPort(sink), response).await;
        done(response);
    });
}

impl<W: RequestSink> Rerouter for W {
    fn resume(self: Arc<Self>, misrouted: Misrouted, done: Box<dyn FnOnce(Response) + Send>) {
        let Misrouted { request, deadline, rejection } = misrouted;
        let routed_request = RoutedRequest::new(request, RoutingKey::Inside, deadline);
        spawn(self, routed_request, Some(Response::Rejected(rejection)), done);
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

    fn look_up(&self, position: Position, bytes: usize, deadline: Nanos) -> Wait {
        begin(deadline, |slot| self.0.look_up(position, bytes, deadline, slot))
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
