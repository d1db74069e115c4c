//! An in-memory cluster, with three nodes by default. A message takes one turn (1 ms) to arrive, and a disk write takes
//! as long as the test specifies. Tests can also partition the network and cut a node's power. Like a real node, each
//! uses support, promises and the fast path.

#![allow(clippy::unwrap_used, reason = "a fixture: what fails here is a failed test")]

mod node;

pub use node::Node;

use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::support::SupportMessage;
pub use floe_shard::testing::Request;
use floe_shard::*;
use std::collections::{BTreeMap, BTreeSet};

pub const MS: Nanos = 1_000_000;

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
        Self::build(3, spares, config, shards)
    }

    /// Creates a single node, which is the only voter of every shard.
    pub fn alone(shards: u32) -> Self {
        Self::with_members(1, shards)
    }

    /// Creates one shard with five replicas.
    pub fn of_five() -> Self {
        Self::with_members(5, 1)
    }

    /// Creates `members` nodes, each with a replica of every shard.
    pub fn with_members(members: usize, shards: u32) -> Self {
        Self::build(members, 0, ShardConfig::default(), shards)
    }

    fn build(members: usize, spares: usize, config: ShardConfig, shards: u32) -> Self {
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
        self.nodes[node].multi.replicas().raft(shard).is_some_and(|raft| raft.is_leader())
    }

    pub fn connect(&mut self, node: usize) {
        for peer in (0..self.nodes.len()).filter(|&peer| peer != node) {
            let multi = &mut self.nodes[node].multi;
            multi.replicas_mut().allow_promises(self.config.raft.election_timeout_min_ns);
            multi.peer_up(self.now, addr(peer), 1);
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
                node.heartbeats_sent += u64::from(message.heartbeat.as_ref().is_some_and(|sent| sent.asks));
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
        if let Err(answer) = request.submit(&mut self.nodes[node].multi, self.now, id) {
            self.nodes[node].answers.insert(id, answer);
        }
        id
    }

    /// Submits a request and waits for the response.
    pub fn request(&mut self, node: usize, request: Request) -> ShardResponse {
        let id = self.submit(node, request);
        self.run_until("an answer", |cluster| cluster.nodes[node].answers.contains_key(&id));
        self.nodes[node].answers.remove(&id).unwrap()
    }

    pub fn put(&mut self, node: usize, shard: ShardId, key: &[u8], value: &[u8]) -> ShardResponse {
        self.request(node, write(shard, key, value))
    }

    pub fn get(&mut self, node: usize, shard: ShardId, key: &'static [u8]) -> ShardResponse {
        self.request(node, get(shard, key, Consistency::Linearizable))
    }

    /// Simulates a power failure: the node restarts with only its durable state.
    pub fn restart(&mut self, node: usize, rehome: bool) {
        self.restart_with_boot_epoch(2, node, rehome);
    }

    /// Like [`Self::restart`], but with the given boot epoch.
    pub fn restart_with_boot_epoch(&mut self, boot_epoch: u64, node: usize, rehome: bool) {
        let before = std::mem::replace(&mut self.nodes[node], Node::new(node, &self.config, boot_epoch));
        self.nodes[node].multi.replicas_mut().owe_promises(self.config.raft.election_timeout_min_ns);
        for (shard, lowest) in before.tombstones {
            self.nodes[node].multi.placement_mut().forbid(shard, lowest);
            self.nodes[node].tombstones.insert(shard, lowest);
        }
        for (_, mut state) in before.disk {
            let shard = state.shard;
            let mut machine = MemoryStore::new();
            let mut results = Results::default();
            if state.generation > 0 {
                let (head, body);
                (head, results, body) =
                    open_snapshot_with(&before.snapshots[&(shard, state.generation)]).unwrap();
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
        let hashes: Vec<_> =
            self.nodes.iter().map(|node| node.multi.replicas().state_hash(shard).unwrap()).collect();
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    }
}

pub fn write(shard: ShardId, key: &[u8], value: &[u8]) -> Request {
    Request::Write { shard, command: encode_put(1, key, value).unwrap() }
}

pub fn get(shard: ShardId, key: &'static [u8], consistency: Consistency) -> Request {
    Request::Read { shard, range_epoch: 1, query: Query::Get { key: Bytes::from_static(key) }, consistency }
}

/// Extracts the value from the response to a get.
pub fn value_of(answer: &ShardResponse) -> Option<&[u8]> {
    match answer {
        ShardResponse::Value(value) => value.as_ref().map(|value| &value.value[..]),
        other => panic!("not a value: {other:?}"),
    }
}
