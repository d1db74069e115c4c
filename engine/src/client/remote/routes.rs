//! `RequestTable` holds the pending requests of one lane of a remote client, and decides which connection each one
//! uses. It is a pure state machine: time is passed in, and nothing here touches a socket. Callers and the I/O thread
//! share it under one mutex.
//!
//! A request is *parked* (on no connection), *queued* on a connection, or *sent*. That state decides what happens
//! after a failure. For example, when a connection breaks:
//!
//! - Its queued requests are routed again, because no node has seen them.
//! - Its sent reads are routed again, because repeating a read is harmless.
//! - Its sent writes fail with an unknown outcome, because the node may have applied them.
//!
//! If a node rejects a request because it cannot serve it, the request had no effect. It is then parked, and
//! retried at the next tick, on another connection if there is one.

use super::call::{Call, CallResult, SpareBuffers};
use super::error::LinkError;
use super::leaders::Leaders;
use super::lookups::{Lookups, Waiter};
use super::pool::{PageState, Pool, SILENT_AFTER_NS};
use super::slab::Slab;
use super::usage::Usage;
use crate::mailbox::completions::CompletionAllocator;
use crate::session::frames::Outgoing;
use bytes::Bytes;
use floe_core::op::{Envelope, Op, OpClass, Response};
use floe_core::protocol::codec::{ClientMessage, PlainResponse, UnlockedGet};
use floe_core::protocol::control::listing::{LEADERS_MAX, Lookup, Members};
use floe_core::protocol::control::{ControlError, ControlMessage, ControlResponse};
use floe_core::routing::routing_table::Position;
use floe_os::throttled;
use floe_raft::Nanos;
use floe_shard::{Descriptor, KeyRange, NodeId, Rejection, ReplicaPlace, ShardId, ShardMap, UnknownReason};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const MS: Nanos = 1_000_000;
/// The maximum number of requests in one frame. A larger frame would only delay its first request.
const FRAME_REQUESTS_MAX: usize = 1024;
/// The minimum interval between ticks. Parked requests are retried at this rate.
const TICK_MIN_NS: Nanos = 10 * MS;
/// The maximum interval between ticks while requests are pending.
const TICK_MAX_NS: Nanos = 250 * MS;
/// The heartbeat interval of each connection while calls are pending. The response shows that the node is alive,
/// and reports the current leaders.
const HEARTBEAT_INTERVAL_NS: Nanos = 500 * MS;
/// After this long without a response to a heartbeat, the connection is closed.
const DEAD_AFTER_NS: Nanos = 10_000 * MS;
/// How long the client waits beyond the deadline of a sent request. The node responds at the deadline itself, and
/// knows more about the outcome than the client.
const GRACE_NS: Nanos = 50 * MS;

/// The state of a pending request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendState {
    /// On no connection, because none is usable or the request is waiting to be retried.
    Parked,
    /// Queued on this connection, and not sent yet.
    Queued(usize),
    /// Sent on this connection.
    Sent(usize),
}

/// A request that has not been answered yet.
pub(super) struct PendingRequest {
    call: Call,
    deadline: Nanos,
    state: SendState,
    /// The connection on which it was last rejected or lost.
    avoid: Option<usize>,
    /// The last rejection, which guarantees that the request had no effect there.
    rejection: Option<Box<Rejection>>,
}

impl PendingRequest {
    /// Parks the request, so that its next attempt prefers another link. The caller must set `has_parked`.
    fn park_avoiding(&mut self, link_id: usize) {
        self.state = SendState::Parked;
        self.avoid = Some(link_id);
    }
    /// Whether this is a write that has been sent. It must never be resent.
    fn may_have_been_applied(&self) -> bool {
        matches!(self.state, SendState::Sent(_)) && self.call.changes_something()
    }
}

/// A lane's pending requests, connections and cached leaders.
#[derive(Default)]
pub(super) struct RequestTable {
    pub(super) requests: Slab<PendingRequest>,
    pub(super) usage: Usage,
    /// The completion blocks that receive the results of plain calls.
    pub(super) places: CompletionAllocator,
    pub(super) spare_buffers: SpareBuffers,
    pub(super) lookups: Lookups,
    pub(super) links: Pool,
    /// Whether any node has reported ranges yet.
    pub(super) has_ranges: bool,
    is_closed: bool,
    /// The I/O thread is asleep, and must be woken for a new request.
    pub(super) is_asleep: bool,
    /// The cluster of the first node that responded, or 0 before that.
    pub(super) cluster: u128,
    leaders: Leaders,
    /// Each shard's replicas at the time of its lookup. A node that no longer has its replica forwards the request.
    replicas: BTreeMap<ShardId, Arc<[ReplicaPlace]>>,
    /// The time of the last tick.
    now: Nanos,
    /// A lower bound on all deadlines.
    earliest: Nanos,
    /// If false, no request is parked. If true, some may be.
    has_parked: bool,
}

impl RequestTable {
    /// Adds a new call, and routes it.
    pub(super) fn start(&mut self, call: Call, deadline: Nanos) {
        self.usage.add(&call);
        self.earliest = if self.requests.is_empty() { deadline } else { self.earliest.min(deadline) };
        let id = self.requests.insert(PendingRequest {
            call,
            deadline,
            state: SendState::Parked,
            avoid: None,
            rejection: None,
        });
        debug_assert_eq!(
            self.usage.calls(),
            self.requests.len(),
            "every pending call counts against a budget"
        );
        self.route(id);
    }

    #[inline]
    fn remove(&mut self, id: u64) -> Option<PendingRequest> {
        let pending = self.requests.remove(id)?;
        self.usage.remove(&pending.call);
        Some(pending)
    }

    fn end(&mut self, id: u64, answer: Response) -> Option<CallResult> {
        self.remove(id).map(|pending| pending.call.end(answer, pending.deadline))
    }

    /// Queues a request on the most suitable connection, or parks it if there is none.
    fn route(&mut self, id: u64) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        debug_assert!(
            !pending.may_have_been_applied(),
            "write {id} is routed again in state {:?}",
            pending.state
        );
        // A plain request names no view.
        let request = if let Call::Op(request, _) = &pending.call { Some(request) } else { None };
        let view = request.and_then(|request| request.view());
        let shard = pending.call.shard();
        // A later page of a scan belongs on the node that holds its view. Anything else goes to the leader, except
        // that the first try of a stale read may use a much nearer replica.
        let best = view.map(|view| view.node).or_else(|| {
            let leader = self.leaders.get(shard?)?;
            let may_go_nearer = pending.call.is_stale_read() && pending.avoid.is_none();
            let replicas = if may_go_nearer { self.replicas.get(&shard?) } else { None };
            replicas.and_then(|all| self.links.much_nearer_replica(leader, all)).or(Some(leader))
        });

        let target = self.links.choose(self.now, best, pending.avoid);
        if best.is_none() && shard.is_some() {
            self.links.want_another();
        }

        pending.state = SendState::Parked;
        self.has_parked |= target.is_none();
        if let Some(link_id) = target {
            pending.state = SendState::Queued(link_id);
            self.links[link_id].queue.push_back(id);
        }
    }

    /// Takes the requests for a connection's next frame. From now on they count as sent.
    pub(super) fn take_requests(&mut self, link_id: usize, now: Nanos) -> Outgoing {
        let link = &mut self.links[link_id];
        let mut out = Outgoing::default();
        let count = link.queue.len().min(FRAME_REQUESTS_MAX);
        for id in link.queue.drain(..count) {
            // Skip a request that has expired or has been moved since it was queued.
            let Some(pending) =
                self.requests.get_mut(id).filter(|pending| pending.state == SendState::Queued(link_id))
            else {
                continue;
            };
            pending.state = SendState::Sent(link_id);
            if let Some(shard) = pending.call.shard()
                && link.used.len() < LEADERS_MAX
                && link.used.last() != Some(&shard)
            {
                link.used.push(shard);
            }
            let remaining_ns = pending.deadline.saturating_sub(now);
            let envelope = |op| Envelope::Request { id, remaining_ns, op };
            match &pending.call {
                Call::Plain(call) if !out.is_ordered => {
                    if out.plain.is_empty() {
                        out.plain.reserve(count, call.payload.len());
                    }
                    out.plain.request(id, remaining_ns, call.request, &call.payload);
                }
                // The section for plain requests comes first in the frame, so using it now would overtake the
                // messages before this one.
                Call::Plain(call) => {
                    out.push(envelope(call.request.with(Bytes::copy_from_slice(&call.payload))));
                }
                Call::Op(op, _) if let Some((get, key)) = UnlockedGet::of(op) => {
                    if out.plain.is_empty() {
                        out.plain.reserve(count, size_of::<u128>() + key.len());
                    }
                    if !out.plain.unlocked_get(id, remaining_ns, get, key) {
                        out.push(envelope(Op::clone(op)));
                    }
                }
                Call::Op(op, _) => out.push(envelope(Op::clone(op))),
            }
        }
        out
    }

    /// Takes the frames for a connection's heartbeat and range lookup, if they are due.
    pub(super) fn take_lookup_frames(&mut self, link_id: usize, map: &ShardMap) -> Vec<Option<Vec<u8>>> {
        let link = &mut self.links[link_id];
        let mut lookups = Vec::new();
        if std::mem::take(&mut link.is_heartbeat_due) {
            let used = BTreeSet::from_iter(link.used.drain(..)).into_iter();
            let known = used.filter_map(|shard| Some((shard.0, map.get(shard)?.epoch.range)));
            lookups.extend([Lookup::Members, Lookup::Leaders(known.collect())]);
        }
        if link.page == PageState::Due {
            let first = || (!self.has_ranges).then(|| (Lookup::ranges_from(b""), Position::At(Bytes::new())));
            link.page = match self.lookups.next(map).or_else(first) {
                Some((lookup, position)) => {
                    lookups.push(lookup);
                    PageState::Awaited(position)
                }
                None => PageState::None,
            };
        }
        lookups.into_iter().map(Lookup::encode).collect()
    }

    /// Makes a call wait for a range lookup.
    pub(super) fn look_up(&mut self, waiter: Waiter) {
        self.lookups.push(waiter);
        self.maybe_ask_for_page();
    }

    /// Requests a page of ranges if calls are waiting, unless a working node has already been asked.
    fn maybe_ask_for_page(&mut self) {
        let now = self.now;
        if self.lookups.is_empty()
            || self.links.iter().any(|link| link.is_usable(now) && link.page != PageState::None)
        {
            return;
        }
        if let Some(link_id) = self.links.choose(now, None, None) {
            self.links[link_id].page = PageState::Due;
        }
    }

    pub(super) fn up(&mut self, link_id: usize, node: NodeId) {
        self.links.up(link_id, node);
        if !self.has_ranges {
            self.links[link_id].page = PageState::Due;
        }
        self.maybe_ask_for_page();
        self.route_parked();
    }

    /// Handles a lost connection. Unsent requests and reads are routed elsewhere. Writes that were sent fail with
    /// an unknown outcome.
    pub(super) fn down(&mut self, link_id: usize, reason: LinkError) -> Vec<CallResult> {
        self.links.down(link_id, reason);
        self.maybe_ask_for_page();
        self.on_link(link_id).into_iter().filter_map(|id| self.lose(id, link_id)).collect()
    }

    /// Handles a node's farewell. The node has answered every request that it accepted, so the remaining ones were
    /// not executed and can go to other nodes, even if they are writes.
    fn on_farewell(&mut self, link_id: usize) {
        self.links[link_id].close_reason = Some(LinkError::Stopping);
        self.links[link_id].queue.clear();
        for id in self.on_link(link_id) {
            let pending = self.requests.get_mut(id).expect("`on_link` lists only pending requests");
            pending.park_avoiding(link_id);
            self.has_parked = true;
        }
    }

    fn lose(&mut self, id: u64, link_id: usize) -> Option<CallResult> {
        let pending = self.requests.get_mut(id)?;
        if pending.state == SendState::Sent(link_id) && pending.call.changes_something() {
            return self.end(id, Response::Unknown(UnknownReason::Disconnected));
        }
        pending.avoid = Some(link_id);
        self.route(id);
        None
    }

    /// The requests that are queued on a link or were sent on it.
    fn on_link(&self, link_id: usize) -> Vec<u64> {
        self.requests.ids_of(|pending| {
            pending.state == SendState::Queued(link_id) || pending.state == SendState::Sent(link_id)
        })
    }

    fn route_parked(&mut self) {
        if !std::mem::take(&mut self.has_parked) {
            return;
        }
        for id in self.requests.ids_of(|pending| pending.state == SendState::Parked) {
            self.route(id);
        }
    }

    /// Processes the responses in a frame, and returns the results for the callers.
    pub(super) fn on_answers(&mut self, link_id: usize, messages: Vec<ClientMessage>) -> Vec<CallResult> {
        let mut done = Vec::with_capacity(messages.len());
        let mut messages = messages.into_iter();
        while let Some(message) = messages.next() {
            if let [_, _, _, ClientMessage::Response { id, .. }, ..] = messages.as_slice() {
                self.requests.prefetch(*id);
            }
            match message {
                ClientMessage::Response { id, answer } if self.is_success(link_id, id, &answer) => {
                    if let Some(PendingRequest { call: Call::Plain(call), .. }) = self.remove(id) {
                        self.spare_buffers.give_back(call.payload);
                        done.push(CallResult::Succeeded(call.block, call.place, answer));
                    }
                }
                ClientMessage::UnlockedResponse { id, row, age_ns } => {
                    let key = self.requests.get(id).and_then(|pending| pending.call.unlocked_key());
                    let response =
                        key.map_or(Response::MISMATCHED, |key| Response::unlocked_row(key, row, age_ns));
                    done.extend(self.on_answer(link_id, id, response));
                }
                other => done
                    .extend(other.into_envelope().and_then(|envelope| self.on_envelope(link_id, envelope))),
            }
        }
        done
    }

    /// Whether this is a successful response to a plain call that was last sent on this connection.
    fn is_success(&self, link_id: usize, id: u64, answer: &PlainResponse) -> bool {
        self.requests.get(id).is_some_and(|pending| {
            pending.state == SendState::Sent(link_id) && pending.call.is_matching_success(answer)
        })
    }

    /// Processes a farewell or the response to a meta request, and returns the result for the caller.
    pub(super) fn on_control(&mut self, link_id: usize, message: ControlMessage) -> Option<CallResult> {
        if message == ControlMessage::Farewell {
            self.on_farewell(link_id);
        }
        let ControlMessage::Response(id, response) = message else { return None };
        let response = response.and_then(|response| match response {
            ControlResponse::Meta(response) => Ok(response),
            _ => Err(ControlError::Unanswered(LinkError::UnexpectedResponse.to_string())),
        });
        self.requests.get(id).filter(|pending| pending.call.class() == OpClass::Meta)?;
        self.on_answer(link_id, id, response.into())
    }

    /// Processes a response, unless it has come in the wrong kind of frame, and returns the result for the caller.
    pub(super) fn on_envelope(&mut self, link_id: usize, envelope: Envelope) -> Option<CallResult> {
        let Envelope::Response { id, class, response } = envelope else { return None };
        self.requests.get(id).filter(|pending| class == OpClass::Shard || pending.call.class() == class)?;
        self.on_answer(link_id, id, response)
    }

    /// Processes a response. Returns the result for the caller, or `None` if the response is stale or the request
    /// will be retried elsewhere.
    fn on_answer(&mut self, link_id: usize, id: u64, answer: Response) -> Option<CallResult> {
        let pending =
            self.requests.get_mut(id).filter(|pending| pending.state == SendState::Sent(link_id))?;
        let answer = match answer {
            answer if !pending.call.accepts(&answer) => bad_answer(pending),
            Response::Rejected(rejection @ (Rejection::Unavailable { .. } | Rejection::NotLeader { .. })) => {
                pending.avoid = Some(link_id);
                // `NotLeader` is not remembered. If no node finds a leader, the request fails with a timeout.
                pending.rejection =
                    matches!(rejection, Rejection::Unavailable { .. }).then(|| rejection.into());
                // Park the request until the next tick. If this is the only node, it would otherwise be asked again
                // in a tight loop.
                pending.state = SendState::Parked;
                self.has_parked = true;
                return None;
            }
            // A nearby replica was too stale, so retry once elsewhere, which is normally the leader.
            Response::Rejected(Rejection::TooStale { .. })
                if pending.avoid.is_none()
                    && let Some(shard) = pending.call.shard()
                    && let Some(leader) = self.leaders.get(shard)
                    && Some(leader) != self.links[link_id].node =>
            {
                pending.park_avoiding(link_id);
                self.has_parked = true;
                return None;
            }
            Response::Unknown(_) if !pending.call.changes_something() => {
                pending.park_avoiding(link_id);
                self.has_parked = true;
                return None;
            }
            answer => answer,
        };
        self.end(id, answer)
    }

    fn is_idle(&self) -> bool {
        self.requests.is_empty() && self.lookups.is_empty()
    }

    /// When [`RequestTable::tick`] is due.
    pub(super) fn tick_at(&self) -> Nanos {
        if self.is_idle() {
            return Nanos::MAX;
        }
        if self.has_parked || !self.lookups.is_empty() {
            return self.now + TICK_MIN_NS;
        }
        self.earliest.clamp(self.now + TICK_MIN_NS, self.now + TICK_MAX_NS)
    }

    /// Advances the time: sends heartbeats, detects silent nodes and retries parked requests. Returns the requests
    /// that have timed out.
    pub(super) fn tick(&mut self, now: Nanos) -> Vec<CallResult> {
        self.now = now;
        let busy = !self.is_idle();
        for link in self.links.iter_mut() {
            if busy
                && link.is_up()
                && link.heartbeat_sent_at.is_none()
                && now >= link.last_heartbeat_at + HEARTBEAT_INTERVAL_NS
            {
                link.is_heartbeat_due = true;
                link.heartbeat_sent_at = Some(now);
                link.last_heartbeat_at = now;
            }
            if link.is_silent(now, DEAD_AFTER_NS) {
                link.close_reason = Some(LinkError::Silent);
            }
        }
        self.reroute_from_silent_links(now);
        self.route_parked();
        self.maybe_ask_for_page();
        let mut late = self.expire(now);
        late.extend(self.expire_lookups(now));
        late
    }

    /// Takes reads and unsent requests away from silent nodes. Sent writes stay, because they must not be resent
    /// and the node may still answer.
    fn reroute_from_silent_links(&mut self, now: Nanos) {
        for link_id in 0..self.links.len() {
            if !self.links[link_id].is_silent(now, SILENT_AFTER_NS) {
                continue;
            }
            self.links[link_id].queue.clear();
            for id in self.on_link(link_id) {
                let pending = self.requests.get_mut(id).expect("`on_link` lists only pending requests");
                if pending.state == SendState::Queued(link_id) || !pending.call.changes_something() {
                    pending.park_avoiding(link_id);
                    self.has_parked = true;
                }
            }
        }
    }

    fn expire(&mut self, now: Nanos) -> Vec<CallResult> {
        if self.requests.is_empty() || now < self.earliest {
            return Vec::new();
        }
        let is_late = |pending: &PendingRequest| {
            let grace = if matches!(pending.state, SendState::Sent(_)) { GRACE_NS } else { 0 };
            pending.deadline.saturating_add(grace) <= now
        };
        let late = self.requests.ids_of(is_late);
        let client_rejection = self.client_rejection().map(Box::new);
        let late = late.into_iter().filter_map(|id| self.remove(id)).map(|mut pending| {
            pending.rejection = pending.rejection.or_else(|| client_rejection.clone());
            unanswered(pending)
        });
        let late = late.collect();
        self.earliest = self.requests.values().map(|pending| pending.deadline).min().unwrap_or(Nanos::MAX);
        late
    }

    /// Fails the calls whose range lookup has timed out. Their requests were never sent, so they had no effect.
    fn expire_lookups(&mut self, now: Nanos) -> Vec<CallResult> {
        let late = self.lookups.take(|waiter| waiter.deadline <= now).into_iter();
        late.map(|waiter| {
            let rejection = self.client_rejection().unwrap_or(Rejection::DeadlinePassed);
            CallResult::Response(waiter.slot, Box::new(Response::Rejected(rejection)))
        })
        .collect()
    }

    /// If no node is connected, and one has rejected the client because it is full or TLS failed, returns that
    /// reason.
    fn client_rejection(&self) -> Option<Rejection> {
        if self.links.iter().any(|link| link.is_up()) {
            return None;
        }
        let mut failures = self.links.iter().filter_map(|link| link.failure.as_ref());
        let reason = failures.find(|failure| failure.is_rejection())?.to_string();
        Some(Rejection::Unavailable { reason })
    }

    /// Fails the pending requests, because the client is being dropped. Only the releases of snapshots continue, until
    /// `deadline` at the latest.
    pub(super) fn close(&mut self, deadline: Nanos) -> Vec<CallResult> {
        self.is_closed = true;
        self.earliest = self.earliest.min(deadline);
        let mut failed = self.expire_lookups(Nanos::MAX);
        for id in self.requests.ids_of(|_| true) {
            match self.requests.get_mut(id).filter(|pending| pending.call.is_snapshot_release()) {
                Some(release) => release.deadline = release.deadline.min(deadline),
                None => failed.extend(self.remove(id).map(unanswered)),
            }
        }
        failed
    }

    /// Whether the table is closed and its last request has ended.
    pub(super) fn is_finished(&self) -> bool {
        self.is_closed && self.requests.is_empty()
    }

    /// Updates the members, and closes the unused connections to nodes that have left.
    pub(super) fn on_members(&mut self, members: Members) {
        self.links.on_members(members);
        for link_id in self.links.departed() {
            if self.on_link(link_id).is_empty() {
                self.links[link_id].close_reason = Some(LinkError::Left);
            }
        }
    }

    /// Processes the response to a heartbeat. It overrides the cached leaders, because this node has been receiving
    /// the requests for these shards.
    pub(super) fn on_leaders(&mut self, link_id: usize, leaders: &[(u64, u64)], now: Nanos) {
        self.links[link_id].on_heartbeat_response(now);
        for &(shard, leader) in leaders {
            // A node that knows no leader is informative only if it was believed to be the leader itself.
            if leader > 0 || self.leaders.get(ShardId(shard)) == self.links[link_id].node {
                self.leaders.set(ShardId(shard), leader);
            }
        }
    }

    /// Records the leaders of the shards in a page. If the sender knows no leader, a node with a replica is used
    /// instead.
    pub(super) fn record_leaders<'a>(&mut self, shards: impl Iterator<Item = (&'a Descriptor, u64)>) {
        for (descriptor, leader) in shards.filter(|(descriptor, _)| descriptor.epoch.range > 0) {
            self.replicas.insert(descriptor.shard, descriptor.replicas.clone());
            if leader > 0 {
                self.leaders.set(descriptor.shard, leader);
            } else if let Some(place) = descriptor.replicas.first()
                && self.leaders.get(descriptor.shard).is_none()
            {
                self.leaders.set(descriptor.shard, place.node.0);
            }
        }
    }

    /// Called when a node has reported the ranges in `span` and `map` has been updated. Returns the calls that can
    /// continue.
    ///
    /// # Errors
    /// The node was asked for different ranges.
    pub(super) fn on_ranges(
        &mut self,
        link_id: usize,
        span: &KeyRange,
        map: &ShardMap,
    ) -> Result<Vec<CallResult>, LinkError> {
        if let PageState::Awaited(position) = std::mem::take(&mut self.links[link_id].page) {
            if !position.is_within(span) {
                return Err(LinkError::WrongRanges);
            }
            if position.entry_in(map).is_some_and(|entry| entry.epoch.range == 0) {
                self.links.want_all();
            }
        }
        self.has_ranges = true;
        let done = self.lookups.on_page(span);
        self.maybe_ask_for_page();
        Ok(done.into_iter().map(|slot| CallResult::Response(slot, Box::new(Response::Done))).collect())
    }
}

/// Builds the result of a request that has timed out. Only a write that was sent has an unknown outcome.
fn unanswered(pending: PendingRequest) -> CallResult {
    let answer = if pending.may_have_been_applied() {
        Response::Unknown(UnknownReason::DeadlinePassed)
    } else {
        Response::Rejected(pending.rejection.map_or(Rejection::DeadlinePassed, |rejection| *rejection))
    };
    pending.call.end(answer, pending.deadline)
}

/// Builds the result for a response that does not match its request. The outcome of a write is then unknown.
fn bad_answer(pending: &PendingRequest) -> Response {
    throttled!(
        WARN,
        "a node's response does not match the request; the node may be faulty",
        shard = pending.call.shard().map(|shard| shard.0)
    );
    if pending.call.changes_something() {
        return Response::Unknown(UnknownReason::BadAnswer);
    }
    Response::Rejected(Rejection::Unavailable { reason: LinkError::UnexpectedResponse.to_string() })
}

#[cfg(test)]
mod tests;
