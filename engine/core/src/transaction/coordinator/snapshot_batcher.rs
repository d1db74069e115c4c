//! [`SnapshotBatcher`] batches snapshot requests. A node takes one snapshot at a time, over the ranges of all waiting
//! callers. If the shards are being written, it then rests, so that a stream of readers cannot keep the writers
//! paused.
//!
//! Each caller gets its own snapshot id with only the views that it asked for, and renews and releases them
//! independently.
//!
//! Invariant: a caller only gets views whose pauses began after its call. Joining a snapshot that is already in
//! progress could miss a write that was acknowledged before the call.

mod planted;

use super::snapshot::{SnapshotShards, first_attempt};
use crate::op::{HeldView, HolderRequest, Op, Reply};
use crate::routing::port::{MS, Port};
use crate::routing::slot::{Slot, Wait};
use crate::routing::task::spawn;
use crate::transaction::common::{by_node, release_views};
use floe_raft::{Nanos, if_planted};
use floe_shard::transaction::Span;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// After a snapshot, the node rests this many times as long as it paused the writers.
const REST_PER_PAUSE: u64 = 3;
/// No more callers join a snapshot once its range bounds total this many bytes.
const BYTES_MAX: usize = 1 << 20;
/// The timeout for registering the shared views under each caller's id.
const SHARE_TIMEOUT_NS: Nanos = 1_000 * MS;

/// A caller that waits for a snapshot.
struct Waiter {
    shards: SnapshotShards,
    /// The time to allow for the network round trips of its pauses.
    network_ns: Nanos,
    slot: Arc<Slot>,
}

/// The queue of callers that wait for a snapshot at one node.
pub(super) struct SnapshotBatcher {
    port: Arc<dyn Port>,
    /// `None` while no task is serving the queue.
    waiters: Mutex<Option<VecDeque<Waiter>>>,
    /// The shards of the previous snapshot, each with its log index.
    previous_states: Mutex<BTreeSet<(u64, u64)>>,
}

impl SnapshotBatcher {
    pub(super) fn new(port: Arc<dyn Port>) -> Arc<Self> {
        Arc::new(Self { port, waiters: Mutex::default(), previous_states: Mutex::default() })
    }

    /// Queues a caller. The result is its snapshot, or the reason why the shared attempt failed.
    pub(super) fn take(self: &Arc<Self>, shards: SnapshotShards, network_ns: Nanos) -> Wait {
        let slot = Slot::new();
        let mut waiters = self.waiters.lock();
        let is_idle = waiters.is_none();
        waiters.get_or_insert_default().push_back(Waiter { shards, network_ns, slot: slot.clone() });
        drop(waiters);
        if is_idle {
            spawn(Arc::clone(self).serve());
        }
        Wait { slot, deadline: Nanos::MAX }
    }

    /// Takes the callers for the next snapshot. If there are none, marks the queue as idle and returns `None`.
    fn next_batch(&self) -> Option<Vec<Waiter>> {
        let mut queue = self.waiters.lock();
        let waiting = queue.as_mut()?;
        if waiting.is_empty() {
            *queue = None;
            return None;
        }
        let mut bytes = 0;
        let fits = |Waiter { shards, .. }: &&Waiter| {
            let before = bytes;
            bytes += shards.iter().flat_map(|(_, spans)| spans).map(Span::size).sum::<usize>();
            before < BYTES_MAX
        };
        let count = waiting.iter().take_while(fits).count();
        debug_assert!(count > 0, "none of {} waiting callers fits into a snapshot", waiting.len());
        Some(waiting.drain(..count).collect())
    }

    async fn serve(self: Arc<Self>) {
        while let Some(mut waiters) = self.next_batch() {
            let began = self.port.now();
            let id = self.port.random_id();
            let network_ns = waiters.iter().map(|waiter| waiter.network_ns).fold(0, Nanos::max);
            let views = first_attempt(&*self.port, union(&waiters), id, network_ns).await;
            let rest_ns = REST_PER_PAUSE * (self.port.now() - began);
            // If no log index has advanced since the previous snapshot, nobody is writing and no rest is needed.
            let states = BTreeSet::from_iter(views.iter().flatten().map(|view| (view.shard, view.index)));
            let is_unchanged = views.is_ok() && states.is_subset(&self.previous_states.lock());
            *self.previous_states.lock() = states;
            if_planted!(Bug::JoinsRunningSnapshot => self.add_late_waiter(&mut waiters));

            match (views, &waiters[..]) {
                (Ok(views), [only]) => only.slot.answer(Reply::Snapshot((id, views).into())),
                (Ok(views), _) => spawn(share(self.port.clone(), id, views, waiters)),
                (Err(failure), _) => {
                    for waiter in &waiters {
                        waiter.slot.answer(failure.clone());
                    }
                }
            }
            if !is_unchanged {
                self.port.sleep(rest_ns).await;
            }
        }
    }
}

fn union(waiters: &[Waiter]) -> SnapshotShards {
    let mut all = BTreeMap::<_, BTreeSet<_>>::new();
    for (route, spans) in waiters.iter().flat_map(|waiter| &waiter.shards) {
        all.entry(*route).or_default().extend(spans.iter().cloned());
    }
    all.into_iter().map(|(route, spans)| (route, Vec::from_iter(spans))).collect()
}

/// Derives a separate snapshot for each caller from the common one.
async fn share(port: Arc<dyn Port>, common: u128, views: Vec<HeldView>, waiters: Vec<Waiter>) {
    let by_shard = BTreeMap::from_iter(views.iter().map(|view| (view.shard, view)));
    let mut snapshots = Vec::new();
    let mut shares = BTreeMap::<_, Vec<_>>::new();
    for Waiter { shards, slot, .. } in waiters {
        let own = Vec::from_iter(
            shards.iter().filter_map(|(route, _)| by_shard.get(&route.shard.0).copied().cloned()),
        );
        let id = port.random_id();
        for (node, numbers) in by_node(&own) {
            shares.entry(node).or_default().push((id, numbers));
        }
        snapshots.push((id, own, slot));
    }
    let deadline = port.now() + SHARE_TIMEOUT_NS;
    let mut failure = None;
    let send = |(node, shares)| port.send(Op::Holder(node, HolderRequest::Share(common, shares)), deadline);
    for result in Vec::from_iter(shares.into_iter().map(send)) {
        failure = failure.or(result.await.outcome().err());
    }
    for (id, own, slot) in snapshots {
        if failure.is_some() {
            release_views(&*port, id, &own, false);
        }
        slot.answer(failure.clone().unwrap_or_else(|| Reply::Snapshot((id, own).into())));
    }
}
