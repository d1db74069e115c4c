//! Where a request goes: to the replicas of this core, to the node that leads, or back with a refusal.
//!
//! A request that was forwarded here is never forwarded on: its origin is told who leads and tries
//! there. So no request travels in circles, and at most one copy of a write is ever under way.
//!
//! A node without a replica of a shard asks its peers in turn, and remembers where it found one. A meta request is
//! routed as a read of the meta shard is, and may be repeated as a read may.

use crate::metrics::add;
use crate::op::{Lane, Op, Reply};
use crate::protocol::control::{ControlError, MetaResult};
use crate::protocol::ops::{Message, check_protocol};
use crate::seam::{Effects, Misrouted, SHARED_COMMAND_BYTES_MAX};
use crate::worker::WorkerConfig;
use crate::worker::connections::Connections;
use crate::worker::core::Core;
use crate::worker::requests::{Origin, Pending, Place};
use bytes::Bytes;
use floe_raft::{Nanos, Planted, is_planted};
use floe_shard::request::{BusyReason, Refusal, RequestId, UnknownReason};
use floe_shard::{Consistency, CoreAddr, NodeId, Route, ShardId, ViewId};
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
            self.retry_or(id, Reply::Unknown(UnknownReason::Disconnected), effects, now);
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
        op: Op,
        effects: &mut Effects,
    ) {
        let beyond = match &op {
            Op::Meta(_) => META_BEYOND,
            // The locks and the pauses that they free bound these.
            op if op.frees() => usize::MAX,
            _ => 0,
        };
        let refusal = if self.stopping.as_ref().is_some_and(|stopping| !stopping.serves()) {
            Some(match origin {
                Origin::Local(_) | Origin::Agent => {
                    Refusal::Unavailable { reason: "the node is shutting down".into() }
                }
                Origin::Peer(..) => Refusal::NotLeader { leader: None },
            })
        } else if op.shard() == ShardId::META && op.lane() == Lane::Shard {
            Some(Refusal::BadCommand {
                reason: "shard 0 is the meta shard, which serves only meta requests".into(),
            })
        } else if deadline <= now {
            Some(Refusal::DeadlinePassed)
        } else if self.requests.len().saturating_sub(beyond) >= self.config.requests_max {
            Some(Refusal::Busy(BusyReason::Requests))
        } else if self.wal.queued_bytes() > self.config.wal.queued_bytes_max && matches!(op, Op::Write { .. })
        {
            Some(Refusal::Busy(BusyReason::UncommittedBytes))
        } else {
            None
        };
        if let Some(refusal) = refusal {
            return self.deliver(origin, &op, Reply::Refused(refusal), effects);
        }
        let place = Place::Parked;
        let pending = Pending { origin, deadline, park_until, since: now, place, asked: 0, op };
        let id = self.requests.insert(pending);
        self.try_once(now, id, effects);
    }

    /// Hands a request to the replicas here, or else to the node that leads, or else parks it.
    pub(crate) fn try_once(&mut self, now: Nanos, id: RequestId, effects: &mut Effects) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        if let Some(view) = pending.op.view() {
            return self.go_on_in(now, id, view, effects);
        }
        pending.place = Place::Submitted;
        let (op, is_local) = (pending.op.clone(), pending.origin.is_local());
        if let Err(reply) = self.check_version(&op) {
            return self.on_answer(now, id, reply, None, effects);
        }
        let (multi, views) = (&mut self.multi, &self.config.cells.views);
        let submitted = match op {
            Op::Write { shard, command } => multi.submit_write(now, id, shard, command),
            Op::Read { shard, range_epoch, query, consistency, .. } => {
                multi.submit_read(now, id, Route { shard, range_epoch }, query, consistency)
            }
            Op::Query { route, key, payload, consistency } => {
                multi.submit_query(now, id, route, key, payload, consistency)
            }
            Op::TransferLeadership { shard, to } => multi.submit_transfer(now, id, shard, to),
            Op::ChangeMembers { shard, changes, force } => {
                multi.submit_member_change(now, id, shard, changes, force)
            }
            Op::Leader(route, request) if route.shard != ShardId::META => {
                multi.submit_to_leader(now, id, route, (*request).clone())
            }
            Op::Holder(node, request) if node == views.node() => {
                return self.finish(now, id, views.serve(now, request), effects);
            }
            Op::Holder(node, _) if is_local => return self.forward(now, id, Some(node), effects),
            Op::Meta(request) => return self.try_meta(now, id, &request, effects),
            Op::Leader(..) | Op::Holder(..) | Op::Transact(_) | Op::Snapshot { .. } => {
                return self.finish(
                    now,
                    id,
                    Reply::bad("the request isn't one for this core".into()),
                    effects,
                );
            }
        };
        if let Err(answer) = submitted {
            self.on_answer(now, id, answer.into(), None, effects);
        }
    }

    /// Reads the next page of a scan from the view that the request names, here or on the node that holds the view.
    fn go_on_in(&mut self, now: Nanos, id: RequestId, view: ViewId, effects: &mut Effects) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        if let Some(state) = self.config.cells.views.get(now, view)
            && let Op::Read { query, .. } = &pending.op
        {
            pending.place = Place::Submitted;
            return self.multi.read_in(id, query.clone(), state);
        }
        let is_local = pending.origin.is_local();
        if is_local && view.node != self.config.me.node && self.connections.reaches(view.node) {
            return self.forward(now, id, Some(view.node), effects);
        }
        self.finish(now, id, Reply::Refused(Refusal::ViewGone), effects);
    }

    /// Takes an answer of the replicas here, or of the core `from`, to which the request was forwarded.
    pub(crate) fn on_answer(
        &mut self,
        now: Nanos,
        id: RequestId,
        answer: Reply,
        from: Option<CoreAddr>,
        effects: &mut Effects,
    ) {
        let answer = self.detour(now, id, &answer, from).unwrap_or(answer);
        let Some(pending) = self.requests.get_mut(id) else { return };
        if from.is_some_and(|from| pending.place != Place::Forwarded(from)) {
            return; // the answer to an earlier try
        }
        if let Some(peer) = from
            && !pending.op.accepts(&answer)
        {
            let in_its_place = bad_answer(&self.config, peer, &pending.op, &answer);
            return self.finish(now, id, in_its_place, effects);
        }
        let answer = match from {
            Some(_) => answer,
            None => settle(&self.config, &mut self.connections, now, pending, answer),
        };
        let is_local = pending.origin.is_local();
        let stays_here = pending.op.consistency() == Some(Consistency::LinearizableLocal);
        let is_transfer = matches!(pending.op, Op::TransferLeadership { .. });
        if let Some(from) = from
            && pending.asked > 0
        {
            note_member(&mut self.members_found, pending.op.shard(), from.node, &answer);
        }
        let (is_meta, is_read) = (pending.op.lane() == Lane::Meta, pending.op.is_read());
        let shard = pending.op.shard();
        if let Reply::Refused(refusal) = &answer
            && let Some(better) = self.successor_of(shard, refusal)
        {
            return self.finish(now, id, better, effects);
        }
        match answer {
            Reply::Value(_) if is_meta => self.ask_placement_driver(now, id, effects),
            // That replica may have been removed long ago, and only the placement driver can tell it.
            Reply::Refused(Refusal::NotLeader { leader: None }) if is_local && is_meta => {
                self.seek(now, id, ShardId::META, from, effects);
            }
            // The replica here will soon find a leader to ask, or get the answer of the leader that it asked.
            Reply::Refused(Refusal::NotLeader { .. }) if is_local && stays_here => self.park(id),
            Reply::Refused(Refusal::NotLeader { leader }) if is_local => {
                self.forward(now, id, leader, effects)
            }
            Reply::Refused(Refusal::NoSuchShard { shard }) if is_local && self.exists(shard) => {
                self.seek(now, id, shard, from, effects);
            }
            // Only the leader lets a read wait for a lock.
            Reply::Refused(Refusal::Locked { leader }) if is_local && is_read => {
                self.forward(now, id, leader, effects)
            }
            Reply::Refused(Refusal::Overwritten) if is_local => self.park(id),
            // The next leader can take the request in a moment.
            Reply::Refused(Refusal::Busy(BusyReason::Transfer)) if !is_transfer => match is_local {
                true => self.park(id),
                false => {
                    self.finish(now, id, Reply::Refused(Refusal::NotLeader { leader: None }), effects);
                }
            },
            Reply::Unknown(reason) => self.retry_or(id, Reply::Unknown(reason), effects, now),
            answer => self.finish(now, id, answer, effects),
        }
    }

    /// Takes a reply in a control frame. Its id may be that of another lane's op.
    pub(crate) fn on_reply(
        &mut self,
        now: Nanos,
        id: RequestId,
        from: CoreAddr,
        lane: Lane,
        reply: Reply,
        effects: &mut Effects,
    ) {
        if self
            .requests
            .get_mut(id)
            .is_some_and(|it| it.op.lane() == lane && it.place == Place::Forwarded(from))
        {
            match reply {
                Reply::Unknown(_) => self.park(id),
                reply => self.on_answer(now, id, reply, Some(from), effects),
            }
        }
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
            let peer = CoreAddr { node, core: pending.op.shard().core(cores) };
            self.connections.takes_requests(peer).then_some(peer)
        });
        // The node that has just refused the request is still named as the leader: wait a little.
        let Some(peer) = target.filter(|&peer| pending.place != Place::Forwarded(peer)) else {
            return self.park(id);
        };
        let (op, bytes_max) = (&pending.op, self.config.send_queue_bytes_max);
        let refused = match (op.lane(), check_protocol(op, peer.node, self.connections.version(peer))) {
            (Lane::Meta, Err(why)) => Some(MetaResult::Err(ControlError::Refused(why)).into()),
            (Lane::Shard, Err(reason)) => Some(Reply::Refused(Refusal::Unavailable { reason })),
            (Lane::Shard, _) if op.size() > SHORT_BYTES_MAX => {
                self.connections.reserve(peer, op.size(), bytes_max).err().map(Reply::Refused)
            }
            _ => None,
        };
        if let Some(reply) = refused {
            return self.finish(now, id, reply, effects);
        }
        pending.place = Place::Forwarded(peer);
        add(&self.config.metrics.forwarded, u64::from(op.lane() == Lane::Shard));
        self.outbox.send_any(peer, Message::of_op(id.0, me.node, pending.deadline.saturating_sub(now), op));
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
            if let Op::Write { command, .. } = &mut pending.op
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
            |pending: &mut Pending| pending.place == Place::Parked && led.contains(&pending.op.shard());
        let due = BTreeSet::from_iter(
            self.parked.extract_if(.., |id| self.requests.get_mut(*id).is_some_and(is_due)),
        );
        due.into_iter().for_each(|id| self.try_once(now, id, effects));
    }

    /// A read can be tried again whatever happened to it; a write can't.
    fn retry_or(&mut self, id: RequestId, answer: Reply, effects: &mut Effects, now: Nanos) {
        match self.requests.get_mut(id) {
            Some(pending)
                if (!pending.op.changes_something() || is_planted(Planted::DoubleForward))
                    && pending.origin.is_local() =>
            {
                self.park(id);
            }
            Some(_) => self.finish(now, id, answer, effects),
            None => {}
        }
    }

    pub(crate) fn finish(&mut self, now: Nanos, id: RequestId, answer: Reply, effects: &mut Effects) {
        let Some(Pending { origin, deadline, since, op, .. }) = self.requests.remove(id) else { return };
        if op.lane() == Lane::Shard {
            self.latencies.push(now.saturating_sub(since));
        }
        match (origin, op, answer) {
            (
                Origin::Local(id),
                request,
                Reply::Refused(refusal @ (Refusal::WrongEpoch { .. } | Refusal::NoSuchShard { .. })),
            ) if request.lane() == Lane::Shard => {
                effects.misrouted.push((id, Misrouted { request, deadline, refusal }))
            }
            (origin, op, answer) => self.deliver(origin, &op, answer, effects),
        }
    }

    fn deliver(&mut self, origin: Origin, op: &Op, answer: Reply, effects: &mut Effects) {
        if matches!(answer, Reply::Refused(Refusal::Busy(_))) {
            add(&self.config.metrics.busy, 1);
        }
        match origin {
            Origin::Local(id) => effects.answers.push((id, answer)),
            Origin::Peer(peer, id) => self.outbox.send_any(peer, Message::of_reply(id, op.lane(), answer)),
            Origin::Agent => self.agent.reply = Some(answer.into_meta()),
        }
    }

    pub(crate) fn expire(&mut self, now: Nanos, effects: &mut Effects) {
        let mut expired = std::mem::take(&mut self.expired);
        self.requests.expired(now, &mut expired);
        for id in expired.drain(..) {
            let Some(pending) = self.requests.get_mut(id) else { continue };
            let was_blocked = self.multi.withdraw(pending.op.shard(), id);
            let executing = !was_blocked && pending.place != Place::Parked && pending.op.changes_something();
            let answer = if executing {
                Reply::Unknown(UnknownReason::DeadlinePassed)
            } else {
                Reply::Refused(Refusal::DeadlinePassed)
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
            let answer = if pending.op.changes_something() && pending.place != Place::Parked {
                Reply::Unknown(UnknownReason::ShuttingDown)
            } else {
                Reply::Refused(Refusal::Unavailable { reason: "the node is shutting down".into() })
            };
            self.deliver(pending.origin, &pending.op, answer, effects);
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
    mut answer: Reply,
) -> Reply {
    let op = &pending.op;
    if !op.is_read() && (op.lane() != Lane::Coordination || answer.row_bytes() == 0) {
        return answer;
    }
    if let Origin::Peer(peer, _) = pending.origin {
        if let Op::Read { is_keys_only: true, .. } = op {
            answer.drop_values();
        }
        if let Err(refusal) = connections.reserve(peer, answer.row_bytes(), config.send_queue_bytes_max) {
            return Reply::Refused(refusal);
        }
    }
    config.cells.views.hold_rest(now, op.view(), answer)
}

/// Learns from a peer's answer which node has a replica of the shard.
fn note_member(found: &mut BTreeMap<ShardId, NodeId>, shard: ShardId, from: NodeId, answer: &Reply) {
    match answer {
        Reply::Refused(Refusal::NotLeader { leader: Some(leader) }) => found.insert(shard, *leader),
        // A node that knows no leader may be cut off from those that do.
        Reply::Refused(Refusal::NoSuchShard { .. } | Refusal::NotLeader { leader: None }) => {
            found.remove(&shard)
        }
        _ => found.insert(shard, from),
    };
}

/// What the caller gets if a peer's answer doesn't fit the request. Nobody knows what the peer did with the request,
/// and to ask it again would bring the same.
fn bad_answer(config: &WorkerConfig, peer: CoreAddr, op: &Op, answer: &Reply) -> Reply {
    add(&config.metrics.answers_refused, 1);
    tracing::warn!(
        core = %config.me, %peer, shard = %op.shard(), answer = kind_of(answer),
        "a peer's answer doesn't fit the request; is the peer faulty?"
    );
    if op.changes_something() {
        return Reply::Unknown(UnknownReason::BadAnswer);
    }
    let reason = format!("the answer of node {} doesn't fit the request; look at that node's log", peer.node);
    Reply::Refused(Refusal::Unavailable { reason })
}

/// The kind of an answer, without a caller's data.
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
