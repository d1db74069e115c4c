//! [`SnapshotBatcher`] lets a node's callers share the rounds of their snapshots, so that the number of requests and
//! pauses does not grow with the number of callers.
//!
//! There is a queue for each level of [`Patience`], which runs one round at a time for all its callers. A caller whose
//! round has timed out moves to the next queue. It thus retries together with the others that were too slow, and their
//! longer timeout does not delay the callers of healthy shards.
//!
//! Each caller gets its own snapshot id with only the views that it asked for, and renews and releases them
//! independently.
//!
//! Invariant: a caller only gets views whose pauses began after its call. It may join a round that is still pinging,
//! but one that has begun to pause could miss a write that was acknowledged before the call.

mod planted;

use super::pause_timeouts::{Patience, PauseTimeouts};
use super::snapshot_round::{REJECTED, Round, Selection, TakenViews};
use crate::op::{HeldView, HolderRequest, Op, Outcome, Response};
use crate::routing::port::{MS, Port};
use crate::routing::slot::{Slot, Wait};
use crate::routing::task::spawn;
use crate::transaction::common::{by_node, release_views, wait_until};
use floe_raft::{Nanos, if_planted};
use floe_shard::BusyReason;
use floe_shard::transaction::Span;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// The bounds of a round, which its first caller may exceed: its callers, the views in all their responses, and the
/// size of their different ranges.
const CALLERS_MAX: usize = 2048;
const VIEWS_MAX: usize = 1 << 17;
const SPAN_BYTES_MAX: usize = 1 << 20;
/// A round waits this many of its timeouts for the pings. That is enough for the leaders' rest after a usual pause.
const TIMEOUTS_PER_PING: u64 = 2;
/// The timeout for registering the shared views under each caller's id.
const SHARE_TIMEOUT_NS: Nanos = 1_000 * MS;

/// What a caller asks for. Callers with equal requests share a [`Selection`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Wanted {
    spans: Vec<Span>,
    is_retry: bool,
}

/// A caller that waits for a snapshot.
struct Waiter {
    wanted: Wanted,
    deadline: Nanos,
    slot: Arc<Slot>,
}

/// The callers of one round.
#[derive(Default)]
struct Batch {
    selections: Vec<Selection>,
    /// The callers of each selection.
    slots: Vec<Vec<Arc<Slot>>>,
    positions: BTreeMap<Wanted, usize>,
    callers: usize,
    views: usize,
    span_bytes: usize,
}

/// The callers that wait for a snapshot at one node.
pub(super) struct SnapshotBatcher {
    port: Arc<dyn Port>,
    timeouts: Arc<PauseTimeouts>,
    /// The queue of each level of patience, or `None` while no task is serving it.
    queues: [Mutex<Option<VecDeque<Waiter>>>; Patience::LEVELS],
    /// The number of callers in a round. It shrinks while the nodes have no room for that many snapshots.
    callers_max: AtomicUsize,
}

impl SnapshotBatcher {
    pub(super) fn new(port: Arc<dyn Port>, timeouts: Arc<PauseTimeouts>) -> Arc<Self> {
        Arc::new(Self { port, timeouts, queues: Default::default(), callers_max: CALLERS_MAX.into() })
    }

    /// Enters a caller in the next round. Returns its snapshot's id and views, or the reason why it has none.
    pub(super) async fn take(
        self: &Arc<Self>,
        spans: Vec<Span>,
        is_retry: bool,
        patience: Patience,
        deadline: Nanos,
    ) -> Outcome<(u128, Vec<HeldView>)> {
        let slot = Slot::new();
        let waiter = Waiter { wanted: Wanted { spans, is_retry }, deadline, slot: slot.clone() };
        let is_idle = {
            let mut queue = self.queues[patience.level()].lock();
            let is_idle = queue.is_none();
            queue.get_or_insert_default().push_back(waiter);
            is_idle
        };
        if is_idle {
            spawn(Arc::clone(self).serve(patience));
        }

        match wait_until(&*self.port, deadline, Wait { slot: slot.clone(), deadline }).await {
            Ok(Response::Snapshot(snapshot)) => Ok(*snapshot),
            Ok(failure) => Err(failure),
            Err(timeout) => {
                // The round may still succeed, and nobody else would release this caller's views.
                let port = self.port.clone();
                slot.redirect(move |response| {
                    if let Response::Snapshot(snapshot) = response {
                        release_views(&*port, snapshot.0, &snapshot.1, false);
                    }
                });
                Err(timeout)
            }
        }
    }

    /// Runs rounds until the queue is empty.
    async fn serve(self: Arc<Self>, patience: Patience) {
        let port = &*self.port;
        let queue = &self.queues[patience.level()];
        while queue.lock().take_if(|waiting| waiting.is_empty()).is_none() {
            let mut batch = Batch::default();
            self.fill(&mut batch, patience, |_| true);
            let mut round = Round::new(port, &self.timeouts, patience, None, &batch.selections);
            round.ping(port.now() + TIMEOUTS_PER_PING * round.timeout_ns).await;
            // The pings may have waited for the writers, and more callers have arrived in the meantime.
            self.fill(&mut batch, patience, |selection| round.covers(selection));

            let mut taken = round.take_views(&batch.selections).await;
            if_planted!(Bug::JoinsRunningSnapshot => self.add_late_waiter(&mut batch, patience));
            let rest_ns = taken.rest_ns;
            if batch.callers == 1 {
                self.on_shared(1);
                let result =
                    taken.results.remove(0).map(|views| Response::Snapshot((taken.id, views).into()));
                batch.slots[0][0].answer(result.into());
            } else {
                spawn(Arc::clone(&self).share(taken, batch.slots));
            }
            if rest_ns > 0 {
                port.sleep(rest_ns).await;
            }
        }
    }

    /// Moves callers from the front of a queue into a batch, until it is full or `admits` rejects one's shards.
    fn fill(&self, batch: &mut Batch, patience: Patience, admits: impl Fn(&Selection) -> bool) {
        // Looking up the shards may take long, so the lock is not held meanwhile. Only this task removes callers.
        let queue = &self.queues[patience.level()];
        let next = || queue.lock().as_mut()?.pop_front();
        let now = self.port.now();
        while batch.callers < self.callers_max.load(Relaxed)
            && let Some(waiter) = next()
        {
            if now < waiter.deadline
                && let Err(waiter) = batch.add(waiter, &*self.port, &admits)
            {
                return queue.lock().get_or_insert_default().push_front(waiter);
            }
        }
    }

    /// Derives a separate snapshot for each caller from the common one, and responds to all callers.
    async fn share(self: Arc<Self>, taken: TakenViews, slots: Vec<Vec<Arc<Slot>>>) {
        let port = &*self.port;
        // A node whose views no caller needs gets an empty list, and releases them.
        let mut shares = BTreeMap::from_iter(by_node(&taken.held).into_keys().map(|node| (node, Vec::new())));
        let mut snapshots = Vec::new();
        for (result, slots) in taken.results.iter().zip(slots) {
            let numbers = result.as_deref().map_or_default(by_node);
            for slot in slots {
                match result {
                    Ok(views) => {
                        let id = port.random_id();
                        for (node, numbers) in &numbers {
                            shares.entry(*node).or_default().push((id, numbers.clone()));
                        }
                        snapshots.push((id, views, slot));
                    }
                    Err(failure) => slot.answer(failure.clone()),
                }
            }
        }

        let deadline = port.now() + SHARE_TIMEOUT_NS;
        let send =
            |(node, shares)| port.send(Op::Holder(node, HolderRequest::Share(taken.id, shares)), deadline);
        let mut failure = None;
        for response in Vec::from_iter(shares.into_iter().map(send)) {
            failure = failure.or(response.await.outcome().err());
        }
        match &failure {
            None => self.on_shared(snapshots.len()),
            // Smaller rounds can still fill the nodes. Once they are full, a round fails with `Busy` before this point.
            Some(failure) if *failure == Response::busy(BusyReason::Views) => {
                self.callers_max.store((snapshots.len() / 2).max(1), Relaxed)
            }
            Some(_) => {}
        }
        for (id, views, slot) in snapshots {
            if failure.is_none() {
                slot.answer(Response::Snapshot((id, views.clone()).into()));
            } else {
                release_views(port, id, views, false);
                slot.answer(REJECTED);
            }
        }
    }

    /// Allows larger rounds again after the nodes have had room for this many snapshots.
    fn on_shared(&self, snapshots: usize) {
        self.callers_max.fetch_max(CALLERS_MAX.min(2 * snapshots), Relaxed);
    }
}

impl Batch {
    /// Adds a caller, or returns it if it must wait for another round.
    fn add(
        &mut self,
        waiter: Waiter,
        port: &dyn Port,
        admits: impl Fn(&Selection) -> bool,
    ) -> Result<(), Waiter> {
        let has_room_for =
            |selection: &Selection| self.callers == 0 || self.views + selection.shards.len() <= VIEWS_MAX;
        let at = match self.positions.get(&waiter.wanted) {
            Some(&at) if has_room_for(&self.selections[at]) => at,
            Some(_) => return Err(waiter),
            None => {
                let Wanted { spans, is_retry } = &waiter.wanted;
                let selection = Selection::new(port, spans, *is_retry);
                if self.span_bytes >= SPAN_BYTES_MAX || !has_room_for(&selection) || !admits(&selection) {
                    return Err(waiter);
                }
                self.span_bytes += spans.iter().map(Span::size).sum::<usize>();
                self.positions.insert(waiter.wanted, self.selections.len());
                self.selections.push(selection);
                self.slots.push(Vec::new());
                self.selections.len() - 1
            }
        };
        self.callers += 1;
        self.views += self.selections[at].shards.len();
        self.slots[at].push(waiter.slot);
        Ok(())
    }
}
