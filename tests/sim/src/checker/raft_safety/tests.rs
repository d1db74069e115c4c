//! Tests that the checker detects a violation of each property, and reports nothing else.

use super::*;
use bytes::Bytes;

const SHARD: ShardId = ShardId(1);

/// A replica's state, as the checker observes it. An entry such as `"voters 12"` is a membership change to voters 1
/// and 2.
#[derive(Clone)]
struct FakeReplica {
    term: Term,
    is_leader: bool,
    commit: Index,
    state: (Mark, u64),
    /// The log is compacted up to this index.
    base: Index,
    /// The index at which the membership took effect, and its voters.
    members: (Index, Vec<u64>),
    entries: Vec<(Term, &'static str)>,
}

fn membership(voters: impl IntoIterator<Item = u64>) -> Membership {
    Membership::of_voters(voters.into_iter().map(|id| ReplicaId::new(id).expect("the id is not 0")))
}

impl FakeReplica {
    fn new(term: Term, commit: Index, entries: &[(Term, &'static str)]) -> Self {
        let members = (0, vec![1, 2, 3]);
        Self {
            term,
            is_leader: false,
            commit,
            state: (Mark::ZERO, 0),
            base: 0,
            members,
            entries: entries.into(),
        }
    }

    fn with_members(mut self, since: Index, voters: &[u64]) -> Self {
        self.members = (since, voters.into());
        self
    }

    fn leading(mut self) -> Self {
        self.is_leader = true;
        self
    }

    fn observe(&self, checker: &mut RaftSafetyChecker, node: u64) -> Result<(), &'static str> {
        let term_at = |index: Index| match index {
            _ if index < self.base => None,
            0 => Some(0),
            index => self.entries.get(index as usize - 1).map(|entry| entry.0),
        };
        let entries = |from: Index, to: Index| {
            (from..=to)
                .map(|index| {
                    let (term, data) = self.entries[index as usize - 1];
                    let mark = Mark::new(term, index);
                    match data.strip_prefix("voters ") {
                        None => {
                            let data = Bytes::from_static(data.as_bytes());
                            Entry { mark, kind: EntryKind::Command, version: 1, data }
                        }
                        Some(voters) => {
                            let ids = voters.bytes().map(|digit| u64::from(digit - b'0'));
                            let data = membership(ids).encode(b"");
                            Entry { mark, kind: EntryKind::Membership, version: 1, data }
                        }
                    }
                })
                .collect()
        };
        let last = self.entries.len() as u64;
        let members = membership(self.members.1.iter().copied());
        let view = ReplicaView {
            is_lost: false,
            replica: ReplicaId::new(node).expect("the id is not 0"),
            membership: (self.members.0, &members),
            term: self.term,
            is_leader: self.is_leader,
            commit: self.commit,
            state: self.state,
            first: self.base + 1,
            last: Mark::new(term_at(last).unwrap_or(0), last),
            term_at: &term_at,
            entries: &entries,
        };
        checker.observe(NodeId(node), SHARD, &view).map_err(|violation| violation.property)
    }
}

const LOG: &[(Term, &str)] = &[(1, "a"), (1, "b"), (2, "c")];

#[test]
fn valid_group_passes() {
    let mut checker = RaftSafetyChecker::default();
    FakeReplica::new(1, 0, &LOG[..2]).leading().observe(&mut checker, 1).unwrap();
    FakeReplica::new(1, 1, &LOG[..2]).observe(&mut checker, 2).unwrap();
    FakeReplica::new(1, 2, &LOG[..2]).leading().observe(&mut checker, 1).unwrap();
    FakeReplica::new(1, 0, &[LOG[0], LOG[1], (1, "lost")]).observe(&mut checker, 3).unwrap();
    FakeReplica::new(2, 2, LOG).leading().observe(&mut checker, 2).unwrap();
    FakeReplica::new(2, 3, LOG).observe(&mut checker, 3).unwrap();
    checker.forget(NodeId(1));
    FakeReplica::new(1, 0, &LOG[..2]).observe(&mut checker, 1).unwrap();
    assert_eq!(checker.history(SHARD).count(), 3);
}

#[test]
fn two_leaders_in_one_term_violate_election_safety() {
    let mut checker = RaftSafetyChecker::default();
    FakeReplica::new(3, 0, LOG).leading().observe(&mut checker, 1).unwrap();
    assert_eq!(FakeReplica::new(3, 0, LOG).leading().observe(&mut checker, 2), Err("election safety"));
}

#[test]
fn leader_without_committed_entry_violates_leader_completeness() {
    let mut checker = RaftSafetyChecker::default();
    FakeReplica::new(2, 3, LOG).leading().observe(&mut checker, 1).unwrap();
    let late = FakeReplica::new(1, 0, &LOG[..2]).leading();
    late.observe(&mut checker, 3).expect("a leader of an older term may be observed late");
    assert_eq!(
        FakeReplica::new(4, 0, &LOG[..2]).leading().observe(&mut checker, 2),
        Err("leader completeness")
    );
}

#[test]
fn commit_without_a_quorum_is_reported() {
    let mut checker = RaftSafetyChecker::default();
    FakeReplica::new(2, 0, LOG).leading().observe(&mut checker, 1).unwrap();
    let committed = FakeReplica::new(2, 3, LOG).leading();
    assert_eq!(committed.observe(&mut checker, 1), Err("commit without a quorum"));
    FakeReplica::new(2, 0, LOG).observe(&mut checker, 2).unwrap();
    committed.observe(&mut checker, 1).expect("two of three hold it");
}

#[test]
fn membership_in_force_must_be_the_newest_in_the_log() {
    const CHANGED: &[(Term, &str)] = &[(1, "a"), (1, "voters 12"), (1, "b")];
    let mut checker = RaftSafetyChecker::default();
    let before = FakeReplica::new(1, 0, &CHANGED[..1]);
    before.observe(&mut checker, 1).unwrap();
    let changed = FakeReplica::new(1, 0, CHANGED);
    changed.clone().with_members(2, &[1, 2]).observe(&mut checker, 1).expect("the change applies at once");
    assert_eq!(
        changed.observe(&mut checker, 2),
        Err("membership in force"),
        "the old membership is outdated"
    );
    let other = changed.with_members(2, &[1, 3]);
    assert_eq!(
        other.observe(&mut checker, 2),
        Err("membership in force"),
        "the voters differ from the entry's"
    );
    let cut = FakeReplica::new(2, 0, &[CHANGED[0], (2, "c")]);
    let kept = cut.clone().with_members(2, &[1, 2]);
    assert_eq!(kept.observe(&mut checker, 1), Err("membership in force"), "the entry was truncated");
    cut.observe(&mut checker, 3).expect("this replica never had the entry");
}

#[test]
fn commit_that_a_later_leader_lacks_violates_leader_completeness() {
    let mut checker = RaftSafetyChecker::default();
    FakeReplica::new(2, 0, LOG).leading().observe(&mut checker, 1).unwrap();
    FakeReplica::new(4, 0, &[LOG[0], LOG[1], (4, "x")]).leading().observe(&mut checker, 2).unwrap();
    FakeReplica::new(2, 0, LOG).observe(&mut checker, 3).unwrap();
    FakeReplica::new(2, 2, LOG).leading().observe(&mut checker, 1).expect("both leaders have this entry");
    assert_eq!(FakeReplica::new(2, 3, LOG).leading().observe(&mut checker, 1), Err("leader completeness"));
}

#[test]
fn diverging_commits_or_states_violate_state_machine_safety() {
    let mut checker = RaftSafetyChecker::default();
    FakeReplica::new(2, 3, LOG).observe(&mut checker, 1).unwrap();
    let other = FakeReplica::new(3, 3, &[LOG[0], LOG[1], (3, "x")]);
    assert_eq!(other.observe(&mut checker, 2), Err("state machine safety"));
    let mut one = FakeReplica::new(2, 3, LOG);
    one.state = (Mark::new(2, 3), 7);
    one.observe(&mut checker, 1).unwrap();
    one.state.1 = 8;
    assert_eq!(one.observe(&mut checker, 3), Err("state machine safety"), "unequal states");
}

#[test]
fn different_entries_with_the_same_mark_violate_log_matching() {
    let mut checker = RaftSafetyChecker::default();
    FakeReplica::new(2, 0, LOG).observe(&mut checker, 1).unwrap();
    assert_eq!(FakeReplica::new(2, 0, &[(1, "z")]).observe(&mut checker, 2), Err("log matching"));
    assert_eq!(
        FakeReplica::new(2, 0, &[(1, "a"), (2, "b"), (2, "c")]).observe(&mut checker, 3),
        Err("log matching")
    );
}

#[test]
fn leader_that_truncates_its_log_violates_append_only() {
    let mut checker = RaftSafetyChecker::default();
    FakeReplica::new(2, 0, LOG).leading().observe(&mut checker, 1).unwrap();
    assert_eq!(
        FakeReplica::new(2, 0, &LOG[..2]).leading().observe(&mut checker, 1),
        Err("leader append-only")
    );
}

#[test]
fn commit_index_may_decrease_only_across_a_restart() {
    let mut checker = RaftSafetyChecker::default();
    FakeReplica::new(2, 3, LOG).observe(&mut checker, 1).unwrap();
    assert_eq!(FakeReplica::new(2, 2, LOG).observe(&mut checker, 1), Err("monotonicity"));
    checker.forget(NodeId(1));
    FakeReplica::new(2, 0, LOG).observe(&mut checker, 1).unwrap();
}

#[test]
fn only_leader_with_quorum_may_commit_and_compact_between_observations() {
    let mut checker = RaftSafetyChecker::default();
    let dropped = |commit| FakeReplica { base: 3, ..FakeReplica::new(2, commit, LOG) };
    FakeReplica::new(2, 0, LOG).leading().observe(&mut checker, 1).unwrap();
    assert_eq!(dropped(3).leading().observe(&mut checker, 1), Err("commit without a quorum"));
    FakeReplica::new(2, 0, LOG).observe(&mut checker, 2).unwrap();
    assert_eq!(dropped(3).observe(&mut checker, 2), Err("state machine safety"));
    assert_eq!(dropped(2).leading().observe(&mut checker, 1), Err("state machine safety"));
    dropped(3).leading().observe(&mut checker, 1).unwrap();
    assert_eq!(checker.history(SHARD).count(), 3);
}
