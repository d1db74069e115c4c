//! Network addresses and peer discovery.
//!
//! A node dials the address that its cluster state has for a peer. Founders that are listed in `members` keep their
//! addresses. Other nodes may restart at each other's addresses, at those of dead nodes, or at new ones. A node of
//! another cluster, called a *stranger*, may take over an address that they have left. In addition, any address may
//! temporarily lead to the wrong node, as a stale DNS name does. That is called a *redirect*.
//!
//! Each node periodically exchanges node infos with the peers that it is missing, at the addresses that the
//! production `ClusterState` chooses. The seed address for joining leads to the oldest other live node.
//!
//! This module checks that a stranger is rejected because it belongs to another cluster, and that it changes
//! nothing that a node knows. A stranger never meets a node that does not know its own cluster's origin yet,
//! because that node could not tell the difference.

use crate::checker::Violation;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::operator::elastic::REPORT_EVERY_NS;
use crate::plan::FaultKind;
use crate::world::disk::Crash;
use crate::world::event::Event;
use crate::world::node::Node;
use crate::world::{World, index};
use floe_core::boot_record::Founding;
use floe_core::placement::{Balance, ClusterState, ClusterStateSetup, NodeInfo, Policy};
use floe_core::protocol::hello::{Hello, HelloIdentity, RejectionCode};
use floe_raft::Nanos;
use floe_shard::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The strangers' origin, and the directory id of their first node. No simulated node has it.
const FOREIGN: u128 = u128::MAX;

/// The party that listens at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Node(usize),
    Stranger,
}

/// The addresses that lead somewhere other than to the node that listens at them.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    /// Where an address leads instead, and until when.
    redirects: BTreeMap<String, (Endpoint, Nanos)>,
    /// The addresses that strangers have taken over permanently.
    foreign: BTreeSet<String>,
    /// The number of new addresses issued so far.
    issued: u64,
}

impl Addresses {
    pub(crate) fn clear_redirects(&mut self) {
        self.redirects.clear();
    }
}

/// Returns a node's initial address.
pub(crate) fn initial_address(node: NodeId) -> String {
    format!("first-{}", node.0)
}

/// Creates the state of a node in another cluster that has the same settings, the same node ids and a newer
/// registry.
fn stranger_state(node: NodeId, founding: Founding) -> Arc<ClusterState> {
    let node_info = NodeInfo {
        node: node.0,
        store: FOREIGN,
        boot_epoch: u64::MAX,
        address: "abroad".into(),
        ..NodeInfo::default()
    };
    let policy = Policy::new(Balance::Off, founding.replication);
    let setup = ClusterStateSetup {
        cluster: 0xF10E,
        founding,
        node_info,
        listed: Default::default(),
        machine: Default::default(),
        can_split: true,
        can_merge: true,
        has_files: true,
        release: floe_core::placement::ClusterVersion::NEWEST,
        finishes_upgrade_alone: false,
        policy,
        interval_ns: REPORT_EVERY_NS,
    };
    let mut registry = ClusterState::new(setup.clone(), None).first_registry();
    registry.version = u64::MAX / 2;
    ClusterState::new(setup, Some(registry))
}

impl World {
    /// Returns the address that a node has for a peer, or `None` if it knows no such member.
    pub(crate) fn address_of(&self, node: usize, peer: NodeId) -> Option<String> {
        self.nodes[node]
            .cluster_state()
            .map_or(Some(initial_address(peer)), |cluster_state| cluster_state.members().remove(&peer))
    }

    /// Returns the party that a node reaches at an address, if any.
    pub(crate) fn endpoint_at(&self, caller: usize, address: &str) -> Option<Endpoint> {
        let redirect = self.addresses.redirects.get(address).filter(|(_, until)| self.now() < *until);
        let endpoint = if let Some((endpoint, _)) = redirect {
            *endpoint
        } else if let Some(node) = self.nodes.iter().position(|node| node.address == address) {
            Endpoint::Node(node)
        } else if self.addresses.foreign.contains(address) {
            Endpoint::Stranger
        } else {
            return None;
        };
        let Endpoint::Node(node) = endpoint else { return Some(endpoint) };
        let Node { id, process, .. } = &self.nodes[node];
        (process.is_some() && self.network.can_reach(self.nodes[caller].id, *id)).then_some(endpoint)
    }

    /// Temporarily swaps the addresses of two nodes, or makes one node's address lead to a stranger.
    pub(crate) fn redirect_address(&mut self, node: usize, duration_ns: Nanos) {
        let other = (node + 1 + self.random.index(self.nodes.len() - 1)) % self.nodes.len();
        let redirects = if self.random.percent(30) {
            vec![(node, Endpoint::Stranger)]
        } else {
            vec![(node, Endpoint::Node(other)), (other, Endpoint::Node(node))]
        };
        let now = self.now();
        for (node, endpoint) in redirects {
            self.addresses.redirects.insert(self.nodes[node].address.clone(), (endpoint, now + duration_ns));
            self.network.cut(now, self.nodes[node].id, None);
        }
        self.pump_network();
    }

    /// Crashes nodes and restarts them at other addresses. Either several nodes rotate their addresses, or one
    /// takes an address that no live node has. In the second case, a stranger may take over its old one.
    ///
    /// Returns false, and does nothing, if no node may change its address.
    pub(crate) fn change_addresses(&mut self, checkers: &mut ReplicaCheckers, downtime_ns: Nanos) -> bool {
        let may_move = |node: &&Node| !node.is_retired && !self.plan.is_listed_founder(node.id);
        let mut moving = Vec::from_iter(self.nodes.iter().filter(may_move).map(|node| index(node.id)));
        if moving.is_empty() {
            return false;
        }
        self.random.shuffle(&mut moving);
        moving.truncate(1 + self.random.index(moving.len()));
        self.count_fault(FaultKind::ChangeAddress, moving[0]);
        let mut addresses = Vec::from_iter(moving.iter().map(|&node| self.nodes[node].address.clone()));
        if let [address] = &mut addresses[..] {
            self.addresses.issued += 1;
            let new =
                self.maybe_take_dead_address().unwrap_or_else(|| format!("later-{}", self.addresses.issued));
            let vacated = std::mem::replace(address, new);
            if self.random.percent(70) {
                self.addresses.foreign.insert(vacated);
            }
        }
        addresses.rotate_left(1);
        for (node, address) in moving.into_iter().zip(addresses) {
            self.trace.record(self.queue.now(), &[29, node as u64], || {
                format!("node {} moves to {address}", node + 1)
            });
            let crash = *self.random.pick(&[Crash::Process, Crash::Power]);
            self.crash_node(checkers, node, crash, downtime_ns);
            self.nodes[node].address = address;
        }
        true
    }

    /// Usually takes the address of a permanently dead node, if there is one. Peers may still look for that node
    /// there.
    pub(crate) fn maybe_take_dead_address(&mut self) -> Option<String> {
        let is_dead =
            |node: &&mut Node| node.is_retired && node.process.is_none() && !node.address.is_empty();
        let dead = self.nodes.iter_mut().find(is_dead)?;
        self.random.percent(70).then(|| std::mem::take(&mut dead.address))
    }

    /// Runs one pass of what a real node's background threads do: dial the members that are down, and exchange
    /// node infos.
    pub(crate) fn discover_peers(&mut self, node: usize, incarnation: u64, pass: usize) {
        let Node { id, incarnation: current, paused_until, .. } = self.nodes[node];
        if current != incarnation {
            return;
        }
        let Some(cluster_state) = self.nodes[node].cluster_state().cloned() else { return };
        self.queue.after(REPORT_EVERY_NS, Event::DiscoverPeers(node, incarnation, pass + 1));
        if !self.nodes[node].is_started() || paused_until > self.now() {
            return;
        }

        for peer in cluster_state.members().into_keys().filter(|peer| *peer > id) {
            if self.nodes.get(index(peer)).is_none_or(|peer| peer.process.is_none()) {
                self.dial(node, peer);
            }
        }

        let oldest = self.nodes.iter().find(|other| {
            other.id != id && !other.is_retired && !self.disaster_phase.returned.contains(&index(other.id))
        });
        let seeds = Vec::from_iter(oldest.map(|other| other.address.clone()));
        self.exchange_lost_nodes(node, &cluster_state, &seeds);
        if cluster_state.lost_reason().is_some() {
            return;
        }
        for address in
            cluster_state.gossip_targets(pass, (!self.plan.is_listed_founder(id)).then_some(|| seeds))
        {
            match self.endpoint_at(node, &address) {
                Some(Endpoint::Node(other)) if self.accepts_clients(other) => {
                    if let Some(other_state) = self.nodes[other].cluster_state() {
                        exchange_node_infos(&cluster_state, other_state);
                    }
                }
                Some(Endpoint::Stranger) => self.exchange_with_stranger(node, &cluster_state),
                _ => {}
            }
        }
    }

    /// Handles a node that dials a peer and reaches a stranger with that peer's id. The stranger also dials the
    /// node.
    pub(crate) fn handshake_with_stranger(&mut self, node: usize, peer: NodeId) {
        let own = self.hello_to(node, peer);
        if own.origin == 0 {
            return;
        }
        self.rare_events.strangers += 1;
        let identity =
            HelloIdentity { cluster: own.cluster, node: peer, store_uuid: FOREIGN, boot_epoch: 1, cores: 1 };
        let foreign = Hello {
            origin: FOREIGN,
            target: own.node,
            start: u32::MAX,
            known: u32::MAX - 1,
            ..identity.hello(0, 0)
        };
        self.check_hello_is_rejected(node, foreign, RejectionCode::WrongCluster);
        if let Some(cluster_state) = self.nodes[node].cluster_state().cloned() {
            self.exchange_with_stranger(node, &cluster_state);
        }
    }

    fn exchange_with_stranger(&mut self, node: usize, cluster_state: &ClusterState) {
        let knowledge = || (cluster_state.origin(), cluster_state.members(), cluster_state.outgoing_gossip());
        let before = knowledge();
        if before.0 == 0 {
            return;
        }
        self.rare_events.strangers += 1;
        let number = self.nodes[self.random.index(self.nodes.len())].id;
        exchange_node_infos(cluster_state, &stranger_state(number, self.plan.founding()));
        if knowledge() != before {
            let detail = format!("node {} has accepted the state of a stranger: {:?}", node + 1, knowledge());
            self.record_violation(Violation::new("identity", detail));
        }
    }

    /// Describes a live node whose address in the registry is wrong, if there is one.
    pub(crate) fn find_wrong_address(&self) -> Option<String> {
        let registry = self.registry.as_ref()?;
        self.nodes.iter().filter(|node| !node.is_retired).find_map(|Node { id, address, .. }| {
            let registered = &registry.node(id.0)?.node_info.address;
            (registered != address)
                .then(|| format!("{id} is at {address}, and the registry says {registered}"))
        })
    }

    /// Exchanges a node's list of lost nodes with others, at the addresses that the production `ClusterState`
    /// chooses.
    fn exchange_lost_nodes(&self, node: usize, own: &ClusterState, seeds: &[String]) {
        let named = own.peers_to_compare_losses_with(&BTreeSet::new());
        let has_seeds = !named.is_empty() && !self.plan.is_listed_founder(self.nodes[node].id);
        let seeds = if has_seeds { seeds } else { &[] };
        for address in named.values().chain(seeds) {
            if let Some(Endpoint::Node(other)) = self.endpoint_at(node, address)
                && self.accepts_clients(other)
                && let Some(other) = self.nodes[other].cluster_state()
            {
                other.merge_losses(own.losses());
                own.merge_losses(other.losses());
            }
        }
    }
}

/// Sends one node's node infos and registry to the other, which responds with its own.
fn exchange_node_infos(caller: &ClusterState, callee: &ClusterState) {
    for (from, to) in [(caller, callee), (callee, caller)] {
        let (node_infos, copy) = from.outgoing_gossip();
        to.merge_gossip(node_infos, copy);
    }
}
