//! Faults that disturb one Raft group while its core stays healthy. The core's heartbeats (store liveness)
//! continue, but the group's own messages are late, or its replica gets no turn or has failed.

use super::Fault;
use crate::cluster::{Cluster, Event};
use floe_raft::Nanos;
use floe_shard::{MultiRaft, NodeId, ShardId};

impl Cluster {
    /// Delays the frames that are not urgent on one of a node's outgoing links, on all of them, or on all incoming
    /// ones.
    pub(super) fn slow_some_lines(&mut self, node: usize, lasts: Nanos) {
        let timeout = self.plan.election_timeout_ns();
        let delay_ns = self.random.between(timeout / 4, 3 * timeout);
        let mut lines = self.lines_from(node);
        match self.random.below(4) {
            0 => lines = vec![*self.random.pick(&lines)],
            1 => {}
            kind => {
                for line in lines.iter_mut() {
                    *line = (line.1, line.0);
                }
                if kind == 3 {
                    // Mute the node too. Its followers then vote while their responses are still in flight, and a
                    // new support epoch overtakes those responses.
                    self.queue.after(timeout / 8, Event::Mute(node, delay_ns - timeout / 4));
                }
            }
        }
        self.slow_lines(lines, delay_ns, lasts.max(delay_ns));
    }

    /// Returns the directions from a node to all others.
    pub(crate) fn lines_from(&self, node: usize) -> Vec<(NodeId, NodeId)> {
        let from = self.nodes[node].id;
        self.nodes.iter().filter(|to| to.id != from).map(|to| (from, to.id)).collect()
    }

    /// For a while, frames that aren't urgent take `delay_ns` longer in these directions.
    pub fn slow_lines(&mut self, lines: Vec<(NodeId, NodeId)>, delay_ns: Nanos, lasts: Nanos) {
        self.network.slow_lines.extend(lines.iter().map(|&line| (line, delay_ns)));
        self.queue.after(lasts, Event::Undo(Fault::SlowLines(lines)));
    }

    /// Withholds turns from one replica, preferably a leader.
    ///
    /// Half of the time, all nodes are also isolated until their support lapses. The waiting leader then steps down
    /// without having a turn, and the support under its published lease resumes afterwards.
    pub(super) fn put_off_some_turn(&mut self, node: usize, mut lasts: Nanos) {
        let shard = self.some_led_by(node).unwrap_or_else(|| self.random.pick(&self.shards).shard);
        if self.random.percent(50) {
            let timeout = self.plan.election_timeout_ns();
            self.isolate_all(3 * timeout / 2);
            lasts += 4 * timeout;
        }
        self.put_off_turn(node, shard, lasts);
    }

    /// Withholds turns from a node's replica of a shard for a while.
    pub fn put_off_turn(&mut self, node: usize, shard: ShardId, lasts: Nanos) {
        self.meddle(node, |multi| multi.put_off_turn(shard));
        self.queue.after(lasts, Event::Undo(Fault::PutOff(node)));
    }

    pub(super) fn resume_turns(&mut self, node: usize) {
        self.meddle(node, MultiRaft::resume_turns);
    }

    pub(super) fn break_some_leader(&mut self, node: usize, lasts: Nanos) {
        if let Some(shard) = self.some_led_by(node) {
            self.break_leader(node, shard, lasts + self.plan.election_timeout_ns());
        }
    }

    /// Makes a node's leader of a shard fail. The node is restarted after `lasts`.
    pub fn break_leader(&mut self, node: usize, shard: ShardId, lasts: Nanos) {
        self.meddle(node, |multi| multi.break_leader(shard));
        for process in self.nodes[node].process.iter_mut() {
            process.has_broken = true;
        }
        self.queue.after(lasts, Event::Undo(Fault::Broken(node)));
    }

    pub(super) fn has_broken(&self, node: usize) -> bool {
        self.nodes[node].process.as_ref().is_some_and(|process| process.has_broken)
    }

    fn some_led_by(&mut self, node: usize) -> Option<ShardId> {
        let led = Vec::from_iter(self.shard_ids().filter(|&shard| self.leader(shard) == Some(node)));
        (!led.is_empty()).then(|| *self.random.pick(&led))
    }

    /// Applies `change` to each running core of a node, and wakes those that have work afterwards.
    pub(crate) fn meddle(&mut self, node: usize, change: impl Fn(&mut MultiRaft)) {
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
