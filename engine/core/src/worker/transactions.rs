//! A core's part in transactions. Their requests are routed as reads are, and may be repeated as reads may.

use super::core::{Core, MS};
use super::requests::{Origin, Pending};
use crate::metrics::set;
use crate::op::{HeldView, Lane, Outcome, Reply};
use crate::protocol::transaction::{LockedKey, TransactionMessage};
use crate::seam::{Chore, Effects};
use floe_os::space::Fill;
use floe_raft::Nanos;
use floe_shard::transaction::{Event, Resumed};
use floe_shard::{BusyReason, CoreAddr, RequestId, ShardId};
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
        match message {
            TransactionMessage::Request(id, remaining_ns, request) => {
                let deadline = now.saturating_add(remaining_ns);
                self.admit(now, Origin::Peer(from, id), deadline, deadline, request.into(), effects);
            }
            TransactionMessage::Reply(id, result) => {
                self.on_reply(now, RequestId(id), from, Lane::Coordination, result.into(), effects)
            }
        }
    }

    /// Called in each turn, once the views are published.
    pub(crate) fn pass_transactions_on(&mut self, now: Nanos, effects: &mut Effects) {
        for event in self.multi.take_transaction_events() {
            match event {
                Event::Reply(id, reply) => {
                    self.on_answer(now, id, Reply::Leader(reply.into()), None, effects)
                }
                Event::Resumed(id, resumed) => {
                    let Some(shard) = self.requests.get_mut(id).map(|it| it.op.shard()) else { continue };
                    let result = self.hold_view(now, shard, *resumed, effects);
                    self.finish(now, id, result.into(), effects);
                }
                Event::Recover(recovery) => effects.chores.push(Chore::Recover(recovery)),
            }
        }
    }

    fn hold_view(&self, now: Nanos, shard: ShardId, resumed: Resumed, effects: &mut Effects) -> Outcome {
        let (views, Resumed { snapshot, index, state, checkpoint }) = (&self.config.cells.views, resumed);
        let span = state.range.clone().into();
        let number = match checkpoint {
            None => views.hold_for(now, snapshot, state).ok_or(Reply::busy(BusyReason::Views))?,
            Some(_) if self.config.disk.fill() > Fill::Roomy => {
                return Err(Reply::busy(BusyReason::DiskFull));
            }
            Some(checkpoint) => {
                let number = views.new_number();
                views.checkpoints.begin(now, snapshot, number).map_err(Reply::bad)?;
                effects.chores.push(Chore::SaveCheckpoint(snapshot, number, Box::new(checkpoint)));
                number
            }
        };
        Ok(Reply::View(HeldView { shard: shard.0, span, index, node: views.node().0, number }.into()))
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
