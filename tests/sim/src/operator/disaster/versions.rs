//! Checks versions across restores and recoveries. The version of a key must never decrease or repeat, even if the
//! nodes that assigned the earlier versions are lost and no survivor has seen them.

use floe_core::placement::{ClusterFeature, MetaRequest};
use floe_raft::Nanos;
use floe_shard::ShardId;

use super::{AcknowledgedPut, Key, keys};
use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::operator::elastic::OPERATOR;
use crate::world::clock::SEC;

/// The wall clock at the start of a run: a day in 2027.
const STARTED_AT: Nanos = 1_800_000_000 * SEC;

impl Cluster {
    /// Returns the wall clock of the operator's machine, or 0 if it is not set.
    ///
    /// It is unset in some combined runs, so that a recovery has to find the version jumps of earlier ones without
    /// it. In plain runs with merges it is never set.
    pub(super) fn operator_wall_clock(&self) -> Nanos {
        if self.plan.is_combined && !self.plan.seed.is_multiple_of(4) { STARTED_AT + self.now() } else { 0 }
    }

    /// Raises the versions of one shard, as a restore from a backup does. This does not wait for the meta shard to
    /// record the jump, so the survivors may miss it entirely. Only the wall clock covers that case, so nothing
    /// happens if it is unset.
    pub(super) fn maybe_restore(&mut self) {
        let floor = self.operator_wall_clock() / 1000;
        if floor == 0 {
            return;
        }
        let mut states = self.nodes.iter().filter_map(|node| node.cluster_state());
        if states.any(|state| state.cluster_version().has(ClusterFeature::RecordedVersionFloors)) {
            self.send_to_placement_driver(OPERATOR, MetaRequest::RecordVersions(floor));
        }
        let key = *self.random.pick(&Vec::from_iter(keys()));
        self.raise_versions_at(key, floor);
    }

    /// The highest version that a put of this key has been acknowledged with, or 0.
    pub(crate) fn highest_version(&self, key: &Key) -> u64 {
        let puts = self.disaster.acknowledged.iter().filter(|put| put.key == *key);
        puts.map(|put| put.version).max().unwrap_or(0)
    }

    /// Checks an acknowledged put. `floor` was the key's highest version when the put was sent.
    pub(crate) fn on_put_acknowledged(&mut self, key: Key, shard: ShardId, version: u64, floor: u64) {
        if self.disaster.acknowledged.iter().any(|put| put.key == key && put.version == version) {
            let detail = format!("two puts of {key:?} got version {version}");
            self.record_violation(Violation::new("no version twice", detail));
        } else if version < floor {
            let detail = format!(
                "a put of {key:?} got version {version} in {shard}, after an earlier one got {floor}"
            );
            self.record_violation(Violation::new("versions rise", detail));
        }
        self.disaster.acknowledged.push(AcknowledgedPut { key, shard, version });
    }
}
