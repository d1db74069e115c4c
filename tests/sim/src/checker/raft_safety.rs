//! Checks the five safety properties of Raft (Figure 3 of the paper) after every step of a core, and maintains the
//! canonical committed history of each shard, which other checkers use.
//!
//! The checks are incremental. An unchanged replica costs a few comparisons, and otherwise only the entries that
//! are new in its log, below its commit index or in its state are examined. For that, the checker remembers:
//!
//! - Per shard, every entry that was ever in any log, by its term and index, with its hash and the term of the
//!   preceding entry. By induction, two logs that hold the same entry then agree on everything before it (Log
//!   Matching). A log that is read back from disk must also agree with what it was.
//! - Per shard, the committed entries by index (State Machine Safety), each with the lowest term in which it is
//!   known to have been committed (Leader Completeness).
//! - Per replica and incarnation, the values that must never decrease: the term, the commit index, the applied
//!   index, and a leader's log (Leader Append-Only).
//! - Per entry, the replicas that ever held it. An entry that a leader commits must be held by a majority of a
//!   membership that was in force, and by a majority of each half if that membership is joint.
//!
//! It also checks that the membership in force on a replica is the newest one in its log (§6 of the paper).

mod lineage;

use crate::checker::Violation;
use crate::record::hash::Hash64;
use floe_raft::{Entry, EntryKind, Index, Mark, Membership, Raft, ReplicaId, Term};
use floe_shard::{Expiry, NodeId, ShardId};
use std::collections::BTreeMap;

/// A replica's state after a step.
pub struct ReplicaView<'a> {
    /// The replica's id. A node may have several replicas of one shard, one after another.
    pub replica: ReplicaId,
    /// Its term.
    pub term: Term,
    /// Whether it is the leader of that term.
    pub is_leader: bool,
    /// Its commit index.
    pub commit: Index,
    /// The mark that its state machine has applied, and the state's hash there.
    pub state: (Mark, u64),
    /// Whether its state is lost. If so, the hash and the membership before its log are unknown.
    pub is_lost: bool,
    /// The first index of its log.
    pub first: Index,
    /// The last entry of its log.
    pub last: Mark,
    /// The membership in force, and the index that it is in force from.
    pub membership: (Index, &'a Membership),
    /// Returns the term of the entry at an index. It also works for the index just before `first`.
    pub term_at: &'a dyn Fn(Index) -> Option<Term>,
    /// Returns the entries in an inclusive range of indexes.
    pub entries: &'a dyn Fn(Index, Index) -> Vec<Entry>,
}

/// A committed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommittedEntry {
    /// Its term.
    pub term: Term,
    /// Its kind.
    pub kind: EntryKind,
    /// Hash of its kind and data: [`entry_hash`].
    pub hash: u64,
    /// The lowest term of any replica that was seen to have it committed. It was committed in that term or earlier.
    pub seen_in: Term,
}

/// An entry that was seen in some log.
#[derive(Clone, Copy, Debug)]
struct KnownEntry {
    kind: EntryKind,
    hash: u64,
    term_before: Term,
    /// Replicas that ever held it.
    holders: ReplicaSet,
}

/// A set of replicas of one shard, by their ids.
#[derive(Clone, Copy, Debug, Default)]
struct ReplicaSet(u128);

impl ReplicaSet {
    /// Returns the replica's bit, or 0 if its id is too large. Such a replica is assumed to be in every set.
    fn bit(id: ReplicaId) -> u128 {
        u32::try_from(id.get()).ok().and_then(|id| 1_u128.checked_shl(id)).unwrap_or(0)
    }

    fn insert(&mut self, id: ReplicaId) {
        self.0 |= Self::bit(id);
    }

    fn may_contain(self, id: ReplicaId) -> bool {
        Self::bit(id) == 0 || self.0 & Self::bit(id) != 0
    }
}

/// Whether the voters for which `agrees` is true are a majority, in each half of a joint membership. It doesn't use
/// Raft's own function, because that is under test.
pub(crate) fn is_quorum(membership: &Membership, agrees: impl Fn(ReplicaId) -> bool) -> bool {
    let wins = |voters: &[ReplicaId]| {
        voters.is_empty() || 2 * voters.iter().filter(|id| agrees(**id)).count() > voters.len()
    };
    wins(&membership.voters) && wins(&membership.voters_outgoing)
}
/// The leader of one term, as it was first seen.
#[derive(Clone, Copy, Debug)]
struct Election {
    leader: ReplicaId,
    /// The end of the leader's log.
    log_end: Mark,
    /// The highest index that had been committed in earlier terms.
    committed_before: Index,
}

#[derive(Debug, Default)]
struct ShardHistory {
    entries: BTreeMap<(Index, Term), KnownEntry>,
    committed: BTreeMap<Index, CommittedEntry>,
    states: BTreeMap<Mark, u64>,
    /// The leader of each term.
    leaders: BTreeMap<Term, Election>,
    /// The memberships in log entries.
    memberships: BTreeMap<(Index, Term), Membership>,
    /// The session expiries in log entries.
    expiries: BTreeMap<(Index, Term), Expiry>,
    /// The index up to which each replica holds a snapshot. It may never have had those entries.
    bases: BTreeMap<ReplicaId, Index>,
    lineage: lineage::Lineage,
}

impl ShardHistory {
    /// Returns the term of the entry at `index` in any log that holds the entry `end`, by following the entries
    /// backwards. Returns `None` if `index` is after `end`, or if an entry on the way is unknown.
    fn term_before(&self, end: Mark, index: Index) -> Option<Term> {
        let mut at = end;
        while at.index > index {
            let entry = self.entries.get(&(at.index, at.term))?;
            at = Mark::new(entry.term_before, at.index - 1);
        }
        (at.index == index).then_some(at.term)
    }

    /// Returns the newest committed membership at or before `index`, if there is one.
    fn membership_at(&self, index: Index) -> Option<&Membership> {
        let is_committed = |((index, term), _): &(&(Index, Term), &Membership)| {
            self.committed.get(index).is_some_and(|committed| committed.term == *term)
        };
        self.memberships.range(..=(index, Term::MAX)).rev().find(is_committed).map(|(_, found)| found)
    }
}

/// A replica's log and its monotonic values, as of the last observation.
#[derive(Debug, Default)]
struct ReplicaRecord {
    id: Option<ReplicaId>,
    /// The membership that was in force, and the index from which it applied.
    membership: (Index, Membership),
    /// The indexes of the membership entries in its log.
    changes: Vec<Index>,
    term: Term,
    is_leader: bool,
    commit: Index,
    applied: Index,
    base: Index,
    /// The terms of the entries after `base`.
    terms: Vec<Term>,
}

impl ReplicaRecord {
    fn last(&self) -> Index {
        self.base + self.terms.len() as u64
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        let at = index.checked_sub(self.base + 1)?;
        self.terms.get(at as usize).copied()
    }
}

/// The checker.
#[derive(Debug, Default)]
pub struct RaftSafetyChecker {
    shards: BTreeMap<ShardId, ShardHistory>,
    replicas: BTreeMap<(NodeId, ShardId), ReplicaRecord>,
    /// The number of entries that were examined, which shows that the checker is doing something.
    pub checked: u64,
    /// Elections won.
    pub elections: u64,
}

/// Returns the hash by which entries are compared.
pub fn entry_hash(kind: EntryKind, data: &[u8]) -> u64 {
    let mut hash = Hash64::default();
    hash.word(kind as u64);
    hash.bytes(data);
    hash.get()
}

impl RaftSafetyChecker {
    /// The expiry that the shard's entry with this index and term holds, if it holds one.
    pub fn expiry(&self, shard: ShardId, index: Index, term: Term) -> Option<Expiry> {
        self.shards.get(&shard)?.expiries.get(&(index, term)).copied()
    }

    /// Checks a real `Raft` replica. `hash` is `None` if its state is lost.
    ///
    /// # Errors
    /// Returns the first property that is violated.
    pub fn observe_raft(
        &mut self,
        node: NodeId,
        shard: ShardId,
        raft: &Raft,
        (applied, hash): (Mark, Option<u64>),
    ) -> Result<(), Violation> {
        let view = ReplicaView {
            replica: raft.id(),
            membership: (raft.membership_index(), raft.membership()),
            term: raft.term(),
            is_leader: raft.is_leader(),
            commit: raft.commit(),
            state: (applied, hash.unwrap_or(0)),
            is_lost: hash.is_none(),
            first: raft.first_index(),
            last: raft.last_mark(),
            term_at: &|index| raft.term_at(index),
            entries: &|from, to| raft.entries(from, to, usize::MAX),
        };
        self.observe(node, shard, &view)
    }

    /// Checks a replica against its previous observation, and against the shard's history.
    ///
    /// # Errors
    /// Returns the first property that is violated.
    pub fn observe(&mut self, node: NodeId, shard: ShardId, view: &ReplicaView<'_>) -> Result<(), Violation> {
        let replica = self.replicas.entry((node, shard)).or_default();
        let is_new_replica = replica.id != Some(view.replica);
        if is_new_replica {
            // The node has restarted, or this replica has replaced an earlier one.
            *replica = ReplicaRecord { id: Some(view.replica), ..ReplicaRecord::default() };
        }

        let history = self.shards.entry(shard).or_default();
        let checked = &mut self.checked;
        let elections = &mut self.elections;
        let mut observation = Observation { node, shard, view, replica, history, checked, elections };
        if !is_new_replica {
            observation.check_monotonicity()?;
        }
        observation.check_log(is_new_replica)?;
        observation.check_commit(is_new_replica)?;
        if !view.is_lost {
            observation.check_state()?;
        }
        observation.check_leader()?;
        if !view.is_lost {
            observation.check_membership()?;
        }

        let replica = observation.replica;
        if replica.membership.0 != view.membership.0 || is_new_replica {
            replica.membership = (view.membership.0, view.membership.1.clone());
        }
        replica.term = view.term;
        replica.is_leader = view.is_leader;
        replica.commit = view.commit;
        replica.applied = view.state.0.index;
        Ok(())
    }

    /// Forgets a node's replicas when its process ends, because their volatile state may regress.
    pub fn forget(&mut self, node: NodeId) {
        self.replicas.retain(|(owner, _), _| *owner != node);
    }

    /// The committed entry at an index.
    pub fn committed(&self, shard: ShardId, index: Index) -> Option<CommittedEntry> {
        self.shards.get(&shard)?.committed.get(&index).copied()
    }

    /// Returns the latest term in which the shard is known to have had a leader, and the highest index that was
    /// committed before the leader of `term` was elected.
    pub fn leadership(&self, shard: ShardId, term: Term) -> (Term, Index) {
        let leaders = self.shards.get(&shard).map(|shard| &shard.leaders);
        let latest = leaders.and_then(|leaders| leaders.last_key_value()).map_or(0, |(latest, _)| *latest);
        let committed =
            leaders.and_then(|leaders| leaders.get(&term)).map_or(0, |election| election.committed_before);
        (latest, committed)
    }

    /// Returns a shard's newest committed membership, or `None` if it has never changed.
    pub fn members(&self, shard: ShardId) -> Option<&Membership> {
        self.shards.get(&shard)?.membership_at(Index::MAX)
    }

    /// The committed history of a shard.
    pub fn history(&self, shard: ShardId) -> impl Iterator<Item = (Index, CommittedEntry)> {
        let committed = self.shards.get(&shard).into_iter().flat_map(|shard| &shard.committed);
        committed.map(|(index, entry)| (*index, *entry))
    }
}

/// One observation of one replica. Its methods are the individual checks.
struct Observation<'a> {
    node: NodeId,
    shard: ShardId,
    view: &'a ReplicaView<'a>,
    replica: &'a mut ReplicaRecord,
    history: &'a mut ShardHistory,
    checked: &'a mut u64,
    elections: &'a mut u64,
}

impl Observation<'_> {
    fn violation(&self, property: &'static str, detail: String) -> Violation {
        Violation::new(property, format!("{} on {}: {detail}", self.shard, self.node))
    }

    /// Whether the replica was the leader at the last observation, and still is in the same term.
    fn is_still_leader(&self) -> bool {
        self.replica.is_leader && self.view.is_leader && self.replica.term == self.view.term
    }

    fn check_monotonicity(&self) -> Result<(), Violation> {
        let view = self.view;
        let old = &*self.replica;
        let pairs = [
            ("term", old.term, view.term),
            ("commit", old.commit, view.commit),
            ("applied", old.applied, view.state.0.index),
        ];
        for (what, old, new) in pairs {
            if new < old {
                return Err(self.violation("monotonicity", format!("{what} went from {old} back to {new}")));
            }
        }
        Ok(())
    }

    /// Checks Log Matching and Leader Append-Only.
    fn check_log(&mut self, is_new_replica: bool) -> Result<(), Violation> {
        let view = self.view;
        let base = view.first - 1;
        let unchanged = !is_new_replica
            && self.replica.last() == view.last.index
            && self.replica.base == base
            && self.replica.term_at(view.last.index).is_none_or(|term| term == view.last.term);
        if unchanged {
            return Ok(());
        }

        // Find the last index at which the log still agrees with the previous observation.
        let mut common = self.replica.last().min(view.last.index);
        while common > base && self.replica.term_at(common) != (view.term_at)(common) {
            common -= 1;
        }
        if self.is_still_leader() && common < self.replica.last() {
            let end = self.replica.last();
            let last = view.last;
            let detail = format!(
                "the leader of term {} had entries to {end}, now its log ends at {last} and agrees to {common}",
                view.term
            );
            return Err(self.violation("leader append-only", detail));
        }

        self.replica.changes.retain(|index| *index <= common);
        self.check_new_entries(common.max(base))?;

        // Update the remembered terms: drop the overwritten suffix, append the new entries, and drop the compacted
        // prefix.
        let keep = common.saturating_sub(self.replica.base) as usize;
        self.replica.terms.truncate(keep);
        for index in self.replica.last().max(base) + 1..=view.last.index {
            let term = (view.term_at)(index).unwrap_or_default();
            if self.replica.terms.is_empty() {
                self.replica.base = index - 1;
            }
            self.replica.terms.push(term);
        }
        let gone = base.saturating_sub(self.replica.base).min(self.replica.terms.len() as u64);
        self.replica.terms.drain(..gone as usize);
        self.replica.base = base;
        self.replica.changes.retain(|index| *index > base);

        let held = self.history.bases.entry(view.replica).or_default();
        *held = base.max(*held);
        Ok(())
    }

    /// Records the entries after an index, and checks that each matches any entry seen before with the same term
    /// and index.
    fn check_new_entries(&mut self, after: Index) -> Result<(), Violation> {
        let view = self.view;
        if after >= view.last.index {
            return Ok(());
        }
        let entries = (view.entries)(after + 1, view.last.index);
        self.replica.changes.retain(|index| *index <= after);
        let mut before = Mark::new((view.term_at)(after).unwrap_or_default(), after);
        for entry in &entries {
            *self.checked += 1;
            let Mark { term, index } = entry.mark;
            if index != before.index + 1 || term < before.term {
                return Err(self.violation("log matching", format!("entry {} follows {before}", entry.mark)));
            }
            let kind = entry.kind;
            let holders = ReplicaSet::default();
            let new =
                KnownEntry { kind, hash: entry_hash(kind, &entry.data), term_before: before.term, holders };
            let known = self.history.entries.entry((index, term)).or_insert(new);
            known.holders.insert(view.replica);
            let known = *known;
            self.history.lineage.record(entry);
            if let Some(expiry) = Expiry::of(entry) {
                self.history.expiries.insert((index, term), expiry);
            }
            if kind == EntryKind::Membership {
                self.replica.changes.push(index);
                if let Some((membership, _)) = Membership::decode(&entry.data) {
                    self.history.memberships.insert((index, term), membership);
                }
            }
            if known.hash != new.hash || known.term_before != new.term_before {
                return Err(self.violation(
                    "log matching",
                    format!("entry {} is {new:x?} here and {known:x?} elsewhere or earlier", entry.mark),
                ));
            }
            before = entry.mark;
        }
        if before != view.last {
            let last = view.last;
            return Err(self.violation(
                "log matching",
                format!("the log says it ends at {last}, but it ends at {before}"),
            ));
        }
        Ok(())
    }

    /// Checks State Machine Safety: all replicas agree on a single committed history.
    fn check_commit(&mut self, is_new_replica: bool) -> Result<(), Violation> {
        let view = self.view;
        if view.commit > view.last.index {
            return Err(self.violation(
                "state machine safety",
                format!("commit index {} is beyond the log's end {}", view.commit, view.last),
            ));
        }
        let known = if is_new_replica { 0 } else { self.replica.commit };
        self.check_commit_quorum()?;

        let base = view.first - 1;
        // A leader that falls idle may drop entries in the turn in which it commits them.
        let checked = if self.is_still_leader() { known } else { known.max(base) };

        for index in checked + 1..=view.commit {
            let Some(term) = (view.term_at)(index).or_else(|| self.history.term_before(view.last, index))
            else {
                return Err(self.violation("log matching", format!("no term at committed index {index}")));
            };
            let Some(entry) = self.history.entries.get(&(index, term)) else {
                return Err(
                    self.violation("log matching", format!("entry {index}@{term} was never in a log"))
                );
            };
            let new = CommittedEntry { term, kind: entry.kind, hash: entry.hash, seen_in: view.term };
            let known =
                *self.history.committed.get(&index).unwrap_or(&CommittedEntry { seen_in: Term::MAX, ..new });
            if (known.term, known.hash) != (new.term, new.hash) {
                return Err(self.violation(
                    "state machine safety",
                    format!("{index}@{term} is committed, but {index}@{} was before", known.term),
                ));
            }
            if new.seen_in < known.seen_in {
                self.history.committed.insert(index, new);
                self.check_later_leaders_have(index, term)?;
            }
        }
        // The entry just before the log must be committed too, because everything up to it was applied.
        if base > known { self.check_base_is_committed(base) } else { Ok(()) }
    }

    /// Checks that a majority holds what a leader has committed since the last observation. Any membership that was
    /// in force since then counts.
    fn check_commit_quorum(&self) -> Result<(), Violation> {
        let view = self.view;
        let old = &*self.replica;
        if !self.is_still_leader() || view.commit <= old.commit {
            return Ok(());
        }
        let index = view.commit;
        let term = (view.term_at)(index).unwrap_or_default();
        let holders = self.history.entries.get(&(index, term)).map_or_default(|entry| entry.holders);
        let holds =
            |id| holders.may_contain(id) || self.history.bases.get(&id).is_some_and(|base| *base >= index);
        let since = old.changes.iter().filter(|at| **at > old.membership.0);
        let between = since.filter_map(|at| self.history.memberships.get(&(*at, (view.term_at)(*at)?)));
        let mut all = between.chain([&old.membership.1, view.membership.1]);
        if all.any(|membership| is_quorum(membership, holds)) {
            return Ok(());
        }
        let detail = format!("{index}@{term} is committed, held by {holders:x?} of {:?}", view.membership.1);
        Err(self.violation("commit without a quorum", detail))
    }

    /// Checks that the membership in force is the newest one in the log, or the one at the log's base if the log
    /// has none.
    fn check_membership(&self) -> Result<(), Violation> {
        let (since, in_force) = self.view.membership;
        let base = self.view.first - 1;
        let newest = self.replica.changes.last().copied();
        if newest.map_or(since > base, |newest| since != newest) {
            let detail =
                format!("the membership of {since} is in force, the log after {base} has {newest:?}");
            return Err(self.violation("membership in force", detail));
        }
        if self.replica.membership.0 == since && self.replica.membership.1 == *in_force {
            return Ok(());
        }
        let term = (self.view.term_at)(since).unwrap_or_default();
        let known = match newest {
            Some(_) => self.history.memberships.get(&(since, term)),
            None => self.history.membership_at(base),
        };
        if known.is_some_and(|known| known != in_force) {
            let detail = format!("{in_force:?} is in force, {known:?} is in the log at {since}");
            return Err(self.violation("membership in force", detail));
        }
        Ok(())
    }

    /// Checks Leader Completeness for a commit that becomes known only after a later term has elected its leader.
    fn check_later_leaders_have(&self, index: Index, term: Term) -> Result<(), Violation> {
        for (&later, &Election { leader, log_end: end, .. }) in
            self.history.leaders.range(self.view.term + 1..)
        {
            if self.history.term_before(end, index) != Some(term) {
                let detail = format!(
                    "{index}@{term} is committed in term {}, but {leader} leads term {later} with a log to {end} without it",
                    self.view.term
                );
                return Err(self.violation("leader completeness", detail));
            }
        }
        Ok(())
    }

    fn check_base_is_committed(&self, base: Index) -> Result<(), Violation> {
        let term = (self.view.term_at)(base);
        match self.history.committed.get(&base) {
            Some(known) if term == Some(known.term) => Ok(()),
            // Term 0 marks the bootstrap state or an empty replica. No leader has written an entry there.
            None if term == Some(0) => Ok(()),
            known => Err(self.violation(
                "state machine safety",
                format!("the log starts after {base} of term {term:?}, committed there is {known:?}"),
            )),
        }
    }

    /// Checks that only committed entries are applied, and that all replicas have the same state at the same entry.
    fn check_state(&mut self) -> Result<(), Violation> {
        let (mark, hash) = self.view.state;
        // Term 0 marks the empty bootstrap state, or a replica that holds nothing.
        if mark.index == self.replica.applied || mark.term == 0 {
            return Ok(());
        }
        // An installed snapshot may be out of step with the replica's commit index while its WAL record is being
        // written, so compare with the shard's history instead.
        let committed = self.history.committed.get(&mark.index).map(|committed| committed.term);
        if committed != Some(mark.term) {
            return Err(self.violation(
                "state machine safety",
                format!("applied {mark}, but committed at that index is term {committed:?}"),
            ));
        }
        let known = *self.history.states.entry(mark).or_insert(hash);
        if known != hash {
            return Err(self.violation(
                "state machine safety",
                format!("the state at {mark} is {hash:016x} here and {known:016x} elsewhere or earlier"),
            ));
        }
        Ok(())
    }

    /// Checks Election Safety and Leader Completeness.
    fn check_leader(&mut self) -> Result<(), Violation> {
        let view = self.view;
        if !view.is_leader {
            return Ok(());
        }
        let first_seen = !self.history.leaders.contains_key(&view.term);
        let election = Election { leader: view.replica, log_end: view.last, committed_before: 0 };
        let leader = self.history.leaders.entry(view.term).or_insert(election).leader;
        if leader != view.replica {
            return Err(
                self.violation("election safety", format!("{leader} leads term {} already", view.term))
            );
        }
        if !first_seen {
            return Ok(());
        }

        *self.elections += 1;
        // By Log Matching, it is enough to check the newest entry that was committed in an earlier term.
        let earlier = |(_, committed): &(&Index, &CommittedEntry)| committed.seen_in < view.term;
        let newest = self.history.committed.iter().rev().find(earlier);
        let Some((&index, &committed)) = newest else {
            return Ok(());
        };
        self.history.leaders.insert(view.term, Election { committed_before: index, ..election });
        let has_entry = index < view.first || (view.term_at)(index) == Some(committed.term);
        if !has_entry {
            return Err(self.violation(
                "leader completeness",
                format!(
                    "the leader of term {} lacks {index}@{}, which was committed before",
                    view.term, committed.term
                ),
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
