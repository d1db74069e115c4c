//! Tracks which membership is in effect at each index of the log.
//!
//! A membership takes effect as soon as its entry is in the log, committed or not (paper §6). If that entry is
//! truncated, the previous membership is restored. At startup, the current membership is the newest one in the log,
//! or else the one that was stored with the snapshot.
//!
//! Replicas with equal memberships may share one copy ([`crate::Raft::share_membership`]).
//!
//! Invariants: `replaced` is sorted by index, and all its indexes are below `since`. Its first membership, or the
//! current one if it is empty, was in effect at the log's base.

use crate::if_planted;
use crate::lazy::Lazy;
use crate::membership::Membership;
use crate::types::{Entry, EntryKind, Index, ReplicaId};
use std::sync::Arc;

/// The current membership, and the earlier ones that a truncation of the log can restore.
#[derive(Debug)]
pub(crate) struct MembershipLog {
    /// The membership that is in effect now.
    pub(crate) current: Arc<Membership>,
    /// The index of its entry, or of the snapshot that it was stored with.
    pub(crate) since: Index,
    /// Earlier memberships, each with the index at which it took effect.
    pub(crate) replaced: Lazy<Vec<(Index, Arc<Membership>)>>,
}

/// Decodes the membership in an entry that has already been validated.
fn membership_in(entry: &Entry) -> Membership {
    match Membership::decode(&entry.data) {
        Some((membership, _)) => membership,
        None => panic!("{entry:?} passed validation, but holds no valid membership"),
    }
}

impl MembershipLog {
    /// Starts from `stored`, which was in effect at `base`, and from the `entries` that follow.
    pub(crate) fn new(stored: Membership, base: Index, entries: &[Entry]) -> Self {
        let mut log = Self { current: Arc::new(stored), since: base, replaced: Lazy::default() };
        for entry in entries.iter() {
            log.on_append(entry);
        }
        log
    }

    /// Handles an appended entry. Returns whether it changed the current membership.
    pub(crate) fn on_append(&mut self, entry: &Entry) -> bool {
        if entry.kind != EntryKind::Membership {
            return false;
        }
        let index = entry.mark.index;
        assert!(index > self.since, "{entry:?} must come after the membership at index {}", self.since);
        let before = std::mem::replace(&mut self.current, Arc::new(membership_in(entry)));
        self.replaced.push((self.since, before));
        self.since = index;
        true
    }

    /// Rolls back the memberships at or after `from`, where the log was truncated.
    pub(crate) fn truncated(&mut self, from: Index) {
        if_planted!(Bug::MembershipNotRolledBack if self.since >= from => return);
        while self.since >= from {
            let Some((since, membership)) = self.replaced.pop() else {
                panic!("truncating from {from}, but no membership before index {} is known", self.since);
            };
            self.since = since;
            self.current = membership;
        }
    }

    /// Forgets the memberships that were superseded at or before `base`, the log's new base.
    #[inline]
    pub(crate) fn compacted(&mut self, base: Index) {
        // A membership is obsolete if its successor took effect at or before the base.
        let superseded = self.replaced.iter().skip(1).filter(|(since, _)| *since <= base).count();
        let obsolete = if self.since <= base { self.replaced.len() } else { superseded };
        if obsolete > 0 {
            self.replaced.drain(..obsolete);
            self.replaced.give_back();
        }
    }

    /// Handles a snapshot at `base` with the membership `stored`. With `keep_suffix`, the later entries stay in the
    /// log, and so do their memberships.
    pub(crate) fn installed(&mut self, stored: Membership, base: Index, keep_suffix: bool) {
        if !keep_suffix || self.since <= base {
            *self = Self { current: Arc::new(stored), since: base, replaced: Lazy::default() };
            return;
        }
        self.replaced.retain(|(since, _)| *since > base);
        self.replaced.insert(0, (base, Arc::new(stored)));
        debug_assert!(
            self.replaced.iter().map(|(since, _)| *since).chain([self.since]).is_sorted_by(|a, b| a < b),
            "memberships are out of order after a snapshot at {base}: {self:?}"
        );
    }

    /// Returns the indexes above `after` at which a membership took effect. `after` must not be below the log's
    /// base.
    pub(crate) fn indices_after(&self, after: Index) -> impl Iterator<Item = Index> {
        let all = self.replaced.iter().map(|(since, _)| *since).chain([self.since]);
        all.filter(move |since| *since > after)
    }

    /// Whether `id` is a voter in the membership at `commit` or in any later one. `commit` must not be below the
    /// log's base. All later ones are checked, because after a restart several of them may be committed without
    /// this replica knowing it.
    pub(crate) fn is_voter_from(&self, commit: Index, id: ReplicaId) -> bool {
        let later =
            self.replaced.iter().filter(|(since, _)| *since > commit).map(|(_, membership)| &**membership);
        later.chain([self.at(commit), &*self.current]).any(|membership| membership.is_voter(id))
    }

    /// Replaces this replica's copy of the current membership with the equal, shared `same`.
    pub(crate) fn share(&mut self, same: Arc<Membership>) {
        assert!(self.current == same, "{same:?} differs from the current {:?}", self.current);
        self.current = same;
    }

    /// Returns the membership in effect at `index`, which must not be below the log's base.
    pub(crate) fn at(&self, index: Index) -> &Membership {
        if self.since <= index {
            return &self.current;
        }
        match self.replaced.iter().rev().find(|(since, _)| *since <= index) {
            Some((_, membership)) => membership,
            None => panic!("index {index} precedes the oldest known membership"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Mark;

    fn with_voter(voter: u64) -> Membership {
        Membership::of_voters([ReplicaId::new(voter).expect("not 0")])
    }

    fn entry(index: Index) -> Entry {
        let data = with_voter(index).encode(b"");
        Entry { mark: Mark::new(1, index), kind: EntryKind::Membership, version: 1, data }
    }

    /// A log whose membership was stored at index 3 and changed at 5, 6 and 9. Each is named after its index.
    fn sample() -> MembershipLog {
        MembershipLog::new(with_voter(3), 3, &[entry(5), entry(6), entry(9)])
    }

    #[test]
    fn membership_at_index_is_the_newest_at_or_before_it() {
        let expected = [3, 3, 5, 6, 6, 6, 9, 9];
        for (index, since) in (3..).zip(expected) {
            assert_eq!(*sample().at(index), with_voter(since), "at {index}");
        }
    }

    #[test]
    fn is_voter_from_finds_voters_at_commit_index_or_later() {
        for (commit, voters) in [(3, &[3, 5, 6, 9][..]), (5, &[5, 6, 9]), (8, &[6, 9]), (9, &[9])] {
            let is_found = |id: &u64| sample().is_voter_from(commit, ReplicaId::new(*id).expect("not 0"));
            assert_eq!(
                [3, 5, 6, 9].into_iter().filter(is_found).collect::<Vec<_>>(),
                voters,
                "from {commit}"
            );
        }
    }

    #[test]
    fn indices_after_lists_later_membership_entries() {
        for (after, expected) in [(3, &[5, 6, 9][..]), (5, &[6, 9]), (8, &[9]), (9, &[])] {
            assert_eq!(sample().indices_after(after).collect::<Vec<_>>(), expected, "after {after}");
        }
    }

    #[test]
    fn truncation_restores_the_previous_membership() {
        for (from, since) in [(10, 9), (9, 6), (7, 6), (6, 5), (5, 3), (4, 3)] {
            let mut log = sample();
            log.truncated(from);
            assert_eq!((log.since, &*log.current), (since, &with_voter(since)), "truncated from {from}");
        }
    }

    #[test]
    fn compaction_drops_only_memberships_that_truncation_cannot_restore() {
        for base in 3..12 {
            let mut log = sample();
            log.compacted(base);
            for index in base..12 {
                assert_eq!(log.at(index), sample().at(index), "at {index}, compacted to {base}");
            }
            let kept = [5, 6, 9].into_iter().filter(|since| *since > base).count();
            assert_eq!(log.replaced.len(), kept, "compacted to {base}: {log:?}");
        }
    }

    #[test]
    fn installed_snapshot_replaces_earlier_memberships() {
        let mut log = sample();
        log.installed(with_voter(7), 7, true);
        assert_eq!((log.at(7), log.at(8), &*log.current), (&with_voter(7), &with_voter(7), &with_voter(9)));
        log.installed(with_voter(20), 20, true);
        assert_eq!((log.since, &*log.current, log.replaced.len()), (20, &with_voter(20), 0));
        let mut log = sample();
        log.installed(with_voter(7), 7, false);
        assert_eq!((log.since, &*log.current, log.replaced.len()), (7, &with_voter(7), 0));
    }
}
