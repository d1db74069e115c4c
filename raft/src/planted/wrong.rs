//! The wrong logic of this crate's planted bugs.

use crate::{Membership, Message, Nanos, Nonsense, Raft, ReplicaId, quorum};

/// The replica answers in its predecessor's name.
pub(crate) fn step_as(raft: &mut Raft, now: Nanos, message: &mut Message) -> Result<(), Nonsense> {
    let me = std::mem::replace(&mut raft.id, message.to);
    let outcome = raft.step_in_place(now, message);
    raft.id = me;
    outcome
}

/// Other voters of the memberships that were replaced, but not of the one in force.
pub(crate) fn removed_voters(raft: &Raft) -> std::collections::BTreeSet<ReplicaId> {
    let former = raft.members.replaced.iter().flat_map(|(_, old)| old.voters.clone());
    former.filter(|&id| id != raft.id && !raft.members.current.is_voter(id)).collect()
}

/// Counts votes whoever has given them.
pub(crate) fn count_all(raft: &Raft, votes: &[(ReplicaId, bool)], result: &mut quorum::VoteResult) {
    let yes = 1 + votes.iter().filter(|(_, granted)| *granted).count();
    if yes >= quorum::majority(raft.members.current.voters.len()) {
        *result = quorum::VoteResult::Won;
    }
}

/// All voters of both halves, as if they were one.
pub(crate) fn union(membership: &Membership) -> Vec<ReplicaId> {
    membership.members().into_iter().filter(|id| membership.is_voter(*id)).collect()
}

/// The time, as if no more than 10 ms could pass between two turns.
pub(crate) fn next_step(before: Nanos, now: Nanos) -> Nanos {
    now.min(before.saturating_add(10_000_000))
}
