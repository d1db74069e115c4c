//! State machines that keep their own files: which operations wait for the disk, and snapshots that only refer to
//! files.

use bytes::Bytes;
use floe_raft::Mark;
use floe_shard::Record;
use floe_shard::testing::{Request, Turns};
use floe_shard::*;

const MS: u64 = 1_000_000;

/// A memory store that behaves as if all its rows were on disk. Each command has to wait for one fetch, and reads run
/// as background jobs.
#[derive(Default)]
struct OnDiskStore {
    rows: MemoryStore,
    /// The index of the command whose rows have been fetched.
    fetched: Option<u64>,
    wanted: u64,
    has_failed: bool,
    /// Whether a flush is still holding the memory of the flushed rows.
    is_held: bool,
}

impl StateMachine for OnDiskStore {
    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
        self.rows.check(payload, range)
    }
    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        if self.fetched != Some(at.index) {
            self.wanted = at.index;
            return CommandResult::Pending;
        }
        self.rows.apply(at, payload, range)
    }
    fn fetch(&mut self) -> Job {
        let fails = self.wanted == 5 && !std::mem::replace(&mut self.has_failed, true);
        self.fetched = (!fails).then_some(self.wanted);
        Box::new(move || if fails { Err("table 9 is corrupt".into()) } else { Ok(JobDone::Done) })
    }
    fn read(&self, _: &Query, _: &KeyRange) -> QueryResult {
        panic!("reads must go through `read_job`")
    }
    fn read_job(&self, query: &Query, range: &KeyRange) -> Option<Job> {
        let found = self.rows.read(query, range);
        Some(Box::new(|| Ok(JobDone::Read(found))))
    }
    fn dump(&self) -> Box<dyn Dump> {
        self.rows.dump()
    }
    fn has_files(&self) -> bool {
        true
    }
    fn flush(&mut self, _: &DumpHead) -> Option<Box<dyn Dump>> {
        self.is_held = true;
        Some(MemoryStore::new().dump())
    }
    fn flush_ended(&mut self) {
        self.is_held = false;
    }
    fn pressure(&self) -> Pressure {
        if self.is_held { Pressure::Full } else { Pressure::None }
    }
    fn unflushed_bytes(&self) -> u64 {
        self.rows.size_bytes()
    }
    fn is_mostly_deleted(&self) -> bool {
        // The store has been written to, and is empty again.
        self.fetched.is_some() && self.rows.is_empty()
    }
    fn restore(&mut self, snapshot: &Bytes) -> Result<(), BadPayload> {
        self.rows.restore(snapshot)
    }
    fn size_bytes(&self) -> u64 {
        self.rows.size_bytes()
    }
    fn state_hash(&self) -> u64 {
        self.rows.state_hash()
    }
}

/// A node that leads two shards with one replica each. Its WAL writes are durable immediately.
struct Node {
    multi: MultiRaft,
    shards: Vec<ShardId>,
    jobs: Vec<(u64, Job)>,
    answers: Vec<(RequestId, ShardResponse)>,
    saves: Vec<(ShardId, floe_raft::ReplicaId, u64)>,
    flushed: Vec<ShardId>,
    now: u64,
}

impl Node {
    fn new() -> Self {
        let me = CoreAddr { node: NodeId(1), core: 0 };
        let mut multi = MultiRaft::new(me, ShardConfig::default(), 1, 7);
        let descriptors = pre_split(&[NodeId(1)], 2, 1);
        let shards = descriptors.iter().map(|descriptor| descriptor.shard).collect();
        for descriptor in descriptors {
            multi.bootstrap(0, descriptor, Box::new(OnDiskStore::default()));
        }
        let mut node = Self {
            multi,
            shards,
            jobs: Vec::new(),
            answers: Vec::new(),
            saves: Vec::new(),
            flushed: Vec::new(),
            now: 0,
        };
        while node.multi.leadership().leading() < 2 {
            node.now += 10 * MS;
            node.multi.tick(node.now);
            node.turns();
        }
        node
    }

    /// Runs turns until only background jobs are left.
    fn turns(&mut self) {
        while self.multi.has_work() {
            let mut out = Turns::default();
            out.run(&mut self.multi, self.now);
            self.multi.persisted(&out.persists);
            self.jobs.append(&mut out.jobs);
            self.answers.append(&mut out.answers);
            self.saves
                .extend(out.snapshot_saves.iter().map(|save| (save.shard, save.replica, save.generation)));
            self.flushed.extend(out.writes.iter().filter_map(|write| match write {
                Record::TruncatePrefix { shard, .. } => Some(*shard),
                _ => None,
            }));
        }
    }

    fn put(&mut self, id: u64, shard: usize, value: &'static str) {
        let key: &[u8] = if shard == 0 { b"a" } else { &[0xF0] };
        let command = encode_put(1, key, value.as_bytes()).expect("a small put");
        let request = Request::Write { shard: self.shards[shard], command };
        request.submit(&mut self.multi, self.now, RequestId(id)).expect("the node is the leader");
        self.turns();
    }

    fn run_job(&mut self, at: usize) {
        let (token, job) = self.jobs.remove(at);
        self.multi.job_done(token, job());
        self.turns();
    }

    fn answered(&mut self) -> Vec<u64> {
        self.answers.drain(..).map(|(id, _)| id.0).collect()
    }
}

#[test]
fn command_waiting_for_disk_blocks_only_its_shard_and_keeps_order() {
    let mut node = Node::new();
    node.put(1, 0, "one");
    node.put(2, 0, "two");
    node.put(3, 1, "other");
    assert_eq!((node.jobs.len(), node.answered()), (2, vec![]), "one job per shard, nobody is answered");
    node.run_job(1);
    assert_eq!(node.answered(), [3], "the other shard should not be blocked");
    node.run_job(0);
    assert_eq!(node.answered(), [1]);
    node.run_job(0);
    assert_eq!(node.answered(), [2]);
    let query = Query::Get { key: Bytes::from_static(b"a") };
    let read = Request::Read {
        shard: node.shards[0],
        range_epoch: 1,
        query,
        consistency: Consistency::Linearizable,
    };
    read.submit(&mut node.multi, node.now, RequestId(4)).unwrap();
    node.turns();
    assert!(node.answered().is_empty());
    node.run_job(0);
    let (_, ShardResponse::Value(Some(value))) = node.answers.remove(0) else { panic!() };
    assert_eq!(value.value, "two");
    assert_eq!(node.multi.outbox().open_requests(), 0);
}

#[test]
fn failed_fetch_is_reported_as_fault_and_retried() {
    let mut node = Node::new();
    // Index 1 is the shard's initial state and index 2 the leader's no-op entry, so these puts get the indexes 3 to 5.
    for id in 3..=5 {
        node.put(id, 0, "x");
        node.run_job(0);
    }
    assert_eq!(node.answered(), [3, 4]);
    let status = node.multi.status(node.shards[0]).unwrap();
    assert_eq!(status.fault.as_deref(), Some("table 9 is corrupt"));
    assert_eq!(node.multi.status(node.shards[1]).unwrap().fault, None);
    assert_eq!((node.multi.standing_still(), node.jobs.len()), (1, 0));
    node.now += 1_000 * MS;
    node.multi.tick(node.now);
    node.turns();
    node.run_job(0);
    assert_eq!((node.answered(), node.multi.standing_still()), (vec![5], 0));
    assert_eq!(node.multi.status(node.shards[0]).unwrap().fault, None);
}

#[test]
fn hanging_fetch_is_reported_as_fault_and_new_writes_are_rejected() {
    let mut node = Node::new();
    node.put(1, 0, "x");
    let fault = |node: &Node| node.multi.status(node.shards[0]).unwrap().fault;
    node.now += 4_900 * MS;
    node.multi.tick(node.now);
    node.turns();
    assert_eq!((fault(&node), node.multi.standing_still()), (None, 0), "a slow fetch is not a fault yet");
    node.now += 200 * MS;
    node.multi.tick(node.now);
    node.turns();
    let reason = fault(&node).unwrap();
    assert!(reason.contains("1 committed entries wait for its state machine's files"), "{reason}");
    assert_eq!(node.multi.standing_still(), 1);
    let command = encode_put(1, b"a", b"y").unwrap();
    let refused =
        Request::Write { shard: node.shards[0], command }.submit(&mut node.multi, node.now, RequestId(2));
    assert_eq!(refused, Err(ShardResponse::Rejected(Rejection::Unavailable { reason })));
    node.run_job(0);
    assert_eq!((node.answered(), fault(&node), node.multi.standing_still()), (vec![1], None, 0));
    node.put(3, 0, "z");
    node.run_job(0);
    assert_eq!(node.answered(), [3]);
}

#[test]
fn flush_largest_flushes_largest_machine_and_releases_its_memory() {
    let mut node = Node::new();
    node.put(1, 1, "small");
    node.put(2, 0, "much, much bigger than the other one");
    node.run_job(0);
    node.run_job(0);
    node.multi.flush_largest();
    node.turns();
    let [(shard, replica, generation)] = node.saves[..] else { panic!("{:?}", node.saves) };
    assert_eq!((shard, node.multi.replicas().pressure()), (node.shards[0], Pressure::Full));
    node.multi.snapshot_saved(shard, replica, generation, Ok(24));
    // The memory must be freed without another command, because none is accepted while memory is full.
    assert_eq!(node.multi.replicas().pressure(), Pressure::None);
    node.turns();
    assert_eq!(node.flushed, [shard]);
}

#[test]
fn mostly_deleted_files_are_flushed_without_further_writes() {
    let mut node = Node::new();
    node.put(1, 0, "stays");
    node.put(2, 1, "goes");
    node.run_job(0);
    node.run_job(0);
    let command = encode_delete(1, &[0xF0]).expect("a small deletion");
    let request = Request::Write { shard: node.shards[1], command };
    request.submit(&mut node.multi, node.now, RequestId(3)).expect("the node is the leader");
    node.turns();
    node.run_job(0);
    let mut flushed_shards = Vec::new();
    for _ in 0..1_200 {
        node.now += 10 * MS;
        node.multi.tick(node.now);
        node.multi.maybe_flush_deleted();
        node.turns();
        for (shard, replica, generation) in std::mem::take(&mut node.saves) {
            flushed_shards.push(shard);
            node.multi.snapshot_saved(shard, replica, generation, Ok(24));
        }
    }
    assert!(flushed_shards.iter().all(|shard| *shard == node.shards[1]), "{flushed_shards:?}");
    assert!(
        (2..=3).contains(&flushed_shards.len()),
        "expected one flush per 5 s for 12 s: {flushed_shards:?}"
    );
}
