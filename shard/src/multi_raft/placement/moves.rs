//! Carries out a [`Move`] on a shard's leader.
//!
//! A move is valid for one membership epoch, e. The descriptor's current epoch shows how far the move has got, so a
//! new leader knows what is left to do:
//!
//! ```text
//! e      add a learner on `to`; if there is no `to`, remove `from`
//! e + 1  once the learner has caught up, promote it and remove `from` in one joint change
//! e + 2  only if `from` was the sole voter, which has promoted the learner and made it leader: remove `from`
//! ```
//!
//! For example, a shard on nodes 1, 2 and 3 is to move from node 3 to node 4 at epoch 5. Adding the learner makes
//! that epoch 6. If the leader now fails, its successor gets the same order, sees epoch 6 with a learner on node 4,
//! and continues with the promotion.
//!
//! A leader never removes itself. It transfers its leadership first, so that none of its callers is left with an
//! unknown outcome. Under any other descriptor the move is over, either because it is complete or because somebody
//! else has changed the members.
//!
//! The order is stored in the cluster's registry, because the descriptor is a released format. A leader that has
//! just started therefore needs the meta shard in order to continue a move.

use super::Placement;
use crate::message::moves::{Move, MoveStep};
use crate::message::request::{MemberChange, Seat};
use crate::multi_raft::leadership::successors;
use crate::replica::RequestedChange;
use crate::replica::table::ReplicaTable;
use crate::state::peer_cores::Peers;
use floe_raft::if_planted;

/// Gives the order to the shard's replica, if that is the leader and the move is not over.
pub(crate) fn order_move(order: Move, table: &mut ReplicaTable) {
    let Some(slot) = table.running(order.shard) else { return };
    let replica = &mut table[slot];
    if replica.raft.is_leader() && !order.is_over(&replica.descriptor) {
        replica.work.current_move = Some(order);
        table.watch(slot);
        table.touch(slot);
    }
}

impl Placement {
    /// Takes the next step of the replica's move, if it is due.
    pub(super) fn advance_move(&self, slot: usize, peers: &Peers, table: &mut ReplicaTable) {
        let replica = &mut table[slot];
        let Some(order) = replica.work.current_move else { return };
        let step = match order.next_step(&replica.descriptor) {
            Some(step) if replica.is_leading() => step,
            _ => {
                replica.work.current_move = None;
                return;
            }
        };

        let me = self.me.node;
        let seat = |to, node| MemberChange { node, to };
        let mut force = false;
        if_planted!(Bug::LearnerVotesUnfed => force = true);
        let is_ready = |node| {
            replica.descriptor.replica_on(node).is_some_and(|place| replica.raft.is_ready(place.replica))
        };
        let changes = match step {
            MoveStep::Wait => return,
            MoveStep::Add(to) => vec![seat(Seat::Learner, to)],
            MoveStep::Promote(to) if !is_ready(to) && !force => return,
            MoveStep::Promote(to) => match order.from {
                Some(from) if from != me => vec![seat(Seat::Voter, to), seat(Seat::Vacant, from)],
                Some(_) if replica.raft.membership().voters.len() > 1 => {
                    return transfer_leadership_away(slot, peers, table);
                }
                _ => vec![seat(Seat::Voter, to)],
            },
            MoveStep::Remove(node) if node == me => return transfer_leadership_away(slot, peers, table),
            MoveStep::Remove(node) => vec![seat(Seat::Vacant, node)],
        };

        debug_assert!(
            !changes.iter().any(|change| change.node == me && change.to == Seat::Vacant),
            "{}: the leader removes itself in {changes:?}",
            order.shard
        );

        // If the change is rejected, the next heartbeat tries again.
        if self
            .request_change(slot, RequestedChange { id: None, changes, force, wait_until: 0 }, table)
            .is_ok()
        {
            table.touch(slot);
        }
    }
}

/// Transfers the leadership to the best voter that has caught up, if there is one.
fn transfer_leadership_away(slot: usize, peers: &Peers, table: &mut ReplicaTable) {
    let candidates = successors(slot, peers, table);
    let now = table.now();
    let raft = &mut table[slot].raft;
    let Some(successor) = candidates.iter().find(|candidate| raft.is_ready(candidate.id)) else { return };
    if raft.transfer_leadership(now, successor.id).is_ok() {
        table.touch(slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::ids::{NodeId, ShardId};

    #[test]
    fn move_ends_without_removal_if_another_change_added_its_target() {
        let order = Move {
            shard: ShardId(1),
            epoch: 1,
            from: Some(NodeId(1)),
            to: Some(NodeId(2)),
            is_given_up: false,
        };
        let is_over = |voters| {
            let mut descriptor = crate::pre_split(&[1, 2, 3].map(NodeId), 1, voters).remove(0);
            descriptor.epoch.membership = 3;
            order.is_over(&descriptor)
        };
        assert_eq!([2, 3].map(is_over), [false, true]);
    }
}
