//! How quickly a leader finds the last entry that a divergent log shares with its own (paper §5.3). Both sides skip a
//! whole term per round trip, so the length of the logs does not matter.

use bytes::Bytes;
use floe_raft::{
    Body, Config, Entry, EntryKind, HardState, Index, Mark, Membership, Message, Raft, Ready, ReplicaId,
    Restored, Term,
};

/// The logs share `COMMON` entries. After those, each has `DIVERGENT` entries from up to `TERMS` terms.
const COMMON: u64 = 10;
const DIVERGENT: u64 = 1_000_000;
const TERMS: u64 = 50;
const ROUND_TRIPS_MAX: u64 = 55;

fn replica(number: u64) -> ReplicaId {
    ReplicaId::new(number).expect("not 0")
}

/// Builds a log of `COMMON` entries of term 1, followed by `divergent` entries that are divided evenly among `terms`.
fn log(divergent: u64, terms: impl Iterator<Item = Term> + Clone) -> Vec<Entry> {
    let count = terms.clone().count() as u64;
    let divergent = terms.flat_map(|term| (0..divergent / count).map(move |_| term));
    let all = (0..COMMON).map(|_| 1).chain(divergent);
    let kind = EntryKind::Command;
    let version = 0;
    let data = Bytes::new();
    let entry = |(index, term)| Entry { mark: Mark::new(term, index), kind, version, data: data.clone() };
    (1..).zip(all).map(entry).collect()
}

fn start(number: u64, term: Term, entries: Vec<Entry>) -> Raft {
    let restored = Restored {
        hard_state: HardState { term, vote: None, commit: COMMON },
        snapshot: Mark::ZERO,
        membership: Membership::of_voters((1..=3).map(replica)),
        entries,
        applied: 0,
    };
    Raft::new(replica(number), Config::default(), restored, 0, 7)
}

/// Returns all messages that `raft` wants to send. Its writes become durable immediately.
fn drain_messages(raft: &mut Raft, ready: &mut Ready) -> Vec<Message> {
    let mut messages = Vec::new();
    while raft.has_ready() {
        raft.ready(ready);
        if let Some(write) = ready.write {
            raft.persisted(write);
        }
        if let Some(index) = ready.committed.clone().last() {
            raft.applied(index);
        }
        messages.append(&mut ready.messages);
        messages.append(&mut ready.messages_after_persist);
    }
    messages
}

/// Lets replica 1 win replica 2's vote and replicate its log to it. Returns the number of rejected probes.
fn count_rejected_probes(leader: &mut Raft, follower: &mut Raft) -> u64 {
    const NOW: u64 = 1_000_000_000;
    let mut ready = Ready::default();
    let mut rejected = 0;
    leader.campaign(NOW);
    loop {
        for message in drain_messages(leader, &mut ready) {
            // Replica 3 is down.
            if message.to == replica(2) {
                follower.step(NOW, message).expect("the message is valid");
            }
        }
        let responses = drain_messages(follower, &mut ready);
        if responses.is_empty() {
            return rejected;
        }
        for response in responses {
            rejected += u64::from(matches!(response.body, Body::AppendRejected { .. }));
            leader.step(NOW, response).expect("the message is valid");
        }
        // The comparison is strict because the accepted probe also takes a round trip.
        assert!(rejected < ROUND_TRIPS_MAX, "{rejected} probes were rejected");
    }
}

fn last(raft: &Raft) -> (Index, Term) {
    (raft.last_mark().index, raft.last_mark().term)
}

/// The follower's divergent entries have even terms. The leader's have the odd terms in between in the first case, and
/// a single newer term in the second.
#[test]
fn conflict_search_takes_one_round_trip_per_divergent_term() {
    let even = (1..=TERMS).map(|n| 2 * n);
    let odd = (1..=TERMS).map(|n| 2 * n + 1);
    let newest = 2 * TERMS + 1;
    let leaders = [log(DIVERGENT, odd), log(DIVERGENT, [newest].into_iter())];
    for (case, entries) in leaders.into_iter().enumerate() {
        let mut leader = start(1, newest, entries);
        let mut follower = start(2, newest, log(DIVERGENT, even.clone()));
        let rejected = count_rejected_probes(&mut leader, &mut follower);
        assert!(leader.is_leader(), "case {case}");
        assert_eq!(last(&leader), last(&follower), "case {case}");
        assert_eq!(leader.commit(), leader.last_mark().index, "case {case}");
        assert!(rejected > 0, "case {case}: the logs agreed from the start");
    }
}
