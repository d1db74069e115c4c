//! A core's part in the checks that compare replicas.

use super::context::Context;
use crate::metrics::{add, set};
use crate::placement::ClusterVersion;
use crate::views::checks::CoreOrder;

/// Carries the orders of checks out, and hands them the states that they wait for. Called regularly.
pub(super) fn look_after_checks(cx: &mut Context) {
    let (checks, metrics) = (&cx.config.cells.checks, &cx.config.metrics);
    let all_know_entry =
        || cx.config.cluster_state.as_ref().is_some_and(|it| it.cluster_version() >= ClusterVersion::V0_4);
    for (shard, order) in checks.take_orders(|shard| cx.config.owns(shard)) {
        match order {
            CoreOrder::Propose(check) if all_know_entry() => {
                cx.multi.maybe_propose_check(cx.now, shard, check)
            }
            CoreOrder::Propose(_) => {}
            CoreOrder::Replace(why) => cx.multi.note_damage(shard, why),
        }
    }
    let mut unused = checks.take_unused(cx.now);
    for state in cx.multi.take_checked() {
        match checks.offer(state) {
            Ok(()) => add(&metrics.replicas_checked, 1),
            Err(rows) => unused.extend(rows),
        }
    }
    if !unused.is_empty() {
        cx.multi.free(unused);
    }
    let differing =
        checks.count_differing(|shard| cx.config.owns(shard), |shard| cx.multi.raft(shard).is_some());
    set(&metrics.replicas_differing, differing as u64);
}
