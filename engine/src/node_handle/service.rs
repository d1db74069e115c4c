//! [`Service`]: where a node takes the transactions and snapshots of its clients, local and remote.
//!
//! Older releases can't apply a transaction's log entries. So the node where a request comes in lets it pass only when
//! a committed registry says that the cluster has enabled transactions. Leaders don't ask, so an old copy of the
//! registry never keeps a lock from being freed.

use crate::dispatch::{RequestSink, SinkPort};
use crate::mailbox::{Mailbox, Post};
use crate::node_handle::NodeHandle;
use floe_core::metrics::CoreMetrics;
use floe_core::placement::{Change, ClusterState, ClusterVersion, MetaRequest, Transactions};
use floe_core::protocol::control::{ControlError, MetaResult};
use floe_core::protocol::transaction::{Failure, TransactionReply, TransactionRequest, TransactionResult};
use floe_core::routing::port::{Backoff, MS, Port};
use floe_core::routing::routing_table::RoutingTable;
use floe_core::routing::slot::{Slot, Wait};
use floe_core::routing::task::spawn;
use floe_core::seam::StartReport;
use floe_core::transaction::Coordinator;
use floe_core::views::read_cell::ReadCells;
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::transaction::LeaderRequest;
use floe_shard::{Refusal, Request, ShardId};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// How long a request waits for a leader to be known. Its client then asks again, perhaps another node.
const PARK_NS: Nanos = 1_000 * MS;

/// The way from a coordinator to the cores of its node.
struct Cores {
    mailboxes: Vec<Arc<Mailbox>>,
    cells: Arc<ReadCells>,
}

impl Cores {
    fn mailbox_of(&self, shard: ShardId) -> &Mailbox {
        &self.mailboxes[usize::from(shard.core(self.mailboxes.len() as u16))]
    }
}

impl RequestSink for Cores {
    fn routing_table(&self) -> &RoutingTable {
        &self.cells.routing_table
    }

    fn send(&self, request: Request, deadline: Nanos, slot: Arc<Slot>) -> Result<(), Refusal> {
        self.mailbox_of(request.shard()).post(Post {
            request,
            deadline,
            park_until: clock::now() + PARK_NS,
            slot,
        })
    }

    fn ask(&self, request: MetaRequest, deadline: Nanos, slot: Arc<Slot<MetaResult>>) {
        self.mailbox_of(ShardId::META).ask(request, deadline, clock::now() + PARK_NS, slot);
    }

    fn transact(&self, request: TransactionRequest, deadline: Nanos, slot: Arc<Slot<TransactionResult>>) {
        self.mailbox_of(request.shard()).transact(request, deadline, clock::now() + PARK_NS, slot);
    }
}

/// A node's coordinator, behind the check that transactions are enabled.
pub(crate) struct Service {
    pub(crate) coordinator: Arc<Coordinator>,
    cores: Arc<SinkPort<Cores>>,
    cluster_state: Arc<ClusterState>,
    is_enabled: AtomicBool,
    /// Those of the first core, which stand for the node.
    metrics: Arc<CoreMetrics>,
}

impl Service {
    pub(crate) fn new(
        node: &NodeHandle,
        cluster_state: Arc<ClusterState>,
        start: &StartReport,
        metrics: Arc<CoreMetrics>,
    ) -> Self {
        let cores = Arc::new(SinkPort(Arc::new(Cores {
            mailboxes: node.mailboxes.clone(),
            cells: node.cells.clone(),
        })));
        let coordinator = Coordinator::new(cores.clone(), start.store_uuid, start.boot_epoch);
        Self { coordinator, cores, cluster_state, is_enabled: AtomicBool::new(false), metrics }
    }

    pub(crate) fn serve(
        self: &Arc<Self>,
        request: TransactionRequest,
        deadline: Nanos,
        slot: Arc<Slot<TransactionResult>>,
    ) {
        if matches!(request, TransactionRequest::Leader(_, LeaderRequest::RaiseVersions(_)))
            && self.cluster_state.cluster_version() < ClusterVersion::V0_4
        {
            return slot
                .answer(Err(Failure::Disabled("this node hasn't heard of `floe upgrade finish`".into())));
        }
        let is_enabled = self.is_enabled.load(Relaxed);
        if is_enabled && matches!(request, TransactionRequest::Leader(..)) {
            return self.cores.0.transact(request, deadline, slot);
        }
        let this = Arc::clone(self);
        spawn(async move {
            if !is_enabled && let Err(failure) = Box::pin(this.await_enabled(deadline)).await {
                return slot.answer(Err(failure));
            }
            let is_commit = matches!(request, TransactionRequest::Transact(_));
            let result = this.coordinator.serve(request, deadline).await;
            _ = match result {
                Ok(TransactionReply::Done) if is_commit => {
                    this.metrics.transaction_commits.fetch_add(1, Relaxed)
                }
                Ok(TransactionReply::ConditionFailed(_)) => {
                    this.metrics.transaction_conflicts.fetch_add(1, Relaxed)
                }
                _ => 0,
            };
            slot.answer(result);
        });
    }

    /// The node's copy of the registry may be old, or a new cluster may have none yet. So the placement driver is
    /// asked.
    async fn await_enabled(&self, deadline: Nanos) -> Result<(), Failure> {
        let state = || self.cluster_state.registry().map(|registry| registry.transactions);
        self.cluster_state.check_machine().map_err(Failure::Refused)?;
        let (mut backoff, port) = (Backoff::default(), &*self.cores as &dyn Port);
        while state() != Some(Transactions::On) {
            self.cluster_state.check_none_is_outdated().map_err(Failure::Disabled)?;
            let (slot, change) = (Slot::new(), Change::EnableTransactions(false));
            self.cores.0.ask(MetaRequest::Change(change), deadline, slot.clone());
            let failure = match (Wait { slot, deadline }).await {
                Ok(_) => break,
                Err(ControlError::Refused(why)) if state() == Some(Transactions::Off) => {
                    return Err(Failure::Disabled(why));
                }
                Err(ControlError::Refused(why)) => Failure::Disabled(why),
                Err(ControlError::Unavailable(why)) => return Err(Failure::Unavailable(why)),
                Err(_) => Failure::DeadlinePassed,
            };
            backoff.wait(port, deadline).await.map_err(|_| failure)?;
        }
        self.is_enabled.store(true, Relaxed);
        Ok(())
    }
}
