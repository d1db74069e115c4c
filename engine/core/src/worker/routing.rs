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

use super::context::Context;
use super::members_found::MembersFound;
use super::placement::{self, DriverSeat};
use super::requests::{Origin, Pending, RequestState, Requests};
use super::splits::CommandGate;
use super::write_throttle::WriteThrottle;
use super::{WorkerConfig, ownership, repairs};
use crate::expiry::LeaderSweeps;
use crate::metrics::{CoreMetrics, add, set};
use crate::op::{Op, OpClass, Reply};
use crate::protocol::control::{ControlError, MetaResult};
use crate::protocol::ops::{Message, check_protocol};
use crate::seam::{BackgroundTask, Misrouted, SHARED_COMMAND_BYTES_MAX};
use bytes::Bytes;
use floe_os::throttled;
use floe_raft::{Nanos, Planted, is_planted};
use floe_shard::request::{BusyReason, Refusal, RequestId, UnknownReason};
use floe_shard::{Answer, Consistency, CoreAddr, NodeId, Route, ShardId, ViewId};
use std::collections::BTreeSet;

/// The number of meta requests that are admitted beyond `requests_max`, so that an overloaded node can still report
/// and is not considered silent.
const META_BEYOND: usize = 256;
/// The memory that a node's long polls may use.
const POLL_BYTES_MAX: usize = 64 << 20;
/// While responses are processed, the request this many places ahead is prefetched.
const ANSWERS_AHEAD: usize = 4;
/// A request up to this size is forwarded without reserving space in the send queue.
const SHORT_BYTES_MAX: usize = 512;

/// Routes the requests in flight at one core.
#[derive(Default)]
pub(super) struct Router {
    requests: Requests,
    parked: Vec<RequestId>,
    members_found: MembersFound,
    pub(super) seat: DriverSeat,
    /// The result of the agent's last report.
    report_reply: Option<MetaResult>,
    /// The core is shutting down, and accepts no new requests.
    is_closed: bool,
    /// The registry says that shards may have merged.
    has_merges: bool,
    sweeps: LeaderSweeps,
    gate: CommandGate,
    write_throttle: WriteThrottle<(Origin, OpClass, Reply)>,
    latencies: Vec<u64>,
}

impl Router {
    pub(super) fn requests(&self) -> &Requests {
        &self.requests
    }

    fn under_way(&self) -> usize {
        self.requests.len() - self.requests.polls + self.write_throttle.len()
    }

    /// Stops accepting requests. Throttled responses are released, and long polls are sent to another node.
    pub(super) fn close(&mut self, cx: &mut Context) {
        self.is_closed = true;
        self.release_delayed(Nanos::MAX, cx);
        for id in Vec::from_iter(self.requests.iter().filter(|(_, it)| it.op.parks()).map(|(id, _)| id)) {
            self.finish(id, Reply::Refused(Refusal::NotLeader { leader: None }), cx);
        }
    }

    pub(super) fn deadline(&self) -> Nanos {
        self.requests.earliest().min(self.write_throttle.deadline())
    }

    fn release_delayed(&mut self, until: Nanos, cx: &mut Context) {
        while let Some((origin, class, answer)) = self.write_throttle.next_due(until) {
            self.deliver(origin, class, answer, cx);
        }
    }

    pub(super) fn expect_merges(&mut self, has_merges: bool) {
        self.has_merges = has_merges;
    }

    pub(super) fn take_report_reply(&mut self) -> Option<MetaResult> {
        self.report_reply.take()
    }

    pub(super) fn count(&mut self, metrics: &CoreMetrics) {
        if !self.latencies.is_empty() {
            metrics.request_latency.record_all(self.latencies.drain(..));
        }
        set(&metrics.requests_pending, self.under_way() as u64);
    }

    /// Handles a peer's farewell. Every request that it has not answered is guaranteed to have had no effect, so
    /// even writes can be retried.
    pub(super) fn peer_stops(&mut self, peer: CoreAddr) {
        for id in self.forwarded_to(peer) {
            self.park(id);
        }
    }

    /// Handles a closed connection. Writes that were forwarded to the peer have an unknown outcome, and reads are
    /// retried.
    pub(super) fn peer_down(&mut self, peer: CoreAddr, cx: &mut Context) {
        for id in self.forwarded_to(peer) {
            self.retry_or(id, Reply::Unknown(UnknownReason::Disconnected), cx);
        }

        // Drop the requests that the peer forwarded here, because their responses can no longer be delivered.
        self.write_throttle.forget(|(origin, ..)| matches!(origin, Origin::Peer(from, _) if *from == peer));
        let from_there = |pending: &Pending| matches!(pending.origin, Origin::Peer(from, _) if from == peer);
        let orphans: Vec<_> =
            self.requests.iter().filter(|(_, pending)| from_there(pending)).map(|(id, _)| id).collect();
        for id in orphans {
            cx.multi.abandon(id);
            self.requests.remove(id);
        }
    }

    fn forwarded_to(&self, peer: CoreAddr) -> Vec<RequestId> {
        let there =
            self.requests.iter().filter(|(_, pending)| pending.place == RequestState::Forwarded(peer));
        there.map(|(id, _)| id).collect()
    }

    /// Admits a request and makes its first attempt, or rejects it if the core is closed or overloaded.
    pub(super) fn admit(
        &mut self,
        origin: Origin,
        deadline: Nanos,
        park_until: Nanos,
        op: Op,
        cx: &mut Context,
    ) {
        let beyond = match &op {
            Op::Meta(_) => META_BEYOND,
            // Requests that release locks or pauses are bounded by the number of those. Long polls have their own
            // limit below.
            op if op.frees() || op.parks() => usize::MAX,
            _ => 0,
        };

        let refusal = if self.is_closed {
            Some(match origin {
                Origin::Local(_) | Origin::Agent => {
                    Refusal::Unavailable { reason: "the node is shutting down".into() }
                }
                Origin::Peer(..) => Refusal::NotLeader { leader: None },
            })
        } else if op.shard() == ShardId::META && op.class() == OpClass::Shard {
            Some(Refusal::BadCommand {
                reason: "shard 0 is the meta shard, which serves only meta requests".into(),
            })
        } else if deadline <= cx.now {
            Some(Refusal::DeadlinePassed)
        } else if self.under_way().saturating_sub(beyond) >= cx.config.requests_max
            || op.parks() && self.requests.poll_bytes >= POLL_BYTES_MAX / usize::from(cx.config.cores)
        {
            Some(Refusal::Busy(BusyReason::Requests))
        } else if cx.wal.queued_bytes() > cx.config.wal.queued_bytes_max && op.command().is_some() {
            Some(Refusal::Busy(BusyReason::UncommittedBytes))
        } else {
            None
        };
        if let Some(refusal) = refusal {
            return self.deliver(origin, op.class(), Reply::Refused(refusal), cx);
        }

        let place = RequestState::Parked;
        let pending = Pending { origin, deadline, park_until, since: cx.now, place, asked: 0, op };
        let id = self.requests.insert(pending);
        self.try_once(id, cx);
    }

    /// Makes one attempt: submits the request to the local replica. If that rejects it, `on_answer` forwards or
    /// parks it.
    fn try_once(&mut self, id: RequestId, cx: &mut Context) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        if let Some(view) = pending.op.view() {
            return self.go_on_in(id, view, cx);
        }
        pending.place = RequestState::Submitted;
        let op = pending.op.clone();
        let is_local = pending.origin.is_local();
        if let Err(reply) = self.gate.check(&op, cx) {
            return self.on_answer(id, reply, None, cx);
        }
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
            Op::Meta(request) if placement::needs_no_read(&request, multi) => {
                return self.ask_placement_driver(id, cx);
            }
            Op::Meta(_) => placement::read_registry(cx.now, id, multi),
            Op::Leader(..) | Op::Holder(..) | Op::Transact(..) | Op::Snapshot { .. } => {
                return self.finish(id, Reply::bad("this core does not serve this request".into()), cx);
            }
        };
        if let Err(answer) = submitted {
            self.on_answer(id, answer.into(), None, cx);
        }
    }

    /// Passes a meta request to the placement driver on this core, and parks it if there is no reply yet.
    fn ask_placement_driver(&mut self, id: RequestId, cx: &mut Context) {
        let Some(Op::Meta(request)) = self.requests.get_mut(id).map(|it| it.op.clone()) else { return };
        match self.seat.reply(&request, cx) {
            Some(reply) => self.finish(id, reply.map_err(ControlError::refused).into(), cx),
            None => self.park(id),
        }
        cx.effects.tasks.extend(self.seat.take_merges());
    }

    /// Reads the next page of a scan from the view that the request names, either here or on the node that holds
    /// the view.
    fn go_on_in(&mut self, id: RequestId, view: ViewId, cx: &mut Context) {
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
        self.finish(id, Reply::Refused(Refusal::ViewGone), cx);
    }

    pub(super) fn pass_answers_on(&mut self, answers: &mut Vec<(RequestId, Answer)>, cx: &mut Context) {
        let mut answers = answers.drain(..);
        while let Some((id, answer)) = answers.next() {
            if let Some((ahead, _)) = answers.as_slice().get(ANSWERS_AHEAD) {
                self.requests.prefetch(*ahead);
            }
            self.on_answer(id, answer.into(), None, cx);
        }
    }

    /// Handles a response, and decides whether to finish, forward or park its request. `from` is the core to which
    /// the request was forwarded, or `None` for a response from the local replicas.
    pub(super) fn on_answer(
        &mut self,
        id: RequestId,
        answer: Reply,
        from: Option<CoreAddr>,
        cx: &mut Context,
    ) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        let answer =
            from.is_none().then(|| repairs::detour(&pending.op, &answer, cx)).flatten().unwrap_or(answer);
        // Ignore a response from anywhere but the core to which the request was last sent.
        if from.is_some_and(|from| pending.place != RequestState::Forwarded(from)) {
            return; // the answer to an earlier try
        }
        if let Some(peer) = from
            && !pending.op.accepts(&answer)
        {
            let in_its_place = bad_answer(cx.config, peer, &pending.op, &answer);
            return self.finish(id, in_its_place, cx);
        }
        let answer = match from {
            Some(_) => answer,
            None => settle(pending, answer, cx),
        };

        let is_local = pending.origin.is_local();
        let stays_here = pending.op.consistency() == Some(Consistency::LinearizableLocal);
        let is_transfer = matches!(pending.op, Op::TransferLeadership { .. });
        if let Some(from) = from
            && pending.asked > 0
        {
            self.members_found.record(pending.op.shard(), from.node, &answer, &cx.config.metrics);
        }
        let is_meta = pending.op.class() == OpClass::Meta;
        let is_read = pending.op.is_read();
        let shard = pending.op.shard();
        if let Reply::Refused(refusal) = &answer
            && let Some(better) = ownership::successor_of(shard, refusal, self.has_merges, cx)
        {
            return self.finish(id, better, cx);
        }

        match answer {
            Reply::Leader(_) if from.is_none() && LeaderSweeps::is_asked_by(&pending.op) => {
                self.sweep(id, cx)
            }
            // The linearizable read has confirmed that this core leads the meta shard.
            Reply::Value(_) if is_meta => self.ask_placement_driver(id, cx),
            // Try other nodes instead of waiting. That replica may have been removed long ago, and only the
            // placement driver can tell it so.
            Reply::Refused(Refusal::NotLeader { leader: None }) if is_local && is_meta => {
                self.seek(id, ShardId::META, from, cx);
            }
            // A follower read stays here. The local replica will soon find a leader to ask for the read index, or
            // get that leader's response.
            Reply::Refused(Refusal::NotLeader { .. }) if is_local && stays_here => self.park(id),
            Reply::Refused(Refusal::NotLeader { leader }) if is_local => self.forward(id, leader, cx),
            Reply::Refused(Refusal::NoSuchShard { shard } | Refusal::AskAnother { shard }) if is_local => {
                match self.exists(shard, cx) {
                    true => self.seek(id, shard, from, cx),
                    false => self.finish(id, Reply::Refused(Refusal::NoSuchShard { shard }), cx),
                }
            }
            // Only the leader lets a read wait for a lock, so send it there.
            Reply::Refused(Refusal::Locked { leader }) if is_local && is_read => self.forward(id, leader, cx),
            // A new leader has overwritten the entry, so the write had no effect and can be retried.
            Reply::Refused(Refusal::Overwritten) if is_local => self.park(id),
            // A leadership transfer is in progress, and the next leader can take the request shortly.
            Reply::Refused(Refusal::Busy(BusyReason::Transfer)) if !is_transfer => match is_local {
                true => self.park(id),
                false => {
                    self.finish(id, Reply::Refused(Refusal::NotLeader { leader: None }), cx);
                }
            },
            Reply::Unknown(reason) => self.retry_or(id, Reply::Unknown(reason), cx),
            answer => self.finish(id, answer, cx),
        }
    }

    /// Starts one slice of a TTL sweep, after the replica has confirmed that it is the leader.
    fn sweep(&mut self, id: RequestId, cx: &mut Context) {
        match self.requests.get(id).and_then(|pending| self.sweeps.start(id, &pending.op)) {
            Some(task) => cx.effects.tasks.push(BackgroundTask::Expiry(task)),
            None => self.finish(id, Reply::busy(BusyReason::Requests), cx),
        }
    }

    /// Handles a reply that arrived in a control frame. Its id may belong to an op of another class, so the class
    /// must match too.
    pub(super) fn on_reply(
        &mut self,
        id: RequestId,
        from: CoreAddr,
        class: OpClass,
        reply: Reply,
        cx: &mut Context,
    ) {
        if self
            .requests
            .get_mut(id)
            .is_some_and(|it| it.op.class() == class && it.place == RequestState::Forwarded(from))
        {
            match reply {
                Reply::Unknown(_) => self.retry_or(id, reply, cx),
                reply => self.on_answer(id, reply, Some(from), cx),
            }
        }
    }

    /// Forwards a request to `leader`, or parks it if that node is unknown or cannot be reached.
    fn forward(&mut self, id: RequestId, leader: Option<NodeId>, cx: &mut Context) {
        let me = cx.config.me;
        let Some(pending) = self.requests.get_mut(id) else { return };
        let target = leader.filter(|&node| node != me.node).and_then(|node| {
            let cores = cx.connections.cores_of(node)?;
            let peer = CoreAddr { node, core: pending.op.shard().core(cores) };
            cx.connections.takes_requests(peer).then_some(peer)
        });
        // Also park it if the node that has just rejected it is still named as the leader.
        let Some(peer) = target.filter(|&peer| pending.place != RequestState::Forwarded(peer)) else {
            return self.park(id);
        };

        let op = &pending.op;
        let bytes_max = cx.config.send_queue_bytes_max;
        let refused = match (op.class(), check_protocol(op, peer.node, cx.connections.version(peer))) {
            (OpClass::Meta, Err(why)) => Some(MetaResult::Err(ControlError::refused(why)).into()),
            (OpClass::Shard, Err(why)) => {
                Some(Reply::Refused(Refusal::Unavailable { reason: why.to_string() }))
            }
            (class, _)
                if (class == OpClass::Shard || op.command().is_some()) && op.size() > SHORT_BYTES_MAX =>
            {
                cx.connections.reserve(peer, op.size(), bytes_max).err().map(Reply::Refused)
            }
            _ => None,
        };
        if let Some(reply) = refused {
            return self.finish(id, reply, cx);
        }

        pending.place = RequestState::Forwarded(peer);
        add(&cx.config.metrics.forwarded, u64::from(op.class() == OpClass::Shard));
        cx.outbox.send_any(peer, Message::of_op(id.0, me.node, pending.deadline.saturating_sub(cx.now), op));
    }

    /// Whether the cluster has such a shard.
    fn exists(&self, shard: ShardId, cx: &Context) -> bool {
        shard == ShardId::META
            || self.members_found.get(shard).is_some()
            || cx.config.cells.routing_table.map().get(shard).is_some()
    }

    /// Forwards a request for a shard that has no replica here. It goes to the node where a replica was last found,
    /// or else to each other node in turn, starting with the known members. All nodes are tried because nodes
    /// without a replica are not told of membership changes.
    fn seek(&mut self, id: RequestId, shard: ShardId, from: Option<CoreAddr>, cx: &mut Context) {
        let cluster_state = cx.config.cluster_state.as_ref().filter(|_| shard == ShardId::META);
        let is_too_old =
            |node: &NodeId| cluster_state.is_some_and(|cluster_state| cluster_state.locked().is_older(*node));
        // Use only nodes that have sent something. A node that rejects this one also appears connected for a
        // moment, and a request sent there would have an unknown outcome.
        let in_reach = |node: &NodeId| cx.connections.hears_of(*node, shard) && !is_too_old(node);
        let Some(pending) = self.requests.get_mut(id) else { return };
        let next = match self.members_found.get(shard).filter(in_reach) {
            Some(node) => Some(node),
            None => {
                let mut all: Vec<_> = cx.connections.nodes().filter(in_reach).collect();
                if let Some(known) = cx.config.cells.routing_table.map().get(shard) {
                    all.sort_by_key(|node| known.replica_on(*node).is_none());
                }
                let turn = pending.asked % all.len().max(1);
                // After all nodes have been tried in vain, park the request briefly, because a replica may be
                // moving between nodes.
                all.get(turn).copied().filter(|_| from.is_none() || turn > 0)
            }
        };
        pending.asked += usize::from(next.is_some());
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
    pub(super) fn unpark_all(&mut self, cx: &mut Context) {
        for (id, reply) in self.sweeps.take_replies(&cx.config.metrics, |id| self.requests.get(id).is_some())
        {
            self.finish(id, reply, cx);
        }
        for id in std::mem::take(&mut self.parked) {
            match self.requests.get(id).filter(|pending| pending.place == RequestState::Parked) {
                Some(pending) if pending.park_until <= cx.now && cx.now < pending.deadline => {
                    self.finish(id, Reply::Refused(Refusal::NotLeader { leader: None }), cx)
                }
                Some(_) => self.try_once(id, cx),
                None => {}
            }
        }
    }

    /// Immediately retries the requests that are parked for shards that have split and have just elected a leader.
    /// This keeps the pause that a split causes short.
    pub(super) fn unpark_split(&mut self, leaders: &[(ShardId, Option<NodeId>)], cx: &mut Context) {
        let has_split = |shard: &ShardId| cx.multi.descriptor(*shard).is_some_and(|it| it.epoch.range > 1);
        let led = Vec::from_iter(
            leaders.iter().filter_map(|(shard, leader)| leader.map(|_| *shard)).filter(has_split),
        );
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
            self.try_once(id, cx);
        }
    }

    /// Handles an unknown outcome. A local request without side effects is parked for a retry. Any other request
    /// ends with `answer`.
    fn retry_or(&mut self, id: RequestId, answer: Reply, cx: &mut Context) {
        match self.requests.get_mut(id) {
            Some(pending)
                if (!pending.op.changes_something() || is_planted(Planted::DoubleForward))
                    && pending.origin.is_local() =>
            {
                self.park(id);
            }
            Some(_) => self.finish(id, answer, cx),
            None => {}
        }
    }

    /// Removes a request and delivers its response.
    pub(super) fn finish(&mut self, id: RequestId, answer: Reply, cx: &mut Context) {
        let Some(Pending { origin, deadline, since, op, place, .. }) = self.requests.remove(id) else {
            return;
        };
        let is_applied = matches!(answer, Reply::Written { .. } | Reply::Value(_));
        let answer = op.keep_version(answer);
        // If the store is under write pressure, delay the response to a write that was applied here.
        if let (Some(command), RequestState::Submitted, false) = (op.command(), place, self.is_closed)
            && is_applied
            && let write_pressure @ 1.. = cx.multi.write_pressure(op.shard())
            && let Some(due) = self.write_throttle.charge(cx.now, command.len(), write_pressure, deadline)
        {
            add(&cx.config.metrics.writes_slowed, 1);
            self.latencies.push(due.saturating_sub(since));
            return self.write_throttle.hold(due, (origin, op.class(), answer));
        } else if op.class() == OpClass::Shard {
            self.latencies.push(cx.now.saturating_sub(since));
        }

        // A misrouted request of a local client is handed back, so that the caller can send it to another shard.
        match (origin, op, answer) {
            (
                Origin::Local(id),
                request,
                Reply::Refused(refusal @ (Refusal::WrongEpoch { .. } | Refusal::NoSuchShard { .. })),
            ) if request.class() == OpClass::Shard => {
                cx.effects.misrouted.push((id, Misrouted { request, deadline, refusal }))
            }
            (origin, op, answer) => self.deliver(origin, op.class(), answer, cx),
        }
    }

    fn deliver(&mut self, origin: Origin, class: OpClass, answer: Reply, cx: &mut Context) {
        if matches!(answer, Reply::Refused(Refusal::Busy(_))) {
            add(&cx.config.metrics.busy, 1);
        }
        match origin {
            Origin::Local(id) => cx.effects.answers.push((id, answer)),
            Origin::Peer(peer, id) => cx.outbox.send_any(peer, Message::of_reply(id, class, answer)),
            Origin::Agent => self.report_reply = Some(answer.into_meta()),
        }
    }

    /// Releases the throttled responses that are due, and ends the requests whose deadlines have passed.
    pub(super) fn expire(&mut self, cx: &mut Context) {
        self.release_delayed(cx.now, cx);
        let mut expired = Vec::new();
        self.requests.expired(cx.now, &mut expired);
        for id in expired {
            let Some(pending) = self.requests.get_mut(id) else { continue };
            // The outcome is unknown only for a write that may have been proposed. One that was parked, or was
            // still waiting for a lock, is guaranteed not to have been applied.
            let was_blocked = cx.multi.withdraw(pending.op.shard(), id);
            let executing =
                !was_blocked && pending.place != RequestState::Parked && pending.op.changes_something();
            let answer = if executing {
                Reply::Unknown(UnknownReason::DeadlinePassed)
            } else {
                Reply::Refused(Refusal::DeadlinePassed)
            };
            if !was_blocked {
                cx.multi.abandon(id);
            }
            self.finish(id, answer, cx);
        }
    }

    /// Ends all requests because the core is stopping or has failed.
    pub(super) fn answer_all(&mut self, cx: &mut Context) {
        self.release_delayed(Nanos::MAX, cx);
        let ids: Vec<_> = self.requests.iter().map(|(id, _)| id).collect();
        for id in ids {
            let Some(pending) = self.requests.remove(id) else { continue };
            let answer = if pending.op.changes_something() && pending.place != RequestState::Parked {
                Reply::Unknown(UnknownReason::ShuttingDown)
            } else {
                Reply::Refused(Refusal::Unavailable { reason: "the node is shutting down".into() })
            };
            self.deliver(pending.origin, pending.op.class(), answer, cx);
        }
    }
}

/// Prepares a response of the local replicas for sending. For a peer, space in the send queue is reserved first, so
/// that a rejected page neither holds a view nor releases one.
#[inline]
fn settle(pending: &Pending, mut answer: Reply, cx: &mut Context) -> Reply {
    let op = &pending.op;
    if !op.is_read() && (op.class() != OpClass::Coordination || answer.row_bytes() == 0) {
        return answer;
    }
    if let Origin::Peer(peer, _) = pending.origin {
        if let Op::Read { is_keys_only: true, .. } = op {
            answer.drop_values();
        }
        if let Err(refusal) = cx.connections.reserve(peer, answer.row_bytes(), cx.config.send_queue_bytes_max)
        {
            return Reply::Refused(refusal);
        }
    }
    cx.config.cells.views.hold_rest(cx.now, op.view(), answer)
}

/// The reply for the caller when a peer's response does not match the request. It is unknown what the peer did with
/// the request, and asking again would give the same result.
fn bad_answer(config: &WorkerConfig, peer: CoreAddr, op: &Op, answer: &Reply) -> Reply {
    add(&config.metrics.answers_refused, 1);
    throttled!(
        WARN,
        "a response does not match its request; the peer may be faulty",
        node = config.me.node.0,
        shard = op.shard().0,
        peer = peer.node.0,
        response = kind_of(answer)
    );
    if op.changes_something() {
        return Reply::Unknown(UnknownReason::BadAnswer);
    }
    let reason = format!("the response from node {} does not match the request; check its log", peer.node);
    Reply::Refused(Refusal::Unavailable { reason })
}

/// The kind of a response, for logging without revealing user data.
fn kind_of(answer: &Reply) -> &'static str {
    match answer {
        Reply::Written { .. } => "written",
        Reply::ConditionFailed { .. } => "condition failed",
        Reply::Value(_) => "value",
        Reply::Rows { .. } => "rows",
        Reply::Done => "done",
        Reply::Refused(_) => "refused",
        Reply::Unknown(_) => "unknown",
        _ => "of another lane",
    }
}
