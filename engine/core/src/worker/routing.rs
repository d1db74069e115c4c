//! `Router` owns a core's requests from admission to response. It submits each one to the local replica, forwards
//! it to the leader's node, parks it until a leader is known, or rejects it.
//!
//! A request that was forwarded here is never forwarded again. Instead its origin is told who the leader is, and
//! tries there. So no request can loop, and at most one copy of a write is ever in flight.
//!
//! For example, a client of node 1 writes to a shard whose leadership has just moved from node 2 to node 3:
//!
//! 1. Node 1's replica rejects the write with `NotLeader`, naming node 2, and node 1 forwards it there.
//! 2. Node 2 rejects it with `NotLeader`, naming node 3. That proves that this copy had no effect, so node 1
//!    forwards it to node 3.
//! 3. If that connection breaks before the response arrives, the outcome is unknown and the router does not retry.
//!    A read would be parked and tried again.
//!
//! A node without a replica of the shard tries its peers one after another, and remembers where it found one. A
//! meta request is routed like a read of the meta shard, and is as safe to repeat as a read.

mod replica_locations;
pub mod requests;
mod responses;

use self::replica_locations::ReplicaLocations;
use self::requests::{Origin, Pending, RequestState, Requests};
use self::responses::{ViewResponder, prepare_local_response, reject_mismatched_response};
use super::admission::request_limits;
use super::admission::write_throttle::WriteThrottle;
use super::cluster::driver_host::{self, DriverHost};
use super::cluster::ownership;
use super::context::Context;
use super::replicas::repairs;
use crate::expiry::LeaderSweeps;
use crate::metrics::{CoreMetrics, add, set};
use crate::op::Envelope;
use crate::op::{Op, OpClass, Response};
use crate::protocol::control::{ControlError, MetaResult};
use crate::seam::{BackgroundTask, Misrouted, SHARED_COMMAND_BYTES_MAX};
use crate::tuning::CoreMemory;
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::request::{BusyReason, Rejection, RequestId, UnknownReason};
use floe_shard::{Consistency, CoreAddr, NodeId, Route, ShardId, ShardResponse, ViewId};
use std::collections::BTreeSet;

/// While responses are processed, the request this many places ahead is prefetched.
const PREFETCH_DISTANCE: usize = 4;
/// A request up to this size is forwarded without reserving space in the send queue.
const UNRESERVED_BYTES_MAX: usize = 512;

/// Routes the requests in flight at one core.
#[derive(Default)]
pub(crate) struct Router {
    requests: Requests,
    parked: Vec<RequestId>,
    replica_locations: ReplicaLocations,
    pub(crate) driver_host: DriverHost,
    /// The result of the agent's last report.
    report_response: Option<MetaResult>,
    /// The core is shutting down, and accepts no new requests.
    is_closed: bool,
    /// The registry says that shards may have merged.
    has_merges: bool,
    sweeps: LeaderSweeps,
    view_responder: ViewResponder,
    write_throttle: WriteThrottle<DelayedResponse>,
    /// The write pressure that applies to all shards of the core, as of its last housekeeping.
    pub(crate) log_pressure: u8,
    pub(crate) memory: CoreMemory,
    /// The latencies of the requests that have finished since the metrics were last published.
    latencies: Vec<u64>,
}

/// The response to a write that has been applied, while the write throttle delays it.
struct DelayedResponse {
    origin: Origin,
    class: OpClass,
    answer: Response,
}

impl Router {
    pub(crate) fn requests(&self) -> &Requests {
        &self.requests
    }

    /// The number of requests whose callers are waiting, not counting long polls.
    pub(crate) fn in_flight(&self) -> usize {
        self.requests.len() - self.requests.polls + self.write_throttle.len()
    }

    /// Stops accepting requests. Throttled responses are released, and long polls are sent to another node.
    pub(crate) fn close(&mut self, cx: &mut Context) {
        self.is_closed = true;
        self.release_delayed(Nanos::MAX, cx);
        for id in self.ids_where(|pending| pending.op.is_long_poll()) {
            self.finish(id, Response::Rejected(Rejection::NotLeader { leader: None }), cx);
        }
    }

    pub(crate) fn deadline(&self) -> Nanos {
        self.requests.earliest().min(self.write_throttle.deadline())
    }

    fn release_delayed(&mut self, until: Nanos, cx: &mut Context) {
        while let Some(DelayedResponse { origin, class, answer }) = self.write_throttle.next_due(until) {
            self.deliver(origin, class, answer, cx);
        }
    }

    pub(crate) fn set_has_merges(&mut self, has_merges: bool) {
        self.has_merges = has_merges;
    }

    pub(crate) fn take_report_response(&mut self) -> Option<MetaResult> {
        self.report_response.take()
    }

    pub(crate) fn publish_metrics(&mut self, metrics: &CoreMetrics) {
        if !self.latencies.is_empty() {
            metrics.request_latency.record_all(self.latencies.drain(..));
        }
        set(&metrics.requests_pending, self.in_flight() as u64);
    }

    /// Handles a peer's farewell. Every request that it has not answered is guaranteed to have had no effect, so
    /// even writes can be retried.
    pub(crate) fn on_peer_farewell(&mut self, peer: CoreAddr) {
        for id in self.forwarded_to(peer) {
            self.park(id);
        }
    }

    /// Handles a closed connection. Writes that were forwarded to the peer have an unknown outcome, and reads are
    /// retried.
    pub(crate) fn peer_down(&mut self, peer: CoreAddr, cx: &mut Context) {
        for id in self.forwarded_to(peer) {
            self.retry_or_finish(id, Response::Unknown(UnknownReason::Disconnected), cx);
        }

        // Drop the requests that the peer forwarded here, because their responses can no longer be delivered.
        let is_from_peer = |origin: Origin| matches!(origin, Origin::Peer(from, _) if from == peer);
        self.write_throttle.forget(|delayed| is_from_peer(delayed.origin));
        for id in self.ids_where(|pending| is_from_peer(pending.origin)) {
            cx.multi.abandon(id);
            self.requests.remove(id);
        }
    }

    fn forwarded_to(&self, peer: CoreAddr) -> Vec<RequestId> {
        self.ids_where(|pending| pending.place == RequestState::Forwarded(peer))
    }

    fn ids_where(&self, is_wanted: impl Fn(&Pending) -> bool) -> Vec<RequestId> {
        self.requests.iter().filter(|(_, pending)| is_wanted(pending)).map(|(id, _)| id).collect()
    }

    /// Admits a request and makes its first attempt, or rejects it if the core is closed or overloaded.
    pub(crate) fn admit(
        &mut self,
        origin: Origin,
        deadline: Nanos,
        park_until: Nanos,
        op: Op,
        cx: &mut Context,
    ) {
        if let Some(rejection) = self.rejection_reason(origin, deadline, &op, cx) {
            return self.deliver(origin, op.class(), Response::Rejected(rejection), cx);
        }
        // A request of this node has already tried the view, on its caller's thread or in the gateway.
        if let Origin::Peer(peer, _) = origin
            && let Some(response) = self.view_responder.respond(peer, &op, cx)
        {
            return self.deliver(origin, op.class(), response, cx);
        }

        let place = RequestState::Parked;
        let pending = Pending { origin, deadline, park_until, since: cx.now, place, nodes_tried: 0, op };
        let id = self.requests.insert(pending);
        self.attempt(id, cx);
    }

    /// Why a new request cannot be admitted, if it cannot.
    #[inline]
    fn rejection_reason(&self, origin: Origin, deadline: Nanos, op: &Op, cx: &Context) -> Option<Rejection> {
        if self.is_closed {
            return Some(match origin {
                Origin::Local(_) | Origin::Agent => {
                    Rejection::Unavailable { reason: "the node is shutting down".into() }
                }
                Origin::Peer(..) => Rejection::NotLeader { leader: None },
            });
        }
        if op.shard() == ShardId::META && op.class() == OpClass::Shard {
            let reason = "shard 0 is the meta shard, which serves only meta requests".into();
            return Some(Rejection::BadCommand { reason });
        }
        if deadline <= cx.now {
            return Some(Rejection::DeadlinePassed);
        }
        request_limits::exceeded_by(op, self.in_flight(), self.requests.bytes, &self.memory, cx)
            .map(Rejection::Busy)
    }

    /// Makes one attempt: submits the request to the local replica. If that rejects it, `on_answer` forwards or
    /// parks it.
    fn attempt(&mut self, id: RequestId, cx: &mut Context) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        // A submitted or forwarded copy may still take effect, so a second attempt could apply a write twice.
        debug_assert_eq!(pending.place, RequestState::Parked, "{id:?} already has an attempt in flight");
        if let Some(view) = pending.op.view() {
            return self.read_next_page(id, view, cx);
        }
        pending.place = RequestState::Submitted;
        let op = pending.op.clone();
        let is_local = pending.origin.is_local();
        let multi = &mut *cx.multi;
        let views = &cx.config.cells.views;
        let submitted = match op {
            Op::Write { shard, command } => multi.submit_write(cx.now, id, shard, command),
            Op::Read { shard, range_epoch, query, consistency, .. } => {
                multi.submit_read(cx.now, id, Route { shard, range_epoch }, query, consistency)
            }
            Op::Query { route, key, payload, consistency } => {
                multi.submit_query(cx.now, id, route, key, payload, consistency)
            }
            Op::TransferLeadership { shard, to } => multi.submit_transfer(cx.now, id, shard, to),
            Op::ChangeMembers { shard, changes, force } => {
                multi.submit_member_change(cx.now, id, shard, changes, force)
            }
            Op::Leader(route, request) if route.shard != ShardId::META => {
                multi.submit_to_leader(cx.now, id, route, request)
            }
            Op::Holder(node, request) if node == views.node() => {
                return self.finish(id, views.serve(cx.now, request), cx);
            }
            Op::Holder(node, _) if is_local => return self.forward(id, Some(node), cx),
            Op::Meta(request) if driver_host::needs_no_read(&request, multi) => {
                return self.submit_to_placement_driver(id, cx);
            }
            Op::Meta(_) => driver_host::read_registry(cx.now, id, multi),
            Op::Leader(..) | Op::Holder(..) | Op::Transact(..) | Op::Snapshot { .. } => {
                return self.finish(
                    id,
                    Response::bad_command("this core does not serve this request".into()),
                    cx,
                );
            }
        };
        if let Err(answer) = submitted {
            self.on_answer(id, answer.into(), None, cx);
        }
    }

    /// Passes a meta request to the placement driver on this core, and parks it if there is no response yet.
    fn submit_to_placement_driver(&mut self, id: RequestId, cx: &mut Context) {
        let Some(Pending { op: Op::Meta(request), .. }) = self.requests.get(id) else { return };
        let request = request.clone();
        match self.driver_host.respond(&request, cx) {
            Some(response) => self.finish(id, response.map_err(ControlError::refused).into(), cx),
            None => self.park(id),
        }
        cx.effects.tasks.extend(self.driver_host.take_merges());
    }

    /// Reads the next page of a scan from the view that the request names, either here or on the node that holds
    /// the view.
    fn read_next_page(&mut self, id: RequestId, view: ViewId, cx: &mut Context) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        if let Some(state) = cx.config.cells.views.get(cx.now, view)
            && let Op::Read { query, .. } = &pending.op
        {
            pending.place = RequestState::Submitted;
            return cx.multi.read_in(id, query.clone(), state);
        }
        let is_local = pending.origin.is_local();
        if is_local && view.node != cx.config.me.node && cx.connections.reaches(view.node) {
            return self.forward(id, Some(view.node), cx);
        }
        self.finish(id, Response::Rejected(Rejection::ViewGone), cx);
    }

    pub(crate) fn dispatch_answers(
        &mut self,
        answers: &mut Vec<(RequestId, ShardResponse)>,
        cx: &mut Context,
    ) {
        let mut answers = answers.drain(..);
        while let Some((id, answer)) = answers.next() {
            if let Some((ahead, _)) = answers.as_slice().get(PREFETCH_DISTANCE) {
                self.requests.prefetch(*ahead);
            }
            self.on_answer(id, answer.into(), None, cx);
        }
    }

    /// Handles a response, and decides whether to finish, forward or park its request. `from` is the core to which
    /// the request was forwarded, or `None` for a response from the local replicas.
    pub(crate) fn on_answer(
        &mut self,
        id: RequestId,
        answer: Response,
        from: Option<CoreAddr>,
        cx: &mut Context,
    ) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        let answer = match from {
            None => {
                let answer = repairs::redirect_failed_read(&pending.op, &answer, cx).unwrap_or(answer);
                prepare_local_response(pending, answer, cx)
            }
            // Only the core to which the request was last sent may respond. This response is to an earlier attempt.
            Some(peer) if pending.place != RequestState::Forwarded(peer) => return,
            Some(peer) if !pending.op.accepts(&answer) => {
                let replacement = reject_mismatched_response(cx.config, peer, &pending.op, &answer);
                return self.finish(id, replacement, cx);
            }
            Some(_) => answer.decoded_for(&pending.op),
        };

        let is_local = pending.origin.is_local();
        let is_follower_read = pending.op.consistency() == Some(Consistency::LinearizableLocal);
        let is_transfer = matches!(pending.op, Op::TransferLeadership { .. });
        if let Some(from) = from
            && pending.nodes_tried > 0
        {
            self.replica_locations.record(pending.op.shard(), from.node, &answer, &cx.config.metrics);
        }
        let is_meta = pending.op.class() == OpClass::Meta;
        let is_read = pending.op.is_read();
        let shard = pending.op.shard();
        if let Response::Rejected(rejection) = &answer
            && let Some(redirect) = ownership::successor_of(shard, rejection, self.has_merges, cx)
        {
            return self.finish(id, redirect, cx);
        }

        match answer {
            Response::Leader(_) if from.is_none() && LeaderSweeps::is_sweep_request(&pending.op) => {
                self.start_sweep(id, cx)
            }
            // The linearizable read has confirmed that this core leads the meta shard.
            Response::Value(_) if is_meta => self.submit_to_placement_driver(id, cx),
            // Try other nodes instead of waiting. That replica may have been removed long ago, and only the
            // placement driver can tell it so.
            Response::Rejected(Rejection::NotLeader { leader: None }) if is_local && is_meta => {
                self.forward_to_any_replica(id, ShardId::META, from, cx);
            }
            // A follower read stays here. The local replica will soon find a leader to ask for the read index, or
            // get that leader's response.
            Response::Rejected(Rejection::NotLeader { .. }) if is_local && is_follower_read => self.park(id),
            Response::Rejected(Rejection::NotLeader { leader }) if is_local => self.forward(id, leader, cx),
            Response::Rejected(Rejection::NoSuchShard { shard } | Rejection::AskAnother { shard })
                if is_local =>
            {
                if self.shard_exists(shard, cx) {
                    self.forward_to_any_replica(id, shard, from, cx);
                } else {
                    self.finish(id, Response::Rejected(Rejection::NoSuchShard { shard }), cx);
                }
            }
            // Only the leader lets a read wait for a lock, so send it there.
            Response::Rejected(Rejection::Locked { leader }) if is_local && is_read => {
                self.forward(id, leader, cx)
            }
            // A new leader has overwritten the entry, so the write had no effect and can be retried.
            Response::Rejected(Rejection::Overwritten) if is_local => self.park(id),
            // A leadership transfer is in progress, and the next leader can take the request shortly.
            Response::Rejected(Rejection::Busy(BusyReason::Transfer)) if !is_transfer => {
                if is_local {
                    self.park(id);
                } else {
                    self.finish(id, Response::Rejected(Rejection::NotLeader { leader: None }), cx);
                }
            }
            Response::Unknown(reason) => self.retry_or_finish(id, Response::Unknown(reason), cx),
            answer => self.finish(id, answer, cx),
        }
    }

    /// Starts one slice of a TTL sweep, after the replica has confirmed that it is the leader.
    fn start_sweep(&mut self, id: RequestId, cx: &mut Context) {
        match self.requests.get(id).and_then(|pending| self.sweeps.start(id, &pending.op)) {
            Some(task) => cx.effects.tasks.push(BackgroundTask::Expiry(task)),
            None => self.finish(id, Response::busy(BusyReason::Requests), cx),
        }
    }

    /// Handles a response that arrived in a control frame. Its id may belong to an op of another class, so the class
    /// must match too.
    pub(crate) fn on_control_response(
        &mut self,
        id: RequestId,
        from: CoreAddr,
        class: OpClass,
        response: Response,
        cx: &mut Context,
    ) {
        let Some(pending) = self.requests.get(id) else { return };
        if pending.op.class() != class || pending.place != RequestState::Forwarded(from) {
            return;
        }
        match response {
            Response::Unknown(_) => self.retry_or_finish(id, response, cx),
            response => self.on_answer(id, response, Some(from), cx),
        }
    }

    /// Forwards a request to `leader`, or parks it if that node is unknown or cannot be reached.
    fn forward(&mut self, id: RequestId, leader: Option<NodeId>, cx: &mut Context) {
        let me = cx.config.me;
        let Some(pending) = self.requests.get_mut(id) else { return };
        debug_assert!(pending.origin.is_local(), "{id:?} from {:?} would take a second hop", pending.origin);
        let target = leader.filter(|&node| node != me.node).and_then(|node| {
            let cores = cx.connections.cores_of(node)?;
            let peer = CoreAddr { node, core: pending.op.shard().core(cores) };
            cx.connections.accepts_requests(peer).then_some(peer)
        });
        // Also park it if the node that has just rejected it is still named as the leader.
        let Some(peer) = target.filter(|&peer| pending.place != RequestState::Forwarded(peer)) else {
            return self.park(id);
        };

        let op = &pending.op;
        let bytes_max = cx.config.send_queue_bytes_max;
        if (op.class() == OpClass::Shard || op.command().is_some())
            && op.size() > UNRESERVED_BYTES_MAX
            && let Err(rejection) = cx.connections.reserve(peer, op.size(), bytes_max)
        {
            return self.finish(id, Response::Rejected(rejection), cx);
        }

        pending.place = RequestState::Forwarded(peer);
        add(&cx.config.metrics.forwarded, u64::from(op.class() == OpClass::Shard));
        let remaining_ns = pending.deadline.saturating_sub(cx.now);
        cx.outbox.send_envelope(peer, Envelope::Request { id: id.0, remaining_ns, op: op.clone() });
    }

    /// Whether the cluster has such a shard.
    fn shard_exists(&self, shard: ShardId, cx: &Context) -> bool {
        shard == ShardId::META
            || self.replica_locations.get(shard).is_some()
            || cx.config.cells.routing_table.map().get(shard).is_some()
    }

    /// Forwards a request for a shard that has no replica here. It goes to the node where a replica was last found,
    /// or else to each other node in turn, starting with the known members. All nodes are tried because nodes
    /// without a replica are not told of membership changes.
    fn forward_to_any_replica(
        &mut self,
        id: RequestId,
        shard: ShardId,
        from: Option<CoreAddr>,
        cx: &mut Context,
    ) {
        // Use only nodes that have sent something. A node that rejects this one also appears connected for a
        // moment, and a request sent there would have an unknown outcome.
        let is_reachable = |node: &NodeId| cx.connections.has_received_from(*node, shard);
        let Some(pending) = self.requests.get_mut(id) else { return };
        let next = match self.replica_locations.get(shard).filter(is_reachable) {
            Some(node) => Some(node),
            None => {
                let mut candidates: Vec<_> = cx.connections.nodes().filter(is_reachable).collect();
                if let Some(known) = cx.config.cells.routing_table.map().get(shard) {
                    candidates.sort_by_key(|node| known.replica_on(*node).is_none());
                }
                let position = pending.nodes_tried % candidates.len().max(1);
                // After all nodes have been tried in vain, park the request briefly, because a replica may be
                // moving between nodes.
                let has_tried_all = from.is_some() && position == 0;
                if has_tried_all { None } else { candidates.get(position).copied() }
            }
        };
        if next.is_some() {
            pending.nodes_tried += 1;
        }
        self.forward(id, next, cx);
    }

    fn park(&mut self, id: RequestId) {
        if let Some(pending) = self.requests.get_mut(id) {
            pending.place = RequestState::Parked;
            self.parked.push(id);
            // A parked write may wait for seconds. Copy its command, so that it does not keep a large shared buffer
            // alive.
            if let Op::Write { command, .. } = &mut pending.op
                && command.len() <= SHARED_COMMAND_BYTES_MAX
                && !command.is_unique()
            {
                *command = Bytes::copy_from_slice(command);
            }
        }
    }

    /// Retries all parked requests, and answers the TTL sweeps that have finished. Called during housekeeping.
    pub(crate) fn unpark_all(&mut self, cx: &mut Context) {
        let is_pending = |id| self.requests.get(id).is_some();
        for (id, response) in self.sweeps.take_responses(&cx.config.metrics, is_pending) {
            self.finish(id, response, cx);
        }
        for id in std::mem::take(&mut self.parked) {
            let Some(pending) = self.requests.get(id) else { continue };
            if pending.place != RequestState::Parked {
                continue;
            }
            if pending.park_until <= cx.now && cx.now < pending.deadline {
                // The caller still has time to try another node.
                self.finish(id, Response::Rejected(Rejection::NotLeader { leader: None }), cx);
            } else {
                self.attempt(id, cx);
            }
        }
    }

    /// Immediately retries the requests that are parked for shards that have split and have just elected a leader.
    /// This keeps the pause that a split causes short.
    pub(crate) fn unpark_after_split(&mut self, leaders: &[(ShardId, Option<NodeId>)], cx: &mut Context) {
        let has_split = |shard: &ShardId| {
            cx.multi.replicas().descriptor(*shard).is_some_and(|descriptor| descriptor.epoch.range > 1)
        };
        let with_leader = leaders.iter().filter(|(_, leader)| leader.is_some()).map(|(shard, _)| *shard);
        let led = Vec::from_iter(with_leader.filter(has_split));
        if led.is_empty() {
            return;
        }
        let is_due = |pending: &mut Pending| {
            pending.place == RequestState::Parked && led.contains(&pending.op.shard())
        };
        let due = BTreeSet::from_iter(
            self.parked.extract_if(.., |id| self.requests.get_mut(*id).is_some_and(is_due)),
        );
        for id in due {
            self.attempt(id, cx);
        }
    }

    /// Handles an unknown outcome. A local request without side effects is parked for a retry. Any other request
    /// ends with `answer`.
    fn retry_or_finish(&mut self, id: RequestId, answer: Response, cx: &mut Context) {
        let Some(pending) = self.requests.get(id) else { return };
        if !pending.op.has_side_effects() && pending.origin.is_local() {
            self.park(id);
        } else {
            self.finish(id, answer, cx);
        }
    }

    /// Removes a request and delivers its response.
    pub(crate) fn finish(&mut self, id: RequestId, answer: Response, cx: &mut Context) {
        let Some(Pending { origin, deadline, since, op, place, .. }) = self.requests.remove(id) else {
            return;
        };
        let is_applied = matches!(answer, Response::Written { .. } | Response::Value(_));
        // A leader also proposes entries for cleanups, merges and the like, but only a command has a version.
        let answer =
            if answer.version().is_some() && !op.has_side_effects() { Response::Done } else { answer };
        // If the store or the WAL is under write pressure, delay the response to a write that was applied here.
        if is_applied
            && place == RequestState::Submitted
            && !self.is_closed
            && let Some(command) = op.command()
            && let write_pressure @ 1.. =
                cx.multi.replicas().write_pressure(op.shard()).max(self.log_pressure)
            && let Some(due) = self.write_throttle.charge(cx.now, command.len(), write_pressure, deadline)
        {
            add(&cx.config.metrics.writes_slowed, 1);
            self.latencies.push(due.saturating_sub(since));
            return self.write_throttle.hold(due, DelayedResponse { origin, class: op.class(), answer });
        }
        if op.class() == OpClass::Shard {
            self.latencies.push(cx.now.saturating_sub(since));
        }

        // A misrouted request of a local client is handed back, so that the caller can send it to another shard.
        match (origin, op, answer) {
            (
                Origin::Local(id),
                request,
                Response::Rejected(
                    rejection @ (Rejection::WrongEpoch { .. } | Rejection::NoSuchShard { .. }),
                ),
            ) if request.class() == OpClass::Shard => {
                cx.effects.misrouted.push((id, Misrouted { request, deadline, rejection }))
            }
            (origin, op, answer) => self.deliver(origin, op.class(), answer, cx),
        }
    }

    fn deliver(&mut self, origin: Origin, class: OpClass, answer: Response, cx: &mut Context) {
        if matches!(answer, Response::Rejected(Rejection::Busy(_))) {
            add(&cx.config.metrics.busy, 1);
        }
        match origin {
            Origin::Local(id) => cx.effects.answers.push((id, answer)),
            Origin::Peer(peer, id) => {
                cx.outbox.send_envelope(peer, Envelope::Response { id, class, response: answer })
            }
            Origin::Agent => {
                debug_assert!(self.report_response.is_none(), "the agent has had two reports in flight");
                self.report_response = Some(answer.into_meta());
            }
        }
    }

    /// Releases the throttled responses that are due, and ends the requests whose deadlines have passed.
    pub(crate) fn expire(&mut self, cx: &mut Context) {
        self.release_delayed(cx.now, cx);
        let mut expired = Vec::new();
        self.requests.expired(cx.now, &mut expired);
        for id in expired {
            let Some(pending) = self.requests.get_mut(id) else { continue };
            // The outcome is unknown only for a write that may have been proposed. One that was parked, or was
            // still waiting for a lock, is guaranteed not to have been applied.
            let was_blocked = cx.multi.withdraw(pending.op.shard(), id);
            let may_be_applied =
                !was_blocked && pending.place != RequestState::Parked && pending.op.has_side_effects();
            let answer = if may_be_applied {
                Response::Unknown(UnknownReason::DeadlinePassed)
            } else {
                Response::Rejected(Rejection::DeadlinePassed)
            };
            if !was_blocked {
                cx.multi.abandon(id);
            }
            self.finish(id, answer, cx);
        }
    }

    /// Ends all requests because the core is stopping or has failed.
    pub(crate) fn answer_all(&mut self, cx: &mut Context) {
        self.release_delayed(Nanos::MAX, cx);
        let ids: Vec<_> = self.requests.iter().map(|(id, _)| id).collect();
        for id in ids {
            let Some(pending) = self.requests.remove(id) else { continue };
            let answer = if pending.op.has_side_effects() && pending.place != RequestState::Parked {
                Response::Unknown(UnknownReason::ShuttingDown)
            } else {
                Response::Rejected(Rejection::Unavailable { reason: "the node is shutting down".into() })
            };
            self.deliver(pending.origin, pending.op.class(), answer, cx);
        }
    }
}
