//! [`WindowedSender`] sends a request to each of many leaders. It does so in windows, because a snapshot may have more
//! shards than a core accepts requests, and their ranges may have more bytes than a connection queues.

use crate::op::{Op, Response};
use crate::routing::port::Port;
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::{BusyReason, LeaderRequest, Route};
use std::collections::VecDeque;

/// The maximum number of requests in flight. It leaves room for other callers under the default `requests_max`.
const WINDOW_MAX: usize = 8192;
/// No more requests join a window once it has this many bytes of keys.
const WINDOW_BYTES: usize = 4 << 20;

/// A request to a shard's leader.
pub(super) struct LeaderCall {
    pub(super) op: Op,
    /// The size of the keys in the request and in its response.
    pub(super) bytes: usize,
}

impl LeaderCall {
    pub(super) fn new(route: Route, request: LeaderRequest) -> Self {
        Self { op: Op::Leader(route, request.into()), bytes: 0 }
    }
}

pub(super) struct WindowedSender<'a> {
    port: &'a dyn Port,
    /// The number of requests that are sent together. It shrinks when a core is busy.
    window: usize,
}

impl<'a> WindowedSender<'a> {
    pub(super) fn new(port: &'a dyn Port) -> Self {
        Self { port, window: len_limit(WINDOW_MAX) }
    }

    /// Returns the responses in the order of the calls.
    pub(super) async fn send_all(&mut self, calls: Vec<LeaderCall>, deadline: Nanos) -> Vec<Response> {
        let mut responses = vec![Response::MISMATCHED; calls.len()];
        self.send_each(calls, deadline, |at, response| responses[at] = response).await;
        responses
    }

    /// Passes each response to `take` with the position of its call, in any order. A request that is rejected as busy
    /// is retried as long as other requests get through.
    pub(super) async fn send_each(
        &mut self,
        calls: Vec<LeaderCall>,
        deadline: Nanos,
        mut take: impl FnMut(usize, Response),
    ) {
        let busy = Response::busy(BusyReason::Requests);
        let mut unsent = VecDeque::from_iter(calls.into_iter().enumerate());
        while !unsent.is_empty() {
            let mut sent = Vec::new();
            let mut bytes = 0;
            while (sent.is_empty() || self.has_room(sent.len(), bytes, &unsent))
                && let Some((at, call)) = unsent.pop_front()
            {
                bytes += call.bytes;
                sent.push((at, self.port.send(call.op.clone(), deadline), call));
            }

            let count = sent.len();
            let mut rejected = Vec::new();
            for (at, response, call) in sent {
                match response.await {
                    response if response == busy => rejected.push((at, call)),
                    response => take(at, response),
                }
            }
            if rejected.len() == count {
                for (at, _) in rejected {
                    take(at, busy.clone());
                }
            } else if !rejected.is_empty() {
                self.window = (count - rejected.len()).div_ceil(2);
                unsent.extend(rejected);
            }
        }
    }

    /// Whether the next call fits into a window. A core never rejects the end of a pause as busy, and writers are
    /// waiting for it, so only its bytes count.
    fn has_room(&self, count: usize, bytes: usize, unsent: &VecDeque<(usize, LeaderCall)>) -> bool {
        let ends_pause = unsent.front().is_some_and(|(_, call)| call.op.releases_locks());
        bytes < WINDOW_BYTES && (count < self.window || ends_pause)
    }
}
