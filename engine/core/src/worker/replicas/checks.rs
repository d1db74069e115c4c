//! A core's part in consistency checks, which compare the replicas of a shard. The check itself runs elsewhere
//! (`views/checks.rs`) and leaves orders for the core that owns each replica.

use crate::metrics::set;
use crate::views::checks::CoreOrder;
use crate::worker::context::Context;

/// Executes the pending orders, and frees the states of abandoned checks. Called during housekeeping.
pub(crate) fn tick_checks(cx: &mut Context) {
    let checks = &cx.config.cells.checks;
    let metrics = &cx.config.metrics;
    for (shard, order) in checks.take_orders(|shard| cx.config.owns(shard)) {
        match order {
            CoreOrder::Propose(check) => cx.multi.maybe_propose_check(cx.now, shard, check),
            CoreOrder::Replace(why) => cx.multi.record_corruption(shard, why),
        }
    }

    let unused = checks.take_unused(cx.now);
    if !unused.is_empty() {
        cx.multi.free(unused);
    }

    let differing = checks
        .count_differing(|shard| cx.config.owns(shard), |shard| cx.multi.replicas().raft(shard).is_some());
    set(&metrics.replicas_differing, differing as u64);
}
