//! Keeps the row history, against which watches and expiry are checked, in step with recoveries. A recovery rolls a
//! shard back to the state of its best survivor.
//!
//! Between a forced quorum and the `Release`, a shard applies entries that may never have been committed. Nobody
//! can read it during that time, so the history ignores them. At the `Release`, the shard's rows become the
//! history's next state. A shard that turns out to be frozen gets no `Release`. Its rows come back when its left
//! neighbour absorbs it, which a recovered neighbour does only after its own `Release`.

use std::collections::{BTreeMap, BTreeSet};

use floe_core::placement::recovery::Plan;
use floe_shard::ownership::{RecoveryOrder, Service};
use floe_shard::{ShardId, StateView};

use crate::cluster::Cluster;

/// The shards that recoveries are rolling back.
#[derive(Default)]
pub(crate) struct Rewinds {
    /// Shards that were ordered to apply uncommitted entries, and aren't released yet.
    held: BTreeSet<ShardId>,
    /// The version that each ordered `Release` continues from, by shard and new range epoch.
    releases: BTreeMap<(ShardId, u64), u64>,
    /// The rows of frozen shards that the history has yet to record, each with the recovery's version.
    frozen: Vec<(u64, StateView)>,
}

impl Rewinds {
    fn on_plan(&mut self, plan: &Plan) {
        for (_, shard, order) in &plan.orders {
            match order {
                RecoveryOrder::ForceQuorum(_) | RecoveryOrder::Salvage(_) => {
                    _ = self.held.insert(ShardId(*shard))
                }
                RecoveryOrder::Release(release) => {
                    for piece in &release.pieces {
                        self.releases.insert((ShardId(piece.shard), release.range_epoch), release.version);
                    }
                }
                RecoveryOrder::Found(_) => {}
            }
        }
    }

    pub(crate) fn is_held(&self, shard: ShardId) -> bool {
        self.held.contains(&shard)
    }
}

impl Cluster {
    /// Records the orders of a plan that is about to be stored.
    pub(super) fn follow_plan(&mut self, plan: &Plan) {
        self.disaster.rewinds.on_plan(plan);
        let Some(&version) = self.disaster.rewinds.releases.values().max() else { return };
        for shard in self.disaster.rewinds.held.clone() {
            let is_released = self.disaster.rewinds.releases.keys().any(|(released, _)| *released == shard);
            let survivors = self.multis().filter(|(node, _)| !node.is_condemned);
            let rows = survivors
                .filter(|(_, multi)| multi.raft(shard).is_some_and(|raft| raft.is_leader()))
                .filter(|(_, multi)| !is_released && multi.service(shard) == Some(Service::Frozen))
                .find_map(|(_, multi)| multi.rows(shard));
            if let Some(rows) = rows {
                self.disaster.rewinds.held.remove(&shard);
                self.disaster.rewinds.frozen.push((version, rows));
            }
        }
    }

    /// Returns the starting version and the rows of each shard that this node is the first to serve after its
    /// `Release`, and of the frozen shards that were found since the last call.
    pub(crate) fn take_released(&mut self, node: usize) -> Vec<(u64, StateView)> {
        let mut released = std::mem::take(&mut self.disaster.rewinds.frozen);
        let cores = self.nodes[node].process.iter().flat_map(|process| &process.cores);
        for multi in cores.filter_map(|core| core.worker.multi()) {
            let Rewinds { held, releases, .. } = &mut self.disaster.rewinds;
            releases.retain(|&(shard, range_epoch), &mut version| {
                let is_released = multi.service(shard) == Some(Service::Serving)
                    && multi.descriptor(shard).is_some_and(|it| it.epoch.range == range_epoch);
                let Some(state) = is_released.then(|| multi.rows(shard)).flatten() else { return true };
                held.remove(&shard);
                released.push((version, state));
                false
            });
        }
        released
    }
}
