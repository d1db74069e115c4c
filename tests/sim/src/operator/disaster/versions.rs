//! Checks versions across restores and recoveries. The version of a key must never decrease or repeat, even if the
//! nodes that assigned the earlier versions are lost and no survivor has seen them.

use super::{AcknowledgedPut, Key, keys};
use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::operator::disaster::Disaster;
use crate::operator::elastic::OPERATOR;
use crate::world::World;
use crate::world::clock::SEC;
use floe_core::placement::MetaRequest;
use floe_raft::Nanos;
use floe_shard::ShardId;

/// The wall clock at the start of a run: a day in 2027.
const STARTED_AT: Nanos = 1_800_000_000 * SEC;

impl Disaster {
    /// The highest version that a put of this key has been acknowledged with, or 0.
    pub(crate) fn highest_version(&self, key: &Key) -> u64 {
        let puts = self.acknowledged.iter().filter(|put| put.key == *key);
        puts.map(|put| put.version).max().unwrap_or(0)
    }

    /// Checks an acknowledged put. `floor` was the key's highest version when the put was sent.
    pub(crate) fn on_put_acknowledged(
        &mut self,
        world: &mut World,
        key: Key,
        shard: ShardId,
        version: u64,
        floor: u64,
    ) {
        if self.acknowledged.iter().any(|put| put.key == key && put.version == version) {
            let detail = format!("two puts of {key:?} got version {version}");
            world.record_violation(Violation::new("no version twice", detail));
        } else if version < floor {
            let detail = format!(
                "a put of {key:?} got version {version} in {shard}, after an earlier one got {floor}"
            );
            world.record_violation(Violation::new("versions rise", detail));
        }
        self.acknowledged.push(AcknowledgedPut { key, shard, version });
    }
}

impl Cluster {
    /// Raises the versions of one shard, as a restore from a backup does. This does not wait for the meta shard to
    /// record the jump, so the survivors may miss it entirely. Only the wall clock covers that case, so nothing
    /// happens if it is unset.
    pub(super) fn maybe_restore(&mut self) {
        let floor = operator_wall_clock(&self.world) / 1000;
        if floor == 0 {
            return;
        }
        self.world.send_to_placement_driver(OPERATOR, MetaRequest::RecordVersions(floor));
        let key = *self.world.random.pick(&Vec::from_iter(keys()));
        self.raise_versions_at(key, floor);
    }
}

/// Returns the wall clock of the operator's machine, or 0 if it is not set.
///
/// It is unset in some combined runs, so that a recovery has to find the version jumps of earlier ones without
/// it. In plain runs with merges it is never set.
pub(super) fn operator_wall_clock(world: &World) -> Nanos {
    if world.plan.is_combined && !world.plan.seed.is_multiple_of(4) { STARTED_AT + world.now() } else { 0 }
}
