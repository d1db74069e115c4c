//! Keeps the row history, against which watches and expiry are checked, in step with recoveries. A recovery rolls a
//! shard back to the state of its best survivor.
//!
//! Between a forced quorum and the `Release`, a shard applies entries that may never have been committed. Nobody
//! can read it during that time, so the history ignores them. At the `Release`, the shard's rows become the
//! history's next state. A shard that turns out to be frozen gets no `Release`. Its rows become the next state
//! when its forced quorum has raised its versions, which is before its left neighbour can absorb it.
//!
//! A frozen shard that has kept its majority gets no order at all, but its keys may be rolled back too. The lost nodes
//! may have absorbed it and written to its keys, and the released shard then absorbs the same frozen rows again. Those
//! rows become the next state at the version of that `Release`.
//!
//! In all these cases, a row may change only if the plan has listed its range.

use crate::operator::disaster::Disaster;
use crate::world::World;
use floe_core::placement::recovery::{StoredPlan, Survey};
use floe_shard::ownership::{RecoveryOrder, ReleasedPiece, Service};
use floe_shard::{Descriptor, ShardId, StateView};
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
    /// The frozen shards that a released shard is going to absorb, each with the version of that `Release`.
    frozen_neighbors: BTreeMap<ShardId, u64>,
}

impl Rollbacks {
    /// Records the orders of a plan that is about to be stored.
    pub(super) fn on_plan(&mut self, plan: &StoredPlan, surveys: &[Survey]) {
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
                        for neighbor in frozen_neighbors_of(piece, plan, surveys) {
                            self.frozen_neighbors.insert(neighbor, release.version);
                        }
                    }
                }
                RecoveryOrder::CreateEmpty(_) => {}
            }
        }
    }
}

/// The consecutive frozen shards that follow a released piece, and that it can absorb.
fn frozen_neighbors_of(piece: &ReleasedPiece, plan: &StoredPlan, surveys: &[Survey]) -> Vec<ShardId> {
    let is_released = |shard: ShardId| {
        plan.orders.iter().any(|(_, id, order)| *id == shard.0 && matches!(order, RecoveryOrder::Release(_)))
    };
    let mut frozen = Vec::new();
    for report in surveys.iter().flat_map(|survey| &survey.replicas) {
        if report.ownership.service == Service::Frozen
            && let Ok(descriptor) = Descriptor::decode(&report.descriptor)
            && !is_released(descriptor.shard)
        {
            frozen.push((descriptor, report.ownership.absorb_fence_epoch));
        }
    }

    // The fence excludes a stale replica of a shard that was absorbed before a later split at the same key.
    let mut neighbors = Vec::new();
    let mut end = &piece.range.1;
    let mut fence_epoch = piece.absorb_fence_epoch;
    while !end.is_empty()
        && let Some((next, next_fence_epoch)) =
            frozen.iter().find(|(next, _)| next.range.start == *end && next.epoch.range > fence_epoch)
    {
        neighbors.push(next.shard);
        end = &next.range.end;
        fence_epoch = *next_fence_epoch;
    }
    neighbors
}

impl Disaster {
    pub(crate) fn is_rolling_back(&self, shard: ShardId) -> bool {
        self.rollbacks.held.contains(&shard)
    }

    /// Returns the starting version and the rows of each shard that this node is the first to serve after its
    /// `Release`, and of each frozen shard that a recovery has just rolled back.
    pub(crate) fn take_released(&mut self, world: &World, node: usize) -> Vec<(u64, StateView)> {
        let mut released = Vec::new();
        let cores = world.nodes[node].process.iter().flat_map(|process| &process.cores);
        for multi in cores.filter_map(|core| core.worker.multi()) {
            let Rollbacks { held, releases, floors, frozen_neighbors } = &mut self.rollbacks;
            frozen_neighbors.retain(|&shard, &mut version| {
                let is_frozen = multi.service(shard) == Some(Service::Frozen);
                let Some(state) = is_frozen.then(|| multi.rows(shard)).flatten() else { return true };
                released.push((version, state));
                false
            });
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
                        .replicas()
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
