//! A minimal driver for three in-memory replicas, with no network or disk latency, so that only the cost of the Raft
//! core remains. Tests and benchmarks use it, including those of other crates.

use bytes::Bytes;
use floe_raft::{Config, EntryKind, HardState, Mark, Membership, Message, Raft, Ready, ReplicaId, Restored};
use std::collections::VecDeque;

const REPLICAS: u64 = 3;
/// A replica compacts its log after applying this many entries.
const COMPACT_EVERY: u64 = 4096;

/// Creates an empty replica of a group of three.
pub fn start(number: u64) -> Raft {
    let id = |number| ReplicaId::new(number).expect("numbers start at 1");
    let restored = Restored {
        hard_state: HardState::default(),
        snapshot: Mark::ZERO,
        membership: Membership::of_voters((1..=REPLICAS).map(id)),
        entries: Vec::new(),
        applied: 0,
    };
    Raft::new(id(number), Config::default(), restored, 0, 1)
}

/// Three replicas, of which the first is the leader.
pub struct Trio {
    replicas: Vec<Raft>,
    net: VecDeque<Message>,
    ready: Ready,
    /// The number of bytes that each replica has applied. This stands in for a state machine.
    applied_bytes: [u64; REPLICAS as usize],
    proposed: u64,
}

impl Trio {
    /// A group that has elected its first replica.
    #[allow(clippy::new_without_default, reason = "it runs an election")]
    pub fn new() -> Self {
        let mut trio = Self {
            replicas: (1..=REPLICAS).map(start).collect(),
            net: VecDeque::new(),
            ready: Ready::default(),
            applied_bytes: [0; REPLICAS as usize],
            proposed: 0,
        };
        trio.replicas[0].campaign(0);
        trio.settle();
        assert!(trio.replicas[0].is_leader(), "the only candidate must win");
        trio
    }

    /// Proposes a batch of `entries` entries, and returns when all three replicas have applied them.
    pub fn batch(&mut self, entries: u64, payload: &Bytes) {
        for _ in 0..entries {
            let proposed = self.replicas[0].propose(0, EntryKind::Command, 0, payload.clone());
            proposed.expect("the leader is stable, and has no uncommitted entries");
        }
        self.proposed += entries;
        self.settle();
    }

    fn settle(&mut self) {
        loop {
            for at in 0..self.replicas.len() {
                self.process_ready(at);
            }
            if self.net.is_empty() {
                return;
            }
            while let Some(message) = self.net.pop_front() {
                let to = message.to.get() as usize - 1;
                self.replicas[to].step(0, message).expect("the message is valid");
            }
        }
    }

    fn process_ready(&mut self, at: usize) {
        let raft = &mut self.replicas[at];
        let ready = &mut self.ready;
        while raft.has_ready() {
            self.applied_bytes[at] += carry_out(raft, ready);
            self.net.extend(ready.messages.drain(..));
            self.net.extend(ready.messages_after_persist.drain(..));
        }
    }

    /// Entries proposed so far.
    pub fn proposed(&self) -> u64 {
        self.proposed
    }

    /// Whether all three replicas have applied the leader's no-op entry and `entries` entries of `payload_len` bytes.
    pub fn all_have_applied(&self, entries: u64, payload_len: usize) -> bool {
        let bytes = entries * payload_len as u64;
        let has_applied_all = |raft: &Raft| raft.applied_index() == entries + 1;
        self.replicas.iter().all(has_applied_all)
            && self.applied_bytes.iter().all(|applied| *applied == bytes)
    }
}

/// Takes one `Ready`, persists its write and applies its committed entries. Returns the number of bytes applied.
pub fn carry_out(raft: &mut Raft, ready: &mut Ready) -> u64 {
    raft.ready(ready);
    if let Some(write) = ready.write {
        raft.persisted(write);
    }
    if ready.committed.is_empty() {
        return 0;
    }
    let committed = raft.slice(ready.committed.clone()).expect("not compacted yet");
    let bytes = committed.map(|entry| entry.data.len() as u64).sum();
    raft.applied(ready.committed.end - 1);
    if raft.applied_index() + 1 - raft.first_index() >= COMPACT_EVERY {
        raft.compact(raft.applied_index());
    }
    bytes
}
