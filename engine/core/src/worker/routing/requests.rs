//! The table of requests in flight at one core, both from this node's clients and forwarded by other nodes.
//!
//! A request is in one of three states: handed to the local replicas (`Submitted`), sent to the leader's node
//! (`Forwarded`), or waiting for a leader to become known (`Parked`). Each request has a deadline. The table keeps
//! a lower bound on all deadlines, so checking for expired requests costs nothing until one can have expired.

use crate::op::Op;
use crate::routing::port::MS;
use crate::worker::admission::request_limits::RequestBytes;
use floe_raft::{Nanos, if_planted, prefetch};
use floe_shard::CoreAddr;
use floe_shard::request::RequestId;

/// An id that the table never assigns, for proposals whose response nobody waits for.
pub(crate) const UNTRACKED_REQUEST: RequestId = RequestId(u64::MAX);

/// After a scan for expired requests, the next one is delayed by one millisecond for every this many requests in
/// flight.
const SCANNED_PER_MS: usize = 1024;

/// Where a request came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client of this node.
    Local(RequestId),
    /// A core of another node, with that core's id for the request.
    Peer(CoreAddr, u64),
    /// This core's `Agent`, which reports to the placement driver.
    Agent,
}

impl Origin {
    /// Whether the request originated at this node. Only that node may retry it.
    pub(crate) fn is_local(self) -> bool {
        !matches!(self, Self::Peer(..))
    }
}

/// The state of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestState {
    /// Handed to this core's replicas.
    Submitted,
    /// Sent to the core that is believed to lead the shard.
    Forwarded(CoreAddr),
    /// Waiting for a leader to be known or connected.
    Parked,
}

/// One request in flight.
#[derive(Debug)]
pub struct Pending {
    /// Where the request came from.
    pub origin: Origin,
    /// When the caller stops waiting.
    pub deadline: Nanos,
    /// How long the request may stay parked. After that it is rejected, so that its caller can try another node.
    pub park_until: Nanos,
    /// When the request arrived.
    pub since: Nanos,
    /// The request's state.
    pub place: RequestState,
    /// How many nodes have been tried because this node has no replica of the shard.
    pub nodes_tried: usize,
    /// The request itself, kept for retries.
    pub op: Op,
}

/// A slab of requests. An id consists of a slot and its generation, so that a late response cannot be mistaken for
/// one to the slot's next request.
pub struct Requests {
    slots: Vec<(u32, Option<Pending>)>,
    free: Vec<u32>,
    earliest: Nanos,
    /// The number of [long polls](Op::parks) among the requests.
    pub(crate) polls: usize,
    pub(crate) bytes: RequestBytes,
}

impl Requests {
    /// An empty table.
    pub fn new() -> Self {
        Self {
            slots: Vec::new(),
            free: Vec::new(),
            earliest: Nanos::MAX,
            polls: 0,
            bytes: RequestBytes::default(),
        }
    }

    /// The number of requests in flight.
    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Whether no request is in flight.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds a request.
    pub fn insert(&mut self, pending: Pending) -> RequestId {
        self.earliest = self.earliest.min(pending.deadline);
        if pending.op.is_long_poll() {
            self.polls += 1;
        }
        self.bytes.add(&pending.op);
        let Some(at) = self.free.pop() else {
            let at = u32::try_from(self.slots.len()).expect("requests_max is far below 2^32");
            self.slots.push((0, Some(pending)));
            return make_id(at, 0);
        };
        if let Some(&next) = self.free.last() {
            self.prefetch(make_id(next, 0));
        }
        let (generation, slot) = &mut self.slots[at as usize];
        assert!(slot.is_none(), "slot {at} of the free list is in use");
        *slot = Some(pending);
        make_id(at, *generation)
    }

    /// Prefetches a request's slot into the CPU cache.
    pub(crate) fn prefetch(&self, request: RequestId) {
        let (at, _) = split_id(request);
        if let Some(slot) = self.slots.get(at as usize) {
            prefetch(slot);
        }
    }

    /// The request with this id, if it is still in flight.
    pub fn get(&self, request: RequestId) -> Option<&Pending> {
        let (at, generation) = split_id(request);
        self.slots.get(at as usize).filter(|(current, _)| *current == generation)?.1.as_ref()
    }

    /// The mutable form of [`Requests::get`].
    pub fn get_mut(&mut self, request: RequestId) -> Option<&mut Pending> {
        let (at, generation) = split_id(request);
        self.slots.get_mut(at as usize).filter(|(current, _)| *current == generation)?.1.as_mut()
    }

    /// Removes a request, which invalidates its id.
    pub fn remove(&mut self, request: RequestId) -> Option<Pending> {
        self.get(request)?;
        let (at, _) = split_id(request);
        let (generation, slot) = &mut self.slots[at as usize];

        *generation = generation.wrapping_add(1);
        if_planted!(Bug::RequestNumberReused => *generation -= 1);
        self.free.push(at);
        let pending = slot.take()?;
        self.polls -= usize::from(pending.op.is_long_poll());
        self.bytes.remove(&pending.op);
        Some(pending)
    }

    /// When [`Requests::expired`] next has work. This is a lower bound on all deadlines, except for the delay after
    /// a long scan.
    pub fn earliest(&self) -> Nanos {
        if self.is_empty() { Nanos::MAX } else { self.earliest }
    }

    /// Collects the ids of the requests whose deadlines have passed. Takes O(1) time while no deadline can have
    /// passed.
    ///
    /// With many requests, some deadline passes in every turn. A long scan is therefore followed by a pause, which
    /// keeps scans to a small share of the core's time, at the cost of expiring requests a few milliseconds late.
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
        self.earliest = earliest.max(now + (self.len() / SCANNED_PER_MS) as Nanos * MS);
    }

    /// All requests in order of their slots.
    pub fn iter(&self) -> impl Iterator<Item = (RequestId, &Pending)> {
        self.slots
            .iter()
            .zip(0..)
            .filter_map(|((generation, slot), at)| Some((make_id(at, *generation), slot.as_ref()?)))
    }
}

impl Default for Requests {
    fn default() -> Self {
        Self::new()
    }
}

fn make_id(at: u32, generation: u32) -> RequestId {
    RequestId(u64::from(generation) << 32 | u64::from(at))
}

fn split_id(RequestId(id): RequestId) -> (u32, u32) {
    (id as u32, (id >> 32) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::{NodeId, ShardId};

    fn pending(deadline: Nanos) -> Pending {
        let op = Op::TransferLeadership { shard: ShardId(1), to: NodeId(1) };
        let origin = Origin::Local(RequestId(0));
        Pending {
            origin,
            deadline,
            park_until: deadline,
            since: 0,
            place: RequestState::Parked,
            nodes_tried: 0,
            op,
        }
    }

    #[test]
    fn id_of_removed_request_does_not_match_next_request_in_its_slot() {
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
    fn many_deadlines_are_expired_in_few_scans() {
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
    fn request_expires_exactly_at_its_deadline() {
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
