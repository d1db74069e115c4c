//! A freshness stamp is valid only for the incarnation of the replica that made it.

use floe_raft::*;

const MS: Nanos = 1_000_000;

fn id(number: u64) -> ReplicaId {
    ReplicaId::new(number).expect("not 0")
}

/// Starts an incarnation of replica 1 of three, whose clock begins at 1 s.
fn start_incarnation(seed: u64) -> Raft {
    let restored = Restored {
        hard_state: HardState { term: 1, vote: None, commit: 0 },
        snapshot: Mark::ZERO,
        membership: Membership::of_voters([1, 2, 3].map(id)),
        entries: Vec::new(),
        applied: 0,
    };
    Raft::new(id(1), Config::default(), restored, 1000 * MS, seed)
}

/// Delivers a heartbeat that echoes the stamp `echo`, and returns the new stamp from the response.
fn deliver_heartbeat(raft: &mut Raft, now: Nanos, echo: u64) -> u64 {
    let stamp = LeaderStamp { sent_at_ns: 1, echo };
    let body = Body::Heartbeat { commit: 0, read_round: 0, stamp };
    raft.step(now, Message { from: id(2), to: id(1), term: 1, body }).expect("the message is valid");
    let mut ready = Ready::default();
    raft.ready(&mut ready);
    let stamp_of = |message: &Message| match message.body {
        Body::HeartbeatReply { stamp, .. } => Some(stamp.stamp),
        _ => None,
    };
    ready.messages.iter().find_map(stamp_of).expect("a heartbeat is answered")
}

/// Checks that the test below detects the bug that it guards against.
#[cfg(feature = "planted")]
#[test]
fn planted_stamp_without_incarnation_offset_is_detected() {
    Bug::plant(Some(Bug::StampOfFormerLife));
    let outcome = std::panic::catch_unwind(freshness_stamp_from_before_restart_is_ignored);
    Bug::plant(None);
    assert!(outcome.is_err());
}

/// After a follower restarts, the leader may still echo a stamp from its previous incarnation. The follower's clock has
/// started over and shows the same times again, so the old stamp must be ignored.
#[test]
fn freshness_stamp_from_before_restart_is_ignored() {
    let mut first = start_incarnation(7);
    let stamp = deliver_heartbeat(&mut first, 1500 * MS, 0);
    assert_eq!(first.fresh_at(), 0, "no stamp has been echoed yet");
    deliver_heartbeat(&mut first, 1600 * MS, stamp);
    assert_eq!(first.fresh_at(), 1500 * MS);
    let mut second = start_incarnation(8);
    deliver_heartbeat(&mut second, 2000 * MS, stamp);
    assert_eq!(second.fresh_at(), 0, "the stamp is from the previous incarnation");
    let stamp = deliver_heartbeat(&mut second, 2100 * MS, 0);
    deliver_heartbeat(&mut second, 2200 * MS, stamp);
    assert_eq!(second.fresh_at(), 2100 * MS);
}
