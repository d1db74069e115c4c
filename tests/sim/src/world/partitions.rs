//! Blocks, slows and cuts the links between nodes. The faults and trials decide which ones, and when.

use crate::fault::Fault;
use crate::world::World;
use crate::world::event::Event;
use crate::world::node::Node;
use floe_raft::Nanos;
use floe_shard::NodeId;

impl World {
    /// Blocks directions for a while.
    pub fn block(&mut self, directions: Vec<(NodeId, NodeId)>, duration_ns: Nanos) {
        let now = self.now();
        for &(from, to) in &directions {
            self.network.block(now, from, to, true);
        }
        self.pump_network();
        let fault = Fault::Blocked(directions, self.network.open_all_count);
        self.queue.after(duration_ns, Event::EndFault(fault));
    }

    /// Partitions two nodes from each other for a while.
    pub(crate) fn partition_pair(&mut self, one: usize, other: usize, duration_ns: Nanos) {
        let one = self.nodes[one].id;
        let other = self.nodes[other].id;
        self.block(vec![(one, other), (other, one)], duration_ns);
    }

    /// Partitions a node from all others for a while.
    pub fn isolate(&mut self, node: usize, duration_ns: Nanos) {
        self.restrict_traffic(node, false, false, duration_ns);
    }

    /// Blocks everything that a node sends for a while.
    pub fn mute(&mut self, node: usize, duration_ns: Nanos) {
        self.restrict_traffic(node, true, false, duration_ns);
    }

    /// Blocks everything that is sent to a node for a while.
    pub fn deafen(&mut self, node: usize, duration_ns: Nanos) {
        self.restrict_traffic(node, false, true, duration_ns);
    }

    pub(crate) fn restrict_traffic(
        &mut self,
        node: usize,
        can_receive: bool,
        can_send: bool,
        duration_ns: Nanos,
    ) {
        let me = self.nodes[node].id;
        let others: Vec<NodeId> = self.nodes.iter().map(|other| other.id).filter(|id| *id != me).collect();
        let mut directions = Vec::new();
        if !can_receive {
            directions.extend(others.iter().map(|other| (*other, me)));
        }
        if !can_send {
            directions.extend(others.iter().map(|other| (me, *other)));
        }
        self.block(directions, duration_ns);
    }

    /// Makes the connections from one node to another drop everything until they are replaced. See
    /// [`Network::blackhole`].
    ///
    /// [`Network::blackhole`]: crate::world::network::Network::blackhole
    pub fn blackhole(&mut self, from: usize, to: usize) {
        self.network.blackhole(self.nodes[from].id, self.nodes[to].id);
    }

    pub(crate) fn cut_connections(&mut self, node: usize) {
        self.network.cut(self.queue.now(), self.nodes[node].id, None);
        self.pump_network();
    }

    /// For a while, frames that aren't urgent take `delay_ns` longer in these directions.
    pub fn slow_links(&mut self, links: Vec<(NodeId, NodeId)>, delay_ns: Nanos, duration_ns: Nanos) {
        self.network.slow_links.extend(links.iter().map(|&link| (link, delay_ns)));
        self.queue.after(duration_ns, Event::EndFault(Fault::SlowLinks(links)));
    }

    /// Returns the directions from a node to all others.
    pub(crate) fn links_from(&self, node: usize) -> Vec<(NodeId, NodeId)> {
        let from = self.nodes[node].id;
        self.nodes.iter().filter(|to| to.id != from).map(|to| (from, to.id)).collect()
    }

    /// Whether every node is running and connected to all others.
    pub(crate) fn is_fully_connected(&self) -> bool {
        self.nodes.iter().all(Node::is_started) && self.is_connected()
    }
}
