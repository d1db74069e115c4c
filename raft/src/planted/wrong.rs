//! The deliberately faulty logic of this crate's planted bugs.

use crate::{Membership, Message, Nanos, Nonsense, Raft, ReplicaId, quorum};

/// Handles a message that was meant for the node's previous replica, and responds in that replica's name.
pub(crate) fn step_as(raft: &mut Raft, now: Nanos, message: &mut Message) -> Result<(), Nonsense> {
    let own_id = std::mem::replace(&mut raft.id, message.to);
    let outcome = raft.step_in_place(now, message);
    raft.id = own_id;
    outcome
}

/// Returns the other replicas that were voters in an earlier membership, but are not in the current one.
pub(crate) fn removed_voters(raft: &Raft) -> std::collections::BTreeSet<ReplicaId> {
    let former = raft.members.replaced.iter().flat_map(|(_, old)| old.voters.clone());
    former.filter(|&id| id != raft.id && !raft.members.current.is_voter(id)).collect()
}

/// Counts all votes, including those of replicas that are no longer voters.
pub(crate) fn count_all_votes(raft: &Raft, votes: &[(ReplicaId, bool)], result: &mut quorum::VoteResult) {
    let yes = 1 + votes.iter().filter(|(_, granted)| *granted).count();
    if yes >= quorum::majority(raft.members.current.voters.len()) {
        *result = quorum::VoteResult::Won;
    }
}

/// Returns the voters of both halves of a joint configuration as a single list.
pub(crate) fn union(membership: &Membership) -> Vec<ReplicaId> {
    membership.members().into_iter().filter(|id| membership.is_voter(*id)).collect()
}

/// Returns the current time as if at most 10 ms could pass between two turns.
pub(crate) fn clamp_clock_step(before: Nanos, now: Nanos) -> Nanos {
    now.min(before.saturating_add(10_000_000))
}
