//! [`Resolver`] runs the second phase of a commit: it has prepared parts written or discarded, and then has the
//! commit records removed.
//!
//! It works for the node's coordinator, which aborts failed attempts, and for the node's shard leaders, which emit
//! a `Recovery` for each new commit record and each overdue part. All its requests are idempotent and best effort,
//! because a leader repeats its `Recovery` for as long as the part or record exists.
//!
//! Invariant: a commit record is removed only after shards that cover all its spans have resolved their parts. A
//! part that outlived the record would be aborted.

use crate::op::Reply;
use crate::routing::port::{Backoff, MS, Port, UNAWAITED_NS};
use crate::routing::routing_table::Position;
use crate::routing::task::spawn;
use floe_raft::{Bug, Nanos};
use floe_shard::transaction::{Cleanup, Recovery, SmallBytes, Span, TransactionId};
use floe_shard::{LeaderRequest, Refusal, Route};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// How long finished records are collected, so that each shard needs only one `Forget` for them.
const FORGET_AFTER_NS: Nanos = 100 * MS;
/// The maximum number of parts that one log entry resolves.
const PARTS_MAX: usize = 1024;

/// A transaction, and a span in which it has a prepared part.
type Locked = (TransactionId, Span);

/// Resolves decided transactions on behalf of one node.
pub struct Resolver {
    port: Arc<dyn Port>,
    /// The cluster has reached version 0.4, so `CommitAll` may be used.
    pub(super) is_upgraded: AtomicBool,
    /// The primary key and the id of each commit record that is ready to be removed.
    finished: Mutex<Vec<(SmallBytes, TransactionId)>>,
}

fn parts_of(id: TransactionId, spans: Vec<Span>) -> impl Iterator<Item = Locked> {
    spans.into_iter().map(move |span| (id, span))
}

impl Resolver {
    pub(super) fn new(port: Arc<dyn Port>) -> Arc<Self> {
        Arc::new(Self { port, is_upgraded: AtomicBool::new(false), finished: Mutex::default() })
    }

    /// Starts to discard the parts of a transaction that is guaranteed not to have committed.
    pub(super) fn abort(self: &Arc<Self>, id: TransactionId, spans: Vec<Span>) {
        let this = Arc::clone(self);
        let deadline = self.port.now() + UNAWAITED_NS;
        spawn(async move { drop(this.resolve(parts_of(id, spans).collect(), false, deadline).await) });
    }

    /// Starts the recoveries that a core's leaders have requested in one turn. Committed transactions are resolved
    /// together, so that they share requests.
    pub fn recover(self: &Arc<Self>, recoveries: Vec<Recovery>) {
        let now = self.port.now();
        let mut records = Vec::new();
        let mut parts = Vec::new();
        let mut deadline = 0;
        for Recovery { id, primary, spans, has_record, timeout_ns } in recoveries {
            if has_record {
                records.push((primary, id));
                parts.extend(parts_of(id, spans));
                deadline = deadline.max(now + timeout_ns);
                continue;
            }
            // This leader has an overdue part, and only the primary knows the outcome.
            let this = Arc::clone(self);
            spawn(async move {
                if let Some(commits) = this.check_status(id, primary, now + timeout_ns).await {
                    this.resolve(parts_of(id, spans).collect(), commits, now + 2 * timeout_ns).await;
                }
            });
        }

        let this = Arc::clone(self);
        spawn(async move {
            let unresolved = this.resolve(parts, true, deadline).await;
            records.retain(|(_, id)| !unresolved.contains(id) || Bug::RecordForgottenEarly.is_planted());
            this.forget(records).await;
        });
    }

    /// Asks the primary whether the transaction has committed. If it has not, it never will. Returns `None` if the
    /// primary gives no answer.
    async fn check_status(&self, id: TransactionId, primary: SmallBytes, deadline: Nanos) -> Option<bool> {
        let port = &*self.port;
        let position = Position::At(primary.to_bytes());
        let request = LeaderRequest::Cleanup(Cleanup::CheckStatus { id, primary });
        match port
            .route(&position, deadline, |it| port.ask_leader(it.route(), request.clone(), deadline))
            .await
        {
            Ok((_, Reply::Done)) => Some(true),
            Err(Reply::Refused(Refusal::Aborted)) => Some(false),
            _ => None,
        }
    }

    /// Writes or discards the parts, retrying until the deadline. Returns the transactions that may still have a
    /// part.
    async fn resolve(
        &self,
        mut parts: Vec<Locked>,
        commits: bool,
        deadline: Nanos,
    ) -> BTreeSet<TransactionId> {
        let mut backoff = Backoff::default();
        let mut unresolved = BTreeSet::new();
        let together = if commits && self.is_upgraded.load(Relaxed) { PARTS_MAX } else { 1 };
        loop {
            // Route again in each iteration, because a shard may have split since the part was prepared.
            let routed = self.route(std::mem::take(&mut parts));
            let mut sent = Vec::new();
            for group in routed.chunk_by(|one, other| one.0 == other.0).flat_map(|all| all.chunks(together)) {
                let cleanup = match group {
                    [(_, (id, _))] => Cleanup::Resolve { id: *id, commits },
                    _ => Cleanup::CommitAll(group.iter().map(|(_, (id, _))| *id).collect()),
                };
                sent.push((
                    self.port.ask_leader(group[0].0, LeaderRequest::Cleanup(cleanup), deadline),
                    group,
                ));
            }
            for (result, group) in sent {
                match result.await.outcome() {
                    Ok(Reply::Done) => {}
                    Err(Reply::Refused(Refusal::Unavailable { .. })) => {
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
    fn route(&self, parts: Vec<Locked>) -> Vec<(Route, Locked)> {
        let map = self.port.routing_table().map();
        let mut routed = Vec::with_capacity(parts.len());
        for (id, span) in parts {
            match map.locate(span.start()).filter(|shard| span.lies_in(&shard.range)) {
                Some(shard) => routed.push((shard.route(), (id, span))),
                None => routed.extend(
                    map.covering(&span.to_range())
                        .filter_map(|it| Some((it.route(), (id, span.clip(&it.range)?.into())))),
                ),
            }
        }
        routed.sort_unstable_by_key(|(route, _)| *route);
        routed
    }

    /// Has commit records removed in batches. The call that finds the list empty waits for more records, and then
    /// sends the requests for all of them.
    async fn forget(&self, records: Vec<(SmallBytes, TransactionId)>) {
        {
            let mut finished = self.finished.lock();
            let are_first = finished.is_empty() && !records.is_empty();
            finished.extend(records);
            if !are_first {
                return;
            }
        }
        self.port.sleep(FORGET_AFTER_NS).await;
        let finished = std::mem::take(&mut *self.finished.lock());
        let map = self.port.routing_table().map();
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        let deadline = self.port.now() + UNAWAITED_NS;
        for (primary, id) in finished {
            let shard = map.locate(&primary).expect("the map covers every key");
            by_shard.entry(shard.route()).or_default().push(id);
        }
        for (route, ids) in by_shard {
            self.port.ask_leader(route, LeaderRequest::Cleanup(Cleanup::Forget(ids)), deadline);
        }
    }
}
