//! An in-memory cluster, with three nodes by default. A message takes one turn (1 ms) to arrive, and a disk write takes
//! as long as the test specifies. Tests can also partition the network and cut a node's power.

#![allow(clippy::unwrap_used, reason = "a fixture: what fails here is a failed test")]

use bytes::Bytes;
use floe_raft::{Mark, Nanos};
use floe_shard::support::SupportMessage;
use floe_shard::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub const MS: Nanos = 1_000_000;

/// A group commit that is not durable yet.
struct GroupCommit {
    due_at: Nanos,
    writes: Vec<LogWrite>,
    persists: Vec<PersistToken>,
    sends_after: Vec<(CoreAddr, PeerMessage)>,
}

/// A batch on the network. It leaves its sender at `leaves_at`, when the turn that produced it ends.
struct BatchInFlight {
    leaves_at: Nanos,
    from: CoreAddr,
    to: CoreAddr,
    batch: PeerBatch,
}

/// A support heartbeat or response between the nodes with these indexes.
pub struct SupportInFlight {
    from: usize,
    to: usize,
    pub message: SupportMessage,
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
    pub disk: BTreeMap<ShardId, ShardState>,
    pub snapshots: BTreeMap<(ShardId, u64), Bytes>,
    /// For each shard whose replica was destroyed, the lowest replica id that may still be created here.
    pub tombstones: BTreeMap<ShardId, u64>,
    saved: Vec<SavedSnapshot>,
    /// The shards whose complete Raft state was written (`LogWrite::Reset`), in the order in which that became durable.
    pub resets: Vec<ShardId>,
    /// While this is set, saving a snapshot does not complete.
    pub snapshots_stuck: bool,
    pub answers: BTreeMap<RequestId, Answer>,
    pub frozen: Vec<ownership::Frozen>,
    pub replies: Vec<LeaderReply>,
    /// The followers that have lost acknowledged entries.
    pub followers_with_lost_entries: Vec<CoreAddr>,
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
    inbox: Vec<(CoreAddr, PeerBatch)>,
    /// The highest number of entries that one shard wrote in one turn.
    pub entries_per_turn: usize,
    /// The highest number of entries applied in one turn.
    pub applied_per_turn: u64,
}

pub struct Cluster {
    pub now: Nanos,
    pub nodes: Vec<Node>,
    pub config: ShardConfig,
    pub map: ShardMap,
    /// Nodes that are partitioned from all others, in both directions.
    pub isolated: BTreeSet<usize>,
    /// Nodes of which only the heartbeats are delivered.
    pub heartbeats_only: BTreeSet<usize>,
    /// One-way links (from, to) that drop all messages.
    pub cut: BTreeSet<(usize, usize)>,
    pub disk_latency: Nanos,
    /// The additional disk latency of individual nodes.
    pub slow_disks: BTreeMap<usize, Nanos>,
    /// The time that a turn takes for each replica that it steps. A turn's messages are sent when it ends.
    pub replica_turn: Nanos,
    /// The batches in flight.
    network: Vec<BatchInFlight>,
    /// Whether the nodes use support (store liveness). If not, they treat each other as nodes of an older release.
    supports: bool,
    /// One-way links (from, to) that hold back everything except support heartbeats and their responses.
    pub held: BTreeSet<(usize, usize)>,
    /// One-way links (from, to) that hold back support heartbeats and their responses.
    pub support_held: BTreeSet<(usize, usize)>,
    /// The support heartbeats and responses in flight.
    pub support_network: Vec<SupportInFlight>,
    next_id: u64,
}

pub fn addr(node: usize) -> CoreAddr {
    CoreAddr { node: NodeId(node as u64 + 1), core: 0 }
}

impl Cluster {
    pub fn new(config: ShardConfig, shards: u32) -> Self {
        Self::with_spares(config, shards, 0)
    }

    /// Creates three nodes with replicas, and `spares` more that start without any.
    pub fn with_spares(config: ShardConfig, shards: u32, spares: usize) -> Self {
        Self::build(3, spares, config, shards, false)
    }

    /// Creates a single node, which is the only voter of every shard.
    pub fn alone(shards: u32) -> Self {
        Self::build(1, 0, ShardConfig::default(), shards, false)
    }

    /// Creates one shard with five replicas.
    pub fn of_five() -> Self {
        Self::build(5, 0, ShardConfig::default(), 1, false)
    }

    /// Creates nodes that use support (store liveness) and give lease promises.
    pub fn supporting(members: usize, shards: u32) -> Self {
        Self::build(members, 0, ShardConfig::default(), shards, true)
    }

    fn build(members: usize, spares: usize, config: ShardConfig, shards: u32, supports: bool) -> Self {
        let ids: Vec<_> = (0..members).map(|node| addr(node).node).collect();
        let descriptors = pre_split(&ids, shards, members);
        let nodes = (0..members + spares).map(|node| Node::new(node, &config, 1)).collect();
        let mut cluster = Self {
            now: MS,
            nodes,
            config,
            map: ShardMap::new(descriptors.clone()),
            isolated: BTreeSet::new(),
            cut: BTreeSet::new(),
            heartbeats_only: BTreeSet::new(),
            disk_latency: 2 * MS,
            slow_disks: BTreeMap::new(),
            replica_turn: 0,
            network: Vec::new(),
            supports,
            held: BTreeSet::new(),
            support_held: BTreeSet::new(),
            support_network: Vec::new(),
            next_id: 1,
        };
        for node in 0..members {
            for descriptor in &descriptors {
                let machine = Box::new(MemoryStore::new());
                cluster.nodes[node].multi.bootstrap(cluster.now, descriptor.clone(), machine);
            }
        }
        for node in 0..members + spares {
            cluster.connect(node);
        }
        cluster
    }

    pub fn cut_both_ways(&mut self, one: usize, other: usize) {
        self.cut.extend([(one, other), (other, one)]);
    }

    pub fn leads(&self, node: usize, shard: ShardId) -> bool {
        self.nodes[node].multi.raft(shard).is_some_and(|raft| raft.is_leader())
    }

    pub fn connect(&mut self, node: usize) {
        for peer in (0..self.nodes.len()).filter(|&peer| peer != node) {
            let multi = &mut self.nodes[node].multi;
            if self.supports {
                multi.allow_promises(self.config.raft.election_timeout_min_ns);
                multi.supporting_peer_up(self.now, addr(peer), 1);
            } else {
                multi.peer_up(self.now, addr(peer).node, 1);
            }
        }
    }

    /// Advances time by one millisecond, delivers messages, and runs a turn on each node that is not busy.
    pub fn turn(&mut self) {
        self.now += MS;
        self.deliver_support();
        let is_held = |from: &CoreAddr, to: &CoreAddr| {
            self.held.iter().any(|&(a, b)| (addr(a), addr(b)) == (*from, *to))
        };
        let (arrived, in_flight) = std::mem::take(&mut self.network)
            .into_iter()
            .partition(|sent| sent.leaves_at < self.now && !is_held(&sent.from, &sent.to));
        self.network = in_flight;
        self.deliver(arrived);
        for (at, node) in self.nodes.iter_mut().enumerate() {
            if self.now < node.busy_until {
                continue;
            }
            let extra_latency = self.slow_disks.get(&at).copied().unwrap_or(0);
            let (sends, stepped) =
                node.turn(self.now, self.disk_latency + extra_latency, self.replica_turn > 0);
            node.busy_until = self.now + stepped as Nanos * self.replica_turn;
            node.multi.take_support(|to, message| {
                self.support_network.push(SupportInFlight { from: at, to: to.node.0 as usize - 1, message });
            });
            let from = node.addr;
            let leaves_at = node.busy_until;
            self.network.extend(sends.into_iter().map(|(to, batch)| BatchInFlight {
                leaves_at,
                from,
                to,
                batch,
            }));
        }
    }

    fn deliver_support(&mut self) {
        let is_free = Vec::from_iter(self.nodes.iter().map(|node| self.now >= node.busy_until));
        let is_due = |sent: &mut SupportInFlight| {
            is_free[sent.to] && !self.support_held.contains(&(sent.from, sent.to))
        };
        for SupportInFlight { from, to, message } in self.support_network.extract_if(.., is_due) {
            if !self.cut.contains(&(from, to))
                && !self.isolated.contains(&from)
                && !self.isolated.contains(&to)
            {
                self.nodes[to].multi.receive_support(self.now, addr(from), message);
            }
        }
    }

    fn deliver(&mut self, arrived: Vec<BatchInFlight>) {
        for BatchInFlight { from, to, mut batch, .. } in arrived {
            let ends = [from, to].map(|end| end.node.0 as usize - 1);
            if self.heartbeats_only.contains(&ends[0]) {
                batch = PeerBatch { beat: batch.beat, ..PeerBatch::default() };
            }
            let is_cut = self.cut.contains(&(ends[0], ends[1]));
            if !is_cut && !ends.iter().any(|end| self.isolated.contains(end)) {
                self.nodes[ends[1]].inbox.push((from, batch));
            }
        }
    }

    pub fn run(&mut self, ms: u64) {
        for _ in 0..ms {
            self.turn();
        }
    }

    /// Runs until `done` returns true. Panics if that takes more than 10 seconds of simulated time.
    pub fn run_until(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) {
        for _ in 0..10_000 {
            if done(self) {
                return;
            }
            self.turn();
        }
        panic!("{what}: not within 10 s");
    }

    pub fn leader_of(&self, shard: ShardId) -> Option<usize> {
        let leads = |node: &usize| !self.isolated.contains(node) && self.leads(*node, shard);
        (0..self.nodes.len()).find(leads)
    }

    pub fn await_leader(&mut self, shard: ShardId) -> usize {
        self.run_until("a leader", |cluster| cluster.leader_of(shard).is_some());
        self.leader_of(shard).unwrap()
    }

    /// Submits a request to a node. The response appears in `Node::answers`, either immediately or later.
    pub fn submit(&mut self, node: usize, request: Request) -> RequestId {
        let id = RequestId(self.next_id);
        self.next_id += 1;
        if let Err(answer) = self.nodes[node].multi.submit(self.now, id, request) {
            self.nodes[node].answers.insert(id, answer);
        }
        id
    }

    /// Submits a request and waits for the response.
    pub fn request(&mut self, node: usize, request: Request) -> Answer {
        let id = self.submit(node, request);
        self.run_until("an answer", |cluster| cluster.nodes[node].answers.contains_key(&id));
        self.nodes[node].answers.remove(&id).unwrap()
    }

    pub fn put(&mut self, node: usize, shard: ShardId, key: &[u8], value: &[u8]) -> Answer {
        self.request(node, write(shard, key, value))
    }

    pub fn get(&mut self, node: usize, shard: ShardId, key: &'static [u8]) -> Answer {
        self.request(node, get(shard, key, Consistency::Linearizable))
    }

    /// Simulates a power failure: the node restarts with only its durable state.
    pub fn restart(&mut self, node: usize, rehome: bool) {
        self.restart_with_boot_epoch(2, node, rehome);
    }

    /// Like [`Self::restart`], but with the given boot epoch.
    pub fn restart_with_boot_epoch(&mut self, boot_epoch: u64, node: usize, rehome: bool) {
        let before = std::mem::replace(&mut self.nodes[node], Node::new(node, &self.config, boot_epoch));
        if self.supports {
            self.nodes[node].multi.owe_promises(self.config.raft.election_timeout_min_ns);
        }
        for (shard, lowest) in before.tombstones {
            self.nodes[node].multi.forbid(shard, lowest);
            self.nodes[node].tombstones.insert(shard, lowest);
        }
        for (_, mut state) in before.disk {
            let shard = state.shard;
            let mut machine = MemoryStore::new();
            let mut results = Results::default();
            if state.generation > 0 {
                let (head, body);
                (head, results, body) =
                    open_dump_with(&before.snapshots[&(shard, state.generation)]).unwrap();
                assert_eq!(head.mark, state.flushed);
                machine.restore(&body).unwrap();
                state.descriptor = head.descriptor.encode();
            }
            self.nodes[node].disk.insert(state.shard, state.clone());
            self.nodes[node].multi.restore(self.now, state, Box::new(machine), rehome);
            self.nodes[node].multi.restore_results(shard, results);
        }
        self.nodes[node].snapshots = before.snapshots;
        self.connect(node);
    }

    pub fn assert_equal_states(&self, shard: ShardId) {
        let hashes: Vec<_> = self.nodes.iter().map(|node| node.multi.state_hash(shard).unwrap()).collect();
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    }
}

impl Node {
    fn new(node: usize, config: &ShardConfig, boot_epoch: u64) -> Self {
        Self {
            addr: addr(node),
            multi: MultiRaft::new(addr(node), config.clone(), boot_epoch, 7 + node as u64),
            in_flight: VecDeque::new(),
            disk: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            tombstones: BTreeMap::new(),
            saved: Vec::new(),
            resets: Vec::new(),
            snapshots_stuck: false,
            answers: BTreeMap::new(),
            frozen: Vec::new(),
            replies: Vec::new(),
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

    /// Whether a write of the shard's complete Raft state (`LogWrite::Reset`) is in flight.
    pub fn is_resetting(&self, shard: ShardId) -> bool {
        let is_reset = |write: &LogWrite| matches!(write, LogWrite::Reset(state) if state.shard == shard);
        self.in_flight.iter().any(|commit| commit.writes.iter().any(is_reset))
    }

    /// Runs one turn, and returns the batches to send and the number of replicas stepped. A slow core collects its
    /// output only once per turn, so that all of its work takes time.
    fn turn(
        &mut self,
        now: Nanos,
        disk_latency: Nanos,
        is_slow: bool,
    ) -> (BTreeMap<CoreAddr, PeerBatch>, usize) {
        for (from, batch) in std::mem::take(&mut self.inbox) {
            self.multi.receive(now, from, batch);
        }
        let mut sends: BTreeMap<CoreAddr, PeerBatch> = BTreeMap::new();
        while let Some(commit) = self.in_flight.pop_front_if(|commit| commit.due_at <= now) {
            for write in commit.writes {
                self.make_durable(write);
            }
            self.multi.persisted(&commit.persists);
            for (to, message) in commit.sends_after {
                sends.entry(to).or_default().messages.push(message);
            }
        }
        let saved = if self.snapshots_stuck { Vec::new() } else { std::mem::take(&mut self.saved) };
        for SavedSnapshot { shard, replica, generation, len } in saved {
            self.multi.dump_saved(shard, replica, generation, Ok(len));
        }
        let is_due = self.multi.deadline() <= now;
        self.turns += u64::from(is_due || self.multi.has_work());
        if is_due {
            self.multi.tick(now);
        }
        let mut out = Output { sends, ..Output::default() };
        let mut turns = 0;
        while self.multi.has_work() {
            let written = out.writes.len();
            let applied = self.multi.stats().applied;
            self.multi.collect(now, &mut out);
            for event in self.multi.take_events() {
                match event {
                    Event::Reply(_, reply) => self.replies.push(reply),
                    Event::Frozen(frozen) => self.frozen.push(*frozen),
                    Event::EntriesLost(_, peer) => self.followers_with_lost_entries.push(peer),
                    _ => {}
                }
            }
            self.applied_per_turn = self.applied_per_turn.max(self.multi.stats().applied - applied);
            let entries = out.writes[written..].iter().map(entries_of).max().unwrap_or(0);
            self.entries_per_turn = self.entries_per_turn.max(entries);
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

    fn handle_output(&mut self, due_at: Nanos, out: Output) -> BTreeMap<CoreAddr, PeerBatch> {
        for save in out.dump_saves {
            let mut bytes = Vec::new();
            save.data.write(&mut bytes).expect("writing to memory cannot fail");
            let DumpSave { shard, replica, generation, .. } = save;
            self.saved.push(SavedSnapshot { shard, replica, generation, len: bytes.len() as u64 });
            self.snapshots.insert((shard, generation), Bytes::from(bytes));
        }
        for (token, job) in out.jobs {
            self.multi.job_done(token, job());
        }
        for remove in out.dump_removes {
            self.snapshots
                .remove(&(remove.shard, remove.generation))
                .expect("a snapshot is removed only once");
        }
        for read in out.dump_reads {
            let offset = read.offset as usize;
            let len = read.len as usize;
            let part = self
                .snapshots
                .get(&(read.shard, read.generation))
                .map(|snapshot| snapshot.slice(offset..offset + len));
            self.multi.dump_read(read.token, part.ok_or("gone".to_owned()));
        }
        for (id, answer) in out.answers {
            assert!(self.answers.insert(id, answer).is_none(), "{id:?} is answered twice");
        }
        for descriptor in out.creates {
            self.multi.create(due_at, descriptor, Box::new(MemoryStore::new()));
        }
        self.heartbeats_sent += out.sends.values().filter(|batch| batch.beat.is_some()).count() as u64;
        self.group_messages_sent += out.sends.values().map(group_messages).sum::<u64>();
        let messages = out.sends.values().map(|batch| batch.messages.len()).sum();
        self.messages_per_turn = self.messages_per_turn.max(messages);
        self.in_flight.push_back(GroupCommit {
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
    fn make_durable(&mut self, write: LogWrite) {
        match write {
            LogWrite::Tombstone { shard, lowest_replica } => {
                let before = self.disk.remove(&shard).expect("a tombstone follows a replica's records");
                assert!(
                    before.replica.get() < lowest_replica,
                    "the tombstone does not cover its own replica"
                );
                self.tombstones.insert(shard, lowest_replica);
            }
            LogWrite::Reset(state) => {
                self.tombstones.remove(&state.shard);
                self.resets.push(state.shard);
                self.disk.insert(state.shard, *state);
            }
            LogWrite::HardState { shard, state, .. } => self.durable_state(shard).hard_state = state,
            LogWrite::Entries { shard, entries, .. } => {
                let log = &mut self.durable_state(shard).entries;
                let first = entries[0].mark.index;
                log.retain(|entry| entry.mark.index < first);
                log.extend(entries);
            }
            LogWrite::TruncatePrefix { shard, flushed, generation, .. } => {
                self.durable_state(shard).truncate(flushed, generation, true)
            }
            LogWrite::SnapshotInstall { shard, mark, generation, keep_suffix, .. } => {
                self.durable_state(shard).truncate(mark, generation, keep_suffix);
            }
        }
    }
}

fn group_messages(batch: &PeerBatch) -> u64 {
    let beat = batch.beat.as_ref().map_or(0, |beat| beat.groups.len() + beat.quiet.len());
    let reply = batch.beat_reply.as_ref().map_or(0, |reply| reply.groups.len());
    (beat + reply + batch.messages.len()) as u64
}

fn entries_of(write: &LogWrite) -> usize {
    match write {
        LogWrite::Entries { entries, .. } => entries.len(),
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

pub fn write(shard: ShardId, key: &[u8], value: &[u8]) -> Request {
    Request::Write { shard, command: encode_put(1, key, value).unwrap() }
}

pub fn get(shard: ShardId, key: &'static [u8], consistency: Consistency) -> Request {
    Request::Read { shard, range_epoch: 1, query: Query::Get { key: Bytes::from_static(key) }, consistency }
}

/// Extracts the value from the response to a get.
pub fn value_of(answer: &Answer) -> Option<&[u8]> {
    match answer {
        Answer::Value(value) => value.as_ref().map(|value| &value.value[..]),
        other => panic!("not a value: {other:?}"),
    }
}
