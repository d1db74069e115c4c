//! [`Waiting`]: requests that wait at a leader for a lock or a pause, in order of arrival.
//!
//! A waiting request claims its keys, and no `Prepare` may take them. Otherwise overlapping locks could starve it. One
//! that waits for an *overdue* part, which is past its time to live, claims nothing. Otherwise one stuck key would stop
//! all transactions in the range of a scan.

use super::request::Token;
use super::span::{Access, Span};
use super::span_index::Claims;
use super::step::TransactionId;
use crate::group::PendingRead;
use crate::request::RequestId;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// What a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Blocker {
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
}

struct Waiter {
    request: Blocked,
    place: (Blocker, u64),
    claimed: Vec<(Span, Access)>,
}

/// The waiting requests of one shard.
#[derive(Default)]
pub(super) struct Waiting {
    waiters: BTreeMap<RequestId, Waiter>,
    queues: BTreeMap<(Blocker, u64), RequestId>,
    arrivals: u64,
    claims: Claims<RequestId>,
    overdue: BTreeSet<Blocker>,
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

    pub(super) fn is_claimed(&self, span: Span<&[u8]>, access: Access) -> bool {
        self.claims.conflict(span, access).is_some()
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
        let claimed = if self.is_overdue(blocker) { Vec::new() } else { spans };
        claimed.iter().for_each(|(span, access)| self.claims.of(*access).insert(span.clone(), id));
        self.arrivals += 1;
        self.queues.insert((blocker, self.arrivals), id);
        self.waiters.insert(id, Waiter { request, place: (blocker, self.arrivals), claimed });
    }

    pub(super) fn take(&mut self, id: RequestId) -> Option<Blocked> {
        self.drop_claims(id);
        let waiter = self.waiters.remove(&id)?;
        self.queues.remove(&waiter.place);
        Some(waiter.request)
    }

    /// The blocker is gone. Takes out those who have waited for it.
    pub(super) fn take_behind(&mut self, blocker: Blocker) -> Vec<(RequestId, Blocked)> {
        self.overdue.remove(&blocker);
        Vec::from_iter(self.behind(blocker)).into_iter().filter_map(|id| Some((id, self.take(id)?))).collect()
    }

    pub(super) fn on_overdue(&mut self, blocker: Blocker) {
        if self.overdue.insert(blocker) {
            Vec::from_iter(self.behind(blocker)).into_iter().for_each(|id| self.drop_claims(id));
        }
    }

    fn drop_claims(&mut self, id: RequestId) {
        for (span, access) in self.waiters.get_mut(&id).into_iter().flat_map(|it| it.claimed.drain(..)) {
            self.claims.of(access).remove(span.borrowed(), id);
        }
    }
}
