//! The requests of a remote client, and where each of them goes. Plain data: time is an argument, and nothing here
//! touches a socket.

use super::call::{Call, Done, SpareBuffers};
use super::leaders::Leaders;
use super::link::{MISFIT, is_turned_away};
use super::lookups::{Lookups, Waiter};
use super::pool::{PageState, Pool, SILENT_AFTER_NS};
use super::slab::Slab;
use super::usage::Usage;
use crate::mailbox::completions::Places;
use crate::session::frames::Outgoing;
use bytes::Bytes;
use floe_core::op::{Lane, NODE_STOPPED, Reply};
use floe_core::placement::PROTOCOL_0_4;
use floe_core::protocol::codec::{ClientMessage, Info, MapInfo, PlainAnswer, encode_info};
use floe_core::protocol::control::listing::{LEADERS_MAX, Lookup, Members};
use floe_core::protocol::control::{ControlError, ControlMessage, ControlReply};
use floe_core::protocol::ops::{Message, check_protocol};
use floe_core::protocol::transaction::TransactionMessage;
use floe_core::protocol::v5;
use floe_core::routing::routing_table::Position;
use floe_raft::Nanos;
use floe_shard::peer::PeerMessage;
use floe_shard::{Descriptor, KeyRange, NodeId, Refusal, ReplicaPlace, ShardId, ShardMap, UnknownReason};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const MS: Nanos = 1_000_000;
/// Requests in one frame: a bigger one would only make its first request wait.
const FRAME_REQUESTS_MAX: usize = 1024;
/// The shortest time between two looks at the clock. Parked requests are tried again that often.
const TICK_MIN_NS: Nanos = 10 * MS;
/// The longest one while requests are under way.
const TICK_MAX_NS: Nanos = 250 * MS;
/// How often each connection has a heartbeat while calls are under way. The answer says who leads, and shows that the
/// node is alive.
const ASK_EVERY_NS: Nanos = 500 * MS;
/// After this long without an answer to a heartbeat, a node's connection is closed.
const DEAD_AFTER_NS: Nanos = 10_000 * MS;
/// How long the client waits beyond a request's deadline. The node itself answers at the deadline, and knows more about
/// the outcome.
const GRACE_NS: Nanos = 50 * MS;

/// Where a request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// In no queue: no node is in reach.
    Parked,
    /// In the queue of this connection; no node has seen it.
    Queued(usize),
    /// Sent on this connection.
    Sent(usize),
}

/// A request without an answer.
pub(super) struct Pending {
    call: Call,
    deadline: Nanos,
    place: Place,
    /// The connection where it was refused or lost last.
    avoid: Option<usize>,
    /// Why it was refused last: it surely had no effect there.
    refusal: Option<Box<Refusal>>,
}

/// Everything that a client knows and waits for.
#[derive(Default)]
pub(super) struct Table {
    pub(super) requests: Slab<Pending>,
    pub(super) usage: Usage,
    /// Where the answers to plain calls go.
    pub(super) places: Places,
    pub(super) spare_buffers: SpareBuffers,
    pub(super) lookups: Lookups,
    pub(super) links: Pool,
    /// Whether a node has told any ranges yet.
    pub(super) has_ranges: bool,
    pub(super) closed: bool,
    /// The I/O thread must be woken for a new request.
    pub(super) is_asleep: bool,
    /// The cluster of the first node that answered; 0 before that.
    pub(super) cluster: u128,
    leaders: Leaders,
    /// As they were when the range was looked up. A node that has lost its replica since then forwards.
    replicas: BTreeMap<ShardId, Arc<[ReplicaPlace]>>,
    /// The whole map that an older node has told last.
    pub(super) told: Arc<ShardMap>,
    /// Its version; 0 = there is none.
    pub(super) version: u64,
    /// When the clock was looked at last.
    now: Nanos,
    /// Lower bound of all deadlines.
    earliest: Nanos,
    /// If false, surely no request is parked.
    has_parked: bool,
}

impl Table {
    /// Takes a new call, and routes it.
    pub(super) fn start(&mut self, call: Call, deadline: Nanos) {
        self.usage.add(&call);
        self.earliest = if self.requests.is_empty() { deadline } else { self.earliest.min(deadline) };
        let id = self.requests.insert(Pending {
            call,
            deadline,
            place: Place::Parked,
            avoid: None,
            refusal: None,
        });
        self.route(id);
    }

    #[inline]
    fn remove(&mut self, id: u64) -> Option<Pending> {
        let pending = self.requests.remove(id)?;
        self.usage.remove(&pending.call);
        Some(pending)
    }

    fn end(&mut self, id: u64, answer: Reply) -> Option<Done> {
        self.remove(id).map(|pending| pending.call.end(answer, pending.deadline))
    }

    /// Puts a request into the queue that suits, or parks it.
    fn route(&mut self, id: u64) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        // A plain request names no view, and nodes of all protocols know it.
        let request = if let Call::Op(request, _) = &pending.call { Some(request) } else { None };
        let (view, shard) = (request.and_then(|request| request.view()), pending.call.shard());
        let best = view.map(|view| view.node).or_else(|| {
            let leader = self.leaders.get(shard?)?;
            let may_go_nearer = pending.call.is_stale_read() && pending.avoid.is_none();
            let replicas = if may_go_nearer { self.replicas.get(&shard?) } else { None };
            replicas.and_then(|all| self.links.much_nearer(leader, all)).or(Some(leader))
        });
        let mut target = self.links.choose(self.now, best, pending.avoid);
        if best.is_none() && shard.is_some() {
            self.links.want_another();
        }
        if let Some(at) = target
            && let Some(node) = self.links[at].node
            && let Some(Err(reason)) = request.map(|op| check_protocol(op, node, self.links[at].protocol))
        {
            let refusal = Refusal::Unavailable { reason };
            (pending.refusal, pending.avoid, target) = (Some(Box::new(refusal)), Some(at), None);
            self.links.want_all();
        }
        pending.place = Place::Parked;
        self.has_parked |= target.is_none();
        if let Some(at) = target {
            pending.place = Place::Queued(at);
            self.links[at].queue.push_back(id);
        }
    }

    /// Takes the requests that a connection sends next. From now on they count as sent.
    pub(super) fn take_requests(&mut self, at: usize, now: Nanos) -> Outgoing {
        let (link, mut out) = (&mut self.links[at], Outgoing::default());
        let count = link.queue.len().min(FRAME_REQUESTS_MAX);
        for id in link.queue.drain(..count) {
            let Some(pending) = self.requests.get_mut(id).filter(|it| it.place == Place::Queued(at)) else {
                continue;
            };
            pending.place = Place::Sent(at);
            if let Some(shard) = pending.call.shard()
                && link.used.len() < LEADERS_MAX
                && link.used.last() != Some(&shard)
            {
                link.used.push(shard);
            }
            let (origin, remaining_ns) = (NodeId(0), pending.deadline.saturating_sub(now));
            let message = |request| PeerMessage::Request { id, origin, remaining_ns, request };
            match &pending.call {
                Call::Plain(call) if out.messages.is_empty() => {
                    if out.plain.is_empty() {
                        out.plain.reserve(count, call.payload.len());
                    }
                    out.plain.request(id, remaining_ns, call.request, &call.payload);
                }
                // It must not overtake the messages before it.
                Call::Plain(call) => {
                    out.messages.push(message(call.request.with(Bytes::copy_from_slice(&call.payload))));
                }
                Call::Op(op, _) if link.protocol < PROTOCOL_0_4 && op.lane() == Lane::Coordination => {
                    op.for_0_3().iter().for_each(|op| out.push(Message::of_op(id, origin, remaining_ns, op)));
                }
                Call::Op(op, _) => match Message::of_op(id, origin, remaining_ns, op) {
                    Message::Control(message) if !link.has_pages => {
                        out.messages.extend(v5::encode(message, origin))
                    }
                    message => out.push(message),
                },
            }
        }
        out
    }

    /// Takes the frames with a connection's heartbeat and its lookup of ranges, as far as they are due.
    pub(super) fn take_questions(&mut self, at: usize, map: &ShardMap) -> Vec<Option<Vec<u8>>> {
        let (link, mut lookups) = (&mut self.links[at], Vec::new());
        if std::mem::take(&mut link.asks) {
            let used = BTreeSet::from_iter(link.used.drain(..)).into_iter();
            let known = used.filter_map(|shard| Some((shard.0, map.get(shard)?.epoch.range)));
            lookups.extend([Lookup::Members, Lookup::Leaders(known.collect())]);
        }
        if link.page == PageState::Due {
            let first = || (!self.has_ranges).then(|| (Lookup::ranges_from(b""), Position::At(Bytes::new())));
            link.page =
                self.lookups.next(map).or_else(first).map_or(PageState::None, |(lookup, position)| {
                    lookups.push(lookup);
                    PageState::Awaited(position)
                });
        }
        // An older node's map answers all of that.
        if !link.has_pages && !lookups.is_empty() {
            return vec![encode_info(&Info::AskMap { known: self.version })];
        }
        lookups.into_iter().map(Lookup::encode).collect()
    }

    /// Has a call wait for ranges.
    pub(super) fn look_up(&mut self, waiter: Waiter) {
        self.lookups.push(waiter);
        self.maybe_ask_for_page();
    }

    /// Has a node asked for a page if calls wait, unless a node that works is asked already.
    fn maybe_ask_for_page(&mut self) {
        let now = self.now;
        if self.lookups.is_empty()
            || self.links.iter().any(|link| link.works(now) && link.page != PageState::None)
        {
            return;
        }
        if let Some(at) = self.links.choose(now, None, None) {
            self.links[at].page = PageState::Due;
        }
    }

    pub(super) fn up(&mut self, at: usize, node: NodeId, has_pages: bool) {
        self.links.up(at, node, has_pages);
        if !self.has_ranges {
            self.links[at].page = PageState::Due;
        }
        self.maybe_ask_for_page();
        self.route_parked();
    }

    /// The connection is gone. Requests that have not left go elsewhere, and so do reads. Writes that have left have an
    /// unknown outcome.
    pub(super) fn down(&mut self, at: usize, reason: String) -> Vec<Done> {
        self.links.down(at, reason);
        self.maybe_ask_for_page();
        self.on_link(at).into_iter().filter_map(|id| self.lose(id, at)).collect()
    }

    /// The node there stops. It has answered all requests that it took in, and refused the rest. So the rest go to
    /// other nodes, writes too.
    fn stops(&mut self, at: usize) {
        self.links[at].given_up = Some("the node stops");
        self.links[at].queue.clear();
        for id in self.on_link(at) {
            let pending = self.requests.get_mut(id).expect("listed right above");
            (pending.place, pending.avoid) = (Place::Parked, Some(at));
            self.has_parked = true;
        }
    }

    fn lose(&mut self, id: u64, at: usize) -> Option<Done> {
        let pending = self.requests.get_mut(id)?;
        if pending.place == Place::Sent(at) && pending.call.changes_something() {
            return self.end(id, Reply::Unknown(UnknownReason::Disconnected));
        }
        pending.avoid = Some(at);
        self.route(id);
        None
    }

    /// The requests that are queued for a link, or were sent on it.
    fn on_link(&self, at: usize) -> Vec<u64> {
        self.requests.ids_of(|pending| pending.place == Place::Queued(at) || pending.place == Place::Sent(at))
    }

    fn route_parked(&mut self) {
        if !std::mem::take(&mut self.has_parked) {
            return;
        }
        for id in self.requests.ids_of(|pending| pending.place == Place::Parked) {
            self.route(id);
        }
    }

    /// Takes in the answers of a frame. Returns what callers get.
    pub(super) fn on_answers(&mut self, at: usize, messages: Vec<ClientMessage>) -> Vec<Done> {
        let mut done = Vec::with_capacity(messages.len());
        let mut messages = messages.into_iter();
        while let Some(message) = messages.next() {
            if let [_, _, _, ClientMessage::Answer { id, .. }, ..] = messages.as_slice() {
                self.requests.prefetch(*id);
            }
            match message {
                ClientMessage::Answer { id, answer } if self.is_success(at, id, &answer) => {
                    if let Some(Pending { call: Call::Plain(call), .. }) = self.remove(id) {
                        self.spare_buffers.give_back(call.payload);
                        done.push(Done::Succeeded(call.block, call.place, answer));
                    }
                }
                other => done.extend(other.into_message().and_then(|message| self.on_message(at, message))),
            }
        }
        done
    }

    /// Whether the answer is that of a plain call which was sent on this connection last, and has succeeded.
    fn is_success(&self, at: usize, id: u64, answer: &PlainAnswer) -> bool {
        self.requests.get(id).is_some_and(|it| it.place == Place::Sent(at) && it.call.succeeds_by(answer))
    }

    fn on_message(&mut self, at: usize, message: PeerMessage) -> Option<Done> {
        let is_meta = |id| self.requests.get(id).is_some_and(|pending| pending.call.lane() == Lane::Meta);
        if !self.links[at].has_pages
            && let Some(control) = v5::decode(&message, is_meta)
        {
            return self.on_control(at, control);
        }
        let PeerMessage::Answer { id, answer } = message else { return None };
        self.on_answer(at, id, answer.into())
    }

    /// Takes in a farewell, or the reply to a meta request. Returns what its caller gets.
    pub(super) fn on_control(&mut self, at: usize, message: ControlMessage) -> Option<Done> {
        if message == ControlMessage::Farewell {
            self.stops(at);
        }
        let ControlMessage::Reply(id, reply) = message else { return None };
        let reply = reply.and_then(|reply| match reply {
            ControlReply::Meta(reply) => Ok(reply),
            _ => Err(ControlError::Unanswered(MISFIT.into())),
        });
        self.requests.get(id).filter(|pending| pending.call.lane() == Lane::Meta)?;
        self.on_answer(at, id, reply.into())
    }

    /// Takes in what came of a transaction's request. Returns what its caller gets.
    pub(super) fn on_transaction(&mut self, at: usize, message: TransactionMessage) -> Option<Done> {
        let TransactionMessage::Reply(id, result) = message else { return None };
        self.requests.get(id).filter(|pending| pending.call.lane() == Lane::Coordination)?;
        self.on_answer(at, id, result.into())
    }

    /// Takes in an answer. Returns what the caller gets, or `None` if the request is tried elsewhere.
    fn on_answer(&mut self, at: usize, id: u64, answer: Reply) -> Option<Done> {
        let pending = self.requests.get_mut(id).filter(|pending| pending.place == Place::Sent(at))?;
        let answer = match answer {
            answer if !pending.call.accepts(&answer) => bad_answer(pending),
            Reply::Refused(refusal @ (Refusal::Unavailable { .. } | Refusal::NotLeader { .. })) => {
                pending.avoid = Some(at);
                // `NotLeader` isn't kept: if no node finds a leader, the request ends as timed out.
                pending.refusal = match refusal {
                    // That text says that no retry helps, which holds only for a client inside the node.
                    Refusal::Unavailable { reason } if reason == NODE_STOPPED => {
                        Some(Refusal::Unavailable { reason: "the node has shut down".into() }.into())
                    }
                    other => matches!(other, Refusal::Unavailable { .. }).then(|| other.into()),
                };
                // The request is parked first. If this is the only node, it would otherwise be asked without a pause.
                pending.place = Place::Parked;
                self.has_parked = true;
                return None;
            }
            // A near replica lags, and the leader doesn't.
            Reply::Refused(Refusal::TooStale { .. })
                if pending.avoid.is_none()
                    && pending
                        .call
                        .shard()
                        .and_then(|it| self.leaders.get(it))
                        .is_some_and(|it| Some(it) != self.links[at].node) =>
            {
                (pending.avoid, pending.place) = (Some(at), Place::Parked);
                self.has_parked = true;
                return None;
            }
            Reply::Unknown(_) if !pending.call.changes_something() => {
                (pending.avoid, pending.place) = (Some(at), Place::Parked);
                self.has_parked = true;
                return None;
            }
            answer => answer,
        };
        if let Reply::Refused(Refusal::WrongEpoch { .. } | Refusal::OutOfRange { .. }) = answer {
            self.links[at].asks |= !self.links[at].has_pages;
        }
        self.end(id, answer)
    }

    fn is_idle(&self) -> bool {
        self.requests.is_empty() && self.lookups.is_empty()
    }

    /// When [`Table::tick`] is due.
    pub(super) fn tick_at(&self) -> Nanos {
        match () {
            () if self.is_idle() => Nanos::MAX,
            () if self.has_parked || !self.lookups.is_empty() => self.now + TICK_MIN_NS,
            () => self.earliest.clamp(self.now + TICK_MIN_NS, self.now + TICK_MAX_NS),
        }
    }

    /// Moves the time on. Returns the requests that nobody answered in time.
    pub(super) fn tick(&mut self, now: Nanos) -> Vec<Done> {
        self.now = now;
        let busy = !self.is_idle();
        for link in self.links.iter_mut() {
            if busy && link.is_up() && link.asked_at.is_none() && now >= link.asked_last + ASK_EVERY_NS {
                (link.asks, link.asked_at, link.asked_last) = (true, Some(now), now);
            }
            if link.is_silent(now, DEAD_AFTER_NS) {
                link.given_up = Some("the node doesn't answer");
            }
        }
        self.leave_silent(now);
        self.route_parked();
        self.maybe_ask_for_page();
        let mut late = self.expire(now);
        late.extend(self.expire_lookups(now));
        late
    }

    /// Takes from silent nodes what can go elsewhere: reads, and requests that have not left.
    fn leave_silent(&mut self, now: Nanos) {
        for at in 0..self.links.len() {
            if !self.links[at].is_silent(now, SILENT_AFTER_NS) {
                continue;
            }
            self.links[at].queue.clear();
            for id in self.on_link(at) {
                let pending = self.requests.get_mut(id).expect("listed right above");
                if pending.place == Place::Queued(at) || !pending.call.changes_something() {
                    (pending.place, pending.avoid) = (Place::Parked, Some(at));
                    self.has_parked = true;
                }
            }
        }
    }

    fn expire(&mut self, now: Nanos) -> Vec<Done> {
        if self.requests.is_empty() || now < self.earliest {
            return Vec::new();
        }
        let is_late = |pending: &Pending| {
            let grace = if matches!(pending.place, Place::Sent(_)) { GRACE_NS } else { 0 };
            pending.deadline.saturating_add(grace) <= now
        };
        let late = self.requests.ids_of(is_late);
        let turned_away = self.turned_away().map(Box::new);
        let late = late.into_iter().filter_map(|id| self.remove(id)).map(|mut pending| {
            pending.refusal = pending.refusal.or_else(|| turned_away.clone());
            unanswered(pending)
        });
        let late = late.collect();
        self.earliest = self.requests.values().map(|pending| pending.deadline).min().unwrap_or(Nanos::MAX);
        late
    }

    /// No request of these calls has left.
    fn expire_lookups(&mut self, now: Nanos) -> Vec<Done> {
        let late = self.lookups.take(|waiter| waiter.deadline <= now).into_iter();
        late.map(|waiter| {
            let refusal = self.turned_away().unwrap_or(Refusal::DeadlinePassed);
            Done::Answer(waiter.slot, Box::new(Reply::Refused(refusal)))
        })
        .collect()
    }

    /// The reason if no node is in reach because they all serve as many clients as they may, or TLS fails.
    fn turned_away(&self) -> Option<Refusal> {
        if self.links.iter().any(|link| link.is_up()) {
            return None;
        }
        let reason =
            self.links.iter().filter_map(|link| link.failure.clone()).find(|why| is_turned_away(why))?;
        Some(Refusal::Unavailable { reason })
    }

    /// Takes out all requests without an answer, because the client is dropped.
    pub(super) fn take_all(&mut self) -> Vec<Done> {
        let ids = self.requests.ids_of(|_| true);
        let mut all = self.expire_lookups(Nanos::MAX);
        all.extend(ids.into_iter().filter_map(|id| self.remove(id)).map(unanswered));
        all
    }

    /// Takes in which nodes there are, and closes the unused connections to those that have left.
    pub(super) fn on_members(&mut self, members: Members) {
        self.links.on_members(members);
        for at in self.links.spare() {
            if self.on_link(at).is_empty() {
                self.links[at].given_up = Some("the node has left the cluster");
            }
        }
    }

    /// Takes in the answer to a heartbeat. The node was sent these shards' requests, so it counts more than others.
    pub(super) fn on_leaders(&mut self, at: usize, leaders: &[(u64, u64)], now: Nanos) {
        self.links[at].on_heartbeat_answer(now);
        for &(shard, leader) in leaders {
            // Only the supposed leader's ignorance says anything.
            if leader > 0 || self.leaders.get(ShardId(shard)) == self.links[at].node {
                self.leaders.set(ShardId(shard), leader);
            }
        }
    }

    /// Notes who leads the shards of a page. If the page's node doesn't know, a node with a replica stands in.
    pub(super) fn note_leaders<'a>(&mut self, shards: impl Iterator<Item = (&'a Descriptor, u64)>) {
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

    /// A node has told the ranges of `span`, and `map` has learned them. Returns the calls that can go on.
    ///
    /// # Errors
    /// The node was asked for other ranges.
    pub(super) fn on_ranges(
        &mut self,
        at: usize,
        span: &KeyRange,
        map: &ShardMap,
    ) -> Result<Vec<Done>, String> {
        if let PageState::Awaited(position) = std::mem::take(&mut self.links[at].page) {
            if !position.lies_in(span) {
                return Err("the node has told other ranges than it was asked for".into());
            }
            if position.entry_in(map).is_some_and(|entry| entry.epoch.range == 0) {
                self.links.want_all();
            }
        }
        self.has_ranges = true;
        let done = self.lookups.on_page(span);
        self.maybe_ask_for_page();
        Ok(done.into_iter().map(|slot| Done::Answer(slot, Box::new(Reply::Done))).collect())
    }

    /// Takes in from an older node which nodes there are, and who leads the shards of `map`. What a node says of shards
    /// that it leads itself counts more than what others say.
    pub(super) fn learn(&mut self, at: usize, info: MapInfo, map: &ShardMap) {
        self.links[at].asked_at = None;
        let teller = self.links[at].node;
        let leaders = info.leaders.iter().map(|&node| (node > 0).then_some(NodeId(node)));
        for (descriptor, leader) in map.iter().zip(leaders) {
            let known = self.leaders.get(descriptor.shard);
            let is_in_reach = self.links.iter().any(|link| link.is_up() && link.node == known);
            if let Some(leader) = leader
                && (Some(leader) == teller || !is_in_reach || known == teller)
            {
                self.leaders.set(descriptor.shard, leader.0);
            }
        }
        let nodes = info.nodes.into_iter().zip(info.addresses).collect();
        self.on_members(Members { version: 0, nodes, replication: info.replication });
    }
}

/// The answer to a request whose time is over.
fn unanswered(pending: Pending) -> Done {
    let may_be_done = matches!(pending.place, Place::Sent(_)) && pending.call.changes_something();
    let answer = match pending.refusal {
        _ if may_be_done => Reply::Unknown(UnknownReason::DeadlinePassed),
        Some(refusal) => Reply::Refused(*refusal),
        None => Reply::Refused(Refusal::DeadlinePassed),
    };
    pending.call.end(answer, pending.deadline)
}

/// What the caller gets if a node's answer doesn't fit the request. Nobody knows what the node did with it.
fn bad_answer(pending: &Pending) -> Reply {
    tracing::warn!(shard = ?pending.call.shard(), "a node's answer doesn't fit the request; is it faulty?");
    match pending.call.changes_something() {
        true => Reply::Unknown(UnknownReason::BadAnswer),
        false => Reply::Refused(Refusal::Unavailable {
            reason: "the node's answer doesn't fit the request".into(),
        }),
    }
}

#[cfg(test)]
mod tests;
