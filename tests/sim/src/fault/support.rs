//! Faults that disturb one Raft group while its core stays healthy. The core's heartbeats (store liveness)
//! continue, but the group's own messages are late, or its replica gets no turn or has failed.

use super::Fault;
use crate::cluster::{Cluster, Event};
use floe_raft::Nanos;
use floe_shard::{MultiRaft, NodeId, ShardId};

impl Cluster {
    /// Delays the frames that are not urgent on one of a node's outgoing links, on all of them, or on all incoming
    /// ones.
    pub(super) fn slow_random_links(&mut self, node: usize, duration_ns: Nanos) {
        let timeout = self.plan.election_timeout_ns();
        let delay_ns = self.random.between(timeout / 4, 3 * timeout);
        let mut links = self.links_from(node);
        match self.random.below(4) {
            0 => links = vec![*self.random.pick(&links)],
            1 => {}
            kind => {
                for link in links.iter_mut() {
                    *link = (link.1, link.0);
                }
                if kind == 3 {
                    // Mute the node too. Its followers then vote while their responses are still in flight, and a
                    // new support epoch overtakes those responses.
                    self.queue.after(timeout / 8, Event::Mute(node, delay_ns - timeout / 4));
                }
            }
        }
        self.slow_links(links, delay_ns, duration_ns.max(delay_ns));
    }

    /// Returns the directions from a node to all others.
    pub(crate) fn links_from(&self, node: usize) -> Vec<(NodeId, NodeId)> {
        let from = self.nodes[node].id;
        self.nodes.iter().filter(|to| to.id != from).map(|to| (from, to.id)).collect()
    }

    /// For a while, frames that aren't urgent take `delay_ns` longer in these directions.
    pub fn slow_links(&mut self, links: Vec<(NodeId, NodeId)>, delay_ns: Nanos, duration_ns: Nanos) {
        self.network.slow_links.extend(links.iter().map(|&link| (link, delay_ns)));
        self.queue.after(duration_ns, Event::EndFault(Fault::SlowLinks(links)));
    }

    /// Withholds turns from one replica, preferably a leader.
    ///
    /// Half of the time, all nodes are also isolated until their support lapses. The waiting leader then steps down
    /// without having a turn, and the support under its published lease resumes afterwards.
    pub(super) fn starve_random_replica(&mut self, node: usize, mut duration_ns: Nanos) {
        let shard = self.pick_shard_led_by(node).unwrap_or_else(|| self.random.pick(&self.shards).shard);
        if self.random.percent(50) {
            let timeout = self.plan.election_timeout_ns();
            self.isolate_all(3 * timeout / 2);
            duration_ns += 4 * timeout;
        }
        self.starve_replica(node, shard, duration_ns);
    }

    /// Withholds turns from a node's replica of a shard for a while.
    pub fn starve_replica(&mut self, node: usize, shard: ShardId, duration_ns: Nanos) {
        self.for_each_multi_raft(node, |multi| multi.defer_turn(shard));
        self.queue.after(duration_ns, Event::EndFault(Fault::StarveReplica(node)));
    }

    pub(super) fn end_starvation(&mut self, node: usize) {
        self.for_each_multi_raft(node, MultiRaft::resume_turns);
    }

    pub(super) fn fail_random_leader_replica(&mut self, node: usize, duration_ns: Nanos) {
        if let Some(shard) = self.pick_shard_led_by(node) {
            self.fail_leader_replica(node, shard, duration_ns + self.plan.election_timeout_ns());
        }
    }

    /// Makes a node's leader of a shard fail. The node is restarted after `duration_ns`.
    pub fn fail_leader_replica(&mut self, node: usize, shard: ShardId, duration_ns: Nanos) {
        self.for_each_multi_raft(node, |multi| multi.break_leader(shard));
        if let Some(process) = &mut self.nodes[node].process {
            process.has_failed_replica = true;
        }
        self.queue.after(duration_ns, Event::EndFault(Fault::FailedReplica(node)));
    }

    pub(super) fn has_failed_replica(&self, node: usize) -> bool {
        self.nodes[node].process.as_ref().is_some_and(|process| process.has_failed_replica)
    }

    fn pick_shard_led_by(&mut self, node: usize) -> Option<ShardId> {
        let led = Vec::from_iter(self.shard_ids().filter(|&shard| self.leader(shard) == Some(node)));
        (!led.is_empty()).then(|| *self.random.pick(&led))
    }

    /// Applies `change` to each running core of a node, and wakes those that have work afterwards.
    pub(crate) fn for_each_multi_raft(&mut self, node: usize, change: impl Fn(&mut MultiRaft)) {
        let mut woken = Vec::new();
        let cores = self.nodes[node].process.iter_mut().flat_map(|process| &mut process.cores);
        for (core, state) in (0..).zip(cores) {
            let Some(multi) = state.worker.multi_mut() else { continue };
            change(multi);
            woken.extend(multi.has_work().then_some(core));
        }
        for core in woken {
            self.wake(node, core);
        }
    }
}
