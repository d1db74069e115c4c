//! `Raft::held_by_all`, the index up to which every replica is known to hold the log. Leaders send it to their
//! followers, which keep it through elections.

use crate::group::{group_led_by_first, replica, settle};
use bytes::Bytes;
use floe_raft::{Body, EntryKind, Index, Message, Nanos, Raft};

/// A time at which all promises to a leader have expired.
const LATER: Nanos = 10_000_000_000;

fn put(raft: &mut Raft) {
    raft.propose(0, EntryKind::Command, 0, Bytes::from_static(b"x")).expect("the replica is the leader");
}

fn held(group: &[Raft]) -> Vec<Index> {
    group.iter().map(Raft::held_by_all).collect()
}

/// Returns a group in which replicas 1 and 2 hold two entries, while replica 3 has received only the first.
fn group_with_lagging_third() -> Vec<Raft> {
    let mut group = group_led_by_first();
    put(&mut group[0]);
    settle(&mut group, 2);
    group
}

#[test]
fn followers_learn_held_by_all_from_appends() {
    let mut group = group_with_lagging_third();
    assert_eq!(held(&group)[..2], [1; 2], "the third lacks the second entry");
    group[0].report_unreachable(replica(3));
    put(&mut group[0]);
    settle(&mut group, 3);
    assert_eq!(group[0].held_by_all(), 3);
    put(&mut group[0]);
    settle(&mut group, 3);
    assert!(
        held(&group)[1..].iter().all(|held| *held >= 3),
        "the next append carries the new value: {:?}",
        held(&group)
    );
}

#[test]
fn candidate_keeps_held_by_all() {
    let mut group = group_with_lagging_third();
    group[1].campaign(LATER);
    assert!(group[1].is_candidate());
    assert_eq!(group[1].held_by_all(), 1);
}

#[test]
fn deposed_leader_keeps_held_by_all() {
    let mut group = group_with_lagging_third();
    let last = group[1].last_mark();
    let term = group[0].term() + 1;
    let body = Body::Vote { last, transfer: true };
    group[0]
        .step(LATER, Message { from: replica(2), to: replica(1), term, body })
        .expect("the message is valid");
    assert!(!group[0].is_leader());
    assert_eq!(group[0].held_by_all(), 1);
}

/// The new leader has had no response from replica 3 yet, so it cannot know which entries all replicas hold.
#[test]
fn new_leader_resets_held_by_all_while_a_follower_is_silent() {
    let mut group = group_with_lagging_third();
    group[0].transfer_leadership(0, replica(2)).expect("the target is another voter");
    settle(&mut group, 2);
    assert!(group[1].is_leader());
    assert_eq!(held(&group)[..2], [0; 2], "the third is silent");
}

/// Replica 3 restarts without an entry that it has acknowledged, as if its disk had lost the newest WAL segment.
#[test]
fn leader_resends_acknowledged_entries_that_a_follower_has_lost() {
    let mut group = group_led_by_first();
    let restored = floe_raft::Restored {
        hard_state: group[2].hard_state(),
        snapshot: Default::default(),
        membership: group[2].membership().clone(),
        entries: group[2].entries(1, 1, usize::MAX),
        applied: 0,
    };
    put(&mut group[0]);
    settle(&mut group, 3);
    assert_eq!(group[0].matched(replica(3)), 2);
    group[2] = Raft::new(replica(3), floe_raft::Config::default(), restored, 0, 1);
    group[0].propose(1, EntryKind::Command, 0, Bytes::new()).expect("the replica is the leader");
    settle(&mut group, 3);
    assert_eq!(group[0].matched(replica(3)), 3);
}
