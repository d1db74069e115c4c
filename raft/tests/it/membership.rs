//! Exhaustive tests of membership changes and quorum arithmetic. They cover every configuration of up to four replicas,
//! every change to it, and every subset as a possible quorum.
//!
//! To be independent of the implementation, the tests compute the expected results from one role per replica, rather
//! than from lists of replicas.

use floe_raft::quorum::{committed_index_joint, vote_result_joint};
use floe_raft::{Change, ChangeError, Membership, ReplicaId, VoteResult};

const REPLICAS: usize = 4;

/// A replica's role in a configuration that is not joint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Absent,
    Learner,
    Voter,
}

/// The roles of replicas 1 to 4.
type Roles = [Role; REPLICAS];

fn replica(number: usize) -> ReplicaId {
    ReplicaId::new(number as u64).expect("not 0")
}

/// All assignments of one of `choices` to each of four replicas.
fn assignments<T: Copy>(choices: &[T]) -> Vec<[T; REPLICAS]> {
    let base = choices.len();
    let digit = |code: usize, at: usize| choices[code / base.pow(at as u32) % base];
    (0..base.pow(REPLICAS as u32)).map(|code| std::array::from_fn(|at| digit(code, at))).collect()
}

/// Returns every non-joint configuration that has at least one voter.
fn plain_configurations() -> Vec<Roles> {
    let all = assignments(&[Role::Absent, Role::Learner, Role::Voter]);
    all.into_iter().filter(|roles| roles.contains(&Role::Voter)).collect()
}

fn ids_of(roles: &Roles, wanted: Role) -> Vec<ReplicaId> {
    (0..REPLICAS).filter(|&at| roles[at] == wanted).map(|at| replica(at + 1)).collect()
}

fn membership_of(roles: &Roles) -> Membership {
    Membership { learners: ids_of(roles, Role::Learner), ..Membership::of_voters(ids_of(roles, Role::Voter)) }
}

/// Returns the change that gives `role` to the replica at position `at`.
fn change_to(at: usize, role: Role) -> Change {
    match role {
        Role::Absent => Change::Remove(replica(at + 1)),
        Role::Learner => Change::AddLearner(replica(at + 1)),
        Role::Voter => Change::AddVoter(replica(at + 1)),
    }
}

/// Returns the error that is expected if the replica already has the requested role.
fn no_effect_error(at: usize, role: Role) -> ChangeError {
    let replica = replica(at + 1);
    match role {
        Role::Absent => ChangeError::NotAMember { replica },
        Role::Learner => ChangeError::AlreadyLearner { replica },
        Role::Voter => ChangeError::AlreadyVoter { replica },
    }
}

/// Whether the replicas in the bit set are more than half of `voters`.
fn is_majority(voters: &[ReplicaId], set: usize) -> bool {
    let held = voters.iter().filter(|id| set >> (id.get() - 1) & 1 == 1).count();
    2 * held > voters.len()
}

/// Whether the replicas in the bit set form a quorum.
fn is_quorum(membership: &Membership, set: usize) -> bool {
    let outgoing = &membership.voters_outgoing;
    is_majority(&membership.voters, set) && (outgoing.is_empty() || is_majority(outgoing, set))
}

/// Whether every quorum of `a` intersects every quorum of `b`.
fn quorums_intersect(a: &Membership, b: &Membership) -> bool {
    let sets = 0..1_usize << REPLICAS;
    let quorums = |of: &Membership| sets.clone().filter(|&set| is_quorum(of, set)).collect::<Vec<_>>();
    let of_a = quorums(a);
    let of_b = quorums(b);
    of_a.iter().all(|one| of_b.iter().all(|other| one & other != 0))
}

/// Checks the invariants of a membership replica by replica, without using `broken_rule`.
fn is_valid(membership: &Membership) -> bool {
    let lists =
        [&membership.voters, &membership.voters_outgoing, &membership.learners, &membership.learners_next];
    let sorted = lists.iter().all(|list| list.array_windows().all(|[a, b]| a < b));
    let roles_fit = (1..=REPLICAS).map(replica).all(|id| {
        let [voter, outgoing, learner, demoted] = lists.map(|list| list.contains(&id));
        !(learner && (voter || outgoing)) && (!demoted || outgoing && !voter)
    });
    let joint = !membership.voters_outgoing.is_empty();
    sorted
        && roles_fit
        && !membership.voters.is_empty()
        && (joint || membership.learners_next.is_empty() && !membership.auto_leave)
}

/// Visits every pair of a current configuration and target roles, together with the joint change between them. That
/// change lists only the replicas whose roles differ.
fn for_each_joint_change(mut visit: impl FnMut(&Roles, &Roles, &[Change])) {
    let all_roles = assignments(&[Role::Absent, Role::Learner, Role::Voter]);
    for old in plain_configurations() {
        for wanted in &all_roles {
            let differing = (0..REPLICAS).filter(|&at| old[at] != wanted[at]);
            let changes: Vec<_> = differing.map(|at| change_to(at, wanted[at])).collect();
            visit(&old, wanted, &changes);
        }
    }
}

#[test]
fn simple_change_yields_requested_membership_or_specific_error() {
    let mut accepted = 0;
    for old in plain_configurations() {
        for at in 0..REPLICAS {
            for role in [Role::Absent, Role::Learner, Role::Voter] {
                let mut wanted = old;
                wanted[at] = role;
                let expected = if old[at] == role {
                    Err(no_effect_error(at, role))
                } else if !wanted.contains(&Role::Voter) {
                    Err(ChangeError::NoVoters { replica: replica(at + 1) })
                } else {
                    accepted += 1;
                    Ok(membership_of(&wanted))
                };
                let before = membership_of(&old);
                assert_eq!(before.simple(change_to(at, role)), expected, "{old:?} {at} {role:?}");
                assert_eq!(before, membership_of(&old));
            }
        }
    }
    // Each of the 4 replicas in 65 configurations can take 2 other roles. In 32 of the configurations there is only one
    // voter, and both of its changes are rejected.
    assert_eq!(accepted, 65 * 4 * 2 - 32 * 2);
}

#[test]
fn old_and_new_majorities_of_a_simple_change_intersect() {
    for old in plain_configurations().iter().map(membership_of) {
        for at in 0..REPLICAS {
            for role in [Role::Absent, Role::Learner, Role::Voter] {
                let Ok(new) = old.simple(change_to(at, role)) else { continue };
                assert!(quorums_intersect(&old, &new), "{old:?} {new:?}");
                assert!(is_valid(&new), "{new:?}");
            }
        }
    }
}

/// Shows that the check above can fail: changing two voters at once allows disjoint quorums.
#[test]
fn changing_two_voters_at_once_allows_disjoint_quorums() {
    let of = |numbers: &[usize]| Membership::of_voters(numbers.iter().copied().map(replica));
    assert!(!quorums_intersect(&of(&[1]), &of(&[1, 2, 3])));
    assert!(!quorums_intersect(&of(&[1, 2, 3]), &of(&[1])));
    assert!(!quorums_intersect(&of(&[1]), &of(&[2])));
}

#[test]
fn joint_quorum_intersects_old_and_new_quorums() {
    for_each_joint_change(|old, _, changes| {
        let old = membership_of(old);
        let Ok(joint) = old.enter_joint(changes, true) else { return };
        let new = joint.leave_joint().expect("it is joint");
        assert!(quorums_intersect(&old, &joint), "{old:?} {joint:?}");
        assert!(quorums_intersect(&joint, &joint), "{joint:?}");
        assert!(quorums_intersect(&joint, &new), "{joint:?} {new:?}");
        assert!(is_valid(&joint), "{joint:?}");
        assert!(is_valid(&new), "{new:?}");
    });
}

#[test]
fn entering_and_leaving_joint_configuration_yields_requested_membership() {
    let mut accepted = 0;
    for_each_joint_change(|old, wanted, changes| {
        let before = membership_of(old);
        for auto_leave in [false, true] {
            let joint = before.enter_joint(changes, auto_leave);
            if changes.is_empty() {
                assert_eq!(joint, Err(ChangeError::NoChange));
            } else if !wanted.contains(&Role::Voter) {
                let last = *ids_of(old, Role::Voter).last().expect("old has a voter");
                assert_eq!(joint, Err(ChangeError::NoVoters { replica: last }));
            } else {
                accepted += 1;
                let joint = joint.expect("the change is valid");
                assert_eq!(joint.auto_leave, auto_leave);
                assert_eq!(joint.voters, ids_of(wanted, Role::Voter));
                assert_eq!(joint.voters_outgoing, before.voters);
                assert_eq!(joint.leave_joint(), Ok(membership_of(wanted)), "{old:?} {changes:?}");
            }
        }
        assert_eq!(before, membership_of(old));
    });
    assert_eq!(accepted, 2 * (65 * 65 - 65));
}

#[test]
fn a_demoted_voter_votes_until_the_joint_configuration_is_left() {
    let old = Membership::of_voters((1..=3).map(replica));
    let changes = [Change::AddLearner(replica(2)), Change::AddLearner(replica(4))];
    let joint = old.enter_joint(&changes, false).unwrap();
    assert_eq!((&joint.learners, &joint.learners_next), (&vec![replica(4)], &vec![replica(2)]));
    assert!(joint.is_voter(replica(2)));
    let new = joint.leave_joint().unwrap();
    assert!(!new.is_voter(replica(2)));
    assert_eq!(new.learners, [replica(2), replica(4)]);
}

#[test]
fn the_order_of_joint_changes_does_not_matter() {
    for_each_joint_change(|old, _, changes| {
        let old = membership_of(old);
        let reversed: Vec<_> = changes.iter().rev().copied().collect();
        assert_eq!(old.enter_joint(changes, true).ok(), old.enter_joint(&reversed, true).ok());
    });
}

#[test]
fn one_invalid_change_rejects_the_whole_joint_change() {
    for_each_joint_change(|old, wanted, changes| {
        let before = membership_of(old);
        for at in (0..REPLICAS).filter(|&at| old[at] == wanted[at]) {
            let with_none = [changes, &[change_to(at, old[at])]].concat();
            assert_eq!(before.enter_joint(&with_none, true), Err(no_effect_error(at, old[at])));
        }
        for change in changes {
            for role in [Role::Absent, Role::Learner, Role::Voter] {
                let replica = change.replica();
                let twice = [changes, &[change_to(replica.get() as usize - 1, role)]].concat();
                assert_eq!(before.enter_joint(&twice, true), Err(ChangeError::Repeated { replica }));
            }
        }
    });
}

#[test]
fn joint_configuration_rejects_changes_until_it_is_left() {
    for_each_joint_change(|old, _, changes| {
        let old = membership_of(old);
        assert_eq!(old.leave_joint(), Err(ChangeError::NotJoint));
        let Ok(joint) = old.enter_joint(changes, true) else { return };
        let before = joint.clone();
        for at in 0..REPLICAS {
            for role in [Role::Absent, Role::Learner, Role::Voter] {
                let error = ChangeError::AlreadyJoint { replica: replica(at + 1) };
                assert_eq!(joint.simple(change_to(at, role)), Err(error));
                assert_eq!(joint.enter_joint(&[change_to(at, role)], true), Err(error));
            }
        }
        assert_eq!(joint, before);
    });
}

/// Checks all 2^12 combinations of the four lists over three replicas, whether valid or not, and also unsorted lists.
#[test]
fn broken_rule_detects_exactly_the_invalid_memberships() {
    let list = |bits: usize| (0..3).filter(|at| bits >> at & 1 == 1).map(|at| replica(at + 1)).collect();
    let mut valid = 0;
    for code in 0..2 * 8_usize.pow(4) {
        let membership = Membership {
            voters: list(code & 7),
            voters_outgoing: list(code >> 3 & 7),
            learners: list(code >> 6 & 7),
            learners_next: list(code >> 9 & 7),
            auto_leave: code >> 12 == 1,
        };
        assert_eq!(
            membership.broken_rule().is_none(),
            is_valid(&membership),
            "{membership:?}: {:?}",
            membership.broken_rule()
        );
        valid += usize::from(membership.broken_rule().is_none());
    }
    assert!(valid > 100, "{valid}");
    for voters in [vec![replica(2), replica(1)], vec![replica(1), replica(1)]] {
        assert!(Membership { voters, ..Membership::default() }.broken_rule().is_some());
    }
}

/// For every joint configuration and every combination of its members' votes or acknowledgements, compares the result
/// with a brute-force search over all quorums.
#[test]
fn joint_vote_and_commit_match_brute_force_over_all_quorums() {
    let sets = 0..1_usize << REPLICAS;
    let votes = assignments(&[None, Some(true), Some(false)]);
    let acks = assignments(&[0, 1, 2]);
    for (incoming, outgoing) in
        sets.clone().skip(1).flat_map(|incoming| sets.clone().map(move |outgoing| (incoming, outgoing)))
    {
        let list =
            |set: usize| (0..REPLICAS).filter(|at| set >> at & 1 == 1).map(|at| replica(at + 1)).collect();
        let voters = list(incoming);
        let voters_outgoing = list(outgoing);
        let membership = Membership { voters, voters_outgoing, ..Membership::default() };
        let quorums: Vec<_> = sets.clone().filter(|&set| is_quorum(&membership, set)).collect();
        let at = |id: ReplicaId| id.get() as usize - 1;
        for vote in &votes {
            let all = |set: usize, accepts: fn(Option<bool>) -> bool| {
                (0..REPLICAS).all(|at| set >> at & 1 == 0 || accepts(vote[at]))
            };
            let expected = if quorums.iter().any(|&set| all(set, |vote| vote == Some(true))) {
                VoteResult::Won
            } else if quorums.iter().any(|&set| all(set, |vote| vote != Some(false))) {
                VoteResult::Pending
            } else {
                VoteResult::Lost
            };
            assert_eq!(
                vote_result_joint(&membership, |id| vote[at(id)]),
                expected,
                "{membership:?} {vote:?}"
            );
        }
        for ack in &acks {
            let lowest = |set: usize| (0..REPLICAS).filter(|at| set >> at & 1 == 1).map(|at| ack[at]).min();
            let expected = quorums.iter().filter_map(|&set| lowest(set)).max().expect("there is a quorum");
            assert_eq!(
                committed_index_joint(&membership, |id| ack[at(id)]),
                expected,
                "{membership:?} {ack:?}"
            );
        }
    }
}
