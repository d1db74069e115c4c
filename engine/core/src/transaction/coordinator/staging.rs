//! [`StagingPolicy`] decides whether a commit across shards takes one round or two. Both protocols are always correct.
//!
//! One round has the lower latency, but it locks the primary's part, which two-phase commit never does. That is
//! harmless for the keys that the transaction has read, because such commits conflict anyway. It hurts in two cases,
//! which the coordinator recognizes from its earlier attempts:
//!
//! - The part writes a contended key without reading it, such as a counter. In two rounds those writes are pipelined,
//!   and in one they would take turns at the lock.
//! - Another shard of the commit does not respond. The primary's keys would be locked, even against gets, for as long
//!   as each attempt waits for that shard.
//!
//! For example, 32 callers each update an order and add to `shop/total` in the same shard. Their first commits are
//! staged, and all but one are rejected by its lock. That marks `shop/total` as contended, so the commits that write it
//! take two rounds for the next two seconds. A single caller meets no lock, and keeps one round.

use super::plan::CommitPlan;
use crate::op::{Outcome, Response, Transact};
use crate::routing::port::MS;
use floe_os::environment::len_limit;
use floe_os::sys::crc64;
use floe_raft::Nanos;
use floe_shard::transaction::{Change, LOCKED_PART_BYTES_MAX, Span};
use floe_shard::{Rejection, ShardId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// With more commits in flight, those without a ticket take two rounds. The rounds are then shared by many commits,
/// and what counts is that two-phase commit needs fewer log entries.
const STAGED_COMMITS_MAX: usize = 64;
/// They continue to do so for this long, because commits arrive in bursts whose first ones would find the node idle.
const BUSY_NS: Nanos = 200 * MS;
/// How long a key counts as contended. Finding out again costs each caller about two rounds.
const CONTENDED_NS: Nanos = 2_000 * MS;
/// How many of a rejected commit's keys are marked as contended.
const CONTENDED_KEYS_MAX: usize = 32;
/// How long a shard counts as unresponsive if no commit tries it again.
const UNRESPONSIVE_NS: Nanos = 600_000 * MS;
/// An [`ExpiringSet`] starts again at this size. The entries that still matter are soon added again.
const ENTRIES_MAX: usize = 4096;

/// What one coordinator has learned about the commits that should not be staged.
#[derive(Default)]
pub(super) struct StagingPolicy {
    /// Until this time, commits without a ticket take two rounds.
    busy_until: AtomicU64,
    /// The hashes of the contended keys.
    contended_keys: ExpiringSet,
    unresponsive_shards: ExpiringSet,
}

/// Whether a batch may commit in one round at all. It must both read and write its primary key, and be small enough to
/// be locked. It must have no appends, because their keys contain the version of a `Commit` entry.
pub(super) fn can_be_staged(Transact { batch, primary, .. }: &Transact) -> bool {
    let key = Span::Key(primary);
    batch.checks.iter().any(|check| check.span().overlaps(&key))
        && batch.changes.iter().any(|change| change.span().overlaps(&key))
        && !batch.has_appends()
        && batch.size() <= LOCKED_PART_BYTES_MAX
}

impl StagingPolicy {
    /// Whether the node has recently had too many commits in flight to gain from staging them.
    pub(super) fn is_busy(&self, now: Nanos, commits_in_flight: usize) -> bool {
        if commits_in_flight > len_limit(STAGED_COMMITS_MAX) {
            self.busy_until.store(now + BUSY_NS, Relaxed);
        }
        now < self.busy_until.load(Relaxed)
    }

    /// Whether the primary's part can be locked without holding up other callers.
    pub(super) fn may_lock_primary(&self, now: Nanos, plan: &CommitPlan) -> bool {
        let keys = plan.primary.part.changes.iter().map(hash_of);
        let shards = plan.others.keys().map(|route| route.shard.0);
        !self.contended_keys.contains_any(now, keys) && !self.unresponsive_shards.contains_any(now, shards)
    }

    /// Records that a staged attempt has met a lock. The rejection does not name the key, so this marks all that the
    /// primary's part writes without reading them. That does no harm to a key that is never written again.
    pub(super) fn on_locked(&self, now: Nanos, plan: &CommitPlan) {
        let part = &plan.primary.part;
        let read = BTreeSet::from_iter(part.checks.iter().map(|check| check.span()));
        let mut blind_writes =
            Vec::from_iter(part.changes.iter().filter(|change| !read.contains(&change.span())));
        // Additions and mutations are the most likely to be contended.
        blind_writes.sort_by_key(|change| !change.reads_row());
        for change in blind_writes.into_iter().take(len_limit(CONTENDED_KEYS_MAX)) {
            self.contended_keys.insert(hash_of(change), now + CONTENDED_NS);
        }
    }

    /// Records the result of a `Prepare` or a `Stage`.
    pub(super) fn on_result(&self, now: Nanos, shard: ShardId, result: &Outcome) {
        match result {
            Err(
                Response::Unknown(_)
                | Response::Rejected(
                    Rejection::DeadlinePassed | Rejection::NotLeader { .. } | Rejection::Unavailable { .. },
                ),
            ) => self.unresponsive_shards.insert(shard.0, now + UNRESPONSIVE_NS),
            _ => self.unresponsive_shards.remove(now, shard.0),
        }
    }
}

fn hash_of(change: &Change) -> u64 {
    crc64(change.span().start())
}

/// A bounded set of numbers that expire. While it is empty, using it takes no lock.
#[derive(Default)]
struct ExpiringSet {
    /// Maps each number to the time at which it expires.
    entries: Mutex<BTreeMap<u64, Nanos>>,
    /// All entries have expired by this time.
    empty_at: AtomicU64,
}

impl ExpiringSet {
    fn insert(&self, number: u64, until: Nanos) {
        let mut entries = self.entries.lock();
        if entries.len() >= len_limit(ENTRIES_MAX) {
            entries.clear();
        }
        entries.insert(number, until);
        self.empty_at.fetch_max(until, Relaxed);
    }

    fn remove(&self, now: Nanos, number: u64) {
        if now < self.empty_at.load(Relaxed) {
            let mut entries = self.entries.lock();
            entries.remove(&number);
            if entries.is_empty() {
                self.empty_at.store(0, Relaxed);
            }
        }
    }

    fn contains_any(&self, now: Nanos, mut numbers: impl Iterator<Item = u64>) -> bool {
        if now >= self.empty_at.load(Relaxed) {
            return false;
        }
        let entries = self.entries.lock();
        numbers.any(|number| entries.get(&number).is_some_and(|until| now < *until))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::op::Op;

    use crate::routing::port::BACKGROUND_TIMEOUT_NS;
    use crate::routing::routing_table::RoutingTable;
    use crate::routing::slot::Wait;
    use crate::routing::stub_port::{StubPort, ready};
    use crate::routing::task::block_on;
    use crate::transaction::Coordinator;
    use floe_shard::transaction::TransactionStep;
    use floe_shard::{
        CommandHead, LeaderRequest, LeaderResponse, NodeId, UnknownReason, WriteBatch, pre_split,
    };
    use std::collections::VecDeque;
    use std::sync::Arc;

    const LOCKED: Response = Response::Rejected(Rejection::Locked { leader: None });
    const SILENCE: Response = Response::Unknown(UnknownReason::DeadlinePassed);

    /// Two shards that give scripted responses to their next steps, and accept all others.
    struct ScriptedShards {
        table: RoutingTable,
        now: AtomicU64,
        responses: Mutex<VecDeque<Response>>,
        /// The first letter of each step that has arrived.
        steps: Mutex<String>,
    }

    impl StubPort for ScriptedShards {
        fn clock(&self) -> Nanos {
            self.now.load(Relaxed)
        }
        fn table(&self) -> &RoutingTable {
            &self.table
        }
        fn respond(&self, op: Op, _: Nanos) -> Wait {
            let Some(command) = op.command() else {
                let is_claim =
                    matches!(&op, Op::Leader(_, request) if matches!(**request, LeaderRequest::Claim(_)));
                let granted = Response::Leader(LeaderResponse::ClaimGranted { highest_ticket: 0 }.into());
                return ready(if is_claim { granted } else { Response::Done });
            };
            let step = TransactionStep::decode(CommandHead::split(command).unwrap().1).unwrap();
            self.steps.lock().push_str(&format!("{step:?}")[..1]);
            ready(self.responses.lock().pop_front().unwrap_or(Response::Done))
        }
    }

    struct Node {
        shards: Arc<ScriptedShards>,
        coordinator: Arc<Coordinator>,
    }

    fn new_node() -> Node {
        let table = RoutingTable::new(&pre_split(&[NodeId(1)], 2, 1));
        let shards = Arc::new(ScriptedShards {
            table,
            now: 0.into(),
            responses: Mutex::default(),
            steps: Mutex::default(),
        });
        let coordinator = Coordinator::new(shards.clone(), 1, 1, Arc::default());
        Node { shards, coordinator }
    }

    /// Commits an order, an addition in the same shard, and a row in the other one. Returns the steps that this takes:
    /// `SS` is one round, and `PC` is two.
    fn commit(Node { shards, coordinator }: &Node, counter: &'static str, responses: &[Response]) -> String {
        shards.responses.lock().extend(responses.iter().cloned());
        let batch =
            (&*WriteBatch::new().if_absent("order").put("order", "").add(counter, 1).put(&[0xF0], "")).into();
        let op = Op::Transact(Transact { batch, primary: "order".into(), stamp: None }.into(), None);
        let outcome = block_on(coordinator.serve(op, shards.clock() + BACKGROUND_TIMEOUT_NS), 0);
        assert_eq!(outcome, Some(Ok(Response::Done)));
        std::mem::take(&mut shards.steps.lock())
    }

    #[test]
    fn contended_counter_in_the_primary_disables_staging_until_it_expires() {
        let node = new_node();
        assert_eq!(commit(&node, "total", &[]), "SS");
        assert_eq!(commit(&node, "total", &[LOCKED]), "SSPC");
        assert_eq!(commit(&node, "total", &[]), "PC");
        assert_eq!(commit(&node, "another total", &[]), "SS");
        node.shards.now.store(CONTENDED_NS, Relaxed);
        assert_eq!(commit(&node, "total", &[]), "SS");
    }

    #[test]
    fn silent_shard_disables_staging_until_it_responds() {
        let node = new_node();
        assert_eq!(commit(&node, "a", &[Response::Done, SILENCE, SILENCE]), "SSPPC");
        assert_eq!(commit(&node, "b", &[]), "SS");

        // Later calls know of it too, so they do not even try.
        let no_leader = Response::Rejected(Rejection::NotLeader { leader: None });
        node.shards.responses.lock().extend([Response::Done, no_leader.clone()]);
        let batch = (&*WriteBatch::new().if_absent("k").put("k", "").put(&[0xF0], "")).into();
        let op = Op::Transact(Transact { batch, primary: "k".into(), stamp: None }.into(), None);
        assert_eq!(block_on(node.coordinator.serve(op, BACKGROUND_TIMEOUT_NS), 0), Some(Err(no_leader)));
        assert_eq!(commit(&node, "c", &[]), "SSPC", "the first two steps are those of the failed call");
    }

    /// The explorer found this. The first `Stage` had failed on the primary's only condition, and its response was
    /// lost. After a merge, the session table answered the retry with "condition 0", which by then was another one.
    #[test]
    fn exactly_once_commit_is_not_retried_under_a_stamp_that_the_primary_may_have_recorded() {
        let Node { shards, coordinator } = new_node();
        let commit = |stamp| {
            shards.responses.lock().extend([SILENCE, LOCKED]);
            let batch = (&*WriteBatch::new().if_absent("k").put("k", "").put(&[0xF0], "")).into();
            let op = Op::Transact(Transact { batch, primary: "k".into(), stamp }.into(), None);
            block_on(coordinator.serve(op, BACKGROUND_TIMEOUT_NS), 0)
        };
        assert_eq!(commit(Some((1, 1, 1))), Some(Err(SILENCE)));
        assert_eq!(*shards.steps.lock(), "SS");
        assert_eq!(commit(None), Some(Ok(Response::Done)));
    }
}
