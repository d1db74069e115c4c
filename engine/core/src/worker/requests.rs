//! Requests under way at one core: those of this node's clients, and those that other nodes forwarded.
//!
//! A request is in one of three places: with the replicas (`Submitted`), on its way to the node that
//! leads (`Forwarded`), or waiting for a leader to be known (`Parked`). Each has a deadline; a lower
//! bound of all deadlines is kept, so that looking for expired ones costs nothing until one can be.

use crate::op::Op;
use crate::routing::port::MS;
use floe_raft::{Nanos, if_planted, prefetch};
use floe_shard::CoreAddr;
use floe_shard::request::RequestId;

/// An id that the table never gives out, for a proposal whose answer nobody waits for.
pub(crate) const NOBODY: RequestId = RequestId(u64::MAX);

/// For every so many requests in flight, the next search for expired ones waits another millisecond.
const SEARCHED_PER_MS: usize = 1024;

/// Where a request came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client of this node.
    Local(RequestId),
    /// A core of another node, and the number that it gave the request.
    Peer(CoreAddr, u64),
    /// This core, which reports to the placement driver.
    Agent,
}

impl Origin {
    /// Whether the request came in at this node, which alone may try it again.
    pub(crate) fn is_local(self) -> bool {
        !matches!(self, Self::Peer(..))
    }
}

/// Where a request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// With the replicas of this core.
    Submitted,
    /// At the core that leads, as far as is known.
    Forwarded(CoreAddr),
    /// Waiting for a leader to be known or connected.
    Parked,
}

/// One request under way.
#[derive(Debug)]
pub struct Pending {
    /// Where the request came from.
    pub origin: Origin,
    /// When the caller stops waiting.
    pub deadline: Nanos,
    /// Until when the request may be parked. Its caller can ask another node then.
    pub park_until: Nanos,
    /// When it came in.
    pub since: Nanos,
    /// Where it is.
    pub place: Place,
    /// How many nodes were asked because there is no replica of its shard here.
    pub asked: usize,
    /// The request itself, kept for another try.
    pub op: Op,
}

/// A slab of requests. An id names a slot and counts its uses, so that a late answer doesn't reach the slot's next
/// request.
pub struct Requests {
    slots: Vec<(u32, Option<Pending>)>,
    free: Vec<u32>,
    earliest: Nanos,
    /// How many of them [park](Op::parks), and what those take.
    pub(super) polls: usize,
    pub(super) poll_bytes: usize,
}

impl Requests {
    /// An empty table.
    pub fn new() -> Self {
        Self { slots: Vec::new(), free: Vec::new(), earliest: Nanos::MAX, polls: 0, poll_bytes: 0 }
    }

    /// How many are under way.
    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Whether no request is under way.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds a request.
    pub fn insert(&mut self, pending: Pending) -> RequestId {
        self.earliest = self.earliest.min(pending.deadline);
        if pending.op.parks() {
            (self.polls, self.poll_bytes) = (self.polls + 1, self.poll_bytes + poll_bytes(&pending.op));
        }
        let Some(at) = self.free.pop() else {
            let at = u32::try_from(self.slots.len()).expect("requests_max is far below 2^32");
            self.slots.push((0, Some(pending)));
            return id(at, 0);
        };
        self.free.last().into_iter().for_each(|&next| self.prefetch(id(next, 0)));
        let (usage, slot) = &mut self.slots[at as usize];
        assert!(slot.is_none(), "slot {at} of the free list is in use");
        *slot = Some(pending);
        id(at, *usage)
    }

    /// Says that a request is going to be looked at soon. It changes nothing but the time that this takes.
    pub(crate) fn prefetch(&self, request: RequestId) {
        self.slots.get(parts(request).0 as usize).into_iter().for_each(prefetch);
    }

    /// The request with this id, if it is still under way.
    pub fn get(&self, request: RequestId) -> Option<&Pending> {
        let (at, usage) = parts(request);
        self.slots.get(at as usize).filter(|(current, _)| *current == usage)?.1.as_ref()
    }

    /// [`Requests::get`] for a change.
    pub fn get_mut(&mut self, request: RequestId) -> Option<&mut Pending> {
        let (at, usage) = parts(request);
        self.slots.get_mut(at as usize).filter(|(current, _)| *current == usage)?.1.as_mut()
    }

    /// Takes the request out.
    pub fn remove(&mut self, request: RequestId) -> Option<Pending> {
        let op = &self.get(request)?.op;
        if op.parks() {
            (self.polls, self.poll_bytes) = (self.polls - 1, self.poll_bytes - poll_bytes(op));
        }
        let (at, _) = parts(request);
        let (usage, slot) = &mut self.slots[at as usize];

        *usage = usage.wrapping_add(1);
        if_planted!(Planted::RequestNumberReused => *usage -= 1);
        self.free.push(at);
        slot.take()
    }

    /// When [`Requests::expired`] next has work: a lower bound of all deadlines, give or take its pause.
    pub fn earliest(&self) -> Nanos {
        if self.is_empty() { Nanos::MAX } else { self.earliest }
    }

    /// Collects the ids of requests whose deadline has passed. O(1) while no deadline can have passed.
    ///
    /// In a long queue some deadline passes in every turn. So a search of many requests is followed by a pause, which
    /// keeps the searches at a small share of the core's time, and lets a request expire a few milliseconds late.
    pub fn expired(&mut self, now: Nanos, out: &mut Vec<RequestId>) {
        if now < self.earliest() {
            return;
        }
        let mut earliest = Nanos::MAX;
        for (request, pending) in self.iter() {
            if pending.deadline <= now {
                out.push(request);
            } else {
                earliest = earliest.min(pending.deadline);
            }
        }
        self.earliest = earliest.max(now + (self.len() / SEARCHED_PER_MS) as Nanos * MS);
    }

    /// All requests in order of their slots.
    pub fn iter(&self) -> impl Iterator<Item = (RequestId, &Pending)> {
        self.slots.iter().zip(0..).filter_map(|((usage, slot), at)| Some((id(at, *usage), slot.as_ref()?)))
    }
}

impl Default for Requests {
    fn default() -> Self {
        Self::new()
    }
}

/// What a parked poll takes here, at its replica and in its session, roughly.
fn poll_bytes(op: &Op) -> usize {
    4 * op.size()
}

fn id(at: u32, usage: u32) -> RequestId {
    RequestId(u64::from(usage) << 32 | u64::from(at))
}

fn parts(RequestId(id): RequestId) -> (u32, u32) {
    (id as u32, (id >> 32) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::{NodeId, ShardId};

    fn pending(deadline: Nanos) -> Pending {
        let op = Op::TransferLeadership { shard: ShardId(1), to: NodeId(1) };
        let origin = Origin::Local(RequestId(0));
        Pending { origin, deadline, park_until: deadline, since: 0, place: Place::Parked, asked: 0, op }
    }

    #[test]
    fn a_late_answer_meets_nobody_else() {
        let mut requests = Requests::new();
        let first = requests.insert(pending(10));
        assert!(requests.remove(first).is_some());
        let second = requests.insert(pending(10));
        assert_ne!(first, second);
        assert!(requests.remove(first).is_none());
        assert!(requests.remove(second).is_some());
        assert!(requests.is_empty());
    }

    #[test]
    fn a_long_queue_is_not_searched_once_per_deadline() {
        let mut requests = Requests::new();
        for at in 0..10_000 {
            requests.insert(pending(at * MS / 10));
        }
        let mut searches = 0;
        while requests.len() > 5_000 {
            let now = requests.earliest();
            let mut expired = Vec::new();
            requests.expired(now, &mut expired);
            for id in expired {
                let delay = now - requests.remove(id).unwrap().deadline;
                assert!(delay < 10 * MS, "{delay} ns late");
            }
            searches += 1;
        }
        assert!(searches < 100, "{searches} searches for 5,000 deadlines");
    }

    #[test]
    fn each_deadline_is_noticed_once_it_has_passed() {
        let mut requests = Requests::new();
        let ids: Vec<_> = [30, 10, 20].map(|deadline| requests.insert(pending(deadline))).into();
        let mut expired = Vec::new();
        requests.expired(9, &mut expired);
        assert!(expired.is_empty());
        requests.expired(10, &mut expired);
        assert_eq!(expired, [ids[1]]);
        requests.remove(ids[1]);
        assert_eq!(requests.earliest(), 20);
    }
}
