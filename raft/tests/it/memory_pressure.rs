//! Under memory pressure, a leader throttles replication only to the followers that the quorum does not need.

use crate::group::{group_led_by_first, settle};
use bytes::Bytes;
use floe_raft::{EntryKind, PeerStatus, Raft};

fn propose(group: &mut [Raft], entries: u64) {
    for _ in 0..entries {
        let proposed = group[0].propose(0, EntryKind::Command, 0, Bytes::from_static(b"x"));
        proposed.expect("the replica is the leader");
        settle(group, 2);
    }
}

fn peers(group: &[Raft]) -> Vec<PeerStatus> {
    group[0].status().peers
}

#[test]
fn memory_pressure_throttles_lagging_follower_but_not_the_quorum() {
    let mut group = group_led_by_first();
    group[0].set_pressed(true);
    propose(&mut group, 10);
    let last = group[0].last_mark().index;
    assert_eq!(group[0].commit(), last, "the quorum must not be throttled");
    assert_eq!((peers(&group)[0].matched, peers(&group)[1].in_flight_messages), (last, 1));
    group[0].set_pressed(false);
    propose(&mut group, 5);
    assert_eq!(
        peers(&group)[1].in_flight_messages,
        1 + 5,
        "each new entry gets an append, and the first also carries the backlog"
    );
}
