//! Where a request goes: to the replicas of this core, to the node that leads, or back with a refusal.
//!
//! A request that was forwarded here is never forwarded on: its origin is told who leads and tries
//! there. So no request travels in circles, and at most one copy of a write is ever under way.
//!
//! A node without a replica of a shard asks its peers in turn, and remembers where it found one. A meta request is
//! routed as a read of the meta shard is, and may be repeated as a read may.

use crate::metrics::add;
use crate::protocol::codec::check_protocol;
use crate::protocol::control::{ControlError, ControlMessage, ControlReply, ControlRequest, MetaResult};
use crate::protocol::transaction::{TransactionMessage, result_of};
use crate::seam::{Effects, Misrouted, SHARED_COMMAND_BYTES_MAX};
use crate::views::page_size;
use crate::worker::WorkerConfig;
use bytes::Bytes;

use crate::worker::connections::Connections;
use crate::worker::core::Core;
use crate::worker::requests::{Origin, Pending, Place, Task};
use floe_raft::{Nanos, Planted, is_planted};
use floe_shard::peer::PeerMessage;
use floe_shard::request::{Answer, BusyReason, Refusal, Request, RequestId, UnknownReason};
use floe_shard::{CoreAddr, NodeId, ShardId, ViewId};
use std::collections::{BTreeMap, BTreeSet};

/// Meta requests that are taken beyond `requests_max`, so that a busy node doesn't count as silent.
const META_BEYOND: usize = 256;
/// A request up to this size is forwarded without a reservation.
const SHORT_BYTES_MAX: usize = 512;

impl Core {
    /// A connection is gone. Writes that were forwarded to the peer have an unknown outcome; reads are tried again.
    pub(crate) fn peer_down(&mut self, now: Nanos, peer: CoreAddr, effects: &mut Effects) {
        self.connections.down(peer);
        self.founders.peer_down(peer);
        self.agent.ranges_heard.remove(&peer.node);
        // Messages for the peer must not reach its next process, which numbers its requests anew.
        self.outbox.forget(peer);
        self.held.iter_mut().for_each(|held| held.sends.retain(|(to, _)| *to != peer));
        self.multi.peer_down(now, peer);
        for id in self.forwarded_to(peer) {
            self.retry_or(id, Answer::Unknown(UnknownReason::Disconnected), effects, now);
        }
        // Nobody takes the answers to the requests that the peer forwarded here.
        let from_there = |pending: &Pending| matches!(pending.origin, Origin::Peer(from, _) if from == peer);
        let orphans: Vec<_> =
            self.requests.iter().filter(|(_, pending)| from_there(pending)).map(|(id, _)| id).collect();
        for id in orphans {
            self.multi.abandon(id);
            self.requests.remove(id);
        }
    }

    pub(crate) fn forwarded_to(&self, peer: CoreAddr) -> Vec<RequestId> {
        let there = self.requests.iter().filter(|(_, pending)| pending.place == Place::Forwarded(peer));
        there.map(|(id, _)| id).collect()
    }

    pub(crate) fn admit(
        &mut self,
        now: Nanos,
        origin: Origin,
        deadline: Nanos,
        park_until: Nanos,
        task: Task,
        effects: &mut Effects,
    ) {
        let beyond = match &task {
            Task::Meta(_) => META_BEYOND,
            // The locks and the pauses that they free bound these.
            Task::Transaction(request) if request.frees() => usize::MAX,
            _ => 0,
        };
        let refusal = if self.stopping.as_ref().is_some_and(|stopping| !stopping.serves()) {
            Some(match origin {
                Origin::Local(_) | Origin::Agent => {
                    Refusal::Unavailable { reason: "the node is shutting down".into() }
                }
                Origin::Peer(..) => Refusal::NotLeader { leader: None },
            })
        } else if task.request().is_some_and(|request| request.shard() == ShardId::META) {
            Some(Refusal::BadCommand {
                reason: "shard 0 is the meta shard, which serves only meta requests".into(),
            })
        } else if deadline <= now {
            Some(Refusal::DeadlinePassed)
        } else if self.requests.len().saturating_sub(beyond) >= self.config.requests_max {
            Some(Refusal::Busy(BusyReason::Requests))
        } else if self.wal.queued_bytes() > self.config.wal.queued_bytes_max
            && matches!(task, Task::Shard(Request::Write { .. }))
        {
            Some(Refusal::Busy(BusyReason::UncommittedBytes))
        } else {
            None
        };
        if let Some(refusal) = refusal {
            return self.deliver(origin, &task, Answer::Refused(refusal), effects);
        }
        let place = Place::Parked;
        let pending = Pending { origin, deadline, park_until, since: now, place, asked: 0, task };
        let id = self.requests.insert(pending);
        self.try_once(now, id, effects);
    }

    /// Hands a request to the replicas here, or else to the node that leads, or else parks it.
    pub(crate) fn try_once(&mut self, now: Nanos, id: RequestId, effects: &mut Effects) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        if let Some(view) = pending.task.request().and_then(Request::view) {
            return self.go_on_in(now, id, view, effects);
        }
        pending.place = Place::Submitted;
        let request = match pending.task.clone() {
            Task::Shard(request) => request,
            Task::Meta(request) => return self.try_meta(now, id, &request, effects),
            Task::Transaction(request) => return self.try_transaction(now, id, &request, effects),
        };
        if let Err(answer) = self.check_version(&request).and_then(|()| self.multi.submit(now, id, request)) {
            self.on_answer(now, id, answer, None, effects);
        }
    }

    /// Reads the next page of a scan from the view that the request names, here or on the node that holds the view.
    fn go_on_in(&mut self, now: Nanos, id: RequestId, view: ViewId, effects: &mut Effects) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        if let Some(state) = self.config.cells.views.get(now, view)
            && let Task::Shard(Request::Read { query, .. }) = &pending.task
        {
            pending.place = Place::Submitted;
            return self.multi.read_in(id, query.clone(), state);
        }
        let is_local = pending.origin.is_local();
        if is_local && view.node != self.config.me.node && self.connections.reaches(view.node) {
            return self.forward(now, id, Some(view.node), effects);
        }
        self.finish(now, id, Answer::Refused(Refusal::ViewGone), effects);
    }

    /// Takes an answer of the replicas here, or of the core `from`, to which the request was forwarded.
    pub(crate) fn on_answer(
        &mut self,
        now: Nanos,
        id: RequestId,
        answer: Answer,
        from: Option<CoreAddr>,
        effects: &mut Effects,
    ) {
        let answer = self.detour(now, id, &answer, from).unwrap_or(answer);
        let Some(pending) = self.requests.get_mut(id) else { return };
        if from.is_some_and(|from| pending.place != Place::Forwarded(from)) {
            return; // the answer to an earlier try
        }
        let request = pending.task.request();
        if let Some(peer) = from
            && !request.map_or(matches!(answer, Answer::Refused(_)), |request| request.accepts(&answer))
        {
            let in_its_place = bad_answer(&self.config, peer, &pending.task, &answer);
            return self.finish(now, id, in_its_place, effects);
        }
        let answer = match from {
            Some(_) => answer,
            None => settle(&self.config, &mut self.connections, now, pending, answer),
        };
        let is_local = pending.origin.is_local();
        let stays_here = request.is_some_and(Request::is_for_local_replica);
        let is_transfer = matches!(request, Some(Request::TransferLeadership { .. }));
        if let Some(from) = from
            && pending.asked > 0
        {
            note_member(&mut self.members_found, pending.task.shard(), from.node, &answer);
        }
        let (is_meta, is_read) = (pending.task.is_meta(), matches!(request, Some(Request::Read { .. })));
        let shard = pending.task.shard();
        if let Answer::Refused(refusal) = &answer
            && let Some(better) = self.successor_of(shard, refusal)
        {
            return self.finish(now, id, better, effects);
        }
        match answer {
            Answer::Value(_) if is_meta => self.ask_placement_driver(now, id, effects),
            // That replica may have been removed long ago, and only the placement driver can tell it.
            Answer::Refused(Refusal::NotLeader { leader: None }) if is_local && is_meta => {
                self.seek(now, id, ShardId::META, from, effects);
            }
            // The replica here will soon find a leader to ask, or get the answer of the leader that it asked.
            Answer::Refused(Refusal::NotLeader { .. }) if is_local && stays_here => self.park(id),
            Answer::Refused(Refusal::NotLeader { leader }) if is_local => {
                self.forward(now, id, leader, effects)
            }
            Answer::Refused(Refusal::NoSuchShard { shard }) if is_local && self.exists(shard) => {
                self.seek(now, id, shard, from, effects);
            }
            // Only the leader lets a read wait for a lock.
            Answer::Refused(Refusal::Locked { leader }) if is_local && is_read => {
                self.forward(now, id, leader, effects)
            }
            Answer::Refused(Refusal::Overwritten) if is_local => self.park(id),
            // The next leader can take the request in a moment.
            Answer::Refused(Refusal::Busy(BusyReason::Transfer)) if !is_transfer => match is_local {
                true => self.park(id),
                false => {
                    self.finish(now, id, Answer::Refused(Refusal::NotLeader { leader: None }), effects);
                }
            },
            Answer::Unknown(reason) => self.retry_or(id, Answer::Unknown(reason), effects, now),
            answer => self.finish(now, id, answer, effects),
        }
    }

    /// Takes what came of a meta request that was forwarded to the core `from`.
    pub(crate) fn on_reply(
        &mut self,
        now: Nanos,
        id: RequestId,
        from: CoreAddr,
        reply: MetaResult,
        effects: &mut Effects,
    ) {
        let is_awaited = |it: &&mut Pending| it.task.is_meta() && it.place == Place::Forwarded(from);
        let Some(pending) = self.requests.get_mut(id).filter(is_awaited) else { return };
        if let Some(refusal) = reply.as_ref().err().and_then(ControlError::for_routing) {
            return self.on_answer(now, id, Answer::Refused(refusal), Some(from), effects);
        }
        if pending.asked > 0 {
            self.members_found.insert(ShardId::META, from.node);
        }
        self.finish_meta(id, reply, effects);
    }

    pub(crate) fn forward(
        &mut self,
        now: Nanos,
        id: RequestId,
        leader: Option<NodeId>,
        effects: &mut Effects,
    ) {
        let me = self.config.me;
        let Some(pending) = self.requests.get_mut(id) else { return };
        let target = leader.filter(|&node| node != me.node).and_then(|node| {
            let cores = self.connections.cores_of(node)?;
            let peer = CoreAddr { node, core: pending.task.shard().core(cores) };
            self.connections.takes_requests(peer).then_some(peer)
        });
        // The node that has just refused the request is still named as the leader: wait a little.
        let Some(peer) = target.filter(|&peer| pending.place != Place::Forwarded(peer)) else {
            return self.park(id);
        };
        if let Some(request) = pending.task.request()
            && let Err(refusal) = check_protocol(request, peer.node, self.connections.version(peer))
        {
            return self.finish(now, id, Answer::Refused(refusal), effects);
        }
        if matches!(&pending.task, Task::Meta(request) if !request.fits(self.connections.version(peer))) {
            let why = format!("node {} runs an older release: upgrade it", peer.node.0);
            return self.finish_meta(id, Err(ControlError::Refused(why)), effects);
        }
        if let Some(bytes) =
            pending.task.request().map(Request::size).filter(|bytes| *bytes > SHORT_BYTES_MAX)
            && let Err(refusal) = self.connections.reserve(peer, bytes, self.config.send_queue_bytes_max)
        {
            return self.finish(now, id, Answer::Refused(refusal), effects);
        }
        pending.place = Place::Forwarded(peer);
        let (id, remaining_ns) = (id.0, pending.deadline.saturating_sub(now));
        match pending.task.clone() {
            Task::Shard(request) => {
                add(&self.config.metrics.forwarded, 1);
                self.outbox.send(peer, PeerMessage::Request { id, origin: me.node, remaining_ns, request });
            }
            Task::Transaction(request) => self
                .outbox
                .send_transaction(peer, TransactionMessage::Request(id, remaining_ns, (*request).clone())),
            Task::Meta(request) => {
                let request = ControlRequest::Meta((*request).clone());
                self.outbox.send_control(peer, ControlMessage::Request { id, remaining_ns, request });
            }
        }
    }

    /// Whether the cluster has such a shard.
    fn exists(&self, shard: ShardId) -> bool {
        shard == ShardId::META
            || self.members_found.contains_key(&shard)
            || self.config.cells.routing_table.map().get(shard).is_some()
    }

    /// Forwards a request for a shard that has no replica here: to the node where a replica was found last, else to all
    /// other nodes in turn. Members change, and nodes without a replica aren't told.
    fn seek(
        &mut self,
        now: Nanos,
        id: RequestId,
        shard: ShardId,
        from: Option<CoreAddr>,
        effects: &mut Effects,
    ) {
        let cluster_state = self.config.cluster_state.as_ref().filter(|_| shard == ShardId::META);
        let is_too_old =
            |node: &NodeId| cluster_state.is_some_and(|cluster_state| cluster_state.pins().is_older(*node));
        // A node that refuses this one is connected for a moment, too. A request that was sent there would have an
        // unknown outcome.
        let in_reach = |node: &NodeId| self.connections.hears_of(*node, shard) && !is_too_old(node);
        let Some(pending) = self.requests.get_mut(id) else { return };
        let next = match self.members_found.get(&shard).copied().filter(in_reach) {
            Some(node) => Some(node),
            None => {
                let all: Vec<_> = self.connections.nodes().filter(in_reach).collect();
                let turn = pending.asked % all.len().max(1);
                // After all nodes were asked in vain the request waits a little: a replica may just be moving from node
                // to node.
                all.get(turn).copied().filter(|_| from.is_none() || turn > 0)
            }
        };
        pending.asked += usize::from(next.is_some());
        self.forward(now, id, next, effects);
    }

    pub(crate) fn park(&mut self, id: RequestId) {
        if let Some(pending) = self.requests.get_mut(id) {
            pending.place = Place::Parked;
            self.parked.push(id);
            // A write that may wait for seconds must not keep the buffer that it shares with others.
            if let Task::Shard(Request::Write { command, .. }) = &mut pending.task
                && command.len() <= SHARED_COMMAND_BYTES_MAX
                && !command.is_unique()
            {
                *command = Bytes::copy_from_slice(command);
            }
        }
    }

    /// Tries at once what is parked for shards that have split and just got a leader, since their callers' pause is
    /// short.
    pub(crate) fn unpark_split(
        &mut self,
        now: Nanos,
        leaders: &[(ShardId, Option<NodeId>)],
        effects: &mut Effects,
    ) {
        let has_split = |shard: &ShardId| self.multi.descriptor(*shard).is_some_and(|it| it.epoch.range > 1);
        let led = Vec::from_iter(
            leaders.iter().filter_map(|(shard, leader)| leader.map(|_| *shard)).filter(has_split),
        );
        if led.is_empty() {
            return;
        }
        let is_due =
            |pending: &mut Pending| pending.place == Place::Parked && led.contains(&pending.task.shard());
        let due = BTreeSet::from_iter(
            self.parked.extract_if(.., |id| self.requests.get_mut(*id).is_some_and(is_due)),
        );
        due.into_iter().for_each(|id| self.try_once(now, id, effects));
    }

    /// A read can be tried again whatever happened to it; a write can't.
    fn retry_or(&mut self, id: RequestId, answer: Answer, effects: &mut Effects, now: Nanos) {
        match self.requests.get_mut(id) {
            Some(pending)
                if (!pending.task.changes_something() || is_planted(Planted::DoubleForward))
                    && pending.origin.is_local() =>
            {
                self.park(id);
            }
            Some(_) => self.finish(now, id, answer, effects),
            None => {}
        }
    }

    pub(crate) fn finish(&mut self, now: Nanos, id: RequestId, answer: Answer, effects: &mut Effects) {
        let Some(Pending { origin, deadline, since, task, .. }) = self.requests.remove(id) else { return };
        if !task.is_meta() {
            self.latencies.push(now.saturating_sub(since));
        }
        match (origin, task, answer) {
            (
                Origin::Local(id),
                Task::Shard(request),
                Answer::Refused(refusal @ (Refusal::WrongEpoch { .. } | Refusal::NoSuchShard { .. })),
            ) => effects.misrouted.push((id, Misrouted { request, deadline, refusal })),
            (origin, task, answer) => self.deliver(origin, &task, answer, effects),
        }
    }

    pub(crate) fn finish_meta(&mut self, id: RequestId, reply: MetaResult, effects: &mut Effects) {
        if let Some(pending) = self.requests.remove(id) {
            self.deliver_reply(pending.origin, reply, effects);
        }
    }

    fn deliver(&mut self, origin: Origin, task: &Task, answer: Answer, effects: &mut Effects) {
        if matches!(answer, Answer::Refused(Refusal::Busy(_))) {
            add(&self.config.metrics.busy, 1);
        }
        match (task, origin) {
            (Task::Shard(_), Origin::Local(id)) => effects.answers.push((id, answer)),
            (Task::Shard(_), Origin::Peer(peer, id)) => {
                self.outbox.send(peer, PeerMessage::Answer { id, answer })
            }
            (Task::Transaction(_), _) => self.deliver_result(origin, result_of(answer), effects),
            _ => self.deliver_reply(origin, Err(ControlError::of_routing(answer)), effects),
        }
    }

    fn deliver_reply(&mut self, origin: Origin, reply: MetaResult, effects: &mut Effects) {
        match origin {
            Origin::Local(id) => effects.replies.push((id, reply)),
            Origin::Peer(peer, id) => {
                self.outbox.send_control(peer, ControlMessage::Reply(id, reply.map(ControlReply::Meta)))
            }
            Origin::Agent => self.agent.reply = Some(reply),
        }
    }

    pub(crate) fn expire(&mut self, now: Nanos, effects: &mut Effects) {
        let mut expired = std::mem::take(&mut self.expired);
        self.requests.expired(now, &mut expired);
        for id in expired.drain(..) {
            let Some(pending) = self.requests.get_mut(id) else { continue };
            let was_blocked = self.multi.withdraw(pending.task.shard(), id);
            let executing =
                !was_blocked && pending.place != Place::Parked && pending.task.changes_something();
            let answer = if executing {
                Answer::Unknown(UnknownReason::DeadlinePassed)
            } else {
                Answer::Refused(Refusal::DeadlinePassed)
            };
            if !was_blocked {
                self.multi.abandon(id);
            }
            self.finish(now, id, answer, effects);
        }
        self.expired = expired;
    }

    pub(crate) fn answer_all(&mut self, effects: &mut Effects) {
        let ids: Vec<_> = self.requests.iter().map(|(id, _)| id).collect();
        for id in ids {
            let Some(pending) = self.requests.remove(id) else { continue };
            let answer = if pending.task.changes_something() && pending.place != Place::Parked {
                Answer::Unknown(UnknownReason::ShuttingDown)
            } else {
                Answer::Refused(Refusal::Unavailable { reason: "the node is shutting down".into() })
            };
            self.deliver(pending.origin, &pending.task, answer, effects);
        }
    }
}

/// Makes an answer of the replicas here ready to leave. Rows for a peer get their room first, so that a page which is
/// refused neither holds a view nor releases one.
#[inline]
fn settle(
    config: &WorkerConfig,
    connections: &mut Connections,
    now: Nanos,
    pending: &Pending,
    mut answer: Answer,
) -> Answer {
    let Task::Shard(request @ Request::Read { .. }) = &pending.task else { return answer };
    if let Origin::Peer(peer, _) = pending.origin {
        if page_size::is_keys_only(request) {
            page_size::drop_values(&mut answer);
        }
        if let Err(refusal) = connections.reserve(peer, answer.row_bytes(), config.send_queue_bytes_max) {
            return Answer::Refused(refusal);
        }
    }
    config.cells.views.hold_rest(now, request.view(), answer)
}

/// Learns from a peer's answer which node has a replica of the shard.
fn note_member(found: &mut BTreeMap<ShardId, NodeId>, shard: ShardId, from: NodeId, answer: &Answer) {
    match answer {
        Answer::Refused(Refusal::NotLeader { leader: Some(leader) }) => found.insert(shard, *leader),
        // A node that knows no leader may be cut off from those that do.
        Answer::Refused(Refusal::NoSuchShard { .. } | Refusal::NotLeader { leader: None }) => {
            found.remove(&shard)
        }
        _ => found.insert(shard, from),
    };
}

/// What the caller gets if a peer's answer doesn't fit the request. Nobody knows what the peer did with the request,
/// and to ask it again would bring the same.
fn bad_answer(config: &WorkerConfig, peer: CoreAddr, task: &Task, answer: &Answer) -> Answer {
    add(&config.metrics.answers_refused, 1);
    tracing::warn!(
        core = %config.me, %peer, shard = %task.shard(), answer = kind_of(answer),
        "a peer's answer doesn't fit the request; is the peer faulty?"
    );
    if task.changes_something() {
        return Answer::Unknown(UnknownReason::BadAnswer);
    }
    let reason = format!("the answer of node {} doesn't fit the request; look at that node's log", peer.node);
    Answer::Refused(Refusal::Unavailable { reason })
}

/// The kind of an answer, without a caller's data.
fn kind_of(answer: &Answer) -> &'static str {
    match answer {
        Answer::Written { .. } => "written",
        Answer::ConditionFailed { .. } => "condition failed",
        Answer::Value(_) => "value",
        Answer::Rows { .. } => "rows",
        Answer::Done => "done",
        Answer::Refused(_) => "refused",
        Answer::Unknown(_) => "unknown",
    }
}
