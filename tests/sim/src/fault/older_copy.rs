//! The fault that replaces a node's directory with an older copy, as restoring it from a file-system backup would.
//! The node's peers must reject it in the handshake (`hellos.rs`).
//!
//! The fault is arranged so that accepting the copy would lose data. While the copy ages, one peer is isolated, so
//! writes are acknowledged by a quorum that includes this node but not that peer. When the copy is put back, that
//! peer returns and a leader is isolated instead.
//!
//! The copy is put back only if every peer has been connected to the node since it was taken. Otherwise the peers
//! could not detect it.

use crate::cluster::{Cluster, Event};
use crate::plan::MetaShardMode;
use crate::world::clock::MS;
use crate::world::disk::Crash;
use crate::world::node::Node;
use floe_raft::Nanos;

/// The next step for a node that has a copy of its directory.
#[derive(Clone, Copy, Debug)]
pub enum OlderCopyStep {
    /// A peer is isolated while the copy ages.
    Age,
    /// The copy replaces the directory.
    Restore,
}

impl Cluster {
    /// Copies a node's directory while the node is down for a moment, and puts the copy back some time later.
    pub(crate) fn copy_directory(&mut self, node: usize, duration_ns: Nanos) {
        if self.nodes[node].copy.is_some() || self.nodes[node].is_condemned {
            return;
        }
        self.crash_node(node, Crash::Process, MS);
        let Node { disk, papers, .. } = &self.nodes[node];
        self.nodes[node].copy = Some((disk.copy(), papers.clone()));
        self.queue.after(duration_ns.max(100 * MS), Event::OlderCopy(node, OlderCopyStep::Age));
    }

    pub(crate) fn advance_older_copy(&mut self, node: usize, step: OlderCopyStep) {
        if !self.faults_enabled || self.nodes[node].is_condemned {
            self.nodes[node].copy = None;
            return;
        }
        let timeout = self.plan.election_timeout_ns();
        if !self.is_known_to_all(node) {
            return self.queue.after(timeout, Event::OlderCopy(node, step));
        }
        match step {
            OlderCopyStep::Age => {
                let others: Vec<usize> = (0..self.nodes.len()).filter(|other| *other != node).collect();
                let other = *self.random.pick(&others);
                self.isolate(other, 2 * timeout);
                self.queue.after(2 * timeout, Event::OlderCopy(node, OlderCopyStep::Restore));
            }
            OlderCopyStep::Restore => self.put_back(node, 4 * timeout),
        }
    }

    fn put_back(&mut self, node: usize, duration_ns: Nanos) {
        // The node will be lost, so proceed only if every shard can afford that.
        let may_be_another = match self.plan.meta {
            MetaShardMode::Elastic => self.may_lose_a_node() && self.is_start_known_to_all_registries(node),
            MetaShardMode::Absent | MetaShardMode::Idle => {
                self.damaged.len() < self.plan.replication.saturating_sub(1) / 2
            }
        };
        let Some((disk, papers)) = self.nodes[node].copy.take() else { return };
        if !may_be_another && !self.damaged.contains(&node) {
            return;
        }

        self.damaged.insert(node);
        self.end_node(node, Crash::Process);
        let now = self.now();
        self.trace.note(now, &[26, node as u64], || format!("node {} gets an older copy back", node + 1));
        self.nodes[node].disk.put_back(disk);
        self.nodes[node].papers = papers.into_restored_copy();
        self.nodes[node].boot_epoch.clear();

        let shard = self.shards[self.random.index(self.shards.len())].shard;
        if let Some(leader) = self.leader(shard) {
            self.isolate(leader, duration_ns);
        }
        let incarnation = self.nodes[node].incarnation;
        self.queue.after(MS, Event::Restart(node, incarnation));
    }

    /// Whether every other node has recorded a start of this node that the copy does not know.
    fn is_known_to_all(&self, node: usize) -> bool {
        let Some((_, copy)) = &self.nodes[node].copy else { return false };
        let is_live_peer = |other: &usize| *other != node && !self.nodes[*other].is_condemned;
        let mut known = (0..self.nodes.len()).filter(is_live_peer).map(|other| self.hello(other, node).known);
        known.all(|start| start != 0 && !copy.incarnations.knows(start))
    }
}
