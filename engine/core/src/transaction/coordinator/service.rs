//! [`Service`] is a node's entry point for the transactions and snapshots of its embedded and remote clients.
//!
//! Releases before 0.3 cannot apply a transaction's log entries. The node that receives a request therefore admits
//! it only once a committed registry says that the cluster has enabled transactions. Shard leaders do not repeat
//! this check, so an outdated copy of the registry can never prevent a lock from being released. Mutations need
//! cluster version 0.5, which the receiving node checks in the same way, even for a write to one shard. It also chooses
//! their command version, so clients of every release get the newest rules that all replicas know.

use super::Coordinator;
use crate::compat::texts::NEEDS_VERSION_0_5;
use crate::metrics::CoreMetrics;
use crate::op::{ControlError, Op, Outcome, Reply};
use crate::placement::{
    Change, ClusterFeature, ClusterState, ClusterVersion, MetaReply, MetaRequest, Transactions,
};
use crate::protocol::transaction::LockedKey;
use crate::routing::port::{Backoff, Port};
use crate::seam::StartReport;
use floe_raft::Nanos;
use floe_shard::Refusal;
use floe_shard::transaction::{TransactionRecovery, with_precise_mutations};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// A node's coordinator, guarded by the check that transactions are enabled.
pub struct Service {
    coordinator: Arc<Coordinator>,
    cores: Arc<dyn Port>,
    cluster_state: Arc<ClusterState>,
    /// Whether [`Service::await_enabled`] has succeeded. The cached cluster version cannot replace this, because a
    /// cluster with a custom state machine has no transactions at any version.
    is_enabled: AtomicBool,
}

impl Service {
    /// The coordinator behind the service.
    pub fn coordinator(&self) -> &Arc<Coordinator> {
        &self.coordinator
    }

    pub fn new(
        cores: Arc<dyn Port>,
        cluster_state: Arc<ClusterState>,
        start: &StartReport,
        metrics: Arc<CoreMetrics>,
    ) -> Self {
        let coordinator = Coordinator::new(cores.clone(), start.store_uuid, start.boot_epoch, metrics);
        Self { coordinator, cores, cluster_state, is_enabled: AtomicBool::new(false) }
    }

    /// Whether the op needs neither the coordinator nor any check, and may be sent directly to its core.
    pub fn may_bypass(&self, op: &Op) -> bool {
        self.is_enabled.load(Relaxed)
            && matches!(op, Op::Leader(..))
            && self.coordinator.has(ClusterFeature::ExtendedTransactions)
    }

    fn refresh_cluster_version(&self) {
        if self.coordinator.cluster_version() < ClusterVersion::NEWEST {
            self.coordinator.on_cluster_version(self.cluster_state.cluster_version());
        }
    }

    /// Starts the recoveries that a core's leaders have requested.
    pub fn recover(&self, recoveries: Vec<TransactionRecovery>) {
        self.refresh_cluster_version();
        self.coordinator.resolver.recover(recoveries);
    }

    /// Adds what the recoveries have learned about the shards that these keys wait for.
    pub fn explain_locks(&self, keys: &mut [LockedKey]) {
        for key in keys {
            self.coordinator.resolver.silent_shards.explain(self.cores.now(), key);
        }
    }

    pub async fn serve(&self, op: Op, deadline: Nanos) -> Outcome {
        self.refresh_cluster_version();
        if !self.is_enabled.load(Relaxed) {
            Box::pin(self.await_enabled(deadline)).await?;
        }
        // The version comes first, so that an up-to-date cluster does not inspect the batch.
        if !self.coordinator.has(ClusterFeature::Mutations)
            && op.required_feature() == Some(ClusterFeature::Mutations)
        {
            Box::pin(self.check_mutations(deadline)).await?;
        }
        self.coordinator.serve(op, deadline).await
    }

    /// Whether the cluster is already known to support mutations. If not, [`Service::check_mutations`] finds out.
    pub fn allows_mutations(&self) -> bool {
        self.refresh_cluster_version();
        self.coordinator.has(ClusterFeature::Mutations)
    }

    /// Gives a client's batch with mutations the newest command version that the cluster supports.
    pub fn upgrade_batch(&self, op: &mut Op) {
        if let Op::Write { command, .. } = op
            && self.coordinator.has(ClusterFeature::PreciseMutations)
        {
            *command = with_precise_mutations(command);
        }
    }

    /// Fails if the cluster does not have [`ClusterFeature::Mutations`].
    pub async fn check_mutations(&self, deadline: Nanos) -> Outcome<()> {
        // This waits for a new cluster to get its version. Finishing the upgrade also enables transactions, so the
        // same error applies if they are disabled.
        if !self.is_enabled.load(Relaxed) {
            match self.await_enabled(deadline).await {
                Ok(()) => {}
                Err(Reply::Refused(Refusal::Disabled { .. })) => {
                    return Err(disabled(NEEDS_VERSION_0_5.into()));
                }
                Err(failure) => return Err(failure),
            }
        }
        if !self.cluster_has(ClusterFeature::Mutations, deadline).await {
            return Err(disabled(NEEDS_VERSION_0_5.into()));
        }
        Ok(())
    }

    /// Returns whether the cluster has a feature. The node's copy of the registry may be behind, so the placement
    /// driver is asked before the answer is no.
    async fn cluster_has(&self, feature: ClusterFeature, deadline: Nanos) -> bool {
        self.refresh_cluster_version();
        if !self.coordinator.has(feature) {
            let reply = self.cores.send(Op::Meta(MetaRequest::Status.into()), deadline).await.into_meta();
            if let Ok(MetaReply::Status(status)) = reply {
                self.coordinator.on_cluster_version(status.version);
            }
        }
        self.coordinator.has(feature)
    }

    /// Waits until transactions are enabled, and asks the placement driver to enable them if necessary. The node's
    /// own copy of the registry is not enough, because it may be outdated, or missing in a new cluster.
    async fn await_enabled(&self, deadline: Nanos) -> Outcome<()> {
        let state = || self.cluster_state.registry().map(|registry| registry.transactions);
        self.cluster_state.check_machine().map_err(|error| Reply::bad_command(error.to_string()))?;
        let mut backoff = Backoff::default();
        while state() != Some(Transactions::On) {
            self.cluster_state.check_none_is_outdated().map_err(|error| disabled(error.to_string()))?;
            let enable = Op::Meta(MetaRequest::Change(Change::EnableTransactions(false)).into());
            let failure = match self.cores.send(enable, deadline).await.into_meta() {
                // The local registry is still behind. Without the version from the response, the first requests would
                // be restricted to the features of release 0.3.
                Ok(MetaReply::Changed(registry)) => {
                    self.coordinator.on_cluster_version(registry.cluster_version());
                    break;
                }
                Ok(_) => return Err(Reply::MISMATCHED),
                Err(ControlError::Refused(reason)) if state() == Some(Transactions::Off) => {
                    return Err(disabled(reason));
                }
                Err(ControlError::Refused(reason)) => disabled(reason),
                unavailable @ Err(ControlError::Unavailable(_)) => return Err(unavailable.into()),
                Err(_) => Reply::Refused(Refusal::DeadlinePassed),
            };
            backoff.wait(&*self.cores, deadline).await.map_err(|_| failure)?;
        }
        self.refresh_cluster_version();
        self.is_enabled.store(true, Relaxed);
        Ok(())
    }
}

fn disabled(reason: String) -> Reply {
    Reply::Refused(Refusal::Disabled { reason })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boot_record::Founding;
    use crate::placement::{Balance, ClusterStateSetup, Policy, Registry};
    use crate::routing::routing_table::RoutingTable;
    use crate::routing::slot::Wait;
    use crate::routing::stub_port::{StubPort, ready};
    use crate::transaction::tests::finish;
    use floe_shard::{MEMORY_KIND, NodeId};

    /// A placement driver that enables transactions, and then responds to nothing else.
    struct DyingDriver(Registry);

    impl StubPort for DyingDriver {
        fn table(&self) -> &RoutingTable {
            unreachable!("the test sends no request to a shard")
        }
        fn respond(&self, op: Op, _: Nanos) -> Wait {
            ready(match op {
                Op::Meta(request) if matches!(*request, MetaRequest::Change(_)) => {
                    Reply::Meta(Ok(MetaReply::Changed(self.0.clone())).into())
                }
                _ => Reply::Refused(Refusal::DeadlinePassed),
            })
        }
    }

    /// `sim --transactions --seed 4` found this.
    #[test]
    fn new_cluster_allows_mutations_even_if_placement_driver_dies_after_enabling_transactions() {
        let setup = ClusterStateSetup {
            cluster: 1,
            founding: Founding {
                members: vec![NodeId(1)],
                shards: 1,
                replication: 1,
                boundaries: Vec::new(),
            },
            node_info: Default::default(),
            listed: Default::default(),
            machine: MEMORY_KIND.into(),
            can_split: true,
            can_merge: true,
            has_files: false,
            release: ClusterVersion::NEWEST,
            finishes_upgrade_alone: false,
            policy: Policy::new(Balance::Off, 1),
            interval_ns: 1,
        };
        let cluster_state = ClusterState::new(setup, None);
        let mut registry = cluster_state.first_registry();
        registry.raise_to(ClusterVersion::NEWEST);
        let service = Service::new(
            Arc::new(DyingDriver(registry)),
            cluster_state,
            &StartReport::default(),
            Arc::default(),
        );
        assert_eq!(finish(service.check_mutations(1)), Ok(()));
    }
}
