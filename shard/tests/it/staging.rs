//! A state machine with its own files receives a leader's snapshot. It stages each chunk on disk, returns a reference
//! to the resulting files, and installs them. If the transfer fails, the files are discarded.
//!
//! `follower_snapshots.rs` uses the same machine for the opposite direction, in which it saves a full snapshot for a
//! follower.

use crate::cluster::addr;
use bytes::Bytes;
use floe_raft::{Body, LeaderStamp, Mark, Message, ReplicaId};
use floe_shard::Record;
use floe_shard::testing::Turns;
use floe_shard::*;
use std::sync::{Arc, Mutex};

const FILE_REFERENCES: &[u8] = b"names files";
const CHUNK: usize = 4096;

type Calls = Arc<Mutex<Vec<&'static str>>>;

/// A state machine with files that records the calls that it receives.
#[derive(Default)]
pub struct StagingStore {
    rows: MemoryStore,
    calls: Calls,
    /// The snapshot bytes that have been staged.
    staged: Arc<Mutex<Vec<u8>>>,
    /// The size that the machine reports.
    pub size_bytes: u64,
}

fn record(calls: &Calls, call: &'static str) {
    calls.lock().expect("the lock is not poisoned").push(call);
}

impl StateMachine for StagingStore {
    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
        self.rows.check(payload, range)
    }
    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        self.rows.apply(at, payload, range)
    }
    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult {
        self.rows.read(query, range)
    }
    fn dump(&self) -> Box<dyn Dump> {
        self.rows.dump()
    }
    fn has_files(&self) -> bool {
        true
    }
    fn flush(&mut self, _: &DumpHead) -> Option<Box<dyn Dump>> {
        Some(Box::new(Bytes::from_static(FILE_REFERENCES)))
    }
    fn stage(&mut self) -> Box<dyn Stage> {
        record(&self.calls, "stage");
        Box::new(ChunkStage(self.staged.clone()))
    }
    fn unstage(&mut self) {
        record(&self.calls, "unstage");
    }
    fn restore(&mut self, snapshot: &Bytes) -> Result<(), BadPayload> {
        assert_eq!(snapshot, FILE_REFERENCES);
        record(&self.calls, "restore");
        Ok(())
    }
    fn installed(&mut self) {
        record(&self.calls, "installed");
    }
    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }
    fn state_hash(&self) -> u64 {
        0
    }
}

struct ChunkStage(Arc<Mutex<Vec<u8>>>);

impl Stage for ChunkStage {
    fn take(&mut self, chunk: Bytes) -> Job {
        let staged = self.0.clone();
        Box::new(move || {
            staged.lock().expect("the lock is not poisoned").extend_from_slice(&chunk);
            Ok(JobDone::Done)
        })
    }
    fn finish(&mut self, head: &DumpHead) -> Job {
        assert_eq!(head.mark, OFFERED);
        Box::new(|| Ok(JobDone::Staged(Bytes::from_static(FILE_REFERENCES))))
    }
}

const OFFERED: Mark = Mark { term: 1, index: 1000 };

/// Node 2, a follower that receives a snapshot from node 1.
struct Follower {
    multi: MultiRaft,
    descriptor: Descriptor,
    calls: Calls,
    staged: Arc<Mutex<Vec<u8>>>,
    /// The snapshot's file.
    file: Bytes,
    /// The offsets and lengths of the chunks that the follower has requested.
    pulled: Vec<(u64, u32)>,
    stagings: Vec<(u64, Job)>,
}

impl Follower {
    fn new() -> Self {
        let config = ShardConfig { snapshot_chunk_bytes: CHUNK as u32, ..ShardConfig::default() };
        let mut multi = MultiRaft::new(addr(1), config, 1, 7);
        let descriptor = pre_split(&[0, 1, 2].map(|node| addr(node).node), 1, 3).remove(0);
        let machine = StagingStore::default();
        let calls = machine.calls.clone();
        let staged = machine.staged.clone();
        multi.bootstrap(0, descriptor.clone(), Box::new(machine));
        for node in [0, 2] {
            multi.peer_up(0, addr(node), 1);
        }
        let file = snapshot_at(OFFERED, &descriptor);

        let mut follower =
            Self { multi, descriptor, calls, staged, file, pulled: Vec::new(), stagings: Vec::new() };
        follower.turns();
        follower
    }

    /// Runs turns until no work is left, and returns their combined output. WAL writes are durable immediately.
    fn turns(&mut self) -> Turns {
        let mut all = Turns::default();
        while self.multi.has_work() {
            let mut out = Turns::default();
            out.run(&mut self.multi, 0);
            self.multi.persisted(&out.persists);
            all.writes.append(&mut out.writes);
            all.snapshot_saves.append(&mut out.snapshot_saves);
            all.snapshot_removes.append(&mut out.snapshot_removes);
            self.stagings.append(&mut out.stagings);
            let messages = out.sends.values().flat_map(|batch| &batch.messages);
            self.pulled.extend(messages.filter_map(|message| match message {
                PeerMessage::SnapshotPull { offset, len, .. } => Some((*offset, *len)),
                _ => None,
            }));
        }
        all
    }

    fn replica(&self, node: usize) -> ReplicaId {
        self.descriptor.replica_on(addr(node).node).expect("the node has a replica").replica
    }

    fn deliver(&mut self, peer: usize, message: PeerMessage) -> Turns {
        let mut batch = PeerBatch { messages: vec![message], ..PeerBatch::default() };
        self.multi.receive(0, addr(peer), &mut batch);
        self.turns()
    }

    fn offer(&mut self) {
        let shard = self.descriptor.shard;
        let from = self.replica(0);
        let to = self.replica(1);
        let len = self.file.len() as u64;
        let generation = 9;
        self.deliver(
            0,
            PeerMessage::SnapshotOffer { shard, from, to, term: 1, generation, mark: OFFERED, len },
        );
    }

    /// Delivers all chunks that the follower has requested.
    fn send_pulled(&mut self) {
        let shard = self.descriptor.shard;
        let from = self.replica(0);
        let to = self.replica(1);
        for (offset, len) in std::mem::take(&mut self.pulled) {
            let data = self.file.slice(offset as usize..offset as usize + len as usize);
            self.deliver(0, PeerMessage::SnapshotChunk { shard, from, to, generation: 9, offset, data });
        }
    }

    /// Runs the single pending job, which stages one part of the snapshot.
    fn run_staging(&mut self) -> Turns {
        assert_eq!(self.stagings.len(), 1, "chunks are staged one at a time");
        let (token, job) = self.stagings.remove(0);
        self.multi.job_done(token, job());
        self.turns()
    }

    /// Receives the whole snapshot, and returns the generation under which it is saved.
    fn receive_snapshot(&mut self) -> u64 {
        self.offer();
        assert_eq!(self.calls(), ["stage"]);
        loop {
            self.send_pulled();
            let out = self.run_staging();
            if let [save] = &out.snapshot_saves[..] {
                return save.generation;
            }
        }
    }

    fn complete_save(&mut self, generation: u64, ok: Result<u64, String>) -> Turns {
        self.multi.snapshot_saved(self.descriptor.shard, self.replica(1), generation, ok);
        self.turns()
    }

    fn calls(&self) -> Vec<&'static str> {
        std::mem::take(&mut *self.calls.lock().expect("the lock is not poisoned"))
    }

    fn staged(&self) -> Vec<u8> {
        std::mem::take(&mut *self.staged.lock().expect("the lock is not poisoned"))
    }
}

fn body() -> Bytes {
    (0..10 * CHUNK + 7).map(|at| (at / 100) as u8).collect()
}

/// Returns the file of a snapshot that was taken at `mark`.
fn snapshot_at(mark: Mark, descriptor: &Descriptor) -> Bytes {
    let membership = descriptor.membership();
    let descriptor = descriptor.clone();
    let head = DumpHead { shard: descriptor.shard, mark, descriptor, membership };
    encode_snapshot(&head, &body()).into()
}

#[test]
fn staged_snapshot_is_installed_by_reference_to_its_files() {
    let mut follower = Follower::new();
    let generation = follower.receive_snapshot();
    assert_eq!(follower.staged(), body());
    let out = follower.complete_save(generation, Ok(100));
    let installs = |write: &Record| matches!(write, Record::SnapshotInstall { mark, .. } if *mark == OFFERED);
    assert!(out.writes.iter().any(installs), "{:?}", out.writes);
    assert_eq!((follower.calls(), out.snapshot_removes), (vec!["restore", "installed"], vec![]));
    assert_eq!(follower.multi.outbox().stats().installs, 1);
}

#[test]
fn follower_pulls_chunks_only_as_fast_as_it_stages_them() {
    let mut follower = Follower::new();
    follower.offer();
    let chunk = CHUNK as u64;
    assert_eq!(follower.pulled, [(0, CHUNK as u32), (chunk, CHUNK as u32)]);
    follower.send_pulled();
    assert_eq!(follower.pulled, [], "no pull should be sent while two chunks are unstaged");
    for at in 2..6 {
        follower.run_staging();
        assert_eq!(
            follower.pulled,
            [(at * chunk, CHUNK as u32)],
            "each staged chunk should allow one more pull"
        );
        follower.send_pulled();
    }
}

#[test]
fn slow_staging_sends_keepalive_instead_of_timing_out() {
    let mut follower = Follower::new();
    follower.offer();
    follower.send_pulled();
    let timeout = 100 * ShardConfig::default().raft.election_timeout_max_ns;
    follower.multi.tick(timeout);
    follower.turns();
    assert_eq!(follower.pulled, [(0, 0)], "the follower should send a keepalive");
    follower.pulled.clear();
    follower.run_staging();
    assert_eq!(follower.pulled, [(2 * CHUNK as u64, CHUNK as u32)]);
}

#[test]
fn failed_staging_aborts_transfer_and_next_offer_is_accepted() {
    let mut follower = Follower::new();
    follower.offer();
    follower.send_pulled();
    let (token, _) = follower.stagings.remove(0);
    follower.multi.job_done(token, Err("the disk is full".into()));
    follower.turns();
    assert_eq!(follower.calls(), ["stage", "unstage"]);
    // The next offer is still accepted.
    follower.pulled.clear();
    follower.receive_snapshot();
}

#[test]
fn staging_result_of_aborted_transfer_is_ignored() {
    let mut follower = Follower::new();
    follower.offer();
    follower.send_pulled();
    let (token, _) = follower.stagings.remove(0);
    follower.offer();
    assert_eq!(follower.calls(), ["stage", "unstage", "stage"]);
    follower.send_pulled();
    follower.multi.job_done(token, Ok(JobDone::Done));
    follower.turns();
    assert_eq!(
        (follower.stagings.len(), &follower.pulled[..]),
        (1, &[][..]),
        "the new transfer should still wait for its first chunk"
    );
}

#[test]
fn staged_snapshot_with_bad_checksum_is_discarded() {
    let mut follower = Follower::new();
    let mut bytes = follower.file.to_vec();
    let at = bytes.len() / 2;
    bytes[at] ^= 1;
    follower.file = bytes.into();
    follower.offer();
    while follower.multi.outbox().stats().bad_snapshots == 0 {
        follower.send_pulled();
        let out = follower.run_staging();
        assert_eq!(out.snapshot_saves.len(), 0);
    }
    assert_eq!(follower.calls(), ["stage", "unstage"]);
}

#[test]
fn snapshot_that_differs_from_offer_is_rejected_at_its_header() {
    let mut follower = Follower::new();
    follower.file = snapshot_at(Mark::new(1, OFFERED.index + 1), &follower.descriptor);
    follower.offer();
    follower.send_pulled();
    assert_eq!(
        (follower.multi.outbox().stats().bad_snapshots, follower.calls()),
        (1, vec!["stage", "unstage"])
    );
}

#[test]
fn failed_save_discards_staged_snapshot_and_next_offer_is_accepted() {
    let mut follower = Follower::new();
    let generation = follower.receive_snapshot();
    let out = follower.complete_save(generation, Err("the disk is full".into()));
    assert_eq!((follower.calls(), out.snapshot_removes.len()), (vec!["unstage"], 1));
    // The next offer is still accepted.
    follower.receive_snapshot();
}

#[test]
fn snapshot_staged_from_deposed_leader_is_discarded() {
    let mut follower = Follower::new();
    let generation = follower.receive_snapshot();
    let shard = follower.descriptor.shard;
    let epoch = follower.descriptor.epoch;
    let body = Body::Heartbeat { commit: 0, read_round: 0, stamp: LeaderStamp::default() };
    let message = Message { from: follower.replica(2), to: follower.replica(1), term: 2, body };
    follower.deliver(2, PeerMessage::Raft { shard, epoch, message });
    let out = follower.complete_save(generation, Ok(100));
    assert_eq!((follower.calls(), out.snapshot_removes.len()), (vec!["unstage"], 1));
    assert_eq!(follower.multi.outbox().stats().installs, 0);
}
