//! Checks crash recovery. Whatever was durable when a process ended must be present in the next one: the replica
//! itself, its term and vote, and its log up to the index that it had reported as durable. A replica that was
//! destroyed must not come back.
//!
//! The checker knows nothing about storage formats. It remembers what each replica last reported as durable, and
//! compares that with its first observation in the next process. Nodes with corrupt disks are exempt, because only
//! a quorum can restore what they lose. Nodes that have only lost files are not.

use crate::checker::Violation;
use floe_raft::{Index, Mark, ReplicaId, Term};
use floe_shard::{FOUNDED_AT, NodeId, ShardId};
use std::collections::BTreeMap;

/// A replica after a step.
pub struct DurableView<'a> {
    /// The replica's id.
    pub replica: ReplicaId,
    /// The incarnation of its node.
    pub incarnation: u64,
    /// Its current term and vote, which may not be durable yet.
    pub ballot: (Term, Option<ReplicaId>),
    /// Its durable term and vote.
    pub durable_ballot: (Term, Option<ReplicaId>),
    /// The index up to which its log is durable.
    pub durable: Index,
    /// The first index of its log.
    pub first: Index,
    /// Returns the term of the entry at an index. It also works for the index just before `first`.
    pub term_at: &'a dyn Fn(Index) -> Option<Term>,
}

#[derive(Clone, Copy, Debug)]
struct DurableState {
    replica: ReplicaId,
    incarnation: u64,
    ballot: (Term, Option<ReplicaId>),
    durable: Mark,
}

/// The checker.
#[derive(Debug, Default)]
pub struct CrashRecoveryChecker {
    replicas: BTreeMap<(NodeId, ShardId), DurableState>,
    /// The last replica of a shard that a node has destroyed.
    destroyed: BTreeMap<(NodeId, ShardId), ReplicaId>,
}

impl CrashRecoveryChecker {
    /// Checks a replica after a step.
    ///
    /// # Errors
    /// Returns a violation if it lacks something that an earlier process had made durable, or if an earlier process
    /// had destroyed it.
    pub fn observe(&mut self, node: NodeId, shard: ShardId, view: &DurableView<'_>) -> Result<(), Violation> {
        if self.destroyed.get(&(node, shard)).is_some_and(|last| *last >= view.replica) {
            let detail = format!("{} of {shard} was destroyed on {node}, and is back", view.replica);
            return Err(Violation::new("destroyed replica returns", detail));
        }
        let old = self.replicas.get(&(node, shard)).filter(|old| old.replica == view.replica);
        if let Some(old) = old.filter(|old| old.incarnation != view.incarnation) {
            check_nothing_is_lost(node, shard, old, view)?;
        }
        let term = (view.term_at)(view.durable).unwrap_or_default();
        let new = DurableState {
            replica: view.replica,
            incarnation: view.incarnation,
            ballot: view.durable_ballot,
            durable: Mark::new(term, view.durable),
        };
        self.replicas.insert((node, shard), new);
        Ok(())
    }

    /// Records which replicas a node's process has destroyed, when that process ends.
    pub fn on_process_end(
        &mut self,
        node: NodeId,
        incarnation: u64,
        has_destroyed: impl Fn(ShardId) -> bool,
    ) {
        let seen = self
            .replicas
            .iter()
            .filter(|((owner, _), kept)| *owner == node && kept.incarnation == incarnation);
        let gone = seen.filter(|((_, shard), _)| has_destroyed(*shard));
        self.destroyed.extend(gone.map(|(place, kept)| (*place, kept.replica)));
    }

    /// Returns the replicas that a node had made durable before this incarnation, but that have not been seen in
    /// it.
    pub fn missing(&self, node: NodeId, incarnation: u64) -> impl Iterator<Item = (ShardId, ReplicaId)> {
        let of_node = self.replicas.iter().filter(move |((owner, _), _)| *owner == node);
        let was_durable = |kept: &DurableState| kept.durable.index > FOUNDED_AT.index || kept.ballot.0 > 0;
        let missing = of_node.filter(move |(_, kept)| kept.incarnation != incarnation && was_durable(kept));
        missing.map(|((_, shard), kept)| (*shard, kept.replica))
    }

    /// Drops all expectations of a node, for example because it has lost its directory.
    pub fn forget(&mut self, node: NodeId) {
        self.replicas.retain(|(owner, _), _| *owner != node);
        self.destroyed.retain(|(owner, _), _| *owner != node);
    }
}

fn check_nothing_is_lost(
    node: NodeId,
    shard: ShardId,
    old: &DurableState,
    view: &DurableView<'_>,
) -> Result<(), Violation> {
    let lost = |what: String| {
        let replica = view.replica;
        Err(Violation::new("durable state", format!("{replica} of {shard} on {node} lost {what}")))
    };
    let (term, vote) = view.ballot;
    let (old_term, old_vote) = old.ballot;
    if term < old_term || (term == old_term && old_vote.is_some() && vote != old_vote) {
        return lost(format!("{:?}: term and vote are {:?}", old.ballot, view.ballot));
    }
    let Mark { term, index } = old.durable;
    let found_term = (view.term_at)(index);
    // An entry before the start of the log is covered by a snapshot.
    if index >= view.first && found_term != Some(term) {
        return lost(format!(
            "{}: at that index is {found_term:?}, the log begins at {}",
            old.durable, view.first
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);
    const SHARD: ShardId = ShardId(1);

    fn id(number: u64) -> ReplicaId {
        ReplicaId::new(number).expect("the id is not 0")
    }

    /// Observes a replica in this incarnation, with this term and vote and a durable log of entries with these
    /// terms.
    fn accepts(
        recovery: &mut CrashRecoveryChecker,
        incarnation: u64,
        ballot: (Term, u64),
        log: &[Term],
    ) -> bool {
        let ballot = (ballot.0, ReplicaId::new(ballot.1));
        let term_at = |index: Index| match index {
            0 => Some(0),
            index => log.get(index as usize - 1).copied(),
        };
        let view = DurableView {
            replica: id(7),
            incarnation,
            ballot,
            durable_ballot: ballot,
            durable: log.len() as u64,
            first: 1,
            term_at: &term_at,
        };
        recovery.observe(NODE, SHARD, &view).is_ok()
    }

    /// Whether the checker accepts this ballot and log after a restart. Before it, the replica had voted for replica
    /// 2 in term 3, and had durable entries of terms 1, 1 and 3.
    fn accepts_after_restart(ballot: (Term, u64), log: &[Term]) -> bool {
        let mut recovery = CrashRecoveryChecker::default();
        assert!(accepts(&mut recovery, 1, (3, 2), &[1, 1, 3]));
        accepts(&mut recovery, 2, ballot, log)
    }

    #[test]
    fn restart_with_all_durable_state_passes() {
        assert!(accepts_after_restart((3, 2), &[1, 1, 3]));
        assert!(accepts_after_restart((3, 2), &[1, 1, 3, 3]), "more entries may have become durable");
        assert!(accepts_after_restart((4, 0), &[1, 1, 3]), "a later term needs no vote");
    }

    #[test]
    fn restart_that_loses_term_vote_or_entry_is_reported() {
        assert!(!accepts_after_restart((2, 2), &[1, 1, 3]));
        assert!(!accepts_after_restart((3, 0), &[1, 1, 3]));
        assert!(!accepts_after_restart((3, 1), &[1, 1, 3]));
        assert!(!accepts_after_restart((3, 2), &[1, 1]));
        assert!(!accepts_after_restart((3, 2), &[1, 1, 2]));
    }

    #[test]
    fn destroyed_replica_that_returns_is_reported() {
        let mut recovery = CrashRecoveryChecker::default();
        assert!(accepts(&mut recovery, 1, (3, 2), &[1, 1, 3]));
        recovery.on_process_end(NODE, 1, |_| false);
        assert!(accepts(&mut recovery, 2, (3, 2), &[1, 1, 3]), "the replica was not destroyed");
        recovery.on_process_end(NODE, 2, |shard| shard == SHARD);
        assert!(!accepts(&mut recovery, 3, (3, 2), &[1, 1, 3]));
        recovery.forget(NODE);
        assert!(accepts(&mut recovery, 4, (3, 2), &[1, 1, 3]));
    }

    #[test]
    fn replica_not_seen_after_restart_is_missing() {
        let mut recovery = CrashRecoveryChecker::default();
        assert!(accepts(&mut recovery, 1, (3, 2), &[1, 1, 3]));
        assert_eq!(recovery.missing(NODE, 1).count(), 0);
        assert_eq!(recovery.missing(NODE, 2).collect::<Vec<_>>(), [(SHARD, id(7))]);
        recovery.forget(NODE);
        assert_eq!(recovery.missing(NODE, 2).count(), 0);
    }
}
