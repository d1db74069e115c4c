//! The simulated world: nodes, their disks and clocks, and the network between them.
//!
//! [`World`] holds them, along with the run's random generator, its trace, and the few facts about the run that most
//! workloads, faults and checkers need. Those own the rest of their state, and borrow the world.
//!
//! | module | purpose |
//! |---|---|
//! | `clock`, `event` | virtual time, drifting clocks, and the queue of events |
//! | `network`, `partitions` | connections, and the ways to block or slow them |
//! | `inputs` | delivers frames and requests to the cores |
//! | `replicas` | what the running replicas show, such as leaders, members and leases |
//! | `disk_faults` | makes a disk slow, stuck, failing or full |
//! | `disk`, `content`, `corruption` | files with separate live and durable contents; corruption |
//! | `node`, `lifecycle` | nodes, and how their processes start, stop and fail |
//! | `addresses`, `hellos` | peer discovery and the connection handshake |
//! | `store`, `directory`, `environment` | the real store and start, on a simulated file system |
//! | `machine`, `counter` | a model of the durable store; a custom state machine |

pub(crate) mod addresses;
pub mod clock;
pub(crate) mod content;
pub mod corruption;
pub(crate) mod counter;
pub(crate) mod directory;
pub mod disk;
mod disk_faults;
pub(crate) mod environment;
pub(crate) mod event;
pub(crate) mod hellos;
mod inputs;
pub(crate) mod lifecycle;
pub mod machine;
pub mod network;
pub mod node;
mod partitions;
mod replicas;
pub mod store;

use crate::checker::Violation;
use crate::plan::{FaultKind, RunPlan};
use crate::record::coverage::Coverage;
use crate::record::rare_events::RareEvents;
use crate::record::trace::Trace;
use crate::world::addresses::Addresses;
use crate::world::clock::Queue;
use crate::world::disk::Disk;
use crate::world::event::Event;
use crate::world::network::Network;
use crate::world::node::Node;
use crate::world::store::StoreContext;
use floe_checker::random::Random;
use floe_core::placement::Registry;
use floe_raft::Nanos;
use floe_shard::{Descriptor, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The state that the workloads, faults and checkers of a run share.
pub struct World {
    /// The configuration of the run.
    pub plan: RunPlan,
    pub(crate) random: Random,
    pub(crate) queue: Queue<Event>,
    pub(crate) nodes: Vec<Node>,
    /// The network between the nodes.
    pub network: Network,
    pub(crate) addresses: Addresses,
    pub(crate) stores: StoreContext,
    /// The current data shards, updated as splits and merges take effect.
    pub shards: Arc<Vec<Descriptor>>,
    /// The shards that the cluster was bootstrapped with.
    pub(crate) initial_shards: Arc<Vec<Descriptor>>,
    /// The same with sequential ids, which is all that a node knows of them when it starts.
    pub(crate) sequential_shards: Arc<Vec<Descriptor>>,
    /// The newest registry that some node has had.
    pub(crate) registry: Option<Arc<Registry>>,
    pub(crate) faults_enabled: bool,
    /// The nodes whose disks may have lost durable data. They are few enough for every shard to keep a quorum.
    pub(crate) nodes_with_data_loss: BTreeSet<usize>,
    pub(crate) disaster_phase: DisasterPhase,
    /// The trace of the run.
    pub trace: Trace,
    /// The faults that have struck so far.
    pub faults: Coverage,
    /// The number of faults so far. It includes those that the plan suppressed, so that a minimized run paces its
    /// load as the original did.
    pub faults_total: u64,
    /// The number of faults drawn so far, including those that the plan suppressed.
    pub faults_drawn: u64,
    /// Steps taken by all cores.
    pub steps: u64,
    /// Counts of rare events.
    pub rare_events: RareEvents,
    /// The first violation, until `Cluster::run_until` returns it.
    pub(crate) violation: Option<Violation>,
}

/// How far a run has got in the loss of a majority and its recovery (`operator/disaster.rs`).
#[derive(Default)]
pub(crate) struct DisasterPhase {
    /// Whether the phase has begun. Its rows are interleaved with those of the plain clients, whose checks are
    /// complete.
    pub(crate) has_begun: bool,
    /// Whether nodes have been lost and a recovery has started. The Raft checkers are off from then on.
    pub(crate) is_recovery_started: bool,
    /// The lost nodes, once they have been started again.
    pub(crate) returned: Vec<usize>,
    /// Nodes are lost and the recovery hasn't begun, so a watch could never catch up.
    pub(crate) awaits_recovery: bool,
}

impl World {
    /// A world whose nodes have empty disks, and have not started yet.
    pub(crate) fn new(plan: RunPlan) -> Self {
        let mut random = Random::new(plan.seed ^ 0xF10E);
        let ids: Vec<NodeId> = (1..=plan.cores.len() as u64).map(NodeId).collect();
        let shards = Arc::new(plan.initial_shards());
        let nodes = ids.iter().zip(&plan.cores).map(|(&id, &cores)| {
            Node::new(id, cores, Disk::new(random.fork(), plan.disk.clone()), random.fork())
        });
        let nodes = nodes.collect();
        let mut network = Network::new(random.fork(), plan.network.clone());
        network.draw_distances(&ids, plan.distance_ns_max);
        Self {
            random,
            queue: Queue::default(),
            nodes,
            network,
            addresses: Addresses::default(),
            stores: StoreContext::new(&plan),
            initial_shards: shards.clone(),
            sequential_shards: Arc::new(plan.founding().descriptors()),
            shards,
            registry: None,
            faults_enabled: false,
            nodes_with_data_loss: BTreeSet::new(),
            disaster_phase: DisasterPhase::default(),
            trace: Trace::new(plan.prints),
            faults: Coverage::default(),
            faults_total: 0,
            faults_drawn: 0,
            steps: 0,
            rare_events: RareEvents::default(),
            violation: None,
            plan,
        }
    }

    /// Returns the true time.
    pub fn now(&self) -> Nanos {
        self.queue.now()
    }

    /// Returns the node with this index.
    pub fn node(&self, node: usize) -> &Node {
        &self.nodes[node]
    }

    /// Sets the number of cores that a node will have after its next start.
    pub fn set_cores(&mut self, node: usize, cores: u16) {
        self.nodes[node].cores_next = cores;
    }

    /// Records a violation. Only the first one is kept.
    pub(crate) fn record_violation(&mut self, violation: Violation) {
        let now = self.now();
        self.trace.record(now, &[0xBAD], || format!("VIOLATION {violation}"));
        self.violation.get_or_insert(violation);
    }

    pub(crate) fn count_fault(&mut self, kind: FaultKind, node: usize) {
        use FaultKind::{MessageChaos, NetworkDelay, Partition, PowerCutAll};
        let roles = match kind {
            PowerCutAll | Partition | NetworkDelay | MessageChaos => {
                (0..self.nodes.len()).flat_map(|node| self.roles(node)).collect()
            }
            _ => self.roles(node),
        };
        self.faults.count(kind, &roles);
        self.faults_total += 1;
    }

    /// Whether this run may corrupt disks, and so permanently lose acknowledged data on some nodes.
    pub(crate) fn may_corrupt_disks(&self) -> bool {
        self.plan.faults.iter().any(|(kind, _)| kind.destroys_data()) || !self.nodes_with_data_loss.is_empty()
    }

    pub(crate) fn is_lost_node(&self, node: NodeId) -> bool {
        self.nodes.get(index(node)).is_none_or(|node| node.is_retired)
            || self.nodes_with_data_loss.contains(&index(node))
    }

    fn accepts_clients(&self, node: usize) -> bool {
        self.nodes[node].is_started()
            && self.nodes[node].cluster_state().is_some_and(|state| state.lost_reason().is_none())
    }
}

/// Converts a node id into an index into `World::nodes`.
pub(crate) fn index(node: NodeId) -> usize {
    node.0 as usize - 1
}
