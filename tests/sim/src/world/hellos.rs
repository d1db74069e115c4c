//! The handshake between nodes, checked by the production code.
//!
//! Each node records its peer's directory id and latest start ([`PeerIncarnations`]). It rejects a peer that
//! presents the same node id with a different directory, or with an older copy of the known one.
//!
//! A hello goes to whichever node listens at the address (`addresses.rs`). A node for which it was not meant must
//! reject it for exactly that reason, because any other rejection would be held against a node.

use crate::checker::Violation;
use crate::operator::upgrade::Upgrade;
use crate::world::addresses::Endpoint;
use crate::world::{World, index};
use floe_core::protocol::hello::{Hello, HelloIdentity, RejectionCode};
use floe_core::protocol::incarnations::{HelloRejection, PeerIncarnations, check_against_registry};
use floe_shard::{CoreAddr, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The files in a node's directory that concern its identity and its cluster. With the real store, they are
/// saved and loaded by the product's code (`directory.rs`). Handshakes need the contents of `peers.floe` and of the
/// boot record.
#[derive(Clone, Debug, Default)]
pub struct IdentityFiles {
    pub(crate) incarnations: PeerIncarnations,
    /// Each peer's last hello to the current process.
    last_hellos: BTreeMap<NodeId, Hello>,
    /// The contents of `cluster.floe`: the node's copy of the registry.
    pub(crate) registry: Option<Arc<floe_core::placement::Registry>>,
    /// The contents of `recovery.floe`: the stored recovery plan.
    pub(crate) recovery: Option<Arc<floe_core::placement::recovery::StoredPlan>>,
    boots: u64,
    /// How many directories the node had before this one.
    directory: u64,
    /// Whether the directory was restored from an older copy.
    pub(crate) is_copy: bool,
}

/// The directory id of a node that has had this many directories before.
pub(crate) fn directory_id_of(node: NodeId, directory: u64) -> u128 {
    u128::from(directory) << 64 | u128::from(node.0)
}

impl IdentityFiles {
    pub(crate) fn store(&self, node: NodeId) -> u128 {
        directory_id_of(node, self.directory)
    }

    /// Records the start of a process, under a start number that is unique across all nodes.
    pub(crate) fn start(&mut self, node: NodeId, incarnation: u64) {
        self.boots += 1;
        self.last_hellos.clear();
        self.incarnations.begin((node.0 << 20 | incarnation) as u32);
    }

    /// Replaces the directory with an empty one.
    pub(crate) fn wipe(&mut self) {
        *self = Self { directory: self.directory + 1, ..Self::default() };
    }

    /// Marks the directory as restored from a copy.
    pub(crate) fn into_restored_copy(self) -> Self {
        Self { is_copy: true, ..self }
    }
}

impl World {
    /// Returns the hello that one node sends to another.
    pub(crate) fn hello(&self, from: usize, to: usize) -> Hello {
        self.hello_to(from, self.nodes[to].id)
    }

    /// Has the running nodes record this node's directory id if they have forgotten it, as `floe admit` does.
    pub(crate) fn record_directory(&mut self, node: usize) {
        let Hello { node, store_uuid, boot_epoch, .. } = self.hello(node, node);
        for other in self.nodes.iter_mut().filter(|other| other.is_started()) {
            if let Some(last) = other.identity.last_hellos.get(&node) {
                other.identity.incarnations.record_again(last, store_uuid, boot_epoch);
            }
            other.save_peers();
        }
    }

    /// Like `hello`, but for a target that may not exist yet.
    pub(crate) fn hello_to(&self, from: usize, target: NodeId) -> Hello {
        let id = self.nodes[from].id;
        let identity = &self.nodes[from].identity;
        let store_uuid = identity.store(id);
        let own =
            HelloIdentity { cluster: 0xF10E, node: id, store_uuid, boot_epoch: identity.boots, cores: 1 };
        let origin = self.nodes[from].cluster_state().map_or(0, |cluster_state| cluster_state.origin());
        identity.incarnations.with_start_numbers(Hello { origin, target, ..own.hello(0, 0) }, target)
    }

    fn check_hello_from(&self, receiver: usize, sender: usize) -> Result<(), HelloRejection> {
        self.check_hello(receiver, self.hello(sender, receiver))
    }

    /// Returns a node's verdict on a hello that it receives.
    fn check_hello(&self, receiver: usize, peer: Hello) -> Result<(), HelloRejection> {
        let own = self.hello_to(receiver, peer.node);
        peer.check_target(&own)?;
        self.nodes[receiver].identity.incarnations.check_peer(&own, &peer)?;
        let record =
            self.nodes[receiver].cluster_state().and_then(|cluster_state| cluster_state.record_of(peer.node));
        record.map_or(Ok(()), |record| check_against_registry(&record, &peer))
    }

    /// Returns a node's verdict on its own directory, given the latest tick that a peer has heard from it.
    fn check_own_tick(&self, node: usize, peer: usize) -> Result<(), HelloRejection> {
        let (Some(own), Some(other)) = (&self.nodes[node].process, &self.nodes[peer].process) else {
            return Ok(());
        };
        let id = self.nodes[node].id;
        let heard = self.nodes[node]
            .disk
            .boot_record()
            .map_or_default(|record| other.progress.heard(id, record.store_uuid));
        if own.progress.is_behind(heard) {
            Err(PeerIncarnations::default().older_copy_rejection(id))
        } else {
            Ok(())
        }
    }

    /// Delivers a hello to a node for which it was not meant, and checks that the node rejects it with this code.
    pub(crate) fn check_hello_is_rejected(
        &mut self,
        node: usize,
        hello: Hello,
        expected_code: RejectionCode,
    ) {
        let verdict = self.check_hello(node, hello);
        if !verdict.as_ref().is_err_and(|(code, _)| *code == expected_code) {
            let detail = format!("node {} responds with {verdict:?} to {hello:?}", node + 1);
            self.record_violation(Violation::new("identity", detail));
        }
    }

    /// Sends a hello to the address that a node has for a peer. Returns whether that peer is listening there.
    pub(crate) fn dial(&mut self, node: usize, peer: NodeId) -> bool {
        match self.address_of(node, peer).and_then(|address| self.endpoint_at(node, &address)) {
            Some(Endpoint::Node(other)) if other == index(peer) => return true,
            Some(Endpoint::Node(other)) => {
                self.rare_events.misdirected_handshakes += 1;
                self.check_hello_is_rejected(other, self.hello_to(node, peer), RejectionCode::WrongTarget);
            }
            Some(Endpoint::Stranger) => self.handshake_with_stranger(node, peer),
            None => {}
        }
        false
    }

    /// Tells a node's cluster state that it has rejected a peer's directory, if only the registry objects to it.
    fn report_directory_mismatch(&self, receiver: usize, sender: usize) {
        let (own, peer) = (self.hello(receiver, sender), self.hello(sender, receiver));
        if self.nodes[receiver].identity.incarnations.check_peer(&own, &peer).is_ok()
            && let Some(cluster_state) = self.nodes[receiver].cluster_state()
        {
            cluster_state.on_registry_mismatch(peer.node);
        }
    }

    fn retry_connection_later(&mut self, pair: [CoreAddr; 2]) {
        let now = self.now();
        self.network.connect_later(now, pair);
        self.pump_network();
    }

    /// Whether `receiver` rejects `sender` because it knows that node with a different directory.
    fn rejects(&self, receiver: NodeId, sender: NodeId) -> bool {
        let verdict = self.check_hello_from(index(receiver), index(sender));
        verdict.is_err_and(|(code, _)| code == RejectionCode::OtherStore)
    }

    /// Whether any other node knows this one with a different directory.
    pub(crate) fn is_rejected(&self, node: NodeId) -> bool {
        self.nodes.iter().any(|other| other.id != node && self.rejects(other.id, node))
    }

    /// Whether all running nodes are connected, except those that reject each other.
    pub(crate) fn is_connected(&self) -> bool {
        self.network.is_fully_connected(|one, other| self.rejects(one, other) || self.rejects(other, one))
    }

    /// Runs the handshake between two cores that can reach each other, and returns whether it succeeds.
    ///
    /// If one node has lost its directory, they keep retrying. A node that turns out to run on an older copy stays
    /// down.
    pub(crate) fn handshake(&mut self, upgrade: &Upgrade, pair: [CoreAddr; 2]) -> bool {
        let ends = pair.map(|end| index(end.node));
        // The node with the lower id dials.
        let has_read_ticks = |end: usize| {
            self.nodes[end].process.as_ref().is_none_or(|process| process.progress.tick().boot_epoch > 0)
        };
        if !ends.into_iter().all(has_read_ticks) || !self.dial(ends[0], pair[1].node) {
            self.retry_connection_later(pair);
            return false;
        }

        for [receiver, sender] in [ends, [ends[1], ends[0]]] {
            let verdict =
                self.check_hello_from(receiver, sender).and_then(|()| self.check_own_tick(receiver, sender));
            let Err((code, why)) = verdict else { continue };
            if code == RejectionCode::OtherStore {
                self.report_directory_mismatch(receiver, sender);
            }
            let copy = if code == RejectionCode::OlderCopy { sender } else { receiver };
            if matches!(code, RejectionCode::OtherStore | RejectionCode::UnknownNode) {
                self.retry_connection_later(pair);
            } else if code == RejectionCode::WrongCluster {
                self.record_violation(Violation::new(
                    "identity",
                    format!("a node of the same cluster is rejected: {why}"),
                ));
            } else if self.nodes[copy].identity.is_copy {
                self.retire_node(copy, why);
            } else {
                self.record_violation(Violation::new(
                    "older copy",
                    format!("a current directory is rejected as an older copy: {why}"),
                ));
            }
            return false;
        }

        let hellos = [self.hello(ends[0], ends[1]), self.hello(ends[1], ends[0])];
        for (end, hello) in [(ends[0], hellos[1]), (ends[1], hellos[0])] {
            self.nodes[end].identity.incarnations.record(&hello);
            self.nodes[end].identity.last_hellos.insert(hello.node, hello);
            self.nodes[end].save_peers();
        }
        for (end, peer) in [(ends[0], pair[1]), (ends[1], pair[0])] {
            let Some(cluster_state) = self.nodes[end].cluster_state() else { continue };
            cluster_state.on_hello(peer.node, upgrade.release_of(index(peer.node)));
            // Simulated nodes also connect while they boot, when their node infos have no boot epoch yet.
            let peer = &self.nodes[index(peer.node)];
            if let Some(&epoch) = peer.boot_epoch.get(&peer.incarnation) {
                cluster_state.record_boot_epoch(peer.id, epoch);
            }
        }
        true
    }
}
