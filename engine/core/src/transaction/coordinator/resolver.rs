//! [`Resolver`] runs the second phase of a commit: it has prepared parts written or discarded, and then has the
//! commit records removed.
//!
//! It works for the node's coordinator, which aborts failed attempts and finishes staged ones, and for the node's shard
//! leaders, which emit a `TransactionRecovery` for each new commit record and each overdue part. All its requests are
//! idempotent and best effort, because a leader repeats its `TransactionRecovery` for as long as the part or record
//! exists.
//!
//! In a commit in one round, a part's *witness* is the key to which `CheckStatus` is sent for it. A *receipt* is the
//! commit record that a part other than the primary's leaves there. `shard/src/state/locks/lock_table.rs` explains
//! both.
//!
//! Invariants:
//!
//! - A commit record is removed only after shards that cover all its spans have resolved their parts. A part that
//!   outlived the record would be aborted.
//! - `Forget` goes to the shard and the range epoch at which the record was seen, and is never rerouted. It names only
//!   the transaction, and a receipt may be removed much earlier than the primary's record. If the receipt's shard has
//!   since merged into the primary's, a `Forget` that followed the key would remove the wrong record.
//! - `Resolve` is sent only once the outcome is settled. What the witnesses say about a staged transaction does not
//!   settle it, because its coordinator may be aborting it at the same time. Only the first `Decide` does.

mod planted;

use super::silent_shards::SilentShards;
use crate::op::{Op, Outcome, Response};
use crate::routing::port::{BACKGROUND_TIMEOUT_NS, Backoff, MS, Port};
use crate::routing::routing_table::Position;
use crate::routing::task::{Promise, spawn};
use floe_raft::{Nanos, if_planted};
use floe_shard::transaction::{
    Cleanup, RecoveryKind, SmallBytes, Span, TransactionId, TransactionRecovery, witness_of,
};
use floe_shard::{Descriptor, LeaderRequest, Rejection, Route};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How long finished records are collected, so that each shard needs only one `Forget` for them.
const FORGET_AFTER_NS: Nanos = 100 * MS;

/// A transaction, and a span in which it has a prepared part.
type LockedPart = (TransactionId, Span);

/// The result of `CheckStatus`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TransactionStatus {
    Committed,
    Staged,
    Aborted,
}

/// The result of `Decide`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// The primary's part was still staged, so this request has settled the outcome.
    Settled,
    /// The primary has no staged part. An earlier `Decide` may have settled the outcome either way.
    PartGone,
    NoResponse,
}

/// Resolves decided transactions on behalf of one node.
pub struct Resolver {
    port: Arc<dyn Port>,
    /// The commit records that are ready to be removed.
    finished: Mutex<Vec<(Route, TransactionId)>>,
    pub(super) silent_shards: SilentShards,
}

fn parts_of(id: TransactionId, spans: Vec<Span>) -> impl Iterator<Item = LockedPart> {
    spans.into_iter().map(move |span| (id, span))
}

impl Resolver {
    pub(super) fn new(port: Arc<dyn Port>) -> Arc<Self> {
        Arc::new(Self { port, finished: Mutex::default(), silent_shards: SilentShards::default() })
    }

    /// Starts to discard the parts of a transaction that is guaranteed not to have committed.
    pub(super) fn abort(self: &Arc<Self>, id: TransactionId, spans: Vec<Span>) {
        let this = Arc::clone(self);
        let deadline = self.port.now() + BACKGROUND_TIMEOUT_NS;
        spawn(async move { drop(this.resolve(parts_of(id, spans).collect(), false, deadline).await) });
    }

    /// Starts to abort a staged transaction whose outcome is unknown. That fails if its primary has already decided.
    pub(super) fn try_abort(self: &Arc<Self>, id: TransactionId, primary: SmallBytes, spans: Vec<Span>) {
        let this = Arc::clone(self);
        let deadline = self.port.now() + BACKGROUND_TIMEOUT_NS;
        spawn(async move {
            if this.decide(id, &primary, false, deadline).await == Decision::Settled {
                this.abort(id, spans);
            }
        });
    }

    /// Starts to write the staged parts of a transaction that has committed, and then to remove their records.
    pub(super) fn commit(self: &Arc<Self>, id: TransactionId, primary: SmallBytes, spans: Vec<Span>) {
        let this = Arc::clone(self);
        let deadline = self.port.now() + BACKGROUND_TIMEOUT_NS;
        let records =
            Vec::from_iter(spans.iter().map(|span| (self.route_of(&witness_of(span, &primary)), id)));
        if_planted!(Bug::ReceiptForgottenEarly => self.forget_receipts_early(&records));
        spawn(async move {
            // Once all parts are resolved, no record of the transaction is needed, so the routes may be out of date.
            let unresolved = this.resolve(parts_of(id, spans).collect(), true, deadline).await;
            if unresolved.is_empty() {
                this.forget(records).await;
            }
        });
    }

    /// Starts the recoveries that a core's leaders have requested in one turn. Committed transactions are resolved
    /// together, so that they share requests.
    pub fn recover(self: &Arc<Self>, recoveries: Vec<TransactionRecovery>) {
        let now = self.port.now();
        let mut records = Vec::new();
        let mut parts = Vec::new();
        let mut deadline = 0;
        for TransactionRecovery { id, route, key, spans, kind, timeout_ns } in recoveries {
            match kind {
                RecoveryKind::Record => {
                    records.push((route, id, key));
                    parts.extend(parts_of(id, spans));
                    deadline = deadline.max(now + timeout_ns);
                }
                RecoveryKind::Part => spawn(self.clone().recover_part(id, key, spans, timeout_ns)),
                RecoveryKind::StagedPrimary => {
                    spawn(self.clone().recover_primary(id, key, spans, timeout_ns))
                }
            }
        }

        let this = Arc::clone(self);
        spawn(async move {
            let unresolved = this.resolve(parts, true, deadline).await;
            let mut finished = Vec::new();
            for (mut route, id, key) in records {
                if_planted!(Bug::ForgetFollowsKey => route = this.route_of(&key));
                // The record must outlive all parts, because a part that finds no record is aborted.
                let is_resolved = !unresolved.contains(&id);
                if is_resolved {
                    finished.push((route, id));
                }
            }
            this.forget(finished).await;
        });
    }

    /// Finishes an overdue part, whose outcome only the primary knows.
    async fn recover_part(
        self: Arc<Self>,
        id: TransactionId,
        primary: SmallBytes,
        spans: Vec<Span>,
        timeout_ns: Nanos,
    ) {
        let now = self.port.now();
        let status = self.check_status(id, primary, now + timeout_ns).await;
        let commits = match status {
            Some(TransactionStatus::Committed) => true,
            Some(TransactionStatus::Aborted) => false,
            // A staged primary becomes overdue too, and then decides.
            Some(TransactionStatus::Staged) | None => return,
        };
        self.resolve(parts_of(id, spans).collect(), commits, now + 2 * timeout_ns).await;
    }

    /// Finishes an overdue staged transaction. It commits unless one of its parts is missing.
    async fn recover_primary(
        self: Arc<Self>,
        id: TransactionId,
        primary: SmallBytes,
        spans: Vec<Span>,
        timeout_ns: Nanos,
    ) {
        let deadline = self.port.now() + timeout_ns;
        let mut witnesses = Vec::from_iter(spans.iter().map(|span| witness_of(span, &primary)));
        witnesses.retain(|witness| *witness != primary);
        if_planted!(Bug::AsksEveryHalf => self.add_witness_per_shard(&mut witnesses, id, &primary, &spans));
        let statuses = self.check_witnesses(id, &witnesses, deadline).await;

        // One missing part is enough to abort, but a commit needs a response from every witness.
        let commits = !statuses.contains(&Some(TransactionStatus::Aborted));
        if commits && let Some(silent) = statuses.iter().position(Option::is_none) {
            let shard_of = |key| self.route_of(key).shard;
            self.silent_shards.record(self.port.now(), shard_of(&primary), shard_of(&witnesses[silent]));
            return;
        }

        // The coordinator may be aborting the transaction right now, so only the winner in the primary's log may
        // resolve the other parts.
        if self.decide(id, &primary, commits, deadline + timeout_ns).await == Decision::Settled {
            self.commit_or_abort(id, primary, spans, commits);
        }
    }

    /// Requests the status from all witnesses in parallel, and returns the responses in their order.
    async fn check_witnesses(
        self: &Arc<Self>,
        id: TransactionId,
        witnesses: &[SmallBytes],
        deadline: Nanos,
    ) -> Vec<Option<TransactionStatus>> {
        let mut in_flight = Vec::with_capacity(witnesses.len());
        for witness in witnesses.iter().cloned() {
            let status = Arc::new(Promise::default());
            in_flight.push(status.clone());
            let this = self.clone();
            spawn(async move { status.fulfill(this.check_status(id, witness, deadline).await) });
        }
        let mut statuses = Vec::new();
        for status in in_flight {
            statuses.push(*status.wait().await);
        }
        statuses
    }

    fn commit_or_abort(
        self: &Arc<Self>,
        id: TransactionId,
        primary: SmallBytes,
        spans: Vec<Span>,
        commits: bool,
    ) {
        if commits { self.commit(id, primary, spans) } else { self.abort(id, spans) }
    }

    /// Has the primary write or discard its staged part.
    pub(super) async fn decide(
        &self,
        id: TransactionId,
        primary: &SmallBytes,
        commits: bool,
        deadline: Nanos,
    ) -> Decision {
        let decide = Cleanup::Decide { id, primary: primary.clone(), commits };
        match self.send_cleanup(primary, decide, deadline).await {
            Ok(Response::Done) => Decision::Settled,
            Ok(_) => Decision::PartGone,
            Err(_) => Decision::NoResponse,
        }
    }

    /// Asks about a transaction at its primary key or another witness. Returns `None` if there is no response.
    async fn check_status(
        &self,
        id: TransactionId,
        key: SmallBytes,
        deadline: Nanos,
    ) -> Option<TransactionStatus> {
        match self.send_cleanup(&key, Cleanup::CheckStatus { id, key: key.clone() }, deadline).await {
            Ok(Response::Done) => Some(TransactionStatus::Committed),
            Ok(Response::Undecided) => Some(TransactionStatus::Staged),
            Err(Response::Rejected(Rejection::Aborted)) => Some(TransactionStatus::Aborted),
            _ => None,
        }
    }

    async fn send_cleanup(&self, key: &SmallBytes, cleanup: Cleanup, deadline: Nanos) -> Outcome {
        let port = &*self.port;
        let request = LeaderRequest::Cleanup(cleanup);
        let op_for = |shard: &Descriptor| Op::Leader(shard.route(), request.clone().into());
        port.route(Position::At(key.to_bytes()), deadline, op_for).await.outcome()
    }

    /// Writes or discards the parts, retrying until the deadline. Returns the transactions that may still have a
    /// part.
    async fn resolve(
        &self,
        mut parts: Vec<LockedPart>,
        commits: bool,
        deadline: Nanos,
    ) -> BTreeSet<TransactionId> {
        let mut backoff = Backoff::default();
        let mut unresolved = BTreeSet::new();
        let parts_per_request = if commits { Cleanup::PARTS_MAX } else { 1 };
        loop {
            // Route again in each iteration, because a shard may have split since the part was prepared.
            let routed = self.route(std::mem::take(&mut parts));
            let mut sent = Vec::new();
            let by_shard = routed.chunk_by(|(one, _), (other, _)| one == other);
            for group in by_shard.flat_map(|parts| parts.chunks(parts_per_request)) {
                let (route, (first_id, _)) = group[0];
                let cleanup = if group.len() == 1 {
                    Cleanup::Resolve { id: first_id, commits }
                } else {
                    assert!(commits, "`CommitAll` would write {} parts that must be discarded", group.len());
                    Cleanup::CommitAll(group.iter().map(|(_, (id, _))| *id).collect())
                };
                let response = self.port.send_to_leader(route, LeaderRequest::Cleanup(cleanup), deadline);
                sent.push((response, group));
            }
            for (response, group) in sent {
                match response.await.outcome() {
                    Ok(Response::Done) => {}
                    Err(Response::Rejected(Rejection::Unavailable { .. })) => {
                        unresolved.extend(group.iter().map(|(_, (id, _))| id))
                    }
                    _ => parts.extend(group.iter().map(|(_, part)| part.clone())),
                }
            }
            if parts.is_empty() || backoff.wait(&*self.port, deadline).await.is_err() {
                unresolved.extend(parts.iter().map(|(id, _)| id));
                return unresolved;
            }
        }
    }

    /// Routes the parts and sorts them by shard. A span that a split has divided goes to each shard that it covers.
    fn route(&self, parts: Vec<LockedPart>) -> Vec<(Route, LockedPart)> {
        let map = self.port.routing_table().map();
        let mut routed = Vec::with_capacity(parts.len());
        for (id, span) in parts {
            if let Some(shard) = map.locate(span.start())
                && span.is_within(&shard.range)
            {
                routed.push((shard.route(), (id, span)));
                continue;
            }
            for shard in map.covering(&span.to_range()) {
                if let Some(piece) = span.clip(&shard.range) {
                    routed.push((shard.route(), (id, piece.into())));
                }
            }
        }
        routed.sort_unstable_by_key(|(route, _)| *route);
        routed
    }

    fn route_of(&self, key: &SmallBytes) -> Route {
        self.port.routing_table().map().locate(key).expect("the map covers every key").route()
    }

    /// Has commit records removed in batches. The call that finds the list empty waits for more records, and then
    /// sends the requests for all of them. If a shard has split or merged in the meantime, it rejects the request, and
    /// its leader asks for another recovery.
    async fn forget(&self, records: Vec<(Route, TransactionId)>) {
        {
            let mut finished = self.finished.lock();
            let starts_batch = finished.is_empty() && !records.is_empty();
            finished.extend(records);
            if !starts_batch {
                return;
            }
        }
        self.port.sleep(FORGET_AFTER_NS).await;
        let finished = std::mem::take(&mut *self.finished.lock());
        debug_assert!(!finished.is_empty(), "only the call that has started a batch of records may take it");
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        let deadline = self.port.now() + BACKGROUND_TIMEOUT_NS;
        for (route, id) in finished {
            by_shard.entry(route).or_default().push(id);
        }
        for (route, ids) in by_shard {
            self.port.send_to_leader(route, LeaderRequest::Cleanup(Cleanup::Forget(ids)), deadline);
        }
    }
}
