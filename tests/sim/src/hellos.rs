//! What two nodes say when they connect, judged by the same code as in real nodes: each notes the other's directory and
//! start ([`PeerIncarnations`]), and refuses another directory, or an older copy of it, under the same number.
//!
//! A hello goes to whoever answers at an address (`addresses.rs`). Any other node than the one that is meant must
//! refuse it for that alone, since every other verdict is held against a node.

use crate::addresses::Party;
use crate::checker::Violation;
use crate::cluster::{Cluster, index};
use floe_core::protocol::hello::{Hello, HelloIdentity, RefusalCode};
use floe_core::protocol::incarnations::{Objection, PeerIncarnations, judge_by_registry};
use floe_shard::{CoreAddr, NodeId};
use std::sync::Arc;

/// What `peers.floe` and the boot record of a directory say that hellos need.
#[derive(Clone, Debug, Default)]
pub struct Papers {
    pub(crate) incarnations: PeerIncarnations,
    /// What `cluster.floe` says.
    pub(crate) copy: Option<Arc<floe_core::placement::Registry>>,
    /// What `recovery.floe` says.
    pub(crate) recovery: Option<Arc<floe_core::placement::recovery::Plan>>,
    boots: u64,
    /// How many directories the node had before this one.
    directory: u64,
    /// It was put back.
    pub(crate) is_copy: bool,
}

/// The directory id of a node that has had this many directories before.
pub(crate) fn store_of(node: NodeId, directory: u64) -> u128 {
    u128::from(directory) << 64 | u128::from(node.0)
}

impl Papers {
    pub(crate) fn store(&self, node: NodeId) -> u128 {
        store_of(node, self.directory)
    }

    /// A process starts on the directory; no other one has its number, on any node.
    pub(crate) fn start(&mut self, node: NodeId, incarnation: u64) {
        self.boots += 1;
        self.incarnations.begin((node.0 << 20 | incarnation) as u32);
    }

    /// An empty directory takes the place of this one.
    pub(crate) fn lose(&mut self) {
        *self = Self { directory: self.directory + 1, ..Self::default() };
    }

    /// The same directory, put back as a copy.
    pub(crate) fn into_copy(self) -> Self {
        Self { is_copy: true, ..self }
    }
}

impl Cluster {
    /// What a node says to another one.
    pub(crate) fn hello(&self, from: usize, to: usize) -> Hello {
        self.hello_to(from, self.nodes[to].id)
    }

    /// The same to a node that may not have started yet.
    pub(crate) fn hello_to(&self, from: usize, target: NodeId) -> Hello {
        let (id, papers) = (self.nodes[from].id, &self.nodes[from].papers);
        let store_uuid = papers.store(id);
        let own = HelloIdentity { cluster: 0xF10E, node: id, store_uuid, boot_epoch: papers.boots, cores: 1 };
        let origin = self.nodes[from].cluster_state().map_or(0, |cluster_state| cluster_state.origin());
        papers.incarnations.introduce(Hello { origin, target, ..own.hello(0, 0) }, target)
    }

    fn judge(&self, judge: usize, judged: usize) -> Result<(), Objection> {
        self.hear(judge, self.hello(judged, judge))
    }

    /// What a node says to a hello that reaches it.
    fn hear(&self, judge: usize, peer: Hello) -> Result<(), Objection> {
        let own = self.hello_to(judge, peer.node);
        peer.check_meant_for(&own)?;
        self.nodes[judge].papers.incarnations.judge(&own, &peer)?;
        let record =
            self.nodes[judge].cluster_state().and_then(|cluster_state| cluster_state.record_of(peer.node));
        record.map_or(Ok(()), |record| judge_by_registry(&record, &peer))
    }

    /// A hello reaches a node that it isn't meant for, and is to be refused with this code.
    pub(crate) fn stray(&mut self, node: usize, hello: Hello, wanted: RefusalCode) {
        let verdict = self.hear(node, hello);
        if !verdict.as_ref().is_err_and(|(code, _)| *code == wanted) {
            let what = format!("node {} says {verdict:?} to {hello:?}", node + 1);
            self.break_promise(Violation::new("identity", what));
        }
    }

    /// A node says hello at the address that it has for a peer. Returns whether that peer answers there.
    pub(crate) fn dial(&mut self, node: usize, peer: NodeId) -> bool {
        match self.address_of(node, peer).and_then(|address| self.who_answers(node, &address)) {
            Some(Party::Node(other)) if other == index(peer) => return true,
            Some(Party::Node(other)) => {
                self.found.strays += 1;
                self.stray(other, self.hello_to(node, peer), RefusalCode::Misfit);
            }
            Some(Party::Stranger) => self.greet_stranger(node, peer),
            None => {}
        }
        false
    }

    fn try_later(&mut self, pair: [CoreAddr; 2]) {
        let now = self.now();
        self.network.connect_later(now, pair);
        self.pump_network();
    }

    /// Whether a node knows another one with another directory.
    fn refuses(&self, judge: NodeId, judged: NodeId) -> bool {
        let verdict = self.judge(index(judge), index(judged));
        verdict.is_err_and(|(code, _)| code == RefusalCode::OtherStore)
    }

    /// Whether another node knows this one with another directory.
    pub(crate) fn is_refused(&self, node: NodeId) -> bool {
        self.nodes.iter().any(|other| other.id != node && self.refuses(other.id, node))
    }

    /// Whether all nodes that run are connected, but those that refuse each other.
    pub(crate) fn is_connected(&self) -> bool {
        self.network.is_whole(|one, other| self.refuses(one, other) || self.refuses(other, one))
    }

    /// Whether two nodes that reach each other agree to be connected. If one has lost its directory, they try on; one
    /// that turns out to run on an older copy stays down.
    pub(crate) fn agree(&mut self, pair: [CoreAddr; 2]) -> bool {
        let ends = pair.map(|end| index(end.node));
        // The lower number connects.
        if !self.dial(ends[0], pair[1].node) {
            self.try_later(pair);
            return false;
        }
        for [judge, judged] in [ends, [ends[1], ends[0]]] {
            let Err((code, why)) = self.judge(judge, judged) else { continue };
            let copy = if code == RefusalCode::OlderCopy { judged } else { judge };
            if matches!(code, RefusalCode::OtherStore | RefusalCode::UnknownNode) {
                self.try_later(pair);
            } else if code == RefusalCode::WrongCluster {
                self.break_promise(Violation::new("identity", format!("there is one cluster only: {why}")));
            } else if self.nodes[copy].papers.is_copy {
                self.condemn(copy, why);
            } else {
                self.break_promise(Violation::new("older copy", format!("it is none: {why}")));
            }
            return false;
        }
        let hellos = [self.hello(ends[0], ends[1]), self.hello(ends[1], ends[0])];
        self.nodes[ends[0]].papers.incarnations.note(&hellos[1]);
        self.nodes[ends[1]].papers.incarnations.note(&hellos[0]);
        for (end, peer) in [(ends[0], pair[1]), (ends[1], pair[0])] {
            let Some(cluster_state) = self.nodes[end].cluster_state() else { continue };
            cluster_state.on_hello(peer.node, self.release_of(index(peer.node)));
            // Simulated nodes connect while they boot, too, when their node infos have no epoch yet.
            let peer = &self.nodes[index(peer.node)];
            peer.boot_epoch
                .get(&peer.incarnation)
                .into_iter()
                .for_each(|&epoch| cluster_state.on_start_of(peer.id, epoch));
        }
        true
    }
}
