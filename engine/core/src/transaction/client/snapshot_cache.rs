//! [`SnapshotCache`] lets a client and its clones share the snapshots of `snapshot_all`.
//!
//! A snapshot shows a moment between its request and its response, so its age counts from the request. A call takes
//! the first of these that is young enough:
//!
//! 1. The latest snapshot, unless one of its reads has found it gone.
//! 2. The request in flight. There is at most one.
//! 3. The next request, which is sent once the one in flight has finished and the client has rested (`pacer.rs`). It
//!    begins after the call, so it suits any age. All calls with an age of zero end up here, and share it.
//!
//! A task of its own sends the requests, so a caller that is cancelled or times out does not affect the others. A call
//! that has waited for half of its time ends the rest early.
//!
//! The cache keeps the latest snapshot alive only for as long as a call like the earlier ones could use it. Views hold
//! the port and not the client, and the task that waits for that time holds neither. So dropping the client's last
//! clone releases the snapshot.

use super::pacer::SnapshotPacer;
use super::{Caller, Views};
use crate::error::{ReadError, read_failure};
use crate::op::Response;
use crate::routing::task::{Promise, spawn};
use crate::transaction::common::wait_until;
use crate::views::held_views::HELD_NS_MAX;
use crate::views::snapshots::SNAPSHOTS_MAX;
use floe_raft::{Nanos, if_planted};
use floe_shard::{BusyReason, KeyRange};
use parking_lot::Mutex;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;

/// Whatever age the calls allow, a snapshot is not kept for longer than this after the last of them.
const IDLE_NS_MAX: Nanos = HELD_NS_MAX;
/// Each snapshot that is still in use delays the next request by this much. An application that holds its snapshots for
/// long therefore gets fewer of them, and shares each among more calls.
const WAIT_PER_SNAPSHOT_NS: Nanos = 100_000;
/// With this many snapshots in use, a call that needs another is rejected. That leaves room for a node's other clients.
const IN_USE_MAX: usize = SNAPSHOTS_MAX / 4;

type SharedViews = Arc<Promise<Result<Arc<Views>, ReadError>>>;

/// The state of `read` and `snapshot_all` that a client shares with its clones.
#[derive(Default)]
pub struct SnapshotCache {
    state: Mutex<CacheState>,
    pacer: SnapshotPacer,
    /// The snapshots of `read` are not shared, and should not wait for the long rest after one of all shards.
    pub(super) read_pacer: SnapshotPacer,
}

#[derive(Default)]
struct CacheState {
    /// The snapshots that may still be in use.
    taken: Vec<Weak<Views>>,
    /// The latest snapshot, and the time of its request. No earlier one is shared, even if this one has been dropped.
    latest: Option<(Nanos, Weak<Views>)>,
    /// Keeps the latest snapshot alive until `keep_until`.
    kept: Option<Arc<Views>>,
    keep_until: Nanos,
    /// A task is waiting for `keep_until`.
    is_expiry_running: bool,
    /// The request in flight, and when it was sent.
    in_flight: Option<(Nanos, Request)>,
    next: Option<Request>,
    /// A task is sending the requests.
    is_serving: bool,
}

/// A request for a snapshot, which several calls may share.
#[derive(Default)]
struct Request {
    response: SharedViews,
    /// Is fulfilled when a call cannot wait for the end of the rest.
    urgency: Arc<Promise<()>>,
    /// The latest deadline and the highest age of the calls that wait for it.
    deadline: Nanos,
    max_age_ns: Nanos,
}

impl Caller {
    /// Returns a snapshot of all readable keys that was requested after this call began, or less than `max_age_ns`
    /// before.
    pub async fn snapshot_all(
        self,
        cache: &Arc<SnapshotCache>,
        max_age_ns: Nanos,
    ) -> Result<Arc<Views>, ReadError> {
        let deadline = self.deadline();
        loop {
            let now = self.port.now();
            let is_young = |requested_at: Nanos| now.saturating_sub(requested_at) < max_age_ns;
            let (response, starts_serving) = {
                let mut state = cache.state.lock();
                if let Some((requested_at, latest)) = state.latest.as_ref().filter(|(at, _)| is_young(*at))
                    && let Some(views) = latest.upgrade().filter(|views| !views.is_gone())
                {
                    let too_old_at = requested_at.saturating_add(max_age_ns);
                    drop(state);
                    cache.keep(&views, too_old_at, now);
                    return Ok(views);
                }
                let joins_in_flight = state.in_flight.as_ref().is_some_and(|(at, _)| is_young(*at));
                if joins_in_flight && let Some((_, request)) = &mut state.in_flight {
                    request.max_age_ns = request.max_age_ns.max(max_age_ns);
                    (request.response.clone(), false)
                } else {
                    let next = state.next.get_or_insert_default();
                    next.deadline = next.deadline.max(deadline);
                    next.max_age_ns = next.max_age_ns.max(max_age_ns);
                    (next.response.clone(), !std::mem::replace(&mut state.is_serving, true))
                }
            };
            if starts_serving {
                spawn(Arc::clone(cache).serve(self.clone()));
            }
            let halfway = now + deadline.saturating_sub(now) / 2;
            if wait_until(&*self.port, halfway, response.wait()).await.is_err() {
                cache.end_rest_before(&response);
            }
            match wait_until(&*self.port, deadline, response.wait()).await.map_err(read_failure)? {
                // The request was sent for calls with an earlier deadline.
                Err(ReadError::TimedOut) if self.port.now() < deadline => {}
                result => return result.clone(),
            }
        }
    }
}

impl SnapshotCache {
    /// Sends one request after another, for as long as calls are waiting.
    async fn serve(self: Arc<Self>, caller: Caller) {
        let port = &*caller.port;
        while let Some((urgency, in_use)) = self.peek_next() {
            let rest = self.pacer.wait(port, WAIT_PER_SNAPSHOT_NS * in_use as u64, Nanos::MAX);
            wait_for_either(urgency.wait(), rest).await;

            // The time is taken under the lock, so it is later than the start of every call that has joined.
            let (mut requested_at, deadline) = {
                let mut state = self.state.lock();
                let request = state.next.take().expect("only this task takes the next request");
                let requested_at = port.now();
                let deadline = request.deadline;
                state.in_flight = Some((requested_at, request));
                (requested_at, deadline)
            };
            let result = if requested_at >= deadline {
                Err(ReadError::TimedOut)
            } else if in_use >= IN_USE_MAX {
                Err(ReadError::Busy(BusyReason::Views))
            } else {
                caller.snapshot_readable(&[KeyRange::all()], deadline).await.map(|taken| taken.views)
            };
            let now = port.now();
            self.pacer.on_response(requested_at, now, result.as_deref().ok());

            if_planted!(Bug::SnapshotAgeFromResponse => requested_at = now);
            let mut state = self.state.lock();
            let (_, request) = state.in_flight.take().expect("only this task ends a request");
            if let Ok(views) = &result {
                state.taken.push(Arc::downgrade(views));
                state.latest = Some((requested_at, Arc::downgrade(views)));
            }
            drop(state);
            if let Ok(views) = &result {
                self.keep(views, requested_at.saturating_add(request.max_age_ns), now);
            }
            request.response.fulfill(result);
        }
    }

    /// Returns the `urgency` of the next request, and the number of snapshots in use. If no call is waiting, marks the
    /// cache as idle and returns `None`.
    fn peek_next(&self) -> Option<(Arc<Promise<()>>, usize)> {
        let mut state = self.state.lock();
        state.taken.retain(|views| views.strong_count() > 0);
        state.is_serving = state.next.is_some();
        Some((state.next.as_ref()?.urgency.clone(), state.taken.len()))
    }

    /// Sends the request with this response without a further rest, unless it has been sent already.
    fn end_rest_before(&self, response: &SharedViews) {
        let state = self.state.lock();
        if let Some(next) = state.next.as_ref().filter(|next| Arc::ptr_eq(&next.response, response)) {
            let urgency = next.urgency.clone();
            // The sending task may continue on this thread, and takes the lock.
            drop(state);
            urgency.fulfill(());
        }
    }

    /// Keeps the latest snapshot for later calls, until it is too old for them.
    fn keep(self: &Arc<Self>, views: &Arc<Views>, too_old_at: Nanos, now: Nanos) {
        let mut state = self.state.lock();
        state.keep_until = state.keep_until.max(too_old_at.min(now + IDLE_NS_MAX));
        let is_latest =
            state.latest.as_ref().is_some_and(|(_, latest)| latest.as_ptr() == Arc::as_ptr(views));
        if !is_latest || state.keep_until <= now {
            return;
        }
        let replaced = state.kept.replace(Arc::clone(views));
        let starts_expiry = !std::mem::replace(&mut state.is_expiry_running, true);
        // Dropping a snapshot sends requests, so that happens without the lock.
        drop(state);
        drop(replaced);
        if starts_expiry {
            spawn(expire(Arc::downgrade(self)));
        }
    }
}

/// Lets go of the kept snapshot when its time is over. The task keeps neither the cache nor the client alive.
async fn expire(cache: Weak<SnapshotCache>) {
    let mut has_timer_failed = false;
    loop {
        let timer = {
            let Some(cache) = cache.upgrade() else { return };
            let mut state = cache.state.lock();
            let port = state.kept.as_ref().and_then(|views| views.port()).expect("a snapshot is kept");
            let left_ns = state.keep_until.saturating_sub(port.now());
            if left_ns == 0 || has_timer_failed {
                let expired = state.kept.take();
                state.is_expiry_running = false;
                drop(state);
                return drop(expired);
            }
            port.sleep(left_ns)
        };
        has_timer_failed = timer.await != Response::Done;
    }
}

/// Waits until one of two futures has finished.
async fn wait_for_either(first: impl Future, second: impl Future) {
    let mut first = pin!(first);
    let mut second = pin!(second);
    poll_fn(|context| {
        let is_ready = first.as_mut().poll(context).is_ready() || second.as_mut().poll(context).is_ready();
        if is_ready { Poll::Ready(()) } else { Poll::Pending }
    })
    .await
}
