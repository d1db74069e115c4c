//! Multi-stage faults that change a shard's membership while some members are isolated, so that the members
//! disagree about who the voters are.

use super::Act;
use crate::cluster::{Cluster, index};
use crate::plan::FaultKind;
use floe_raft::{Nanos, Raft};
use floe_shard::{Descriptor, MemberChange, NodeId, ReplicaRole, Seat, ShardId};

/// Two competing membership changes.
///
/// A leader is isolated with a change that nobody else knows. Its successor is asked for a different change before
/// it has committed anything. With four voters, each leader then needs only two for a quorum, and the two quorums
/// may be disjoint. For example, with voters A to D, A removes B and could commit with D, while C removes A and
/// could commit with B.
#[derive(Clone, Debug)]
pub(crate) struct Rivals {
    shard: ShardId,
    first: usize,
    /// The voter that the first leader's change removes.
    removed: usize,
}

/// The first leader is reconnected to the voter that has not heard from the second leader.
#[derive(Clone, Debug)]
pub(crate) struct Return {
    first: usize,
    silent: usize,
    at: Nanos,
}

/// One voter is isolated while another voter's replica is removed, and that node gets a new replica.
#[derive(Clone, Debug)]
pub(crate) struct Replaced {
    shard: ShardId,
    /// The isolated voter, which still counts on the old replica.
    cut_off: usize,
    renewed: usize,
}

fn nodes_of(descriptor: &Descriptor, role: ReplicaRole) -> Vec<usize> {
    let places = descriptor.replicas.iter().filter(|place| place.role == role);
    places.map(|place| index(place.node)).collect()
}

fn to(node: NodeId, to: Seat) -> MemberChange {
    MemberChange { node, to }
}

impl Cluster {
    /// Picks a shard that has this many voters, a learner if `learns` is true, and only running members. Returns
    /// its descriptor, its leader, and the other voters in random order.
    fn draw_group(&mut self, voters: usize, learns: bool) -> Option<(Descriptor, usize, Vec<usize>)> {
        let mut shards: Vec<ShardId> = self.shards.iter().map(|descriptor| descriptor.shard).collect();
        self.random.shuffle(&mut shards);
        if self.may_damage() {
            return None;
        }
        let fits = |shard: &ShardId| {
            let descriptor = self.descriptor(*shard);
            let leader = self.leader(*shard)?;
            let all = nodes_of(&descriptor, ReplicaRole::Voter);
            let learners = nodes_of(&descriptor, ReplicaRole::Learner);
            let runs = |node: &usize| self.nodes[*node].is_started() && self.raft_on(*node, *shard).is_some();
            let fits = all.len() == voters
                && all.contains(&leader)
                && (!learns || !learners.is_empty())
                && all.iter().chain(&learners).all(runs)
                && self.may_change(&descriptor);
            fits.then(|| (descriptor, leader, all.into_iter().filter(|node| *node != leader).collect()))
        };
        let mut found: (Descriptor, usize, Vec<usize>) = shards.iter().find_map(fits)?;
        self.random.shuffle(&mut found.2);
        Some(found)
    }

    pub(super) fn part_rivals(&mut self) -> Option<Act> {
        let (Descriptor { shard, .. }, first, others) = self.draw_group(4, false)?;
        let removed = others[0];
        self.count_fault(FaultKind::Rivals, first);
        self.isolate(first, false, false, 8 * self.plan.election_timeout_ns());
        self.ask_for_members(first, shard, vec![to(self.nodes[removed].id, Seat::Vacant)], true);
        Some(Act::Rival(Rivals { shard, first, removed }))
    }

    /// Called when a node has won an election. If the plot is waiting for that, partitions the new leader from one
    /// voter, and immediately asks it to remove the first leader.
    pub(crate) fn maybe_make_rival(&mut self, node: usize) {
        let Some(plot) = &self.plot else { return };
        let Act::Rival(Rivals { shard, first, removed }) = plot.act else { return };
        if node == first || !self.raft_on(node, shard).is_some_and(Raft::is_leader) {
            return;
        }
        let mut silent = nodes_of(&self.descriptor(shard), ReplicaRole::Voter);
        silent.retain(|voter| ![node, first, removed].contains(voter));
        let Some(&silent) = silent.first() else { return };
        let timeout = self.plan.election_timeout_ns();
        self.part(node, silent, 8 * timeout);
        self.ask_for_members(node, shard, vec![to(self.nodes[first].id, Seat::Vacant)], true);
        let at = self.now() + self.random.between(timeout / 2, timeout);
        self.plot.as_mut().expect("looked at above").act = Act::Return(Return { first, silent, at });
    }

    pub(super) fn return_to_one(&mut self, end: Return) -> Act {
        if self.now() < end.at { Act::Return(end) } else { self.keep_together([end.first, end.silent], 5) }
    }

    pub(super) fn replace_member(&mut self) -> Option<Act> {
        let (descriptor, leader, others) = self.draw_group(3, true)?;
        let shard = descriptor.shard;
        let cut_off = others[0];
        let renewed = others[1];
        let learner = *nodes_of(&descriptor, ReplicaRole::Learner).first()?;
        self.count_fault(FaultKind::Replaced, renewed);
        self.isolate(cut_off, false, false, 20 * self.plan.election_timeout_ns());
        let id = |node: usize| self.nodes[node].id;
        let changes = vec![to(id(renewed), Seat::Vacant), to(id(learner), Seat::Voter)];
        self.ask_for_members(leader, shard, changes, true);
        Some(Act::Removed(Replaced { shard, cut_off, renewed }))
    }

    pub(super) fn make_anew(&mut self, replaced: Replaced) -> Act {
        let Replaced { shard, renewed, .. } = replaced;
        let id = self.nodes[renewed].id;
        let is_member = self.descriptor(shard).replica_on(id).is_some();
        let Some(leader) =
            self.leader(shard).filter(|_| !is_member && self.raft_on(renewed, shard).is_none())
        else {
            return Act::Removed(replaced);
        };
        self.ask_for_members(leader, shard, vec![to(id, Seat::Learner)], true);
        Act::Renewed(replaced)
    }

    pub(super) fn reach_only_the_new(&mut self, replaced: Replaced) -> Act {
        match self.raft_on(replaced.renewed, replaced.shard) {
            Some(_) => self.keep_together([replaced.cut_off, replaced.renewed], 5),
            None => Act::Renewed(replaced),
        }
    }
}
