//! A replica on an old copy of its storage never helps to erase an entry that it has forgotten.

use crate::group::{drain_messages, group_led_by_first, replica, settle, start};
use floe_raft::{Raft, ReplicaId};

/// Late enough that no replica still believes in an earlier leader.
const LATER: u64 = 60_000_000_000;

/// Returns a group whose first replica has lost a committed entry with its copy. Only the third one has that entry.
fn group_with_old_copy() -> Vec<Raft> {
    let mut group: Vec<_> = (1..=3).map(start).collect();
    group[0].campaign(0);
    while !group[0].is_leader() || group[0].commit() == 0 {
        for message in Vec::from_iter(group.iter_mut().flat_map(drain_messages)) {
            if message.to != replica(2) {
                group[message.to.get() as usize - 1].step(0, message).expect("the message is valid");
            }
        }
    }
    group[0] = start(1);
    group[0].mark_unconfirmed();
    group
}

/// Has the first `reachable` replicas campaign in turn, and returns the leader if one is elected.
fn elect(group: &mut [Raft], reachable: usize) -> Option<ReplicaId> {
    for at in (0..reachable).cycle().take(4 * reachable) {
        for raft in &mut group[..reachable] {
            raft.set_wedged(LATER, false);
        }
        group[at].campaign(LATER);
        settle(&mut group[..reachable], reachable);
    }
    group.iter().find(|raft| raft.is_leader()).map(Raft::id)
}

#[test]
fn copy_waits_for_the_voter_that_may_have_what_it_forgot() {
    let mut group = group_with_old_copy();
    assert_eq!(elect(&mut group, 2), None);
    assert_eq!(group[0].awaited_voters(), [replica(3)]);
    assert_eq!(elect(&mut group, 3), Some(replica(3)));
}

#[test]
fn group_of_copies_elects_a_leader_once_all_are_up() {
    let mut group: Vec<_> = (1..=3).map(start).collect();
    group.iter_mut().for_each(Raft::mark_unconfirmed);
    assert_eq!(elect(&mut group, 2), None);
    let leader = elect(&mut group, 3).expect("all voters have been heard");
    assert!(!group[leader.get() as usize - 1].is_unconfirmed());
    assert!(group.iter().all(|raft| raft.awaited_voters().is_empty()));
}

/// The copy cannot know whether it has helped to replace that leader.
#[test]
fn copy_does_not_follow_a_leader_from_before_its_start() {
    let mut group = group_led_by_first();
    group[1] = start(2);
    group[1].mark_unconfirmed();
    group[0].beat(LATER);
    settle(&mut group, 2);
    assert!(!group[0].is_leader() && group[1].is_unconfirmed());
}
