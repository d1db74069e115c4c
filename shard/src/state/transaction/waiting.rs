//! [`Waiting`] holds the requests that are blocked at a leader, in one FIFO queue per blocker. A woken request is
//! checked again from the start, and may then wait for something else.
//!
//! A request without a ticket that waits for a lock or a pause *reserves* its keys, so that no `Prepare` can lock
//! them. Otherwise a series of overlapping locks could starve it.
//!
//! A request that waits for an *overdue* part, one that has exceeded its time to live, reserves nothing. Otherwise
//! one stuck key would stop all transactions in the range of a scan.

use crate::message::command::transaction::{Access, Span, Token, TransactionId};
use crate::message::leader_request::Ticket;
use crate::message::request::RequestId;
use crate::state::locks::AccessIndex;
use crate::state::pending_read::{PendingRead, ReadKind};
use bytes::Bytes;
use floe_raft::Index;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// What a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Blocker {
    /// A log entry that has not been applied yet.
    Entry(Index),
    Claim(Ticket),
    Part(TransactionId),
    Pause(Token),
}

/// A blocked request.
pub(crate) enum Blocked {
    /// A command that has not been proposed, or that met a lock when it was applied and had no effect.
    Write(Bytes),
    /// A read that may be served as soon as its keys are free.
    Read(PendingRead),
}

impl Blocked {
    pub(crate) fn bytes(&self) -> usize {
        if let Self::Write(command) = self { command.len() } else { 0 }
    }

    pub(super) fn ticket(&self) -> Option<Ticket> {
        match self {
            Self::Read(PendingRead { kind: ReadKind::Leader(request), .. }) => request.ticket(),
            _ => None,
        }
    }
}

struct WaitingRequest {
    request: Blocked,
    /// The request's key in `Waiting::queues`: its blocker and its arrival number.
    queue_key: (Blocker, u64),
    reserved: Vec<(Span, Access)>,
}

/// The waiting requests of one shard.
#[derive(Default)]
pub(crate) struct Waiting {
    waiters: BTreeMap<RequestId, WaitingRequest>,
    queues: BTreeMap<(Blocker, u64), RequestId>,
    /// The requests that have a ticket.
    with_tickets: BTreeSet<(Ticket, RequestId)>,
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
    pub(super) fn with_tickets(
        &self,
    ) -> impl DoubleEndedIterator<Item = (Ticket, RequestId)> + ExactSizeIterator {
        self.with_tickets.iter().copied()
    }

    pub(super) fn with_ticket(&self, ticket: Ticket) -> impl Iterator<Item = RequestId> {
        self.with_tickets.range((ticket, RequestId(0))..=(ticket, RequestId(u64::MAX))).map(|(_, id)| *id)
    }

    /// Returns up to `count` requests with tickets that wait for these calls, directly or transitively, nearest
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

    /// If a waiting request has a reservation that conflicts with this access, returns that request's blocker.
    pub(super) fn reserved_until(&self, span: Span<&[u8]>, access: Access) -> Option<Blocker> {
        self.reservations.conflict(span, access).map(|id| self.waiters[&id].queue_key.0)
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
        for (span, access) in reserved.iter() {
            self.reservations.of(*access).insert(span.clone(), id);
        }
        if let Some(ticket) = request.ticket() {
            self.with_tickets.insert((ticket, id));
        }
        self.arrivals += 1;
        self.queues.insert((blocker, self.arrivals), id);
        self.waiters.insert(id, WaitingRequest { request, queue_key: (blocker, self.arrivals), reserved });
    }

    pub(super) fn take(&mut self, id: RequestId) -> Option<Blocked> {
        self.drop_reservations(id);
        let waiter = self.waiters.remove(&id)?;
        self.queues.remove(&waiter.queue_key);
        if let Some(ticket) = waiter.request.ticket() {
            self.with_tickets.remove(&(ticket, id));
            self.ended_waits.push(ticket);
        }
        Some(waiter.request)
    }

    /// Records that a blocker is gone. Its waiters are woken at the end of the replica's turn.
    pub(super) fn free(&mut self, blocker: Blocker) {
        self.overdue.remove(&blocker);
        if self.behind(blocker).next().is_some() {
            self.freed.push(blocker);
        }
    }

    /// Removes and returns the requests whose blockers are gone.
    pub(crate) fn take_woken(&mut self, applied: Index) -> Vec<(RequestId, Blocked)> {
        // `Entry` is the first variant, so this range contains exactly the waiters for applied entries.
        let behind_entries = self.queues.range(..=(Blocker::Entry(applied), u64::MAX));
        let mut ids = Vec::from_iter(behind_entries.map(|(_, id)| *id));
        for blocker in std::mem::take(&mut self.freed) {
            ids.extend(self.behind(blocker));
        }
        ids.into_iter().filter_map(|id| Some((id, self.take(id)?))).collect()
    }

    pub(super) fn on_overdue(&mut self, blocker: Blocker) {
        if self.overdue.insert(blocker) {
            for id in Vec::from_iter(self.behind(blocker)) {
                self.drop_reservations(id);
            }
        }
    }

    fn drop_reservations(&mut self, id: RequestId) {
        let Some(waiter) = self.waiters.get_mut(&id) else { return };
        for (span, access) in waiter.reserved.drain(..) {
            self.reservations.of(access).remove(span.borrowed(), id);
        }
    }
}
