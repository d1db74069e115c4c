//! Takes a backup's checkpoints, and reads them while their nodes restart. All their rows must be from one committed
//! state, and a checkpoint that a node has reported as durable must survive a power failure.

use super::ClientPort;
use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::workload::transactions::Transactions;
use crate::world::clock::{MS, SEC};
use crate::world::disk::Crash;
use crate::world::{World, index};
use floe_core::op::{HeldView, HolderRequest, Op, Response};
use floe_shard::{KeyRange, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;

struct Backup {
    port: Arc<dyn ClientPort>,
    id: u128,
    /// The checker's moment at which it was requested.
    since: usize,
    views: Vec<HeldView>,
}

impl Backup {
    async fn take(port: Arc<dyn ClientPort>) -> Option<Self> {
        port.checkers().backups += 1;
        let id = port.checkers().backups;
        let since = port.moment();
        let deadline = port.now() + SEC;
        let (_, views) =
            port.caller().request_snapshot(vec![KeyRange::all()], Some(id), deadline).await.ok()?;
        Some(Self { port, id, since, views })
    }

    async fn send_to_holder(&self, node: NodeId, request: HolderRequest) -> Response {
        self.port.send(Op::Holder(node, request), self.port.now() + SEC).await
    }

    async fn is_durable_on(&self, node: NodeId) -> bool {
        let response = self.send_to_holder(node, HolderRequest::ListCheckpoints(self.id)).await;
        matches!(response, Response::Checkpoints(list) if !list.is_empty() && list.iter().all(|(_, is_durable)| *is_durable))
    }

    /// Reads and checks the views on one node, or on all. Returns how many of them are gone.
    async fn read(&self, node: Option<NodeId>) -> usize {
        let views = Vec::from_iter(
            self.views.iter().filter(|view| node.is_none_or(|node| view.node == node.0)).cloned(),
        );
        let (reads, gone) = self.port.read_views(&KeyRange::all().into(), &views).await;
        self.port.checkers().committed.on_read("backup", self.since, &reads);
        gone
    }

    async fn end(self) {
        for node in BTreeSet::from_iter(self.views.iter().map(|view| NodeId(view.node))) {
            self.send_to_holder(node, HolderRequest::DropCheckpoints(self.id, None)).await;
        }
    }
}

/// Runs a backup amid faults, which may lose its checkpoints.
pub(super) async fn any(port: Arc<dyn ClientPort>) {
    let Some(backup) = Backup::take(port.clone()).await else { return };
    for _ in 0..3 {
        port.sleep(port.below(400 * MS)).await;
        backup.read(None).await;
    }
    backup.end().await;
}

/// Runs a backup whose only fault is that one of its nodes loses power.
async fn across_a_power_failure(port: Arc<dyn ClientPort>) {
    let Some(backup) = Backup::take(port.clone()).await else { return };
    let node = NodeId(backup.views[port.below(backup.views.len() as u64) as usize].node);
    for _ in 0..40 {
        port.sleep(50 * MS).await;
        if backup.is_durable_on(node).await {
            port.checkers().holder_to_crash = Some(node);
            port.sleep(SEC).await;
            let gone = backup.read(Some(node)).await;
            if gone > 0 {
                port.checkers().fail("durable backup", format!("{node} has lost {gone} checkpoints"));
            }
            backup.read(None).await;
            break;
        }
    }
    backup.end().await;
}

impl Transactions {
    /// Drops the checkpoints that interrupted backups have left. A node would otherwise keep them for an hour.
    pub(crate) fn drop_checkpoints(&self, world: &World) {
        let backups = self.harness.as_ref().map_or(0, |harness| harness.checkers().backups);
        for process in world.nodes.iter().filter_map(|node| node.process.as_ref()) {
            for backup in 1..=backups {
                process.cells.views.checkpoints.release(backup, None);
            }
        }
    }
}

impl Cluster {
    pub(super) fn require_durable_backup(&mut self) -> Result<(), Violation> {
        let Some(harness) = self.transactions.harness.clone() else { return Ok(()) };
        self.transactions.drop_checkpoints(&self.world);
        self.spawn_operation(|port| across_a_power_failure(port), |_| {});
        self.run_until(10 * SEC, |cluster| {
            cluster.transactions.in_flight == 0 || harness.checkers().holder_to_crash.is_some()
        })?;
        let holder = harness.checkers().holder_to_crash.take();
        if let Some(holder) = holder {
            self.crash_node(index(holder), Crash::Power, 10 * MS);
        }
        self.require_no_locks()
    }
}
