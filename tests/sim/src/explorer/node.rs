//! A node of the explorer: a clock, a routing table, views, and a coordinator that can crash.

use super::operator::Task;
use super::port::{ExplorerPort, PortEvent, SharedState};
use super::requests::DISCONNECTED;
use super::scenario::{Features, derive_random};
use crate::workload::transactions::ClientPort;
use crate::world::clock::{NodeClock, SEC};
use floe_checker::random::Random;
use floe_core::merge;
use floe_core::op::Op;
use floe_core::placement::MergeOrder;
use floe_core::routing::port::Port;
use floe_core::routing::task::spawn;
use floe_core::transaction::Coordinator;
use floe_core::views::read_cell::ReadCells;
use floe_raft::Nanos;
use floe_shard::{Descriptor, NodeId, RequestId};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

pub(super) struct Node {
    pub index: usize,
    pub clock: NodeClock,
    pub cells: Arc<ReadCells>,
    /// The port of the coordinator and of the background tasks.
    pub port: Arc<ExplorerPort>,
    coordinator: Arc<Coordinator>,
    boot_epoch: u64,
}

impl Node {
    pub fn new(index: usize, features: &Features, shards: &[Descriptor], shared: &Arc<SharedState>) -> Self {
        let drift_ppm = if index == 0 { features.drift_ppm } else { -features.drift_ppm };
        let id = index as u64 + 1;
        let clock = NodeClock::new(0, id * 10 * SEC, drift_ppm);
        let cells = ReadCells::new(NodeId(id), 1, shards);
        let random = derive_random(features.seed, &[2, id]);
        let port = ExplorerPort::new(shared.clone(), index, clock, cells.clone(), random);
        let coordinator = new_coordinator(&port, index, 1);
        Self { index, clock, cells, port, coordinator, boot_epoch: 1 }
    }

    /// Kills the coordinator and the background tasks, and starts a new coordinator.
    pub fn crash(&mut self, random: Random) {
        self.port.state().is_dead.store(true, Relaxed);
        self.port = self.port.fork(random);
        self.boot_epoch += 1;
        self.coordinator = new_coordinator(&self.port, self.index, self.boot_epoch);
    }

    /// Serves a request that is not for a leader. The response is queued as a [`PortEvent`].
    pub fn serve(&self, id: RequestId, op: Op, timeout_ns: Nanos) {
        let now = self.port.now();
        let node = self.index;
        let port = self.port.clone();
        let response = match op {
            Op::Holder(_, request) => self.cells.views.serve(now, request),
            Op::Read { ref query, .. } => {
                self.cells.views.read(now, op.view().expect("other reads go to a leader"), query)
            }
            op => {
                let coordinator = self.coordinator.clone();
                return spawn(async move {
                    let outcome = coordinator.serve(op, now + timeout_ns).await;
                    let response = if port.is_dead() { DISCONNECTED } else { outcome.into() };
                    port.shared.push(PortEvent::Served(id, node, response));
                });
            }
        };
        port.shared.push(PortEvent::Served(id, node, response));
    }

    pub fn run(&self, task: Task) {
        let port = self.port.clone();
        match task {
            Task::Recover(recoveries) => self.coordinator.resolver.recover(recoveries),
            Task::Freeze(pair) => {
                let [left, right] = *pair;
                spawn(merge::freeze(port, MergeOrder::new(left, right, self.port.now())));
            }
            Task::Absorb(frozen) => spawn(merge::absorb(port, *frozen)),
        }
    }
}

fn new_coordinator(port: &Arc<ExplorerPort>, node: usize, boot_epoch: u64) -> Arc<Coordinator> {
    Coordinator::new(port.clone(), node as u128 + 1, boot_epoch, Arc::default())
}
