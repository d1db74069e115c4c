//! Elections on disks whose syncs take longer than the election timeout.

use crate::group::replica;
use floe_raft::{Config, HardState, Mark, Membership, Message, Nanos, Raft, Ready, Restored, WriteId};
use std::collections::VecDeque;

const MS: Nanos = 1_000_000;

/// A write in progress, and the messages that wait for it.
struct PendingWrite {
    done_at: Nanos,
    id: Option<WriteId>,
    messages: Vec<Message>,
}

/// A replica whose writes all take the same time.
struct SlowReplica {
    raft: Raft,
    sync_ns: Nanos,
    writes: VecDeque<PendingWrite>,
}

impl SlowReplica {
    fn new(number: u64, seed: u64, sync_ns: Nanos) -> Self {
        let restored = Restored {
            hard_state: HardState::default(),
            snapshot: Mark::ZERO,
            membership: Membership::of_voters((1..=3).map(replica)),
            entries: Vec::new(),
            applied: 0,
        };
        let raft = Raft::new(replica(number), Config::default(), restored, 0, 3 * seed + number);
        Self { raft, sync_ns, writes: VecDeque::new() }
    }

    /// Advances to `now`, and returns the messages to send.
    fn turn(&mut self, now: Nanos) -> Vec<Message> {
        let mut messages = Vec::new();
        while let Some(write) = self.writes.pop_front_if(|write| write.done_at <= now) {
            if let Some(id) = write.id {
                self.raft.persisted(id);
            }
            messages.extend(write.messages);
        }
        self.raft.tick(now);
        while self.raft.has_ready() {
            let mut ready = Ready::default();
            self.raft.ready(&mut ready);
            if let Some(index) = ready.committed.clone().last() {
                self.raft.applied(index);
            }
            messages.extend(ready.messages);
            // Without a write of their own, the messages wait only for the earlier ones.
            let done_at = if ready.write.is_some() { now + self.sync_ns } else { now };
            self.writes.push_back(PendingWrite {
                done_at,
                id: ready.write,
                messages: ready.messages_after_persist,
            });
        }
        messages
    }
}

/// Runs a new group until it has a leader, for at most a minute.
fn elect(seed: u64, sync_ns: Nanos) -> Option<(Vec<SlowReplica>, Nanos)> {
    let mut group = Vec::from_iter((1..=3).map(|number| SlowReplica::new(number, seed, sync_ns)));
    for now in (0..60_000).map(|ms| ms * MS) {
        for message in Vec::from_iter(group.iter_mut().flat_map(|replica| replica.turn(now))) {
            group[message.to.get() as usize - 1].raft.step(now, message).expect("the message is valid");
        }
        if group.iter().all(|replica| replica.raft.leader().is_some()) {
            return Some((group, now));
        }
    }
    None
}

#[test]
fn group_elects_a_leader_although_syncs_outlast_the_election_timeout() {
    for (sync_ms, within_ms) in [(1, 1_000), (200, 10_000), (1_000, 45_000)] {
        for seed in 0..20 {
            let elected_ms = elect(seed, sync_ms * MS).map(|(_, now)| now / MS);
            assert!(elected_ms.is_some_and(|ms| ms < within_ms), "{sync_ms} ms, seed {seed}: {elected_ms:?}");
        }
    }
}

#[test]
fn failed_elections_do_not_delay_the_next_failover() {
    let (group, now) = elect(0, 1_000 * MS).expect("a leader is elected");
    for replica in group {
        assert!(replica.raft.deadline() <= now + Config::default().election_timeout_max_ns);
    }
}
