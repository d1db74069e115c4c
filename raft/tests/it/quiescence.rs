//! What a quiesced leader remembers about its followers, and how it uses that when it wakes up.

use crate::group::{group_led_by_first, replica, settle};
use bytes::Bytes;
use floe_raft::{Body, Change, EntryKind, FeedState, FollowerStamp, Index, MembershipChange, Message, Raft};

/// Returns the leader's replication state and match index for each follower.
fn progress_of_followers(group: &[Raft]) -> Vec<(FeedState, Index)> {
    group[0].status().peers.iter().map(|peer| (peer.state, peer.matched)).collect()
}

/// Returns a group in which replica 3 died after the first entry. The other two have committed a second entry and then
/// quiesced.
fn quiet_without_the_third() -> Vec<Raft> {
    let mut group = group_led_by_first();
    for raft in group.iter_mut() {
        raft.allow_promises(100_000_000);
    }
    group[0].propose(0, EntryKind::Command, 0, Bytes::from_static(b"x")).expect("the replica is the leader");
    settle(&mut group, 2);
    assert!(group[0].lease().is_some());
    assert!(group[0].maybe_quiesce(0, |id| id == replica(2)), "{:?}", group[0].status());
    settle(&mut group, 2);
    assert_eq!([0, 1].map(|at| group[at].is_quiet()), [true; 2]);
    group
}

#[test]
fn quiet_leader_keeps_matched_indexes_and_has_no_lease() {
    let group = quiet_without_the_third();
    assert_eq!(progress_of_followers(&group), [(FeedState::Replicate, 2), (FeedState::Probe, 1)]);
    assert_eq!(group[0].held_by_all(), 1, "the leader keeps the entry that replica 3 lacks");
    assert_eq!(group[1].held_by_all(), 2, "a quiet follower keeps no entries for others");
    assert_eq!(group[0].lease(), None);
}

/// Otherwise a learner that has never responded could be promoted, and the group would wait for its vote forever.
#[test]
fn quiet_leader_remembers_which_follower_never_responded() {
    let mut group = group_led_by_first();
    let change = MembershipChange::Simple(Change::AddLearner(replica(4)));
    group[0].propose_membership(0, &change, false, b"").expect("the replica is the leader");
    settle(&mut group, 3);
    assert!(group[0].is_unheard(replica(4)));
    assert!(group[0].maybe_quiesce(0, |id| id != replica(4)), "{:?}", group[0].status());
    assert!(group[0].is_quiet() && group[0].is_unheard(replica(4)) && !group[0].is_unheard(replica(3)));
}

#[test]
fn woken_leader_replicates_to_caught_up_followers_and_probes_the_rest() {
    let mut group = quiet_without_the_third();
    group[0].propose(0, EntryKind::Command, 0, Bytes::from_static(b"y")).expect("the replica is the leader");
    assert_eq!(
        progress_of_followers(&group),
        [(FeedState::Replicate, 2), (FeedState::Probe, 1)],
        "waking must restore the progress"
    );
    settle(&mut group, 3);
    assert_eq!(progress_of_followers(&group), [(FeedState::Replicate, 3); 2]);
    assert_eq!([0, 1, 2].map(|at| group[at].applied_index()), [3; 3]);
}

/// A leader that has quiesced no longer knows which messages its followers have responded to.
#[test]
fn rejection_from_before_quiescence_does_not_reset_matched_index() {
    let mut group = group_led_by_first();
    group[0].propose(1, EntryKind::Command, 0, Bytes::from_static(b"x")).expect("the replica is the leader");
    // The third replica rejects a later append that has overtaken this entry. That response is delayed.
    let last = group[0].last_mark();
    let stamp = FollowerStamp { echo_ns: 2, ..FollowerStamp::default() };
    let body = Body::AppendRejected { prev: last, hint: group[2].last_mark(), stamp };
    let rejection = Message { from: replica(3), to: replica(1), term: last.term, body };
    settle(&mut group, 3);
    assert!(group[0].maybe_quiesce(3, |_| true), "{:?}", group[0].status());
    settle(&mut group, 3);

    group[0].step(4, rejection).expect("a valid message");
    assert_eq!(group[0].matched(replica(3)), last.index);
}
