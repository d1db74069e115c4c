//! [`Service`] is a node's entry point for the transactions and snapshots of its embedded and remote clients.

use super::Coordinator;
use crate::metrics::CoreMetrics;
use crate::op::{Op, Outcome, Response};
use crate::placement::ClusterState;
use crate::protocol::control::LockedKey;
use crate::routing::port::Port;
use crate::seam::StartReport;
use floe_raft::Nanos;
use floe_shard::transaction::TransactionRecovery;
use std::sync::Arc;

/// A node's coordinator, guarded by the check that its state machine supports transactions.
pub struct Service {
    coordinator: Arc<Coordinator>,
    cores: Arc<dyn Port>,
    has_built_in_store: bool,
}

impl Service {
    /// The coordinator behind the service.
    pub fn coordinator(&self) -> &Arc<Coordinator> {
        &self.coordinator
    }

    pub fn new(
        cores: Arc<dyn Port>,
        cluster_state: &Arc<ClusterState>,
        start: &StartReport,
        metrics: Arc<CoreMetrics>,
    ) -> Self {
        let coordinator = Coordinator::new(cores.clone(), start.store_uuid, start.boot_epoch, metrics);
        coordinator.cluster_state.get_or_init(|| cluster_state.clone());
        Self { coordinator, cores, has_built_in_store: cluster_state.has_built_in_store() }
    }

    /// Whether the op needs neither the coordinator nor any check, and may be sent directly to its core.
    pub fn may_bypass(&self, op: &Op) -> bool {
        self.has_built_in_store && matches!(op, Op::Leader(..))
    }

    /// Starts the recoveries that a core's leaders have requested.
    pub fn recover(&self, recoveries: Vec<TransactionRecovery>) {
        self.coordinator.resolver.recover(recoveries);
    }

    /// Adds what the recoveries have learned about the shards that these keys wait for.
    pub fn explain_locks(&self, keys: &mut [LockedKey]) {
        for key in keys {
            self.coordinator.resolver.silent_shards.explain(self.cores.now(), key);
        }
    }

    /// Fails if the shards have a custom state machine.
    pub fn check_machine(&self) -> Outcome<()> {
        self.has_built_in_store
            .ok_or_else(|| Response::bad_command(floe_shard::kinds::NODE_WITHOUT_TRANSACTIONS.into()))
    }

    pub async fn serve(&self, op: Op, deadline: Nanos) -> Outcome {
        self.check_machine()?;
        self.coordinator.serve(op, deadline).await
    }
}
