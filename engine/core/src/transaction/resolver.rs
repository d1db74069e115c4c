//! [`Resolver`]: has prepared parts written or dropped, and their commit records forgotten. Whatever it fails to do, a
//! leader asks for again.
//!
//! Invariant: a record is forgotten only when shards that cover all its spans have resolved its parts.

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

/// How long finished records gather for one `Forget` per shard.
const FORGET_AFTER_NS: Nanos = 100 * MS;
/// Most parts that one log entry resolves.
const PARTS_MAX: usize = 1024;

/// Where a transaction has a part.
type Locked = (TransactionId, Span);

/// Ends the transactions that are decided, for one node.
pub struct Resolver {
    port: Arc<dyn Port>,
    /// The cluster has version 0.4.
    pub(super) is_upgraded: AtomicBool,
    /// The primary key and the id of each record that may be forgotten.
    finished: Mutex<Vec<(SmallBytes, TransactionId)>>,
}

fn parts_of(id: TransactionId, spans: Vec<Span>) -> impl Iterator<Item = Locked> {
    spans.into_iter().map(move |span| (id, span))
}

impl Resolver {
    pub(super) fn new(port: Arc<dyn Port>) -> Arc<Self> {
        Arc::new(Self { port, is_upgraded: AtomicBool::new(false), finished: Mutex::default() })
    }

    /// Begins to drop the parts of a transaction that surely hasn't committed.
    pub(super) fn abort(self: &Arc<Self>, id: TransactionId, spans: Vec<Span>) {
        let (this, deadline) = (Arc::clone(self), self.port.now() + UNAWAITED_NS);
        spawn(async move { drop(this.resolve(parts_of(id, spans).collect(), false, deadline).await) });
    }

    /// Begins what the leaders of a core have asked for in one turn. The commits among it share their requests.
    pub fn recover(self: &Arc<Self>, recoveries: Vec<Recovery>) {
        let (now, mut records, mut parts, mut deadline) = (self.port.now(), Vec::new(), Vec::new(), 0);
        for Recovery { id, primary, spans, has_record, patience_ns } in recoveries {
            if has_record {
                records.push((primary, id));
                parts.extend(parts_of(id, spans));
                deadline = deadline.max(now + patience_ns);
                continue;
            }
            let this = Arc::clone(self);
            spawn(async move {
                if let Some(commits) = this.check_status(id, primary, now + patience_ns).await {
                    this.resolve(parts_of(id, spans).collect(), commits, now + 2 * patience_ns).await;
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

    /// Whether the transaction has committed; if not, it never will. `None` = the primary doesn't say.
    async fn check_status(&self, id: TransactionId, primary: SmallBytes, deadline: Nanos) -> Option<bool> {
        let (port, position) = (&*self.port, Position::At(primary.to_bytes()));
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

    /// Returns the transactions of which a part may be left.
    async fn resolve(
        &self,
        mut parts: Vec<Locked>,
        commits: bool,
        deadline: Nanos,
    ) -> BTreeSet<TransactionId> {
        let (mut backoff, mut unresolved) = (Backoff::default(), BTreeSet::new());
        let together = if commits && self.is_upgraded.load(Relaxed) { PARTS_MAX } else { 1 };
        loop {
            let (routed, mut sent) = (self.route(std::mem::take(&mut parts)), Vec::new());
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

    /// The parts in order of their shards. Those that a split has parted are cut.
    fn route(&self, parts: Vec<Locked>) -> Vec<(Route, Locked)> {
        let (map, mut routed) = (self.port.routing_table().map(), Vec::with_capacity(parts.len()));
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

    /// The first records that are finished wait for others, and have all of them forgotten.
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
        let (finished, map) = (std::mem::take(&mut *self.finished.lock()), self.port.routing_table().map());
        let (mut by_shard, deadline) = (BTreeMap::<_, Vec<_>>::new(), self.port.now() + UNAWAITED_NS);
        for (primary, id) in finished {
            let shard = map.locate(&primary).expect("the map covers every key");
            by_shard.entry(shard.route()).or_default().push(id);
        }
        for (route, ids) in by_shard {
            self.port.ask_leader(route, LeaderRequest::Cleanup(Cleanup::Forget(ids)), deadline);
        }
    }
}
