//! When a follower needs entries that were compacted, a state machine with files saves a full snapshot just for it. No
//! WAL record refers to that snapshot, no other shard's snapshot waits for it, and it is deleted once the follower has
//! received it.

use crate::cluster::addr;
use crate::staging::StagingStore;
use bytes::Bytes;
use floe_raft::{Body, FollowerStamp, Mark, Message, ReplicaId};
use floe_shard::testing::{Request, Turns};
use floe_shard::*;
use floe_shard::{Event, Record, SnapshotRemove, SnapshotSave};
use std::assert_matches;
use std::collections::BTreeMap;

const MS: u64 = 1_000_000;
const SHARD_BYTES: u64 = 1000;

/// The only voter of several shards. Each shard also has a learner, whose responses the test scripts.
struct Leader {
    multi: MultiRaft,
    descriptors: Vec<Descriptor>,
    /// For each shard, the `prev` mark of the last append that was sent to its learner.
    last_prev: BTreeMap<ShardId, Mark>,
    now: u64,
}

impl Leader {
    fn new(shards: usize) -> Self {
        let flush_log_bytes = 4096;
        let log_bytes_max = 4096;
        let snapshots_in_flight = 1;
        let config =
            ShardConfig { flush_log_bytes, log_bytes_max, snapshots_in_flight, ..ShardConfig::default() };
        let mut multi = MultiRaft::new(addr(0), config, 1, 7);
        let mut descriptors = pre_split(&[addr(0).node, addr(1).node], shards as _, 2);
        for descriptor in &mut descriptors {
            let mut places = descriptor.replicas.to_vec();
            let learner =
                places.iter_mut().find(|place| place.node == addr(1).node).expect("the node has a replica");
            learner.role = ReplicaRole::Learner;
            descriptor.replicas = places.into();
            let mut machine = StagingStore::default();
            machine.size_bytes = SHARD_BYTES;
            multi.bootstrap(0, descriptor.clone(), Box::new(machine));
        }
        multi.peer_up(0, addr(1), 1);
        let mut leader = Self { multi, descriptors, last_prev: BTreeMap::new(), now: 0 };
        while leader.multi.leadership().leading() < shards {
            leader.now += 10 * MS;
            leader.multi.tick(leader.now);
            leader.turns();
        }
        leader
    }

    /// Runs turns until no work is left, and returns their combined output. WAL writes are durable immediately.
    fn turns(&mut self) -> Turns {
        let mut all = Turns::default();
        while self.multi.has_work() {
            let mut out = Turns::default();
            out.run(&mut self.multi, self.now);
            self.multi.persisted(&out.persists);
            all.events.append(&mut out.events);
            all.writes.append(&mut out.writes);
            all.snapshot_saves.append(&mut out.snapshot_saves);
            all.snapshot_removes.append(&mut out.snapshot_removes);
            all.snapshot_reads.append(&mut out.snapshot_reads);
            for (to, mut batch) in out.sends {
                for message in &batch.messages {
                    if let PeerMessage::Raft { shard, message, .. } = message
                        && let Body::Append { prev, .. } = message.body
                    {
                        self.last_prev.insert(*shard, prev);
                    }
                }
                all.sends.entry(to).or_default().messages.append(&mut batch.messages);
            }
        }
        all
    }

    /// Puts a value of the given size into a shard.
    fn fill(&mut self, shard: usize, bytes: usize) -> Turns {
        let key = [&self.descriptors[shard].range.start[..], &[0]].concat();
        let command = encode_put(1, &key, &vec![7; bytes]).expect("a small put");
        let request = Request::Write { shard: self.descriptors[shard].shard, command };
        request.submit(&mut self.multi, self.now, RequestId(self.now)).expect("the node is the leader");
        self.now += MS;
        self.turns()
    }

    fn replica(&self, shard: usize, node: usize) -> ReplicaId {
        self.descriptors[shard].replica_on(addr(node).node).expect("the node has a replica").replica
    }

    /// Fills a shard's log and completes the resulting flush, which compacts the log. Returns the WAL writes that
    /// follow.
    fn truncate_log(&mut self, shard: usize) -> Vec<Record> {
        let out = self.fill(shard, 5000);
        let [SnapshotSave { is_long: false, generation, .. }] = out.snapshot_saves[..] else {
            panic!("{} snapshots", out.snapshot_saves.len())
        };
        self.complete_save(shard, generation, 100).writes
    }

    fn complete_save(&mut self, shard: usize, generation: u64, len: u64) -> Turns {
        let id = self.descriptors[shard].shard;
        self.multi.snapshot_saved(id, self.replica(shard, 0), generation, Ok(len));
        self.turns()
    }

    /// Delivers a message from the learner.
    fn deliver(&mut self, message: PeerMessage) -> Turns {
        let mut batch = PeerBatch { messages: vec![message], ..PeerBatch::default() };
        self.multi.receive(self.now, addr(1), &mut batch);
        self.turns()
    }

    /// The learner rejects the last append, because its log is empty.
    fn learner_rejects(&mut self, at: usize) -> Turns {
        let prev = self.last_prev[&self.descriptors[at].shard];
        self.deliver_body(
            at,
            Body::AppendRejected { prev, hint: Mark::ZERO, stamp: FollowerStamp::default() },
        )
    }

    /// The first shard's learner acknowledges the whole log. Returns how many bytes of that log remain in memory.
    fn learner_acknowledges_all(&mut self) -> usize {
        let status = |leader: &Self| {
            leader.multi.status(leader.descriptors[0].shard).expect("the shard has a replica here")
        };
        self.deliver_body(
            0,
            Body::AppendAccepted { matched: status(self).last.index, stamp: FollowerStamp::default() },
        );
        status(self).log_bytes
    }

    fn deliver_body(&mut self, at: usize, body: Body) -> Turns {
        let Descriptor { shard, epoch, .. } = self.descriptors[at];
        let status = self.multi.status(shard).expect("the shard has a replica here");
        let from = self.replica(at, 1);
        let to = self.replica(at, 0);
        let message = Message { from, to, term: status.term, body };
        self.deliver(PeerMessage::Raft { shard, epoch, message })
    }

    fn deliver_pull(&mut self, at: usize, generation: u64, offset: u64, len: u32) -> Turns {
        let shard = self.descriptors[at].shard;
        let from = self.replica(at, 1);
        let to = self.replica(at, 0);
        self.deliver(PeerMessage::SnapshotPull { shard, from, to, generation, offset, len })
    }
}

fn refers_to_snapshot(writes: &[Record], wanted: u64) -> bool {
    writes.iter().any(|write| match write {
        Record::TruncatePrefix { generation, .. } => *generation == wanted,
        Record::ShardReset(state) => state.generation == wanted,
        _ => false,
    })
}

#[test]
fn follower_snapshot_gets_no_wal_record_and_is_removed_after_transfer() {
    let mut leader = Leader::new(2);
    assert!(refers_to_snapshot(&leader.truncate_log(0), 1));
    let out = leader.learner_rejects(0);
    let [SnapshotSave { is_long: true, generation, .. }] = out.snapshot_saves[..] else {
        panic!("{} snapshots", out.snapshot_saves.len())
    };
    // The other shard's flush does not wait for this snapshot.
    leader.truncate_log(1);
    let out = leader.complete_save(0, generation, 9000);
    assert!(!refers_to_snapshot(&out.writes, generation), "{:?}", out.writes);
    let offers = |message: &PeerMessage| {
        matches!(message, PeerMessage::SnapshotOffer { generation: 2, len: 9000, .. })
    };
    assert!(out.sends.values().any(|batch| batch.messages.iter().any(offers)));
    assert!(out.snapshot_removes.is_empty());
    // The shard is written and flushed during the transfer, but must keep the entries that follow the snapshot.
    let out = leader.deliver_pull(0, generation, 0, 4096);
    let read = out.snapshot_reads.first().expect("a chunk is read");
    assert_eq!((read.generation, read.len), (generation, 4096));
    leader.multi.snapshot_read(read.token, Ok(Bytes::from(vec![0; 4096])));
    leader.turns();
    assert!(refers_to_snapshot(&leader.truncate_log(0), 3));
    let first = leader.multi.status(leader.descriptors[0].shard).expect("the shard has a replica here").first;
    // Index 1 is the shard's initial state, and index 2 is the leader's no-op entry.
    assert_eq!(first, 4, "the log after the snapshot at index 3 should be kept");
    let out = leader.deliver_pull(0, generation, 9000, 0);
    let shard = leader.descriptors[0].shard;
    let replica = leader.replica(0, 0);
    assert_eq!(out.snapshot_removes, [SnapshotRemove { shard, replica, generation }]);
}

#[test]
fn snapshot_for_disconnected_follower_is_removed_immediately() {
    let mut leader = Leader::new(2);
    leader.truncate_log(0);
    let generation = leader.learner_rejects(0).snapshot_saves[0].generation;
    leader.multi.peer_down(leader.now, addr(1));
    leader.turns();
    let out = leader.complete_save(0, generation, 9000);
    let shard = leader.descriptors[0].shard;
    let replica = leader.replica(0, 0);
    assert_eq!(out.snapshot_removes, [SnapshotRemove { shard, replica, generation }]);
}

#[test]
fn follower_snapshots_are_saved_one_at_a_time_and_sent_four_at_a_time() {
    let mut leader = Leader::new(6);
    for shard in 0..6 {
        leader.truncate_log(shard);
    }
    let started = [0, 1, 2, 3, 4, 5].map(|shard| leader.learner_rejects(shard).snapshot_saves.len());
    assert_eq!(started, [1, 0, 0, 0, 0, 0]);
    assert_eq!(
        [0, 1, 2, 3].map(|shard| leader.complete_save(shard, 2, 9000).snapshot_saves.len()),
        [1, 1, 1, 0]
    );
    assert_eq!(
        leader.deliver_pull(0, 2, 9000, 0).snapshot_saves.len(),
        1,
        "a finished transfer should start the next snapshot"
    );
}

#[test]
fn follower_snapshot_is_not_started_without_disk_space() {
    for (room, fits) in [(SHARD_BYTES - 1, false), (SHARD_BYTES, true)] {
        let mut leader = Leader::new(1);
        leader.truncate_log(0);
        leader.multi.outbox_mut().set_disk_room(room);
        let out = leader.learner_rejects(0);
        assert_eq!(out.snapshot_saves.len(), usize::from(fits));
        let is_reported =
            out.events.iter().any(|event| matches!(event, Event::OutOfRoom(ShardId(1), SHARD_BYTES)));
        assert_eq!(is_reported, !fits);
    }
}

#[test]
fn busy_shard_keeps_only_log_needed_by_follower_or_reset() {
    let mut leader = Leader::new(2);
    leader.fill(0, 1000);
    leader.fill(0, 1000);
    assert!(leader.multi.log_bytes() > 2000, "the log that the learner lacks should be kept");
    assert_eq!(leader.learner_acknowledges_all(), 0);
    leader.multi.free_bases(&[leader.descriptors[0].shard]);
    assert_eq!(
        leader.turns().snapshot_saves.len(),
        1,
        "a dropped log cannot be copied forward, so a snapshot is needed"
    );
    leader.fill(0, 1000);
    assert!(leader.learner_acknowledges_all() > 1000, "the log that the `Reset` needs should be kept");
    let writes = leader.complete_save(0, 1, 100).writes;
    assert_matches!(writes.last(), Some(Record::ShardReset(state)) if state.entries.len() == 1);
}
