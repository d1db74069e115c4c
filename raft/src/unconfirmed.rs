//! Replicas that were restored from a copy of their storage, and so may have forgotten votes and entries.
//!
//! Such a replica is *unconfirmed*. Suppose that A is down while B and C commit an entry, and that C is then put back
//! to an earlier copy. If A and C could elect a leader, it would erase that entry on B too. Two rules prevent that:
//!
//! 1. The replica skips a million terms. It therefore never votes twice in a term, and never follows a leader that it
//!    may have helped to replace. Any current leader steps down when it sees the new term.
//! 2. It votes for a log, including its own, only if every other voter has since asked for a pre-vote with a log that
//!    is no newer. One of them has each entry that this replica helped to commit. In the example, C waits for B.
//!
//! The other voters can still elect a leader among themselves. The replica is confirmed once it has an entry from after
//! the skipped terms, because the log up to that entry contains everything that was committed before.

use crate::if_planted;
use crate::raft::Raft;
use crate::types::{Mark, ReplicaId, Term};
use std::collections::BTreeMap;

/// More terms than a copy can be behind. Even one election per second would need eleven days.
const SKIPPED_TERMS: Term = 1_000_000;

/// What an unconfirmed replica has learned since its start.
#[derive(Debug)]
pub(crate) struct Unconfirmed {
    /// The term that it has skipped to.
    term: Term,
    /// The end of each other replica's log, according to its latest pre-vote.
    log_ends: BTreeMap<ReplicaId, Mark>,
}

impl Raft {
    /// Tells a replica that has just been started that its storage is a copy, which may be an old one. This has no
    /// effect on a sole voter, because no other replica could know better.
    pub fn mark_unconfirmed(&mut self) {
        if self.is_only_voter() {
            return;
        }
        if_planted!(Bug::CopyTrusted => return);
        self.become_follower(self.term + SKIPPED_TERMS, None);
        self.unconfirmed = Some(Box::new(Unconfirmed { term: self.term, log_ends: BTreeMap::new() }));
    }

    /// Whether the replica has to be marked as unconfirmed again after a restart. That ends when it has applied the
    /// entry that confirms it.
    pub fn is_unconfirmed(&self) -> bool {
        let applied_term = self.log.term_at(self.applied).unwrap_or(0);
        self.unconfirmed.as_ref().is_some_and(|unconfirmed| applied_term < unconfirmed.term)
    }

    /// The voters that an unconfirmed replica must hear from before it votes.
    pub fn awaited_voters(&self) -> Vec<ReplicaId> {
        let Some(unconfirmed) = self.doubts() else { return Vec::new() };
        self.other_voters().into_iter().filter(|voter| !unconfirmed.log_ends.contains_key(voter)).collect()
    }

    pub(crate) fn record_log_end(&mut self, replica: ReplicaId, last: Mark) {
        if let Some(unconfirmed) = &mut self.unconfirmed {
            unconfirmed.log_ends.insert(replica, last);
        }
    }

    /// Whether a log that ends at `last` has every committed entry that this replica may have forgotten.
    pub(crate) fn covers_forgotten_entries(&self, last: Mark) -> bool {
        self.doubts().is_none_or(|unconfirmed| {
            let is_covered = |voter| unconfirmed.log_ends.get(&voter).is_some_and(|end| last >= *end);
            self.other_voters().into_iter().all(is_covered)
        })
    }

    /// Returns the state of an unconfirmed replica, unless its log already has the entry that confirms it.
    fn doubts(&self) -> Option<&Unconfirmed> {
        self.unconfirmed.as_deref().filter(|unconfirmed| self.log.last_mark().term < unconfirmed.term)
    }
}
