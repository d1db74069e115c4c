//! [`Move`] is the order to move a replica between nodes. `multi_raft/placement/moves.rs` describes it and carries it
//! out.

use crate::message::descriptor::{Descriptor, ReplicaRole};
use crate::message::ids::{NodeId, ShardId};
use floe_raft::if_planted;

/// An order to replace a shard's replica on one node with a replica on another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The shard.
    pub shard: ShardId,
    /// The membership epoch that the move was made for.
    pub epoch: u64,
    /// The node that loses its replica, or `None` if the move only adds one.
    pub from: Option<NodeId>,
    /// The node that gets a replica, or `None` if the move only removes one.
    pub to: Option<NodeId>,
    /// Whether the move was cancelled, so that the learner is removed instead of promoted.
    ///
    /// The learner is still added first, because only a new epoch prevents a leader with an older copy of the order
    /// from adding it later.
    pub is_given_up: bool,
}

pub(crate) enum MoveStep {
    /// The descriptor is older than the move, or is a joint configuration.
    Wait,
    Add(NodeId),
    Promote(NodeId),
    Remove(NodeId),
}

impl Move {
    /// Whether nothing is left to do under this descriptor or any later one.
    pub fn is_over(&self, descriptor: &Descriptor) -> bool {
        self.next_step(descriptor).is_none()
    }

    pub(crate) fn next_step(&self, descriptor: &Descriptor) -> Option<MoveStep> {
        let Some(steps_done) = descriptor.epoch.membership.checked_sub(self.epoch) else {
            return Some(MoveStep::Wait);
        };
        if descriptor.is_joint() {
            return Some(MoveStep::Wait);
        }
        let role = |node| descriptor.replica_on(node).map(|place| place.role);
        let removal = self.from.filter(|&from| role(from).is_some()).map(MoveStep::Remove);
        let Some(to) = self.to else { return if steps_done == 0 { removal } else { None } };

        match (steps_done, role(to)) {
            (0, None) => Some(MoveStep::Add(to)),
            (_, None) => {
                if_planted!(Bug::MoveWithoutEpoch => return Some(MoveStep::Add(to)));
                None
            }
            (1, Some(ReplicaRole::Learner)) if self.is_given_up => Some(MoveStep::Remove(to)),
            (1, Some(ReplicaRole::Learner)) => Some(MoveStep::Promote(to)),
            // With more than two voters, somebody else has added `to`, perhaps before the move was ordered.
            (2, Some(ReplicaRole::Voter)) if descriptor.membership().voters.len() == 2 => removal,
            // Another change came in between, but the new replica must not stay a learner forever.
            (2, Some(ReplicaRole::Learner)) => {
                if_planted!(Bug::LearnerLeftBehind => return None);
                Some(MoveStep::Remove(to))
            }
            _ => None,
        }
    }
}
