//! A core's part in transactions. Their requests are routed as reads are, and may be repeated as reads may.

use super::core::{Core, MS};
use super::requests::{Origin, Pending, Place, Task};
use crate::metrics::set;
use crate::protocol::transaction::{
    Failure, HeldView, HolderRequest, LockedKey, TransactionMessage, TransactionReply, TransactionRequest,
    TransactionResult,
};
use crate::seam::{Chore, Effects};
use floe_os::space::Fill;
use floe_raft::Nanos;
use floe_shard::transaction::{Event, LeaderReply, Resumed};
use floe_shard::{Answer, BusyReason, CoreAddr, NodeId, RequestId, ShardId};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A forwarded write stops waiting for a lock this long before its deadline. So its origin hears in time that the write
/// surely wasn't done.
const FORWARDED_MARGIN_NS: Nanos = 100 * MS;

impl Core {
    pub(crate) fn on_transaction_message(
        &mut self,
        now: Nanos,
        from: CoreAddr,
        message: TransactionMessage,
        effects: &mut Effects,
    ) {
        let (id, result) = match message {
            TransactionMessage::Request(id, remaining_ns, request) => {
                let (task, deadline) = (Task::Transaction(request.into()), now.saturating_add(remaining_ns));
                return self.admit(now, Origin::Peer(from, id), deadline, deadline, task, effects);
            }
            TransactionMessage::Reply(id, result) => (RequestId(id), result),
        };
        let is_awaited =
            |it: &&mut Pending| matches!(it.task, Task::Transaction(_)) && it.place == Place::Forwarded(from);
        let Some(pending) = self.requests.get_mut(id).filter(is_awaited) else { return };
        match result {
            Err(Failure::Unknown(_)) => self.park(id),
            Err(failure) => self.on_answer(now, id, failure.into_answer(), Some(from), effects),
            Ok(_) => {
                self.members_found.extend((pending.asked > 0).then(|| (pending.task.shard(), from.node)));
                self.finish_transaction(id, result, effects);
            }
        }
    }

    /// Hands a request to the replica here, or to the node that it names.
    pub(crate) fn try_transaction(
        &mut self,
        now: Nanos,
        id: RequestId,
        request: &TransactionRequest,
        effects: &mut Effects,
    ) {
        let views = &self.config.cells.views;
        let result = match request {
            TransactionRequest::Leader((shard @ 1.., range_epoch), request) => {
                let refused =
                    self.multi.submit_to_leader(now, id, (ShardId(*shard), *range_epoch), request.clone());
                return refused
                    .unwrap_or_else(|answer: Answer| self.on_answer(now, id, answer, None, effects));
            }
            TransactionRequest::Holder(node, request) if NodeId(*node) == views.node() => Ok(match request {
                HolderRequest::ListCheckpoints(backup) => {
                    TransactionReply::Checkpoints(views.checkpoints.list(now, *backup))
                }
                HolderRequest::DropCheckpoints(backup, numbers) => {
                    views.checkpoints.release(*backup, numbers.as_deref());
                    TransactionReply::Done
                }
                HolderRequest::Release(snapshot) => {
                    views.release_snapshot(*snapshot);
                    TransactionReply::Done
                }
            }),
            TransactionRequest::Holder(node, _)
                if self.requests.get_mut(id).is_some_and(|it| it.origin.is_local()) =>
            {
                return self.forward(now, id, Some(NodeId(*node)), effects);
            }
            _ => Err(Failure::Refused("the request isn't one for this core".into())),
        };
        self.finish_transaction(id, result, effects);
    }

    /// Called in each turn, once the views are published.
    pub(crate) fn pass_transactions_on(&mut self, now: Nanos, effects: &mut Effects) {
        for event in self.multi.take_transaction_events() {
            match event {
                Event::Reply(id, reply) => {
                    self.finish_transaction(id, Ok(TransactionReply::Leader(reply)), effects)
                }
                Event::Resumed(id, resumed) => {
                    let Some(shard) = self.requests.get_mut(id).map(|it| it.task.shard()) else { continue };
                    let result = self.hold_view(now, shard, *resumed, effects);
                    self.finish_transaction(id, result, effects);
                }
                Event::Recover(recovery) => effects.chores.push(Chore::Recover(recovery)),
            }
        }
    }

    fn hold_view(
        &self,
        now: Nanos,
        shard: ShardId,
        resumed: Resumed,
        effects: &mut Effects,
    ) -> TransactionResult {
        let (views, Resumed { snapshot, index, state, checkpoint }) = (&self.config.cells.views, resumed);
        let span = state.range.clone().into();
        let number = match checkpoint {
            None => views.hold_for(now, snapshot, state).ok_or(Failure::busy(BusyReason::Views))?,
            Some(_) if self.config.disk.fill() > Fill::Roomy => {
                return Err(Failure::busy(BusyReason::DiskFull));
            }
            Some(checkpoint) => {
                let number = views.new_number();
                views.checkpoints.begin(now, snapshot, number).map_err(Failure::Refused)?;
                effects.chores.push(Chore::SaveCheckpoint(snapshot, number, Box::new(checkpoint)));
                number
            }
        };
        Ok(TransactionReply::View(HeldView { shard: shard.0, span, index, node: views.node().0, number }))
    }

    fn finish_transaction(&mut self, id: RequestId, result: TransactionResult, effects: &mut Effects) {
        if let Some(pending) = self.requests.remove(id) {
            self.deliver_result(pending.origin, result, effects);
        }
    }

    pub(crate) fn deliver_result(
        &mut self,
        origin: Origin,
        result: TransactionResult,
        effects: &mut Effects,
    ) {
        match origin {
            Origin::Local(id) => effects.results.push((id, result)),
            Origin::Peer(peer, id) => {
                let result = result.and_then(|reply| {
                    if let TransactionReply::Leader(LeaderReply::Page(page)) = &reply {
                        self.connections.reserve(peer, page.size(), self.config.send_queue_bytes_max)?;
                    }
                    Ok(reply)
                });
                self.outbox.send_transaction(peer, TransactionMessage::Reply(id, result))
            }
            Origin::Agent => unreachable!("the agent sends only meta requests"),
        }
    }

    /// Ends the waits whose time is over, drops checkpoints, and tells operators of locks. Called regularly.
    pub(crate) fn look_after_transactions(&mut self, now: Nanos, effects: &mut Effects) {
        let Self { config, multi, requests, .. } = self;
        let is_late = |it: &mut Pending| {
            !it.origin.is_local()
                && now + FORWARDED_MARGIN_NS.min((it.deadline - it.since) / 2) >= it.deadline
        };
        multi.refuse_blocked(|id| requests.get_mut(id).is_none_or(is_late));
        for (number, state) in
            config.cells.views.checkpoints.take_dropped(now, config.disk.fill() > Fill::Roomy)
        {
            multi.free(Vec::from_iter(state));
            effects.chores.push(Chore::RemoveCheckpoint(number));
        }
        let (metrics, stats, map) = (&config.metrics, multi.lock_stats(), config.cells.routing_table.map());
        metrics.transaction_conflicts.fetch_add(multi.take_conflicts(), Relaxed);
        set(&metrics.prepared_parts, stats.parts as u64);
        set(&metrics.lock_table_bytes, stats.table_bytes as u64);
        set(&metrics.oldest_lock_age_milliseconds, stats.oldest_ns / MS);
        set(&metrics.requests_blocked, multi.blocked_requests() as u64);
        *metrics.locked_keys.lock() = Vec::from_iter(stats.overdue.into_iter().map(|lock| LockedKey {
            key: lock.key,
            shard: lock.shard.0,
            waits_for: map.locate(&lock.primary).map_or(0, |primary| primary.shard.0),
            age: Duration::from_nanos(lock.age_ns),
        }));
    }
}
