//! Keeps the row history, against which watches and expiry are checked, in step with recoveries. A recovery rolls a
//! shard back to the state of its best survivor.
//!
//! Between a forced quorum and the `Release`, a shard applies entries that may never have been committed. Nobody
//! can read it during that time, so the history ignores them. At the `Release`, the shard's rows become the
//! history's next state. A shard that turns out to be frozen gets no `Release`. Its rows become the next state
//! when its forced quorum has raised its versions, which is before its left neighbour can absorb it.

use crate::operator::disaster::Disaster;
use crate::world::World;
use floe_core::placement::recovery::StoredPlan;
use floe_shard::ownership::{RecoveryOrder, Service};
use floe_shard::{ShardId, StateView};
use std::collections::{BTreeMap, BTreeSet};

/// The shards that recoveries are rolling back.
#[derive(Default)]
pub(crate) struct Rollbacks {
    /// Shards that were ordered to apply uncommitted entries, and aren't released yet.
    held: BTreeSet<ShardId>,
    /// The version that each ordered `Release` continues from, by shard and new range epoch.
    releases: BTreeMap<(ShardId, u64), u64>,
    /// The version floor of each held shard's forced quorum.
    floors: BTreeMap<ShardId, u64>,
}

impl Rollbacks {
    /// Records the orders of a plan that is about to be stored.
    pub(super) fn on_plan(&mut self, plan: &StoredPlan) {
        for (_, shard, order) in &plan.orders {
            match order {
                RecoveryOrder::ForceQuorum(_) => {
                    self.held.insert(ShardId(*shard));
                    self.floors.insert(ShardId(*shard), plan.number);
                }
                RecoveryOrder::RescueRows(_) => _ = self.held.insert(ShardId(*shard)),
                RecoveryOrder::Release(release) => {
                    for piece in &release.pieces {
                        self.releases.insert((ShardId(piece.shard), release.range_epoch), release.version);
                    }
                }
                RecoveryOrder::CreateEmpty(_) => {}
            }
        }
    }
}

impl Disaster {
    pub(crate) fn is_rolling_back(&self, shard: ShardId) -> bool {
        self.rollbacks.held.contains(&shard)
    }

    /// Returns the starting version and the rows of each shard that this node is the first to serve after its
    /// `Release`, and of each frozen shard whose versions it has just raised.
    pub(crate) fn take_released(&mut self, world: &World, node: usize) -> Vec<(u64, StateView)> {
        let mut released = Vec::new();
        let cores = world.nodes[node].process.iter().flat_map(|process| &process.cores);
        for multi in cores.filter_map(|core| core.worker.multi()) {
            let Rollbacks { held, releases, floors } = &mut self.rollbacks;
            floors.retain(|&shard, &mut floor| {
                let is_raised =
                    multi.service(shard) == Some(Service::Frozen) && multi.version(shard) >= Some(floor);
                let Some(state) = is_raised.then(|| multi.rows(shard)).flatten() else {
                    return held.contains(&shard);
                };
                held.remove(&shard);
                released.push((floor, state));
                false
            });
            releases.retain(|&(shard, range_epoch), &mut version| {
                let is_released = multi.service(shard) == Some(Service::Serving)
                    && multi
                        .descriptor(shard)
                        .is_some_and(|descriptor| descriptor.epoch.range == range_epoch);
                let Some(state) = is_released.then(|| multi.rows(shard)).flatten() else { return true };
                held.remove(&shard);
                released.push((version, state));
                false
            });
        }
        released
    }
}
