//! [`Claims`] queues the calls that have conflicted, so that they do not starve on a contended key. A *claim*
//! records that the call with a given ticket intends to read or write a span. A request waits for conflicting
//! claims with lower tickets, and ignores those with higher ones.
//!
//! Claims affect only the order of requests, never correctness: every commit is checked as if they did not exist.
//!
//! A read claim conflicts with a write. Two writes do not conflict, so additions to a hot counter in the primary
//! stay pipelined. A call that needs exclusive access to a key claims it for both reading and writing.
//!
//! Claims are leases. They expire a second after their call's last request, but never while one of its requests is
//! waiting here. `LeaderLocks::expire` describes how the waiting calls of a dead client are found.
//!
//! Invariants:
//!
//! - No request waits for a higher ticket, so there are no deadlocks.
//! - A claim covers only keys that its call has named. The leader does not know the client's role, so a wider claim
//!   could block keys that the client may not even read.
//! - No operation walks a whole queue.

use crate::message::command::transaction::{Access, Span, TransactionId};
use crate::message::leader_request::{READ_KEYS_MAX, Ticket};
use crate::message::request::RequestId;
use crate::state::locks::AccessIndex;
use floe_raft::{Nanos, mix};
use std::collections::{BTreeMap, BTreeSet};

/// A call's claims expire this long after its last request to the shard.
const LEASE_NS: Nanos = 1_000_000_000;
/// After this long, a request near the front of the queue is sent back, so that its call shows that it is alive.
const RENEW_NS: Nanos = LEASE_NS / 4;
/// The keys of a call with more claims are kept only as hashes, which are much cheaper to store and to drop.
const SPANS_MAX: usize = 4096;
/// The memory cost of a call or of one of its spans, in addition to the keys.
pub(super) const ENTRY_BYTES: usize = 320;
/// The memory cost of a hashed key.
const HASHED_BYTES: usize = 64;
/// How many later claims a plain write examines before it assumes that no earlier one is left.
const LATECOMERS_MAX: usize = 256;
const LAST_TICKET: Ticket = Ticket { number: u64::MAX, call: u64::MAX };

/// A request's position in the queue.
#[derive(Clone, Copy)]
pub(super) enum ClaimPosition {
    Ticket(Ticket),
    /// The request has no ticket, and waits only for the calls that were present at the time `at`. None of those
    /// has a ticket above `behind`.
    Arrived {
        at: Nanos,
        behind: Ticket,
    },
}

impl ClaimPosition {
    /// The position of a request without a ticket.
    pub(super) fn arriving(now: Nanos) -> Self {
        Self::Arrived { at: now, behind: LAST_TICKET }
    }
}

/// The claims of one call in this shard.
#[derive(Default)]
struct CallClaims {
    since: Nanos,
    renewed_at: Nanos,
    /// The call's key in `Claims::expiries`, or `None` if that time passed while one of its requests was waiting.
    expires_at: Option<Nanos>,
    spans: BTreeSet<(Span, Access)>,
    /// Empty until the call has too many spans. From then on its single keys are added here.
    hashed: Vec<(u64, Access)>,
    /// The call has ended. The entry remains so that a request which its `Leave` has overtaken claims nothing.
    has_left: bool,
}

/// The claims in one shard.
#[derive(Default)]
pub(super) struct Claims {
    calls: BTreeMap<Ticket, CallClaims>,
    index: AccessIndex<Ticket>,
    /// The keys of very large calls. Only requests for single keys can find these claims; ranges pass them.
    hashed: BTreeSet<(u64, Access, Ticket)>,
    /// Prevents a client from choosing keys whose hashes collide with those of another client.
    salt: u64,
    expiries: BTreeSet<(Nanos, Ticket)>,
    /// The calls that were asked to repeat a request, and have not been heard from since.
    probed: BTreeSet<Ticket>,
    bytes: usize,
    /// The positions of the commands that have not been answered yet.
    pub(super) commands: BTreeMap<RequestId, ClaimPosition>,
    /// The parts that calls with a ticket have prepared. Committing such a part releases the call's claims.
    pub(super) parts: BTreeMap<TransactionId, Ticket>,
    /// How many commands and parts were left by the last [`Claims::forget_unused_positions`].
    positions_kept: usize,
}

impl Claims {
    pub(super) fn new(now: Nanos) -> Self {
        Self { salt: mix(now), ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn last(&self) -> Option<Ticket> {
        self.calls.keys().next_back().copied()
    }

    /// Starts or extends a call's lease, because a request with its ticket has arrived.
    pub(super) fn renew(&mut self, now: Nanos, ticket: Ticket) {
        let call = self.calls.entry(ticket).or_insert_with(|| {
            self.bytes += ENTRY_BYTES;
            CallClaims { since: now, ..CallClaims::default() }
        });
        call.renewed_at = now;
        self.probed.remove(&ticket);
        self.extend_lease(now + LEASE_NS, ticket);
    }

    /// A request with this ticket has stopped waiting. The call needs time for its next one, however long it waited.
    pub(super) fn on_wait_ended(&mut self, now: Nanos, ticket: Ticket) {
        self.extend_lease(now + LEASE_NS - RENEW_NS, ticket);
    }

    fn extend_lease(&mut self, until: Nanos, ticket: Ticket) {
        let Some(call) = self.calls.get_mut(&ticket) else { return };
        if call.expires_at >= Some(until) {
            return;
        }
        if let Some(previous) = call.expires_at.replace(until) {
            self.expiries.remove(&(previous, ticket));
        }
        self.expiries.insert((until, ticket));
    }

    pub(super) fn needs_renewal(&self, now: Nanos, ticket: Ticket) -> bool {
        self.calls.get(&ticket).is_none_or(|call| now >= call.renewed_at + RENEW_NS)
    }

    /// Records that a request of this call was sent back as a probe.
    pub(super) fn on_probed(&mut self, ticket: Ticket) {
        if self.calls.get(&ticket).is_some_and(|call| !call.has_left) {
            self.probed.insert(ticket);
        }
    }

    pub(super) fn probed(&self) -> impl ExactSizeIterator<Item = Ticket> {
        self.probed.iter().copied()
    }

    /// Claims a span, unless the call has already ended.
    pub(super) fn add(&mut self, ticket: Ticket, span: &Span, access: Access) {
        let Some(call) = self.calls.get_mut(&ticket).filter(|call| !call.has_left) else { return };
        if let Span::Key(key) = span
            && (!call.hashed.is_empty() || call.spans.len() >= SPANS_MAX)
        {
            let hash = hash_of(self.salt, key);
            if self.hashed.insert((hash, access, ticket)) {
                call.hashed.push((hash, access));
                self.bytes += HASHED_BYTES;
            }
        } else if call.spans.insert((span.copied(), access)) {
            self.bytes += ENTRY_BYTES + span.size();
            self.index.of(access).insert(span.copied(), ticket);
        }
    }

    /// Saves memory by replacing the keys of a call that has many with their hashes. Returns whether it had any.
    pub(super) fn hash_keys(&mut self, ticket: Ticket) -> bool {
        let Some(call) = self.calls.get_mut(&ticket) else { return false };
        if call.spans.len() <= READ_KEYS_MAX {
            return false;
        }
        let keys = Vec::from_iter(call.spans.extract_if(.., |(span, _)| matches!(span, Span::Key(_))));
        for (key, access) in &keys {
            let hash = hash_of(self.salt, key.start());
            if self.hashed.insert((hash, *access, ticket)) {
                call.hashed.push((hash, *access));
                self.bytes += HASHED_BYTES;
            }
        }
        for (key, access) in &keys {
            self.unindex(ticket, key, *access);
        }
        !keys.is_empty()
    }

    /// Remembers for one lease period that a call has ended. Its claims must already be removed.
    pub(super) fn on_left(&mut self, now: Nanos, ticket: Ticket) {
        debug_assert!(!self.calls.contains_key(&ticket), "{ticket:?} has ended, but still has claims");
        self.renew(now, ticket);
        self.calls.entry(ticket).and_modify(|call| call.has_left = true);
    }

    /// Replaces the claims on a range with claims on a part of it. Returns whether there were any.
    pub(super) fn narrow(&mut self, ticket: Ticket, wide: &Span, narrow: &Span) -> bool {
        let mut has_changed = false;
        for access in [Access::Read, Access::Write] {
            let Some(call) = self.calls.get_mut(&ticket) else { break };
            let was_claimed = call.spans.remove(&(wide.clone(), access));
            if was_claimed {
                self.unindex(ticket, wide, access);
                self.add(ticket, narrow, access);
                has_changed = true;
            }
        }
        has_changed
    }

    pub(super) fn remove(&mut self, ticket: Ticket) {
        let Some(call) = self.calls.remove(&ticket) else { return };
        self.probed.remove(&ticket);
        self.bytes -= ENTRY_BYTES + HASHED_BYTES * call.hashed.len();
        if let Some(at) = call.expires_at {
            self.expiries.remove(&(at, ticket));
        }
        for (span, access) in &call.spans {
            self.unindex(ticket, span, *access);
        }
        for (hash, access) in call.hashed {
            self.hashed.remove(&(hash, access, ticket));
        }
        debug_assert!(
            !self.calls.is_empty() || (self.bytes == 0 && self.expiries.is_empty()),
            "the last call has left {} bytes and {} leases behind",
            self.bytes,
            self.expiries.len()
        );
    }

    fn unindex(&mut self, ticket: Ticket, span: &Span, access: Access) {
        self.index.of(access).remove(span.borrowed(), ticket);
        self.bytes -= ENTRY_BYTES + span.size();
    }

    /// Whether any call has a write claim on the span.
    pub(super) fn has_write_claim(&self, span: Span<&[u8]>) -> bool {
        self.index.writes.first(span).is_some()
            || self.hashed_claims(span, Access::Write, LAST_TICKET).next().is_some()
    }

    /// The tickets up to `limit` that have a hashed claim on a single key, from high to low.
    fn hashed_claims(
        &self,
        span: Span<&[u8]>,
        access: Access,
        limit: Ticket,
    ) -> impl Iterator<Item = Ticket> {
        let claims = match span {
            Span::Key(key) if !self.hashed.is_empty() => {
                let hash = hash_of(self.salt, key);
                self.hashed.range((hash, access, Ticket { number: 0, call: 0 })..=(hash, access, limit))
            }
            _ => Default::default(),
        };
        claims.rev().map(|(.., ticket)| *ticket)
    }

    /// Returns the last call ahead of this position that has a conflicting claim. Each request waits only for that
    /// predecessor, so a call that finishes wakes only its direct successors.
    pub(super) fn ahead_of(
        &self,
        position: ClaimPosition,
        span: Span<&[u8]>,
        access: Access,
    ) -> Option<Ticket> {
        match position {
            ClaimPosition::Ticket(own) => {
                let is_other = |other| other != own;
                let ahead = self.last_conflict(span, access, own, is_other);
                debug_assert!(ahead < Some(own), "{own:?} would wait for the higher ticket {ahead:?}");
                ahead
            }
            ClaimPosition::Arrived { at, behind } => {
                // A call can arrive late with an old ticket. It must not hold the write back, or a stream of such
                // calls would starve it. After too many of them, the search accepts one just to stop, and the
                // filter below discards it.
                let was_present = |other: &Ticket| self.calls[other].since <= at;
                let mut latecomers = 0;
                let last = self.last_conflict(span, access, behind, |other| {
                    latecomers += usize::from(!was_present(&other));
                    latecomers > LATECOMERS_MAX || was_present(&other)
                });
                last.filter(was_present)
            }
        }
    }

    /// Returns the highest ticket up to `limit` that has a conflicting claim and satisfies `accepts`.
    fn last_conflict(
        &self,
        span: Span<&[u8]>,
        access: Access,
        limit: Ticket,
        mut accepts: impl FnMut(Ticket) -> bool,
    ) -> Option<Ticket> {
        let (index, opposite) = match access {
            Access::Read => (&self.index.writes, Access::Write),
            Access::Write => (&self.index.reads, Access::Read),
        };
        let indexed = index.highest(span, limit, &mut accepts);
        indexed.max(self.hashed_claims(span, opposite, limit).find(|ticket| accepts(*ticket)))
    }

    /// Removes the calls whose lease has expired and that have no request waiting. Returns those that had not
    /// ended.
    pub(super) fn remove_expired(&mut self, now: Nanos, is_waiting: impl Fn(Ticket) -> bool) -> Vec<Ticket> {
        let mut expired = Vec::new();
        while let Some(&(at, ticket)) = self.expiries.first()
            && at <= now
        {
            self.expiries.pop_first();
            let call = self.calls.get_mut(&ticket).expect("a lease is removed with its call");
            debug_assert_eq!(call.expires_at, Some(at), "{ticket:?} has more than one lease");
            call.expires_at = None;
            if is_waiting(ticket) {
                continue;
            }
            if !call.has_left {
                expired.push(ticket);
            }
            self.remove(ticket);
        }
        expired
    }

    /// Removes the positions of commands and parts that have ended unnoticed. It scans them only when their number has
    /// doubled, so the amortized cost per command is constant.
    pub(super) fn forget_unused_positions(&mut self, is_waiting: impl Fn(RequestId) -> bool) {
        let positions = self.commands.len() + self.parts.len();
        if positions <= 2 * self.positions_kept {
            self.positions_kept = self.positions_kept.min(positions);
            return;
        }
        self.parts.retain(|_, ticket| self.calls.contains_key(ticket));
        self.commands.retain(|id, position| match position {
            ClaimPosition::Ticket(ticket) => self.calls.contains_key(ticket),
            ClaimPosition::Arrived { .. } => is_waiting(*id),
        });
        self.positions_kept = self.commands.len() + self.parts.len();
    }
}

fn hash_of(salt: u64, key: &[u8]) -> u64 {
    key.chunks(8).fold(mix(salt ^ key.len() as u64), |hash, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(hash ^ u64::from_le_bytes(word))
    })
}
