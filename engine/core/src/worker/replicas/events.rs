//! Passes the [`Event`]s of a turn to the components that carry them out, or writes them to the log output.

use super::snapshots::Snapshots;
use super::transactions;
use crate::metrics::add;
use crate::op::Response;
use crate::seam::BackgroundTask;
use crate::worker::context::Context;
use crate::worker::routing::Router;
use crate::worker::shard_log;
use crate::worker::startup::bootstrap::Bootstrap;
use floe_os::throttled;
use floe_shard::{Event, RejectedMessage};

/// Dispatches the events of a turn whose views have been published, and whose split events have been taken out.
pub(crate) fn dispatch(
    events: Vec<Event>,
    router: &mut Router,
    snapshots: &mut Snapshots,
    bootstrap: &Bootstrap,
    cx: &mut Context,
) {
    let node = cx.config.me.node.0;
    let mut absorbs = Vec::new();
    let mut recoveries = Vec::new();
    for event in events {
        match event {
            Event::Response(id, response) => {
                router.on_answer(id, Response::Leader(response.into()), None, cx)
            }
            Event::Resumed(id, resumed) => {
                let Some(shard) = router.requests().get(id).map(|pending| pending.op.shard()) else {
                    continue;
                };
                router.finish(id, transactions::hold_view(shard, *resumed, cx).into(), cx);
            }
            Event::Job { token, job, is_long } => snapshots.run((token, job), is_long, &mut cx.effects.disk),
            Event::SaveSnapshot(save) => snapshots.save(save, cx.multi, &mut cx.effects.disk),
            Event::ReadSnapshot(read) => snapshots.read(read, &mut cx.effects.disk),
            Event::RemoveSnapshot(remove) => snapshots.remove(remove, &mut cx.effects.disk),
            // A node creates no replica until it has decided whether to bootstrap. Dropping the order is safe, because
            // the leader repeats it.
            Event::Create(_) if !bootstrap.is_decided() => {}
            Event::Create(descriptor) => {
                let machine = cx.config.machine(descriptor.shard);
                cx.multi.create(cx.now, descriptor, machine);
            }
            Event::Destroyed(shard) => _ = cx.config.metrics.change_leaders().remove(&shard),
            Event::Split(_) => unreachable!("split events are dispatched before the turn's answers"),
            Event::Recover(recovery) => recoveries.push(recovery),
            Event::Frozen(frozen) => absorbs.push(BackgroundTask::Absorb(*frozen)),
            Event::Checked(state) => match cx.config.cells.checks.offer(*state) {
                Ok(()) => add(&cx.config.metrics.replicas_checked, 1),
                Err(rows) => cx.multi.free(Vec::from_iter(rows)),
            },
            Event::Rejected(RejectedMessage { peer, shard, from, why }) => throttled!(
                WARN, "rejected an invalid message; the peer may be faulty",
                node, shard = shard.0, peer = peer.node.0, replica = from.get(), reason = %why
            ),
            Event::EntriesLost(shard, peer) => {
                add(&cx.config.metrics.follower_log_losses, 1);
                throttled!(
                    WARN,
                    "a follower has lost entries that it had acknowledged; resending them. Check its disk",
                    node,
                    shard = shard.0,
                    peer = peer.node.0
                );
            }
            Event::OutOfRoom(shard, bytes) => throttled!(
                ERROR,
                "replica cannot catch up: not enough disk space for its snapshot",
                node,
                shard = shard.0,
                bytes
            ),
            Event::SplitFailed(shard, error) => {
                throttled!(WARN, "cannot split an oversized shard", node, shard = shard.0, error)
            }
            Event::Activity(activity) => shard_log::log_activity(cx.config.me.node, *activity),
        }
    }
    if !recoveries.is_empty() {
        cx.effects.tasks.push(BackgroundTask::Recover(recoveries));
    }
    cx.effects.tasks.extend(absorbs);
}
