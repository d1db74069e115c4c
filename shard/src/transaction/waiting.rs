//! [`Waiting`]: requests that wait at a leader, in order of arrival.
//!
//! A request without a ticket that waits for a lock or a pause *reserves* its keys, and no `Prepare` may take them.
//! Otherwise overlapping locks could starve it. One that waits for an *overdue* part, which is past its time to live,
//! reserves nothing. Otherwise one stuck key would stop all transactions in the range of a scan.

use super::request::{Ticket, Token};
use super::span::{Access, Span};
use super::span_index::AccessIndex;
use super::step::TransactionId;
use crate::group::{PendingRead, Reading};
use crate::request::RequestId;
use bytes::Bytes;
use floe_raft::Index;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// What a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Blocker {
    /// An entry in flight.
    Entry(Index),
    Claim(Ticket),
    Part(TransactionId),
    Pause(Token),
}

/// A request that waits.
pub(super) enum Blocked {
    /// A command that isn't in the log, or had no effect there.
    Write(Bytes),
    /// A read that may be served as soon as its keys are free.
    Read(PendingRead),
}

impl Blocked {
    pub(super) fn bytes(&self) -> usize {
        if let Self::Write(command) = self { command.len() } else { 0 }
    }

    pub(super) fn ticket(&self) -> Option<Ticket> {
        match self {
            Self::Read(PendingRead { reading: Reading::Leader(request), .. }) => request.ticket(),
            _ => None,
        }
    }
}

struct Waiter {
    request: Blocked,
    place: (Blocker, u64),
    reserved: Vec<(Span, Access)>,
}

/// The waiting requests of one shard.
#[derive(Default)]
pub(super) struct Waiting {
    waiters: BTreeMap<RequestId, Waiter>,
    queues: BTreeMap<(Blocker, u64), RequestId>,
    /// The requests that have a ticket.
    in_line: BTreeSet<(Ticket, RequestId)>,
    /// The tickets of requests that have stopped waiting, until [`Waiting::take_ended_waits`].
    ended_waits: Vec<Ticket>,
    arrivals: u64,
    reservations: AccessIndex<RequestId>,
    overdue: BTreeSet<Blocker>,
    freed: Vec<Blocker>,
}

impl Waiting {
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty() && self.overdue.is_empty()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = RequestId> {
        self.queues.values().copied()
    }

    pub(super) fn behind(&self, blocker: Blocker) -> impl Iterator<Item = RequestId> {
        self.queues.range((blocker, 0)..=(blocker, u64::MAX)).map(|(_, id)| *id)
    }

    pub(super) fn has(&self, id: RequestId) -> bool {
        self.waiters.contains_key(&id)
    }

    /// The requests that wait with a ticket, from the lowest ticket to the highest.
    pub(super) fn in_line(&self) -> impl DoubleEndedIterator<Item = (Ticket, RequestId)> + ExactSizeIterator {
        self.in_line.iter().copied()
    }

    pub(super) fn with_ticket(&self, ticket: Ticket) -> impl Iterator<Item = RequestId> {
        self.in_line.range((ticket, RequestId(0))..=(ticket, RequestId(u64::MAX))).map(|(_, id)| *id)
    }

    /// Up to `count` requests with tickets that wait for these calls, directly or through others. The nearest come
    /// first.
    pub(super) fn queued_behind(&self, calls: &[Ticket], count: usize) -> Vec<RequestId> {
        let mut found = Vec::new();
        let mut seen = BTreeSet::from_iter(calls.iter().copied());
        let mut unvisited = VecDeque::from_iter(calls.iter().copied());
        while let Some(call) = unvisited.pop_front() {
            for id in self.behind(Blocker::Claim(call)) {
                if found.len() == count {
                    return found;
                }
                let Some(ticket) = self.waiters[&id].request.ticket() else { continue };
                found.push(id);
                if seen.insert(ticket) {
                    unvisited.push_back(ticket);
                }
            }
        }
        found
    }

    pub(super) fn take_ended_waits(&mut self) -> Vec<Ticket> {
        std::mem::take(&mut self.ended_waits)
    }

    /// What a request waits for that has reserved the span against this access.
    pub(super) fn reserved_until(&self, span: Span<&[u8]>, access: Access) -> Option<Blocker> {
        self.reservations.conflict(span, access).map(|id| self.waiters[&id].place.0)
    }

    pub(super) fn is_overdue(&self, blocker: Blocker) -> bool {
        self.overdue.contains(&blocker)
    }

    pub(super) fn add(
        &mut self,
        id: RequestId,
        request: Blocked,
        blocker: Blocker,
        spans: Vec<(Span, Access)>,
    ) {
        let reserved = if self.is_overdue(blocker) { Vec::new() } else { spans };
        reserved.iter().for_each(|(span, access)| self.reservations.of(*access).insert(span.clone(), id));
        self.in_line.extend(request.ticket().map(|ticket| (ticket, id)));
        self.arrivals += 1;
        self.queues.insert((blocker, self.arrivals), id);
        self.waiters.insert(id, Waiter { request, place: (blocker, self.arrivals), reserved });
    }

    pub(super) fn take(&mut self, id: RequestId) -> Option<Blocked> {
        self.drop_reservations(id);
        let waiter = self.waiters.remove(&id)?;
        self.queues.remove(&waiter.place);
        if let Some(ticket) = waiter.request.ticket() {
            self.in_line.remove(&(ticket, id));
            self.ended_waits.push(ticket);
        }
        Some(waiter.request)
    }

    /// The blocker is gone. Those who wait for it are woken at the end of the replica's turn.
    pub(super) fn free(&mut self, blocker: Blocker) {
        self.overdue.remove(&blocker);
        if self.behind(blocker).next().is_some() {
            self.freed.push(blocker);
        }
    }

    /// Takes out the requests whose blockers are gone.
    pub(super) fn take_woken(&mut self, applied: Index) -> Vec<(RequestId, Blocked)> {
        let behind_entries = self.queues.range(..=(Blocker::Entry(applied), u64::MAX));
        let mut ids = Vec::from_iter(behind_entries.map(|(_, id)| *id));
        ids.extend(std::mem::take(&mut self.freed).into_iter().flat_map(|blocker| self.behind(blocker)));
        ids.into_iter().filter_map(|id| Some((id, self.take(id)?))).collect()
    }

    pub(super) fn on_overdue(&mut self, blocker: Blocker) {
        if self.overdue.insert(blocker) {
            Vec::from_iter(self.behind(blocker)).into_iter().for_each(|id| self.drop_reservations(id));
        }
    }

    fn drop_reservations(&mut self, id: RequestId) {
        for (span, access) in self.waiters.get_mut(&id).into_iter().flat_map(|it| it.reserved.drain(..)) {
            self.reservations.of(access).remove(span.borrowed(), id);
        }
    }
}
