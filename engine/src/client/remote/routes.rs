//! The requests of a remote client, and where each of them goes. Plain data: time is an argument, and nothing here
//! touches a socket.

use super::link::is_turned_away;
use crate::access::mailbox::Slot;
use crate::codec::{Info, MapInfo};
use floe_raft::Nanos;
use floe_shard::peer::{ALL_OTHERS, PeerMessage};
use floe_shard::request::{Answer, Refusal, Request, UnknownReason};
use floe_shard::{Descriptor, NodeId, ShardId, ShardMap};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

const MS: Nanos = 1_000_000;
/// Requests in one frame: a bigger one would only make its first request wait.
const FRAME_REQUESTS_MAX: usize = 1024;
/// The shortest time between two looks at the clock. Parked requests are tried again that often.
const TICK_MIN_NS: Nanos = 10 * MS;
/// The longest one while requests are under way.
const TICK_MAX_NS: Nanos = 250 * MS;
/// How often each node is asked for the map while requests are under way. The answer says who leads, and shows that the
/// node is alive.
const ASK_EVERY_NS: Nanos = 500 * MS;
/// After this long without an answer to this question, a node gets no new requests, and its reads go elsewhere.
const SILENT_AFTER_NS: Nanos = 1_000 * MS;
/// After this long without an answer to this question, a node's connection is closed.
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
    pub(super) request: Request,
    pub(super) deadline: Nanos,
    pub(super) slot: Arc<Slot>,
    pub(super) place: Place,
    /// The connection where it was refused or lost last.
    pub(super) avoid: Option<usize>,
    /// Why it was refused last: it surely had no effect there.
    pub(super) refusal: Option<Refusal>,
}

impl Pending {
    fn changes_something(&self) -> bool {
        !matches!(self.request, Request::Read { .. })
    }
}

/// One connection, up or not.
#[derive(Default)]
pub(super) struct Link {
    pub(super) address: String,
    /// The node that was at the other end last.
    pub(super) node: Option<NodeId>,
    is_up: bool,
    /// Why there is no connection; `None` while it is up, and until the first attempt has failed.
    pub(super) failure: Option<String>,
    pub(super) queue: VecDeque<u64>,
    /// Whether the next frame asks for the map.
    pub(super) asks: bool,
    /// When the map was asked for, while the answer is awaited.
    pub(super) asked_at: Option<Nanos>,
    asked_last: Nanos,
    /// When bytes last came or went. The bytes of an incomplete frame count, too.
    pub(super) moved_at: Nanos,
    /// Why the carrier is to close the connection.
    pub(super) given_up: Option<&'static str>,
}

impl Link {
    /// Whether an answer has been awaited for longer than `limit` while no bytes moved. As long as bytes move, the
    /// answer may stand behind a long one on a slow link.
    fn is_silent(&self, now: Nanos, limit: Nanos) -> bool {
        self.asked_at.is_some_and(|at| now.saturating_sub(at.max(self.moved_at)) > limit)
    }

    /// Whether something waits to be sent.
    pub(super) fn has_frame(&self) -> bool {
        self.asks || !self.queue.is_empty()
    }
}

/// Everything that a client knows and waits for.
#[derive(Default)]
pub(super) struct Table {
    pub(super) requests: BTreeMap<u64, Pending>,
    pub(super) bytes: usize,
    pub(super) links: Vec<Link>,
    pub(super) closed: bool,
    /// The carrier must be woken for a new request.
    pub(super) is_asleep: bool,
    /// The cluster of the first node that answered; 0 before that.
    pub(super) cluster: u128,
    leaders: BTreeMap<ShardId, NodeId>,
    members: Vec<(NodeId, String)>,
    next_id: u64,
    /// The map that a node has told last.
    pub(super) told: Arc<ShardMap>,
    /// Its version; 0 = there is none.
    pub(super) version: u64,
    /// When the clock was looked at last.
    now: Nanos,
    /// Lower bound of all deadlines.
    earliest: Nanos,
    /// If false, surely no request is parked.
    has_parked: bool,
    turn: usize,
}

type Done = (Arc<Slot>, Answer);

impl Table {
    pub(super) fn add_link(&mut self, address: String) {
        self.links.push(Link { address, ..Link::default() });
    }

    pub(super) fn insert(&mut self, pending: Pending) -> u64 {
        self.bytes += pending.request.size();
        self.earliest =
            if self.requests.is_empty() { pending.deadline } else { self.earliest.min(pending.deadline) };
        self.next_id += 1;
        self.requests.insert(self.next_id, pending);
        self.next_id
    }

    fn remove(&mut self, id: u64) -> Option<Pending> {
        let pending = self.requests.remove(&id)?;
        self.bytes -= pending.request.size();
        Some(pending)
    }

    /// Puts a request into the queue that suits, or parks it.
    pub(super) fn route(&mut self, id: u64) {
        let Some(pending) = self.requests.get(&id) else { return };
        let (shard, avoid) = (pending.request.shard(), pending.avoid);
        let best = pending.request.view().map(|view| view.node).or_else(|| self.leaders.get(&shard).copied());
        let target = self.choose(best, avoid);
        let pending = self.requests.get_mut(&id).expect("looked up right above");
        pending.place = Place::Parked;
        self.has_parked |= target.is_none();
        if let Some(at) = target {
            pending.place = Place::Queued(at);
            self.links[at].queue.push_back(id);
        }
    }

    /// Takes what a connection sends next. From now on these requests count as sent.
    pub(super) fn take_frame(&mut self, at: usize, now: Nanos) -> (Vec<PeerMessage>, Option<Info>) {
        let link = &mut self.links[at];
        let ids = link.queue.drain(..link.queue.len().min(FRAME_REQUESTS_MAX));
        let mut messages = Vec::with_capacity(ids.len());
        for id in ids {
            if let Some(pending) =
                self.requests.get_mut(&id).filter(|pending| pending.place == Place::Queued(at))
            {
                pending.place = Place::Sent(at);
                let (remaining_ns, request) = (pending.deadline.saturating_sub(now), pending.request.clone());
                messages.push(PeerMessage::Request { id, origin: NodeId(0), remaining_ns, request });
            }
        }
        (messages, std::mem::take(&mut link.asks).then_some(Info::AskMap { known: self.version }))
    }

    /// The connection to the `best` node, which leads the shard or holds the view; otherwise one to any node that
    /// works.
    fn choose(&mut self, best: Option<NodeId>, avoid: Option<usize>) -> Option<usize> {
        let (links, now) = (&self.links, self.now);
        let is_up = |link: &Link| link.is_up && link.given_up.is_none();
        let works = |at: &usize| is_up(&links[*at]) && !links[*at].is_silent(now, SILENT_AFTER_NS);
        let all = || (0..links.len()).filter(works).filter(|at| avoid != Some(*at));
        let is_best = |at: &usize| best.is_some() && links[*at].node == best;
        if let Some(at) = all().find(is_best) {
            return Some(at);
        }
        self.turn = self.turn.wrapping_add(1);
        let count = all().count();
        all().nth(self.turn % count.max(1)).or_else(|| avoid.filter(works))
    }

    pub(super) fn up(&mut self, at: usize, node: NodeId) {
        let link = &mut self.links[at];
        link.node = Some(node);
        (link.is_up, link.failure) = (true, None);
        link.asks = true;
        link.asked_at = None;
        self.route_parked();
    }

    /// The connection is gone. Requests that have not left go elsewhere, and so do reads. Writes that have left have an
    /// unknown outcome.
    pub(super) fn down(&mut self, at: usize, reason: String) -> Vec<Done> {
        let link = &mut self.links[at];
        (link.is_up, link.given_up, link.asked_at, link.asks) = (false, None, None, false);
        link.failure = Some(reason);
        link.queue.clear();
        let gone: Vec<_> = self.of(|place| place == Place::Queued(at) || place == Place::Sent(at));
        gone.into_iter().filter_map(|id| self.lose(id, at)).collect()
    }

    /// The node there stops. It has answered all requests that it took in, and refused the rest. So the rest go to
    /// other nodes, writes too.
    fn stops(&mut self, at: usize) {
        self.links[at].given_up = Some("the node stops");
        self.links[at].queue.clear();
        for id in self.of(|place| place == Place::Queued(at) || place == Place::Sent(at)) {
            let pending = self.requests.get_mut(&id).expect("listed right above");
            (pending.place, pending.avoid) = (Place::Parked, Some(at));
            self.has_parked = true;
        }
    }

    fn lose(&mut self, id: u64, at: usize) -> Option<Done> {
        let pending = self.requests.get_mut(&id)?;
        if pending.place == Place::Sent(at) && pending.changes_something() {
            let Pending { slot, .. } = self.remove(id)?;
            return Some((slot, Answer::Unknown(UnknownReason::Disconnected)));
        }
        pending.avoid = Some(at);
        self.route(id);
        None
    }

    fn of(&self, is_there: impl Fn(Place) -> bool) -> Vec<u64> {
        self.requests.iter().filter(|(_, pending)| is_there(pending.place)).map(|(id, _)| *id).collect()
    }

    fn route_parked(&mut self) {
        if !std::mem::take(&mut self.has_parked) {
            return;
        }
        for id in self.of(|place| place == Place::Parked) {
            self.route(id);
        }
    }

    /// Takes in the answers of a frame. Returns what callers get.
    pub(super) fn on_answers(
        &mut self,
        at: usize,
        answers: impl Iterator<Item = (u64, Answer)>,
    ) -> Vec<Done> {
        let mut done = Vec::with_capacity(answers.size_hint().1.unwrap_or(0));
        for (id, answer) in answers {
            match id {
                ALL_OTHERS => self.stops(at),
                id => done.extend(self.on_answer(at, id, answer)),
            }
        }
        done
    }

    /// Takes in an answer. Returns what the caller gets, or `None` if the request is tried elsewhere.
    fn on_answer(&mut self, at: usize, id: u64, answer: Answer) -> Option<Done> {
        let pending = self.requests.get_mut(&id).filter(|pending| pending.place == Place::Sent(at))?;
        let answer = match answer {
            answer if !pending.request.accepts(&answer) => bad_answer(pending),
            Answer::Refused(refusal @ (Refusal::Unavailable { .. } | Refusal::NotLeader { .. })) => {
                pending.avoid = Some(at);
                // `NotLeader` isn't kept: if no node finds a leader, the request ends as timed out.
                pending.refusal = Some(refusal).filter(|why| matches!(why, Refusal::Unavailable { .. }));
                // The request is parked first. If this is the only node, it would otherwise be asked without a pause.
                pending.place = Place::Parked;
                self.has_parked = true;
                return None;
            }
            Answer::Unknown(_) if !pending.changes_something() => {
                (pending.avoid, pending.place) = (Some(at), Place::Parked);
                self.has_parked = true;
                return None;
            }
            answer => answer,
        };
        if let Answer::Refused(Refusal::WrongEpoch { .. } | Refusal::OutOfRange { .. }) = answer {
            self.links[at].asks = true;
        }
        self.remove(id).map(|pending| (pending.slot, answer))
    }

    /// When [`Table::tick`] is due.
    pub(super) fn tick_at(&self) -> Nanos {
        match () {
            () if self.requests.is_empty() => Nanos::MAX,
            () if self.has_parked => self.now + TICK_MIN_NS,
            () => self.earliest.clamp(self.now + TICK_MIN_NS, self.now + TICK_MAX_NS),
        }
    }

    /// Moves the time on. Returns the requests that nobody answered in time.
    pub(super) fn tick(&mut self, now: Nanos) -> Vec<Done> {
        self.now = now;
        let busy = !self.requests.is_empty();
        for link in &mut self.links {
            if busy && link.is_up && link.asked_at.is_none() && now >= link.asked_last + ASK_EVERY_NS {
                (link.asks, link.asked_at, link.asked_last) = (true, Some(now), now);
            }
            if link.is_silent(now, DEAD_AFTER_NS) {
                link.given_up = Some("the node doesn't answer");
            }
        }
        self.leave_silent(now);
        self.route_parked();
        self.expire(now)
    }

    /// Takes from silent nodes what can go elsewhere: reads, and requests that have not left.
    fn leave_silent(&mut self, now: Nanos) {
        for at in 0..self.links.len() {
            if !self.links[at].is_silent(now, SILENT_AFTER_NS) {
                continue;
            }
            self.links[at].queue.clear();
            for id in self.of(|place| place == Place::Queued(at) || place == Place::Sent(at)) {
                let pending = self.requests.get_mut(&id).expect("listed right above");
                if pending.place == Place::Queued(at) || !pending.changes_something() {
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
        let late: Vec<_> =
            self.requests.iter().filter(|(_, pending)| is_late(pending)).map(|(id, _)| *id).collect();
        let turned_away = self.turned_away();
        let late = late.into_iter().filter_map(|id| self.remove(id)).map(|mut pending| {
            pending.refusal = pending.refusal.or_else(|| turned_away.clone());
            unanswered(pending)
        });
        let late = late.collect();
        self.earliest = self.requests.values().map(|pending| pending.deadline).min().unwrap_or(Nanos::MAX);
        late
    }

    /// The reason if no node is in reach because they all serve as many clients as they may, or TLS fails.
    fn turned_away(&self) -> Option<Refusal> {
        if self.links.iter().any(|link| link.is_up) {
            return None;
        }
        let reason =
            self.links.iter().filter_map(|link| link.failure.clone()).find(|why| is_turned_away(why))?;
        Some(Refusal::Unavailable { reason })
    }

    /// Takes out all requests without an answer, because the client is dropped.
    pub(super) fn take_all(&mut self) -> Vec<Done> {
        let ids: Vec<_> = self.requests.keys().copied().collect();
        ids.into_iter().filter_map(|id| self.remove(id)).map(unanswered).collect()
    }

    /// Takes in which nodes there are, and who leads the shards of `map`. What a node says of shards that it leads
    /// itself counts more than what others say.
    pub(super) fn learn(&mut self, at: usize, info: MapInfo, map: &ShardMap) {
        self.links[at].asked_at = None;
        let teller = self.links[at].node;
        let leaders = info.leaders.iter().map(|&node| (node > 0).then_some(NodeId(node)));
        for (descriptor, leader) in map.iter().zip(leaders) {
            let known = self.leaders.get(&descriptor.shard).copied();
            if let Some(leader) = leader
                && (Some(leader) == teller || known.is_none() || known == teller)
            {
                self.leaders.insert(descriptor.shard, leader);
            }
        }
        self.members = info.nodes.into_iter().map(NodeId).zip(info.addresses).collect();
    }

    /// Adds a link for each node that none reaches. That waits until each endpoint was tried, because an endpoint may
    /// be one of these nodes.
    pub(super) fn add_found(&mut self) {
        if self.links.iter().any(|link| !link.is_up && link.failure.is_none()) {
            return;
        }
        for (node, address) in std::mem::take(&mut self.members) {
            if !self.links.iter().any(|link| link.is_up && link.node == Some(node) || link.address == address)
            {
                self.add_link(address);
            }
        }
    }

    /// Each endpoint, with the reason why it has no connection.
    pub(super) fn failures(&self) -> Vec<(String, String)> {
        let reason = |link: &Link| link.failure.clone().unwrap_or_else(|| "no answer in time".into());
        self.links.iter().map(|link| (link.address.clone(), reason(link))).collect()
    }
}

/// The answer to a request whose time is over.
fn unanswered(pending: Pending) -> Done {
    let may_be_done = matches!(pending.place, Place::Sent(_)) && pending.changes_something();
    let answer = match pending.refusal {
        _ if may_be_done => Answer::Unknown(UnknownReason::DeadlinePassed),
        Some(refusal) => Answer::Refused(refusal),
        None => Answer::Refused(Refusal::DeadlinePassed),
    };
    (pending.slot, answer)
}

/// What the caller gets if a node's answer doesn't fit the request. Nobody knows what the node did with it.
fn bad_answer(pending: &Pending) -> Answer {
    tracing::warn!(shard = %pending.request.shard(), "a node's answer doesn't fit the request; is it faulty?");
    match pending.changes_something() {
        true => Answer::Unknown(UnknownReason::BadAnswer),
        false => Answer::Refused(Refusal::Unavailable {
            reason: "the node's answer doesn't fit the request".into(),
        }),
    }
}

/// The shard map that a node has sent. `None` if the node has left it out, because the client knows it already.
///
/// # Errors
/// The shards don't cover every key, or can't be read.
pub(super) fn map_of(info: &MapInfo, known: u64) -> Result<Option<ShardMap>, String> {
    let is_known = info.shards.is_empty() && known > 0;
    if info.nodes.len() != info.addresses.len() || !(is_known || info.shards.len() == info.leaders.len()) {
        return Err("a map's columns differ in length".into());
    }
    if is_known {
        return Ok(None);
    }
    let decode = |bytes: &Vec<u8>| Descriptor::decode(bytes).map_err(|error| error.to_string());
    let shards = info.shards.iter().map(decode).collect::<Result<Vec<_>, _>>()?;
    let joins = shards.windows(2).all(|pair| {
        let end = &pair[0].range.end;
        !end.is_empty() && *end == pair[1].range.start
    });
    let whole =
        |first: &Descriptor, last: &Descriptor| first.range.start.is_empty() && last.range.end.is_empty();
    match (shards.first(), shards.last()) {
        (Some(first), Some(last)) if joins && whole(first, last) => Ok(Some(ShardMap::new(shards))),
        _ => Err("a map's shards don't cover every key once".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::RefusalCode;
    use floe_shard::request::{Consistency, Query};

    const SEC: Nanos = 1_000 * MS;

    fn write() -> Request {
        Request::Write { shard: ShardId(1), command: "c".into() }
    }

    /// A request that has left at second 100, on the first of two connections. The second one is always alive.
    fn sent(request: Request) -> Table {
        let mut table = Table::default();
        for (at, node) in [(0, 1), (1, 2)] {
            table.add_link(format!("{node}"));
            table.up(at, NodeId(node));
        }
        table.links[1].moved_at = Nanos::MAX;
        let (deadline, slot, place) = (Nanos::MAX, Slot::new(), Place::Sent(0));
        table.insert(Pending { request, deadline, slot, place, avoid: None, refusal: None });
        table.tick(100 * SEC);
        table
    }

    fn places(table: &Table) -> Vec<Place> {
        table.requests.values().map(|pending| pending.place).collect()
    }

    #[test]
    fn a_node_whose_answer_is_still_arriving_is_not_given_up() {
        let (query, consistency) = (Query::Get { key: "k".into() }, Consistency::Linearizable);
        let mut table = sent(Request::Read { shard: ShardId(1), range_epoch: 1, query, consistency });
        for second in 101..160 {
            table.links[0].moved_at = second * SEC - SEC / 2;
            table.tick(second * SEC);
            assert_eq!(places(&table), [Place::Sent(0)], "second {second}");
        }
        table.tick(162 * SEC);
        assert_eq!(places(&table), [Place::Queued(1)], "it has fallen silent");
        assert_eq!(table.links[0].given_up, None);
        table.tick(171 * SEC);
        assert!(table.links[0].given_up.is_some());
    }

    #[test]
    fn a_write_that_a_stopping_node_leaves_unanswered_goes_to_another_one() {
        let mut table = sent(write());
        let refusal = Answer::Refused(Refusal::NotLeader { leader: None });
        table.on_answers(0, std::iter::once((ALL_OTHERS, refusal)));
        table.down(0, "closed".into());
        table.tick(100 * SEC);
        assert_eq!(places(&table), [Place::Queued(1)], "its outcome isn't unknown");
    }

    #[test]
    fn a_request_that_no_node_has_room_for_is_told_so() {
        let mut table = Table::default();
        table.add_link("1".into());
        let full = format!("{:?}: too many clients", RefusalCode::ManyClients);
        assert!(table.down(0, full.clone()).is_empty());
        let (deadline, slot, place) = (100 * SEC, Slot::new(), Place::Parked);
        table.insert(Pending { request: write(), deadline, slot, place, avoid: None, refusal: None });
        let (_, answer) = table.tick(deadline).remove(0);
        assert_eq!(answer, Answer::Refused(Refusal::Unavailable { reason: full }));
    }
}
