//! A core's part in the checks that compare replicas.

use super::core::Core;
use crate::metrics::{add, set};
use crate::placement::ClusterVersion;
use crate::views::checks::CoreOrder;
use floe_raft::Nanos;

impl Core {
    /// Carries the orders of checks out, and hands them the states that they wait for. Called regularly.
    pub(crate) fn look_after_checks(&mut self, now: Nanos) {
        let (checks, metrics) = (&self.config.cells.checks, &self.config.metrics);
        let all_know_entry = || {
            self.config.cluster_state.as_ref().is_some_and(|it| it.cluster_version() >= ClusterVersion::V0_4)
        };
        for (shard, order) in checks.take_orders(|shard| self.owns(shard)) {
            match order {
                CoreOrder::Propose(check) if all_know_entry() => {
                    self.multi.maybe_propose_check(now, shard, check)
                }
                CoreOrder::Propose(_) => {}
                CoreOrder::Replace(why) => self.multi.note_damage(shard, why),
            }
        }
        let mut unused = checks.take_unused(now);
        for state in self.multi.take_checked() {
            match checks.offer(state) {
                Ok(()) => add(&metrics.replicas_checked, 1),
                Err(rows) => unused.extend(rows),
            }
        }
        if !unused.is_empty() {
            self.multi.free(unused);
        }
        let differing =
            checks.count_differing(|shard| self.owns(shard), |shard| self.multi.raft(shard).is_some());
        set(&metrics.replicas_differing, differing as u64);
    }
}
