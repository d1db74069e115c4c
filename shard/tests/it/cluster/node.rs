//! One node of the in-memory cluster: a core, its disk, and counters of what it has done.

use super::addr;
use bytes::Bytes;
use floe_raft::{Body, Entry, Mark, Message, Nanos};
use floe_shard::testing::Turns;
use floe_shard::*;
use std::collections::{BTreeMap, VecDeque};

/// A group commit that is not durable yet.
struct GroupCommit {
    frame: u64,
    due_at: Nanos,
    writes: Vec<Record>,
    persists: Vec<PersistToken>,
    sends_after: Vec<(CoreAddr, PeerMessage)>,
}

/// A snapshot whose file is written, but not yet reported as saved.
struct SavedSnapshot {
    shard: ShardId,
    replica: floe_raft::ReplicaId,
    generation: u64,
    len: u64,
}

pub struct Node {
    pub addr: CoreAddr,
    pub multi: MultiRaft,
    in_flight: VecDeque<GroupCommit>,
    /// The number of the last group commit.
    last_frame: u64,
    pub disk: BTreeMap<ShardId, ShardState>,
    pub snapshots: BTreeMap<(ShardId, u64), Bytes>,
    /// For each shard whose replica was destroyed, the lowest replica id that may still be created here.
    pub tombstones: BTreeMap<ShardId, u64>,
    saved: Vec<SavedSnapshot>,
    /// The shards whose complete Raft state was written (`Record::ShardReset`), in the order in which that became
    /// durable.
    pub resets: Vec<ShardId>,
    /// While this is set, saving a snapshot does not complete.
    pub snapshots_stuck: bool,
    pub answers: BTreeMap<RequestId, ShardResponse>,
    pub frozen: Vec<ownership::Frozen>,
    pub responses: Vec<LeaderResponse>,
    /// The events that this harness does not handle.
    pub events: Vec<Event>,
    /// The followers that have lost acknowledged entries.
    pub followers_with_lost_entries: Vec<CoreAddr>,
    /// The number of heartbeats of the core that asked for support.
    pub heartbeats_sent: u64,
    /// The number of per-group messages sent, counting each group's row in a heartbeat as one.
    pub group_messages_sent: u64,
    /// The highest number of per-group messages sent in one turn, excluding heartbeats.
    pub messages_per_turn: usize,
    /// The number of turns that had work to do.
    pub turns: u64,
    /// How often a replica was stepped, summed over all replicas.
    pub replica_turns: u64,
    /// When the current turn ends. Until then, the node is busy and processes nothing.
    pub busy_until: Nanos,
    /// The batches that have arrived since the last turn began.
    pub(super) inbox: Vec<(CoreAddr, PeerBatch)>,
    /// The highest number of entries that one shard wrote in one turn.
    pub entries_per_turn: usize,
    /// The highest number of entries applied in one turn.
    pub applied_per_turn: u64,
}

impl Node {
    pub(super) fn new(node: usize, config: &ShardConfig, boot_epoch: u64) -> Self {
        let mut multi = MultiRaft::new(addr(node), config.clone(), boot_epoch, 7 + node as u64);
        multi.enable_fast_path();
        multi.enable_transaction_shortcuts();
        Self {
            addr: addr(node),
            multi,
            last_frame: 0,
            events: Vec::new(),
            in_flight: VecDeque::new(),
            disk: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            tombstones: BTreeMap::new(),
            saved: Vec::new(),
            resets: Vec::new(),
            snapshots_stuck: false,
            answers: BTreeMap::new(),
            frozen: Vec::new(),
            responses: Vec::new(),
            followers_with_lost_entries: Vec::new(),
            heartbeats_sent: 0,
            group_messages_sent: 0,
            messages_per_turn: 0,
            turns: 0,
            replica_turns: 0,
            busy_until: 0,
            inbox: Vec::new(),
            entries_per_turn: 0,
            applied_per_turn: 0,
        }
    }

    /// Whether a write of the shard's complete Raft state (`Record::ShardReset`) is in flight.
    pub fn is_resetting(&self, shard: ShardId) -> bool {
        let is_reset = |write: &Record| matches!(write, Record::ShardReset(state) if state.shard == shard);
        self.in_flight.iter().any(|commit| commit.writes.iter().any(is_reset))
    }

    /// Runs one turn, and returns the batches to send and the number of replicas stepped. A slow core collects its
    /// output only once per turn, so that all of its work takes time.
    pub(super) fn turn(
        &mut self,
        now: Nanos,
        disk_latency: Nanos,
        is_slow: bool,
    ) -> (BTreeMap<CoreAddr, PeerBatch>, usize) {
        self.last_frame += 1;
        let mut out = Turns { frame: self.last_frame, ..Turns::default() };
        let mut output = Output::default();
        let mut applied = self.multi.outbox().stats().applied;
        for (from, batch) in std::mem::take(&mut self.inbox) {
            self.receive(now, from, batch, &mut output, &mut out);
        }
        while let Some(commit) = self.in_flight.pop_front_if(|commit| commit.due_at <= now) {
            for write in commit.writes {
                self.make_durable(write);
            }
            self.multi.frames_persisted(commit.frame);
            self.multi.persisted(&commit.persists);
            for (to, message) in commit.sends_after {
                out.send(to, message);
            }
        }
        let saved = if self.snapshots_stuck { Vec::new() } else { std::mem::take(&mut self.saved) };
        for SavedSnapshot { shard, replica, generation, len } in saved {
            self.multi.snapshot_saved(shard, replica, generation, Ok(len));
        }
        let is_due = self.multi.deadline() <= now;
        self.turns += u64::from(is_due || self.multi.has_work());
        if is_due {
            self.multi.tick(now);
        }
        // Like the engine, a node runs at least one turn, which releases the acknowledgements of the fast path.
        let mut turns = 0;
        let mut written = 0;
        while turns == 0 || self.multi.has_work() {
            out.continue_with(std::mem::take(&mut output), &mut self.multi, now);
            let applied_before = std::mem::replace(&mut applied, self.multi.outbox().stats().applied);
            self.applied_per_turn = self.applied_per_turn.max(applied - applied_before);
            let entries = out.writes[written..].iter().map(entries_of).max().unwrap_or(0);
            self.entries_per_turn = self.entries_per_turn.max(entries);
            written = out.writes.len();
            turns += 1;
            assert!(turns < 1000, "a turn never ends");
            if is_slow {
                break;
            }
        }
        let stepped = out.turned.len();
        self.replica_turns += stepped as u64;
        (self.handle_output(now + disk_latency, out), stepped)
    }

    /// Passes a batch's appends and acknowledgements to the fast path, in order with its other messages.
    fn receive(
        &mut self,
        now: Nanos,
        from: CoreAddr,
        mut batch: PeerBatch,
        output: &mut Output,
        out: &mut Turns,
    ) {
        let messages = std::mem::take(&mut batch.messages);
        self.multi.receive(now, from, &mut batch);
        for message in messages {
            match message {
                PeerMessage::Raft { shard, message, .. }
                    if matches!(message.body, Body::Append { .. } | Body::AppendAccepted { .. }) =>
                {
                    self.multi.receive_messages(
                        now,
                        from,
                        &mut OneMessage(Some((shard, message))),
                        output,
                        out,
                    )
                }
                other => self.multi.receive(
                    now,
                    from,
                    &mut PeerBatch { messages: vec![other], ..PeerBatch::default() },
                ),
            }
        }
    }

    fn handle_output(&mut self, due_at: Nanos, out: Turns) -> BTreeMap<CoreAddr, PeerBatch> {
        for save in out.snapshot_saves {
            let mut bytes = Vec::new();
            save.data.write(&mut bytes).expect("writing to memory cannot fail");
            let SnapshotSave { shard, replica, generation, .. } = save;
            self.saved.push(SavedSnapshot { shard, replica, generation, len: bytes.len() as u64 });
            self.snapshots.insert((shard, generation), Bytes::from(bytes));
        }
        for (token, job) in out.jobs {
            self.multi.job_done(token, job());
        }
        for remove in out.snapshot_removes {
            self.snapshots
                .remove(&(remove.shard, remove.generation))
                .expect("a snapshot is removed only once");
        }
        for read in out.snapshot_reads {
            let offset = read.offset as usize;
            let len = read.len as usize;
            let part = self
                .snapshots
                .get(&(read.shard, read.generation))
                .map(|snapshot| snapshot.slice(offset..offset + len));
            self.multi.snapshot_read(read.token, part.ok_or("gone".to_owned()));
        }
        for (id, answer) in out.answers {
            assert!(self.answers.insert(id, answer).is_none(), "{id:?} is answered twice");
        }
        for event in out.events {
            match event {
                Event::Create(descriptor) => {
                    self.multi.create(due_at, descriptor, Box::new(MemoryStore::new()))
                }
                Event::Response(_, response) => self.responses.push(response),
                Event::Frozen(frozen) => self.frozen.push(*frozen),
                Event::EntriesLost(_, peer) => self.followers_with_lost_entries.push(peer),
                other => self.events.push(other),
            }
        }
        self.group_messages_sent += out.sends.values().map(group_messages).sum::<u64>();
        let messages = out.sends.values().map(|batch| batch.messages.len()).sum();
        self.messages_per_turn = self.messages_per_turn.max(messages);
        self.in_flight.push_back(GroupCommit {
            frame: out.frame,
            due_at,
            writes: out.writes,
            persists: out.persists,
            sends_after: out.sends_after,
        });
        out.sends
    }

    fn durable_state(&mut self, shard: ShardId) -> &mut ShardState {
        self.disk.get_mut(&shard).expect("a shard begins with a Reset")
    }

    /// Applies a record to the durable state, as WAL recovery would.
    fn make_durable(&mut self, write: Record) {
        match write {
            Record::ShardTombstone { shard, lowest_replica } => {
                let before = self.disk.remove(&shard).expect("a tombstone follows a replica's records");
                assert!(
                    before.replica.get() < lowest_replica,
                    "the tombstone does not cover its own replica"
                );
                self.tombstones.insert(shard, lowest_replica);
            }
            Record::ShardReset(state) => {
                self.tombstones.remove(&state.shard);
                self.resets.push(state.shard);
                self.disk.insert(state.shard, *state);
            }
            Record::HardState { shard, state, .. } => self.durable_state(shard).hard_state = state,
            Record::Entries { shard, entries, .. } => {
                let log = &mut self.durable_state(shard).entries;
                let first = entries[0].mark.index;
                log.retain(|entry| entry.mark.index < first);
                log.extend(entries);
            }
            Record::TruncatePrefix { shard, flushed, generation, .. } => {
                self.durable_state(shard).truncate(flushed, generation, true)
            }
            Record::SnapshotInstall { shard, mark, generation, keep_suffix, .. } => {
                self.durable_state(shard).truncate(mark, generation, keep_suffix);
            }
            Record::SnapshotReset(..) | Record::Promise { .. } => {
                unreachable!("only the engine asks for these")
            }
        }
    }
}

struct OneMessage(Option<(ShardId, Message)>);

impl RaftMessages for OneMessage {
    fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.0.iter().map(|(shard, _)| *shard)
    }

    fn next(&mut self, _: &mut Vec<Entry>) -> Option<(ShardId, Message)> {
        self.0.take()
    }
}

fn group_messages(batch: &PeerBatch) -> u64 {
    let beat = batch.beat.as_ref().map_or(0, |beat| beat.groups.len());
    let response = batch.beat_response.as_ref().map_or(0, |response| response.groups.len());
    (beat + response + batch.messages.len()) as u64
}

fn entries_of(write: &Record) -> usize {
    match write {
        Record::Entries { entries, .. } => entries.len(),
        _ => 0,
    }
}

trait Truncate {
    fn truncate(&mut self, flushed: Mark, generation: u64, keep_suffix: bool);
}

impl Truncate for ShardState {
    fn truncate(&mut self, flushed: Mark, generation: u64, keep_suffix: bool) {
        self.flushed = flushed;
        self.generation = generation;
        self.entries.retain(|entry| keep_suffix && entry.mark.index > flushed.index);
    }
}
