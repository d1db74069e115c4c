//! Changing the configuration of a running replica.

use crate::group::{drain_messages, group_led_by_first, replica};
use bytes::Bytes;
use floe_raft::{Body, Config, EntryKind, Message, Nanos, Raft};

const MS: Nanos = 1_000_000;

fn long_timeouts() -> Config {
    Config { election_timeout_min_ns: 5000 * MS, election_timeout_max_ns: 6000 * MS, ..Config::default() }
}

/// Proposes entries. Returns the messages for the second replica.
fn propose(leader: &mut Raft, entries: usize) -> Vec<Message> {
    for _ in 0..entries {
        leader
            .propose(0, EntryKind::Command, 0, Bytes::from_static(b"x"))
            .expect("the replica is the leader");
    }
    drain_messages(leader).into_iter().filter(|message| message.to == replica(2)).collect()
}

/// A follower's election timeout is raised after it receives an append but before it responds, and is then lowered
/// again. It must stay bound for as long as its response has promised.
#[test]
fn response_promises_no_longer_than_follower_is_bound_after_timeout_change() {
    let mut group = group_led_by_first();
    group[1].allow_promises(5000 * MS);
    let append = propose(&mut group[0], 1).remove(0);
    group[1].step(0, append).unwrap();
    group[1].set_config(0, long_timeouts());
    let Body::AppendAccepted { stamp, .. } = drain_messages(&mut group[1]).pop().unwrap().body else {
        panic!("the follower must accept the append")
    };
    group[1].set_config(0, Config::default());
    group[1].tick(stamp.promise_ns - 1);
    assert!(group[1].is_bound(), "it has promised {} ns", stamp.promise_ns);
}

#[test]
fn changing_election_timeouts_restarts_the_timers() {
    for mut raft in group_led_by_first() {
        raft.set_config(0, long_timeouts());
        assert!(raft.deadline() >= 5000 * MS);
        raft.set_config(1000 * MS, Config::default());
        assert!((1150 * MS..=1300 * MS).contains(&raft.deadline()));
    }
}

#[test]
fn appends_are_split_at_append_entries_max() {
    let mut group = group_led_by_first();
    group[0].set_append_entries_max(3);
    let entries = |message: Message| match message.body {
        Body::Append { entries, .. } => entries.len(),
        other => panic!("{other:?}"),
    };
    assert_eq!(propose(&mut group[0], 7).into_iter().map(entries).collect::<Vec<_>>(), [3, 3, 1]);
}
