//! A rolling upgrade from the previous release, in combined runs. The operator tries to finish the upgrade at random
//! times, including while one founder still reports that release. The cluster version must never exceed the release of
//! any member.
//!
//! All nodes run the current code, and differ only in the release that their hellos report. A real node of the previous
//! release would never raise the version, so a simulated one counts as upgraded as soon as it leads the meta shard.

use crate::checker::Violation;
use crate::plan::RunPlan;
use crate::world::World;
use floe_core::placement::{Change, ClusterVersion, MemberState};
use floe_shard::ShardId;

/// The founder that is upgraded last.
#[derive(Default)]
pub(crate) struct Upgrade {
    /// Its index, for as long as it runs the previous release.
    laggard: Option<usize>,
    /// It is upgraded once it has started this many times.
    starts: u64,
}

impl Upgrade {
    pub(crate) fn new(plan: &RunPlan) -> Self {
        Self { laggard: plan.has_laggard().then(|| plan.cores.len() - 1), starts: 2 + plan.seed / 2 % 8 }
    }

    /// The release that a node names in its hellos.
    pub(crate) fn release_of(&self, node: usize) -> ClusterVersion {
        if self.laggard == Some(node) { ClusterVersion::PREVIOUS } else { ClusterVersion::NEWEST }
    }

    /// Follows the upgrade after a step of `node`, and checks that node's copy of the registry.
    pub(crate) fn observe_upgrade(&mut self, world: &World, node: usize) -> Result<(), Violation> {
        let Some(laggard) = self.laggard else { return Ok(()) };
        let id = world.nodes[laggard].id;
        let leads_meta = world.multi_rafts().any(|(host, multi)| {
            host.id == id && multi.replicas().raft(ShardId::META).is_some_and(|raft| raft.is_leader())
        });
        if leads_meta || world.nodes[laggard].incarnation >= self.starts {
            self.laggard = None;
            return Ok(());
        }
        let Some(registry) = world.nodes[node].cluster_state().and_then(|state| state.registry()) else {
            return Ok(());
        };
        let version = registry.cluster_version();
        let is_member = registry
            .node(id.0)
            .is_some_and(|record| !matches!(record.state, MemberState::Evicted | MemberState::Gone));
        if is_member && version > ClusterVersion::PREVIOUS {
            let detail = format!("the cluster version is {version}, but {id} runs the previous release");
            return Err(Violation::new("cluster version", detail));
        }
        Ok(())
    }
}

pub(crate) fn maybe_request_finish_upgrade(world: &mut World) {
    if world.plan.is_combined && world.faults_enabled && world.random.percent(30) {
        world.request_change(Change::FinishUpgrade);
    }
}
