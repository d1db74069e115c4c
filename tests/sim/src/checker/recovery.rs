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
pub struct View<'a> {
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
struct Kept {
    replica: ReplicaId,
    incarnation: u64,
    ballot: (Term, Option<ReplicaId>),
    durable: Mark,
}

/// The checker.
#[derive(Debug, Default)]
pub struct Recovery {
    replicas: BTreeMap<(NodeId, ShardId), Kept>,
    /// The last replica of a shard that a node has destroyed.
    destroyed: BTreeMap<(NodeId, ShardId), ReplicaId>,
}

impl Recovery {
    /// Checks a replica after a step.
    ///
    /// # Errors
    /// Returns a violation if it lacks something that an earlier process had made durable, or if an earlier process
    /// had destroyed it.
    pub fn observe(&mut self, node: NodeId, shard: ShardId, view: &View<'_>) -> Result<(), Violation> {
        if self.destroyed.get(&(node, shard)).is_some_and(|last| *last >= view.replica) {
            let detail = format!("{} of {shard} was destroyed on {node}, and is back", view.replica);
            return Err(Violation::new("destroyed for good", detail));
        }
        let old = self.replicas.get(&(node, shard)).filter(|old| old.replica == view.replica);
        if let Some(old) = old.filter(|old| old.incarnation != view.incarnation) {
            compare(node, shard, old, view)?;
        }
        let term = (view.term_at)(view.durable).unwrap_or_default();
        let new = Kept {
            replica: view.replica,
            incarnation: view.incarnation,
            ballot: view.durable_ballot,
            durable: Mark::new(term, view.durable),
        };
        self.replicas.insert((node, shard), new);
        Ok(())
    }

    /// Records which replicas a node's process has destroyed, when that process ends.
    pub fn end(&mut self, node: NodeId, incarnation: u64, has_destroyed: impl Fn(ShardId) -> bool) {
        let seen =
            self.replicas.iter().filter(|((of, _), kept)| *of == node && kept.incarnation == incarnation);
        let gone = seen.filter(|((_, shard), _)| has_destroyed(*shard));
        self.destroyed.extend(gone.map(|(place, kept)| (*place, kept.replica)));
    }

    /// Returns the replicas that a node had made durable before this incarnation, but that have not been seen in
    /// it.
    pub fn missing(&self, node: NodeId, incarnation: u64) -> impl Iterator<Item = (ShardId, ReplicaId)> {
        let of_node = self.replicas.iter().filter(move |((of, _), _)| *of == node);
        let was_durable = |kept: &Kept| kept.durable.index > FOUNDED_AT.index || kept.ballot.0 > 0;
        let missing = of_node.filter(move |(_, kept)| kept.incarnation != incarnation && was_durable(kept));
        missing.map(|((_, shard), kept)| (*shard, kept.replica))
    }

    /// Drops all expectations of a node, for example because it has lost its directory.
    pub fn forget(&mut self, node: NodeId) {
        self.replicas.retain(|(of, _), _| *of != node);
        self.destroyed.retain(|(of, _), _| *of != node);
    }
}

fn compare(node: NodeId, shard: ShardId, old: &Kept, view: &View<'_>) -> Result<(), Violation> {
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
    let is = (view.term_at)(index);
    // An entry before the start of the log is covered by a snapshot.
    if index >= view.first && is != Some(term) {
        return lost(format!("{}: at that index is {is:?}, the log begins at {}", old.durable, view.first));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);
    const SHARD: ShardId = ShardId(1);

    fn id(number: u64) -> ReplicaId {
        ReplicaId::new(number).expect("not 0")
    }

    /// Observes a replica in this incarnation, with this term and vote and a durable log of entries with these
    /// terms.
    fn see(recovery: &mut Recovery, incarnation: u64, ballot: (Term, u64), log: &[Term]) -> bool {
        let ballot = (ballot.0, ReplicaId::new(ballot.1));
        let term_at = |index: Index| match index {
            0 => Some(0),
            index => log.get(index as usize - 1).copied(),
        };
        let view = View {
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
    fn after(ballot: (Term, u64), log: &[Term]) -> bool {
        let mut recovery = Recovery::default();
        assert!(see(&mut recovery, 1, (3, 2), &[1, 1, 3]));
        see(&mut recovery, 2, ballot, log)
    }

    #[test]
    fn what_was_durable_is_found_again() {
        assert!(after((3, 2), &[1, 1, 3]));
        assert!(after((3, 2), &[1, 1, 3, 3]), "more may have landed");
        assert!(after((4, 0), &[1, 1, 3]), "a later term has a vote of its own");
    }

    #[test]
    fn a_term_a_vote_and_an_entry_do_not_go_back() {
        assert!(!after((2, 2), &[1, 1, 3]));
        assert!(!after((3, 0), &[1, 1, 3]));
        assert!(!after((3, 1), &[1, 1, 3]));
        assert!(!after((3, 2), &[1, 1]));
        assert!(!after((3, 2), &[1, 1, 2]));
    }

    #[test]
    fn what_was_destroyed_stays_away() {
        let mut recovery = Recovery::default();
        assert!(see(&mut recovery, 1, (3, 2), &[1, 1, 3]));
        recovery.end(NODE, 1, |_| false);
        assert!(see(&mut recovery, 2, (3, 2), &[1, 1, 3]), "it had lived on");
        recovery.end(NODE, 2, |shard| shard == SHARD);
        assert!(!see(&mut recovery, 3, (3, 2), &[1, 1, 3]));
        recovery.forget(NODE);
        assert!(see(&mut recovery, 4, (3, 2), &[1, 1, 3]));
    }

    #[test]
    fn a_replica_that_nobody_sees_again_is_missing() {
        let mut recovery = Recovery::default();
        assert!(see(&mut recovery, 1, (3, 2), &[1, 1, 3]));
        assert_eq!(recovery.missing(NODE, 1).count(), 0);
        assert_eq!(recovery.missing(NODE, 2).collect::<Vec<_>>(), [(SHARD, id(7))]);
        recovery.forget(NODE);
        assert_eq!(recovery.missing(NODE, 2).count(), 0);
    }
}
