//! A core's part in the repair of damaged replicas (`shard/src/repair.rs`): it carries their messages, tells the
//! operator, and routes reads around them.

use crate::metrics::{add, set};
use crate::op::Reply;
use crate::placement::PROTOCOL_0_4;
use crate::protocol::control::ControlMessage;
use crate::worker::core::Core;
use floe_raft::Nanos;
use floe_shard::{CoreAddr, Refusal, RepairEvent, RequestId};

/// Findings of damage that a core keeps for the metrics.
const FINDINGS_MAX: usize = 16;

impl Core {
    pub(crate) fn look_after_repairs(&mut self, now: Nanos) {
        let metrics = &self.config.metrics;
        for event in self.multi.look_after_repairs(now) {
            match event {
                RepairEvent::Found(shard, reason) => {
                    tracing::error!(%shard, "a replica is damaged: {reason}");
                    let mut findings = metrics.damage.lock();
                    findings.retain(|(other, _)| *other != shard);
                    findings.insert(0, (shard, reason));
                    findings.truncate(FINDINGS_MAX);
                }
                RepairEvent::Repaired(shard) => {
                    tracing::warn!(%shard, "a damaged replica was replaced by its leader's snapshot");
                    add(&metrics.replicas_repaired, 1);
                }
                RepairEvent::Send(peer, message) if self.connections.version(peer) >= PROTOCOL_0_4 => {
                    self.outbox.send_control(peer, ControlMessage::Repair(message));
                }
                // That core isn't connected yet. The replica asks again.
                RepairEvent::Send(peer, _) if self.connections.version(peer) == 0 => {}
                RepairEvent::Send(peer, message) => self.multi.receive_repair(now, peer, message.declined()),
            }
        }
        set(&metrics.replicas_damaged, self.multi.damaged_replicas() as u64);
    }

    /// If a read has met damage here, returns the refusal that leads to a sound replica.
    #[inline]
    pub(crate) fn detour(
        &mut self,
        now: Nanos,
        id: RequestId,
        answer: &Reply,
        from: Option<CoreAddr>,
    ) -> Option<Reply> {
        if from.is_some() || !matches!(answer, Reply::Refused(Refusal::Unavailable { .. })) {
            return None;
        }
        let op = &self.requests.get_mut(id)?.op;
        let (shard, views) = (op.shard(), &self.config.cells.views);
        if op.changes_something() || self.multi.is_last_resort(shard) {
            return None;
        }
        let Some(view) = op.view() else {
            return self.multi.is_damaged(shard).then_some(Reply::Refused(Refusal::NoSuchShard { shard }));
        };
        views.get(now, view)?.view.is_damaged().then(|| {
            views.let_go(view);
            Reply::Refused(Refusal::ViewGone)
        })
    }
}
