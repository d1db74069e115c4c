//! Fuzzes a replica with messages from a faulty peer. Whatever a message contains, the replica must not panic, its
//! commit index must not decrease, and its committed entries must not change.
//!
//! Most fields are generated close to the real values, to find off-by-one errors. Some are extreme values, to find
//! overflows.

use bytes::Bytes;
use floe_checker::random::Random;
use floe_raft::{
    Body, Config, ENTRY_BYTES_MAX, Entry, EntryKind, FollowerStamp, HardState, Index, LeaderStamp, Mark,
    Membership, Message, Nonsense, Raft, Ready, ReplicaId, Restored, RoleKind, Term, WriteId,
};
use std::collections::BTreeMap;

const MS: u64 = 1_000_000;

/// Returns a number within 2 of one of `real_values`, or occasionally an extreme value.
fn near(random: &mut Random, real_values: &[u64]) -> u64 {
    if random.one_in(30) {
        let extremes = [0, u64::MAX, u64::MAX - 1, u64::MAX / 2, u64::MAX / 4, 1 << 40];
        return extremes[random.index(extremes.len())];
    }
    let real = real_values[random.index(real_values.len())];
    real.saturating_add(random.below(5)).saturating_sub(2)
}

fn id(number: u64) -> ReplicaId {
    ReplicaId::new(number).expect("not 0")
}

fn entry(term: Term, index: Index, data: &str) -> Entry {
    let data = Bytes::copy_from_slice(data.as_bytes());
    Entry { mark: Mark::new(term, index), kind: EntryKind::Command, version: 0, data }
}

fn message(from: u64, term: Term, body: Body) -> Message {
    Message { from: id(from), to: id(2), term, body }
}

fn append(prev: Mark, commit: Index, entries: Vec<Entry>) -> Body {
    Body::Append { prev, commit, held_by_all: 0, entries, stamp: LeaderStamp::default() }
}

/// The replica under test, with a minimal driver around it. It is replica 2 in a group of three voters and a learner.
struct FuzzedReplica {
    raft: Raft,
    ready: Ready,
    now: u64,
    writes: Vec<(WriteId, Option<Mark>)>,
    commit: Index,
    committed: BTreeMap<Index, Entry>,
}

impl FuzzedReplica {
    /// A follower in term 5. Its log begins after 4@2 (index@term), ends at 14@5, is fully durable, and is committed up
    /// to index 9.
    fn follower() -> Self {
        let terms = [2, 2, 3, 3, 3, 4, 5, 5, 5, 5];
        let restored = Restored {
            hard_state: HardState { term: 5, vote: Some(id(1)), commit: 9 },
            snapshot: Mark::new(2, 4),
            membership: Membership { learners: vec![id(4)], ..Membership::of_voters([id(1), id(2), id(3)]) },
            entries: (5..).zip(terms).map(|(index, term)| entry(term, index, "real")).collect(),
            applied: 4,
        };
        let raft = Raft::new(id(2), Config::default(), restored, 0, 7);
        let writes = Vec::new();
        let committed = BTreeMap::new();
        let mut replica = Self { raft, ready: Ready::default(), now: 0, writes, commit: 0, committed };
        replica.receive(message(1, 5, append(Mark::new(5, 14), 9, Vec::new())));
        replica.settle();
        replica
    }

    fn candidate() -> Self {
        let mut replica = Self::follower();
        replica.now += 10_000 * MS;
        replica.raft.campaign(replica.now);
        replica.receive(message(3, 6, Body::PreVoteReply { granted: true }));
        replica.settle();
        assert_eq!(replica.raft.status().role, RoleKind::Candidate);
        replica
    }

    fn leader() -> Self {
        let mut replica = Self::candidate();
        replica.receive(message(3, 6, Body::VoteReply { granted: true }));
        replica.settle();
        let stamp = FollowerStamp::default();
        replica.receive(message(3, 6, Body::AppendAccepted { matched: 15, stamp }));
        replica.settle();
        assert!(replica.raft.is_leader() && replica.raft.commit() == 15, "{:?}", replica.raft.status());
        replica
    }

    fn receive(&mut self, message: Message) {
        let _ = self.raft.step(self.now, message);
        self.check();
    }

    /// Processes one `Ready`, but leaves its write in flight.
    fn take_ready(&mut self) {
        self.raft.ready(&mut self.ready);
        let snapshot = self.ready.snapshot.take().map(|install| install.mark);
        self.writes.extend(self.ready.write.map(|write| (write, snapshot)));
        if let Some(last) = self.ready.committed.clone().last() {
            self.raft.applied(last);
        }
    }

    fn persist(&mut self) {
        for (write, snapshot) in std::mem::take(&mut self.writes) {
            self.raft.persisted(write);
            if let Some(mark) = snapshot {
                self.raft.snapshot_installed(mark);
            }
        }
        self.check();
    }

    fn settle(&mut self) {
        while self.raft.has_ready() || !self.writes.is_empty() {
            self.take_ready();
            self.persist();
        }
    }

    fn check(&mut self) {
        let commit = self.raft.commit();
        assert!(commit >= self.commit, "commit fell from {} to {commit}", self.commit);
        self.commit = commit;
        let first = self.raft.first_index();
        for (&index, known) in self.committed.range(first..) {
            let held = self.raft.entries(index, index, 0);
            assert_eq!(held.first(), Some(known), "a committed entry has changed");
        }
        let first_unchecked = self.committed.last_key_value().map_or(0, |(&last, _)| last) + 1;
        for entry in self.raft.entries(first.max(first_unchecked), commit, usize::MAX) {
            self.committed.insert(entry.mark.index, entry);
        }
    }

    // --- messages from a faulty peer

    fn index(&self, random: &mut Random) -> Index {
        let raft = &self.raft;
        let real_values = [
            raft.first_index(),
            raft.commit(),
            raft.last_mark().index,
            raft.durable_index(),
            raft.applied_index(),
        ];
        near(random, &real_values)
    }

    fn mark(&self, random: &mut Random) -> Mark {
        let index = self.index(random);
        let term = self.raft.term_at(index);
        match term {
            Some(term) if !random.one_in(4) => Mark::new(term, index),
            _ => Mark::new(near(random, &[self.raft.term()]), index),
        }
    }

    fn entries(&self, random: &mut Random, prev: Mark) -> Vec<Entry> {
        let mut entries = Vec::new();
        let mut term = prev.term;
        for offset in 1..=random.below(9) {
            let mut index = prev.index.wrapping_add(offset);
            term = match random.below(8) {
                0 => near(random, &[self.raft.term()]),
                1 => term.saturating_add(1),
                _ => self.raft.term_at(index).unwrap_or(term),
            };
            if random.one_in(40) {
                index = self.index(random);
            }
            entries.push(entry(term, index, "fake"));
        }
        entries
    }

    fn membership(random: &mut Random) -> Membership {
        let mut list = |most: u64| (0..random.below(most)).map(|_| id(1 + random.below(6))).collect();
        let voters = list(5);
        let voters_outgoing = list(2);
        let learners = list(3);
        let learners_next = list(2);
        Membership { voters, voters_outgoing, learners, learners_next, auto_leave: true }
    }

    fn body(&self, random: &mut Random) -> Body {
        let stamp = LeaderStamp { sent_at_ns: random.next_u64(), echo: random.next_u64() };
        let follower_stamp = FollowerStamp {
            echo_ns: random.next_u64(),
            promise_ns: random.next_u64(),
            stamp: random.next_u64(),
        };
        let granted = !random.one_in(3);
        let read_round = near(random, &[0, 3]);
        let context = random.below(4);
        match random.below(21) {
            0 => Body::PreVote { last: self.mark(random) },
            1 => Body::PreVoteReply { granted },
            2 => Body::Vote { last: self.mark(random), transfer: granted },
            3 => Body::VoteReply { granted },
            4 => Body::AppendRejected {
                prev: self.mark(random),
                hint: self.mark(random),
                stamp: follower_stamp,
            },
            5 | 6 => Body::Heartbeat { commit: self.index(random), read_round, stamp },
            7 => Body::HeartbeatReply { read_round, stamp: follower_stamp },
            8 => Body::TimeoutNow,
            9 => Body::ReadIndex { context },
            10 => Body::ReadIndexReply { context, index: self.index(random) },
            11 => Body::ReadIndexRejected { context },
            12 => {
                let valid = random.one_in(2).then(|| self.raft.membership().clone());
                let membership = valid.unwrap_or_else(|| Self::membership(random));
                Body::InstallSnapshot { mark: self.mark(random), membership, stamp }
            }
            13..15 => Body::AppendAccepted { matched: self.index(random), stamp: follower_stamp },
            15 => Body::AppendFull { matched: self.index(random), stamp: follower_stamp },
            _ => {
                let prev = self.mark(random);
                let entries = self.entries(random, prev);
                let commit = self.index(random);
                let held_by_all = self.index(random);
                Body::Append { prev, commit, held_by_all, entries, stamp }
            }
        }
    }

    fn receive_random_message(&mut self, random: &mut Random) {
        let term = if random.one_in(2) { self.raft.term() } else { near(random, &[self.raft.term()]) };
        let body = self.body(random);
        let to = if random.one_in(20) { id(3) } else { id(2) };
        self.receive(Message { from: id(1 + random.below(5)), to, term, body });
    }

    /// Advances the clock and performs one random step of normal operation.
    fn step_normally(&mut self, random: &mut Random) {
        self.now += random.below(50) * MS;
        match random.below(12) {
            0 => self.raft.tick(self.now),
            1 => self.raft.beat(self.now),
            2 => drop(self.raft.propose(self.now, EntryKind::Command, 0, Bytes::from_static(b"own"))),
            3 => drop(self.raft.read_index(self.now, random.below(4))),
            4..8 => self.take_ready(),
            8 | 9 => self.persist(),
            10 => {
                for peer in 1..=4 {
                    self.raft.report_snapshot(id(peer), random.one_in(2));
                }
            }
            _ => self.raft.compact(self.raft.applied_index()),
        }
        self.check();
    }
}

fn fuzz(make: fn() -> FuzzedReplica) {
    for seed in 0..600 {
        let mut random = Random::new(seed);
        let mut replica = make();
        for _ in 0..60 {
            replica.receive_random_message(&mut random);
            replica.step_normally(&mut random);
        }
        replica.settle();
    }
}

#[test]
fn follower_keeps_committed_entries_under_fuzzed_messages() {
    fuzz(FuzzedReplica::follower);
}

#[test]
fn candidate_keeps_committed_entries_under_fuzzed_messages() {
    fuzz(FuzzedReplica::candidate);
}

#[test]
fn leader_keeps_committed_entries_under_fuzzed_messages() {
    fuzz(FuzzedReplica::leader);
}

/// Delivers a message, and checks that the replica rejects it with `expected` and does not change its state.
fn assert_rejected(replica: &mut FuzzedReplica, from: u64, term: Term, body: Body, expected: Nonsense) {
    let before = replica.raft.status();
    let text = format!("{body:?}");
    assert_eq!(replica.raft.step(replica.now, message(from, term, body)), Err(expected), "{text}");
    assert_eq!(replica.raft.status(), before, "{text}");
    assert!(!replica.raft.has_ready(), "a rejected message must get no response: {text}");
}

#[test]
fn append_that_conflicts_with_committed_entry_is_rejected() {
    let mut replica = FuzzedReplica::follower();
    let fake = || (6..12).map(|index| entry(5, index, "fake")).collect();
    let expected = Nonsense::ContradictsCommitted(Mark::new(5, 6));
    for term in [5, 8] {
        assert_rejected(&mut replica, 1, term, append(Mark::new(2, 5), 11, fake()), expected);
    }
    let prev = Mark::new(4, 9);
    let expected = Nonsense::ContradictsCommitted(Mark::new(4, 9));
    assert_rejected(&mut replica, 1, 5, append(prev, 9, Vec::new()), expected);
}

#[test]
fn append_with_malformed_entries_or_huge_numbers_is_rejected() {
    let mut replica = FuzzedReplica::follower();
    let prev = Mark::new(5, 14);
    for entries in [
        vec![entry(5, 16, "a gap")],
        vec![entry(5, 15, "twice"), entry(5, 15, "twice")],
        vec![entry(6, 15, "of a later term than the message")],
        vec![entry(4, 15, "back in term")],
    ] {
        assert_rejected(&mut replica, 1, 5, append(prev, 9, entries), Nonsense::EntriesOutOfOrder);
    }
    let data = Bytes::from(vec![0; ENTRY_BYTES_MAX + 1]);
    let long = Entry { data, ..entry(5, 15, "") };
    assert_rejected(&mut replica, 1, 5, append(prev, 9, vec![long]), Nonsense::EntryTooLong);
    let far = append(Mark::new(5, u64::MAX), 9, vec![entry(5, 0, "wraps")]);
    assert_rejected(&mut replica, 1, 5, far, Nonsense::NumberTooLarge);
    let entries = Vec::new();
    let stamp = LeaderStamp::default();
    let held = Body::Append { prev, commit: 9, held_by_all: u64::MAX, entries, stamp };
    assert_rejected(&mut replica, 1, 5, held, Nonsense::NumberTooLarge);
    assert_rejected(&mut replica, 1, u64::MAX, append(prev, 9, Vec::new()), Nonsense::NumberTooLarge);
}

#[test]
fn snapshot_with_invalid_membership_or_term_is_rejected() {
    let mut replica = FuzzedReplica::follower();
    let group = replica.raft.membership().clone();
    let snapshot = |mark, membership: &Membership| Body::InstallSnapshot {
        mark,
        membership: membership.clone(),
        stamp: LeaderStamp::default(),
    };
    let voters = |voters: &[u64]| Membership {
        voters: voters.iter().map(|&number| id(number)).collect(),
        ..Membership::default()
    };
    let both = Membership { learners: vec![id(3)], ..voters(&[1, 2, 3]) };
    let demoted_stranger = Membership { learners_next: vec![id(4)], ..voters(&[1, 2, 3]) };
    let nothing_to_leave = Membership { auto_leave: true, ..voters(&[1, 2, 3]) };
    let impossible =
        [voters(&[]), voters(&[1, 1]), voters(&[2, 1]), both, demoted_stranger, nothing_to_leave];
    for bad in impossible {
        assert_rejected(&mut replica, 1, 5, snapshot(Mark::new(5, 20), &bad), Nonsense::BadSnapshot);
    }
    assert_rejected(&mut replica, 1, 5, snapshot(Mark::new(6, 20), &group), Nonsense::BadSnapshot);
    // Entry 9@3 is committed, so index 20 cannot have an older term, and index 8 cannot have a different one.
    for mark in [Mark::new(2, 20), Mark::new(5, 8)] {
        assert_rejected(&mut replica, 1, 5, snapshot(mark, &group), Nonsense::ContradictsCommitted(mark));
    }
}

#[test]
fn response_for_unsent_index_or_read_round_is_rejected() {
    let mut replica = FuzzedReplica::leader();
    let stamp = FollowerStamp::default();
    let beyond = Nonsense::BeyondLog(16);
    assert_rejected(&mut replica, 3, 6, Body::AppendAccepted { matched: 16, stamp }, beyond);
    let prev = Mark::new(6, 16);
    let hint = Mark::ZERO;
    assert_rejected(&mut replica, 3, 6, Body::AppendRejected { prev, hint, stamp }, beyond);
    // If the leader accepted this response, it would count as the confirmation of a future ReadIndex round.
    let round = Body::HeartbeatReply { read_round: 1, stamp };
    assert_rejected(&mut replica, 3, 6, round, Nonsense::UnknownRound(1));
}
