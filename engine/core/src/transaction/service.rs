//! [`Service`]: where a node takes the transactions and snapshots of its clients, local and remote.
//!
//! Older releases can't apply a transaction's log entries. So the node where a request comes in lets it pass only when
//! a committed registry says that the cluster has enabled transactions. Leaders don't ask, so an old copy of the
//! registry never keeps a lock from being freed.

use super::Coordinator;
use crate::metrics::CoreMetrics;
use crate::op::{ControlError, Op, Outcome, Reply};
use crate::placement::{Change, ClusterState, ClusterVersion, MetaRequest, Transactions};
use crate::routing::port::{Backoff, Port};
use crate::seam::StartReport;
use floe_raft::Nanos;
use floe_shard::Refusal;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// A node's coordinator, behind the check that transactions are enabled.
pub struct Service {
    pub coordinator: Arc<Coordinator>,
    cores: Arc<dyn Port>,
    cluster_state: Arc<ClusterState>,
    is_enabled: AtomicBool,
    /// Those of the first core, which stand for the node.
    metrics: Arc<CoreMetrics>,
}

impl Service {
    pub fn new(
        cores: Arc<dyn Port>,
        cluster_state: Arc<ClusterState>,
        start: &StartReport,
        metrics: Arc<CoreMetrics>,
    ) -> Self {
        let coordinator = Coordinator::new(cores.clone(), start.store_uuid, start.boot_epoch);
        Self { coordinator, cores, cluster_state, is_enabled: AtomicBool::new(false), metrics }
    }

    /// Whether the op may go straight to its core.
    pub fn passes(&self, op: &Op) -> bool {
        self.is_enabled.load(Relaxed) && matches!(op, Op::Leader(..)) && !self.is_too_new(op)
    }

    fn is_too_new(&self, op: &Op) -> bool {
        matches!(op, Op::Leader(_, request) if request.is_of_0_4())
            && self.cluster_state.cluster_version() < ClusterVersion::V0_4
    }

    pub async fn serve(&self, op: Op, deadline: Nanos) -> Outcome {
        if self.is_too_new(&op) {
            return Err(disabled("this node hasn't heard of `floe upgrade finish`".into()));
        }
        if !self.is_enabled.load(Relaxed) {
            Box::pin(self.await_enabled(deadline)).await?;
        }
        let is_commit = matches!(op, Op::Transact(_));
        self.coordinator.serve(op, deadline).await.inspect(|reply| match reply {
            Reply::Done if is_commit => _ = self.metrics.transaction_commits.fetch_add(1, Relaxed),
            Reply::ConditionFailed { .. } => _ = self.metrics.transaction_conflicts.fetch_add(1, Relaxed),
            _ => {}
        })
    }

    /// The node's copy of the registry may be old, or a new cluster may have none yet. So the placement driver is
    /// asked.
    async fn await_enabled(&self, deadline: Nanos) -> Outcome<()> {
        let state = || self.cluster_state.registry().map(|registry| registry.transactions);
        self.cluster_state.check_machine().map_err(Reply::bad)?;
        let mut backoff = Backoff::default();
        while state() != Some(Transactions::On) {
            self.cluster_state.check_none_is_outdated().map_err(disabled)?;
            let enable = Op::Meta(MetaRequest::Change(Change::EnableTransactions(false)).into());
            let failure = match self.cores.send(enable, deadline).await.into_meta() {
                Ok(_) => break,
                Err(ControlError::Refused(why)) if state() == Some(Transactions::Off) => {
                    return Err(disabled(why));
                }
                Err(ControlError::Refused(why)) => disabled(why),
                unavailable @ Err(ControlError::Unavailable(_)) => return Err(unavailable.into()),
                Err(_) => Reply::Refused(Refusal::DeadlinePassed),
            };
            backoff.wait(&*self.cores, deadline).await.map_err(|_| failure)?;
        }
        self.is_enabled.store(true, Relaxed);
        Ok(())
    }
}

fn disabled(reason: String) -> Reply {
    Reply::Refused(Refusal::Disabled { reason })
}
