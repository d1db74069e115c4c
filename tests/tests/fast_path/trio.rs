//! Three real workers with the durable store on one thread. The clock, the network and the WAL's disk are simulated.

use crate::allocator::ALLOCATIONS;
use bytes::Bytes;
use floe_core::boot_record::Founding;
use floe_core::op::{Op, Response};
use floe_core::protocol::codec::{self, HEADER_LEN};
use floe_core::seam::{Effects, Input};
use floe_core::tuning::Shortcuts;
use floe_core::views::read_cell::ReadCells;
use floe_core::worker::{Worker, WorkerConfig};
use floe_raft::{Nanos, Raft};
use floe_shard::{CoreAddr, NodeId, RequestId, ShardConfig, ShardId, encode_put};
use floe_store::{LsmSettings, LsmStore, Stores};
use floe_wal::WalSettings;
use floe_wal::disk::{DiskCall, DiskDone, DiskError, DiskErrorKind, DiskResult};
use rkyv::util::AlignedVec;
use std::any::Any;
use std::assert_matches;
use std::sync::Arc;
use tempfile::TempDir;

/// The simulated time for one turn of each node.
const ROUND_NS: Nanos = 500_000;

pub struct Node {
    pub worker: Worker,
    /// While this is set, the node's disk calls do not complete.
    pub is_disk_paused: bool,
    inputs: Vec<Input>,
    effects: Effects,
    _store_threads: Box<dyn Any>,
    _dir: TempDir,
}

/// Totals over all three workers.
#[derive(Clone, Copy, Default)]
pub struct Counts {
    pub acknowledged_puts: u64,
    pub replica_turns: u64,
    pub allocations: u64,
}

pub struct Trio {
    pub nodes: [Node; 3],
    pub counts: Counts,
    now: Nanos,
    requests: u64,
}

fn addr(node: usize) -> CoreAddr {
    CoreAddr { node: NodeId(node as u64 + 1), core: 0 }
}

fn peer_up(node: usize) -> Input {
    Input::PeerUp { peer: addr(node), cores: 1 }
}

impl Node {
    fn start(number: usize, shards: u32, shortcuts: Shortcuts, now: Nanos) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (stores, store_threads) = Stores::open(dir.path(), &LsmSettings::default()).unwrap();
        let members = (0..3).map(|node| addr(node).node).collect();
        let founding = Founding { members, shards, replication: 3, boundaries: Vec::new() };
        let descriptors = Arc::new(founding.descriptors());
        let config = WorkerConfig {
            me: addr(number),
            cores: 1,
            cluster: 1,
            new_store_uuid: 1 + number as u128,
            founding,
            shard: ShardConfig { flush_log_bytes: 0, ..ShardConfig::default() },
            wal: WalSettings::default(),
            shortcuts,
            cells: ReadCells::new(addr(number).node, 1, &descriptors),
            bootstrap: descriptors,
            machines: Arc::new(move |shard| Box::new(LsmStore::new(shard, &stores))),
            requests_max: 4096,
            send_queue_bytes_max: 64 << 20,
            metrics: Arc::default(),
            node_budgets: Arc::default(),
            progress: Arc::default(),
            disk: Arc::default(),
            file_calls: Arc::default(),
            descriptors_lacked: || 0,
            cluster_state: None,
        };
        let mut effects = Effects::default();
        Self {
            worker: Worker::new(config, number as u64, now, &mut effects),
            is_disk_paused: false,
            inputs: (0..3).filter(|&other| other != number).map(peer_up).collect(),
            effects,
            _store_threads: Box::new(store_threads),
            _dir: dir,
        }
    }
}

impl Trio {
    /// Starts a cluster, and runs it until its leaders are elected and idle.
    pub fn start(shards: u32, shortcuts: Shortcuts) -> Self {
        let now = 1_000_000_000;
        let nodes = [0, 1, 2].map(|number| Node::start(number, shards, shortcuts, now));
        let mut trio = Self { nodes, counts: Counts::default(), now, requests: 0 };
        trio.run(6000);
        trio
    }

    pub fn raft(&self, node: usize, shard: ShardId) -> &Raft {
        self.nodes[node].worker.multi().unwrap().replicas().raft(shard).unwrap()
    }

    pub fn leader(&self, shard: ShardId) -> usize {
        (0..3).find(|&node| self.raft(node, shard).is_leader()).unwrap()
    }

    /// Sends the shard's leader a put of its key with this number.
    pub fn put(&mut self, shard: ShardId, number: u64) {
        let node = &mut self.nodes[self.leader(shard)];
        let mut key = node.worker.multi().unwrap().replicas().descriptor(shard).unwrap().range.start.to_vec();
        key.resize(8, 0);
        key.extend(number.to_be_bytes());
        // Like the commands of a real client, this one is in a buffer that is already shared.
        let command = Bytes::from_owner(encode_put(1, &key, &[7; 128]).unwrap());
        self.requests += 1;
        let id = RequestId(self.requests);
        let request = Op::Write { shard, command };
        node.inputs.push(Input::Request { id, deadline: Nanos::MAX, park_until: Nanos::MAX, request });
    }

    /// Makes `node` replace its connection to `peer`, which does not notice.
    pub fn reconnect(&mut self, node: usize, peer: usize) {
        self.nodes[node].inputs.extend([Input::PeerDown { peer: addr(peer) }, peer_up(peer)]);
    }

    pub fn run(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.now += ROUND_NS;
            for node in 0..3 {
                self.turn(node);
            }
        }
    }

    fn turn(&mut self, number: usize) {
        let Node { worker, inputs, effects, is_disk_paused, .. } = &mut self.nodes[number];
        let allocations_before = ALLOCATIONS.get();
        worker.step(self.now, inputs, effects);
        self.counts.allocations += ALLOCATIONS.get() - allocations_before;
        self.counts.replica_turns += worker.turned().len() as u64;

        if !*is_disk_paused {
            inputs
                .extend(effects.disk.drain(..).map(|(op, call)| Input::Disk { op, result: complete(call) }));
        }
        for (_, response) in effects.answers.drain(..) {
            assert_matches!(response, Response::Written { .. });
            self.counts.acknowledged_puts += 1;
        }
        for (to, frame) in Vec::from_iter(effects.urgent_sends.drain(..).chain(effects.sends.drain(..))) {
            let bytes = frame.parts.concat();
            let header = codec::parse_header(bytes.first_chunk().unwrap()).unwrap();
            let mut body = AlignedVec::<16>::new();
            body.extend_from_slice(&bytes[HEADER_LEN..]);
            let input = Input::of_frame(addr(number), header.kind(), Bytes::from_owner(body));
            self.nodes[to.node.0 as usize - 1].inputs.push(input);
        }
    }
}

/// Completes a call to a disk that starts out empty and is never read back.
fn complete(call: DiskCall) -> DiskResult {
    match call {
        DiskCall::List { .. } => Ok(DiskDone::Listed(Vec::new())),
        DiskCall::Identify { .. } => Ok(DiskDone::Identified { inode: 1, born_at_ns: None }),
        DiskCall::Read { .. } => {
            Err(DiskError { kind: DiskErrorKind::NotFound, message: "no such file".into() })
        }
        DiskCall::Save { data, .. } => {
            let mut file = Vec::new();
            data.write(&mut file).unwrap();
            Ok(DiskDone::Saved(file.len() as u64))
        }
        DiskCall::Serialize { data, .. } => {
            let mut snapshot = Vec::new();
            data.write(&mut snapshot).unwrap();
            Ok(DiskDone::Read(snapshot.into()))
        }
        DiskCall::Run { job, .. } => Ok(DiskDone::Ran(job().unwrap())),
        _ => Ok(DiskDone::Done),
    }
}
