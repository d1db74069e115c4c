//! [`Claims`]: the places in line of calls that have lost once. A request waits for conflicting claims with lower
//! tickets, and ignores higher ones. Claims only order: every commit is judged as if there were none.
//!
//! A read conflicts with a write. Two writes don't conflict, so additions to a primary's hot counter stay pipelined.
//! Whoever needs a key alone claims it for both.
//!
//! Invariants:
//! - Nobody waits for a higher ticket, so there is no deadlock.
//! - Only a request's arrival renews a claim. So all claims of a dead client lapse together, however long its line is.

use super::request::{READ_KEYS_MAX, Ticket};
use super::span::{Access, Span, hull};
use super::span_index::AccessIndex;
use super::step::TransactionId;
use crate::request::RequestId;
use floe_raft::{Bug, Nanos};
use std::collections::{BTreeMap, BTreeSet};

/// A call's claims lapse this long after its last request to the shard.
const LAPSE_NS: Nanos = 1_000_000_000;
/// After this long a request that waits is sent back, so that its call shows that it lives.
const RENEW_NS: Nanos = LAPSE_NS / 4;
/// More claims of one call become ranges. To drop very many in one turn would cost the core its leaderships.
const SPANS_MAX: usize = 4096;
/// What a call, or one of its spans, takes besides its keys.
const ENTRY_BYTES: usize = 320;

/// Where a request stands in line.
#[derive(Clone, Copy)]
pub(super) enum Place {
    Ticket(Ticket),
    /// Behind the calls that were there at this time.
    Arrived(Nanos),
}

struct Call {
    since: Nanos,
    renewed_at: Nanos,
    spans: BTreeSet<(Span, Access)>,
    /// It has had too many claims, so it has one range for all its reads and one for all its writes.
    is_coarse: bool,
    /// It has ended. A request that its `Leave` has overtaken claims nothing.
    has_left: bool,
}

/// The claims in one shard.
#[derive(Default)]
pub(super) struct Claims {
    calls: BTreeMap<Ticket, Call>,
    index: AccessIndex<Ticket>,
    bytes: usize,
    /// The places of commands that aren't answered.
    pub(super) commands: BTreeMap<RequestId, Place>,
    /// The parts that calls in line have prepared. Their commit ends the claims.
    pub(super) parts: BTreeMap<TransactionId, Ticket>,
}

impl Claims {
    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn last(&self) -> Option<Ticket> {
        self.calls.keys().next_back().copied()
    }

    /// A request with this ticket has arrived.
    pub(super) fn renew(&mut self, now: Nanos, ticket: Ticket) {
        let call = self.calls.entry(ticket).or_insert_with(|| {
            self.bytes += ENTRY_BYTES;
            Call { since: now, renewed_at: now, spans: BTreeSet::new(), is_coarse: false, has_left: false }
        });
        call.renewed_at = now;
    }

    pub(super) fn needs_renewal(&self, now: Nanos, ticket: Ticket) -> bool {
        self.calls.get(&ticket).is_none_or(|call| now >= call.renewed_at + RENEW_NS)
    }

    /// Claims a span, unless the call has left meanwhile.
    pub(super) fn add(&mut self, ticket: Ticket, span: &Span, access: Access) {
        let Some(call) = self.calls.get_mut(&ticket).filter(|call| !call.has_left) else { return };
        let former = call.is_coarse.then(|| call.spans.extract_if(.., |it| it.1 == access).next()).flatten();
        let both = former.iter().map(|(former, _)| former).chain([span]);
        let span = hull(both.map(Span::borrowed)).expect("there is a span");
        let is_new = call.spans.insert((span.clone(), access));
        let has_too_many = call.spans.len() > SPANS_MAX;
        former.iter().for_each(|(former, _)| self.unindex(ticket, former, access));
        if is_new {
            self.bytes += ENTRY_BYTES + span.size();
            self.index.of(access).insert(span, ticket);
        }
        if has_too_many {
            self.coarsen(ticket);
        }
    }

    /// Joins the claims of a call that has many. Returns whether it had.
    pub(super) fn coarsen(&mut self, ticket: Ticket) -> bool {
        let Some(call) = self.calls.get_mut(&ticket).filter(|it| it.spans.len() > READ_KEYS_MAX) else {
            return false;
        };
        call.is_coarse = true;
        let spans = std::mem::take(&mut call.spans);
        spans.iter().for_each(|(span, access)| self.unindex(ticket, span, *access));
        for access in [Access::Read, Access::Write] {
            let all = hull(spans.iter().filter(|it| it.1 == access).map(|(span, _)| span.borrowed()));
            all.iter().for_each(|all| self.add(ticket, all, access));
        }
        true
    }

    /// Remembers for a while that a call, whose claims are removed, has ended.
    pub(super) fn on_left(&mut self, now: Nanos, ticket: Ticket) {
        self.renew(now, ticket);
        self.calls.entry(ticket).and_modify(|call| call.has_left = true);
    }

    /// Replaces the claims on a range by claims on a part of it. Returns whether there were any.
    pub(super) fn narrow(&mut self, ticket: Ticket, wide: &Span, narrow: &Span) -> bool {
        let mut has_changed = false;
        for access in [Access::Read, Access::Write] {
            if self.calls.get_mut(&ticket).is_some_and(|call| call.spans.remove(&(wide.clone(), access))) {
                self.unindex(ticket, wide, access);
                self.add(ticket, narrow, access);
                has_changed = true;
            }
        }
        has_changed
    }

    pub(super) fn remove(&mut self, ticket: Ticket) {
        let Some(call) = self.calls.remove(&ticket) else { return };
        self.bytes -= ENTRY_BYTES;
        call.spans.iter().for_each(|(span, access)| self.unindex(ticket, span, *access));
    }

    fn unindex(&mut self, ticket: Ticket, span: &Span, access: Access) {
        self.index.of(access).remove(span.borrowed(), ticket);
        self.bytes -= ENTRY_BYTES + span.size();
    }

    pub(super) fn is_to_be_written(&self, span: Span<&[u8]>) -> bool {
        self.index.writes.first(span).is_some()
    }

    /// The last call ahead of this place whose claim conflicts. By waiting for the last one, each call wakes only its
    /// successors. O(claims on the span).
    pub(super) fn ahead_of(&self, place: Place, span: Span<&[u8]>, access: Access) -> Option<Ticket> {
        let is_ahead = |other: &Ticket| match place {
            Place::Ticket(own) => *other < own || *other > own && Bug::WaitsForYounger.is_planted(),
            Place::Arrived(at) => self.calls[other].since <= at,
        };
        let (index, mut last) =
            (if access == Access::Read { &self.index.writes } else { &self.index.reads }, None);
        index.visit(span, |other| last = last.max(Some(other).filter(is_ahead)));
        last
    }

    /// The calls whose claims have lapsed. It also forgets the places that nobody needs any more. O(calls).
    pub(super) fn sweep(&mut self, now: Nanos, waits: impl Fn(RequestId) -> bool) -> Vec<Ticket> {
        self.parts.retain(|_, ticket| self.calls.contains_key(ticket));
        self.commands.retain(|id, place| match place {
            Place::Ticket(ticket) => self.calls.contains_key(ticket),
            Place::Arrived(_) => waits(*id),
        });
        let has_lapsed =
            |call: &Call| now >= call.renewed_at + LAPSE_NS && !Bug::ClaimsNeverLapse.is_planted();
        self.calls.iter().filter(|(_, call)| has_lapsed(call)).map(|(ticket, _)| *ticket).collect()
    }
}
