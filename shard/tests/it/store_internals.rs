//! How a core paces a built-in store: the rows that it reads from the caches in one turn, and its concurrent flushes.

use crate::cluster::{MS, addr, get};
use bytes::Bytes;
use floe_raft::Mark;
use floe_shard::testing::{Request, Turns};
use floe_shard::*;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The blocks that each command and each get reads. A turn has room for 512.
const BLOCKS: u32 = 64;
const UNCACHED_KEY: &[u8] = b"on disk";

/// A memory store that behaves as if its rows were in cached SSTables, except for `UNCACHED_KEY`.
#[derive(Default)]
struct CachedStore {
    rows: MemoryStore,
    blocks_read: AtomicU32,
}

impl StateMachine for CachedStore {
    fn check(&self, _: &[u8], _: &KeyRange) -> Result<(), BadPayload> {
        Ok(())
    }
    fn apply(&mut self, at: Mark, payload: &[u8], _: &KeyRange) -> CommandResult {
        self.blocks_read.fetch_add(BLOCKS, Relaxed);
        self.rows.apply(at, payload, &KeyRange::all())
    }
    fn read(&self, _: &Query, _: &KeyRange) -> QueryResult {
        panic!("reads must go through `row_now` or `read_job`")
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
        Some(self.dump())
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
    fn internals(&self) -> &dyn StoreInternals {
        self
    }
}

impl StoreInternals for CachedStore {
    fn row_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        self.blocks_read.fetch_add(BLOCKS, Relaxed);
        if key == UNCACHED_KEY { None } else { self.rows.row_now(key) }
    }
    fn blocks_read(&self) -> u32 {
        self.blocks_read.load(Relaxed)
    }
    fn is_flush_small(&self) -> bool {
        self.size_bytes() < 4096
    }
}

/// The only node of a cluster. Its WAL writes are durable immediately.
struct Core {
    multi: MultiRaft,
    shards: Vec<ShardId>,
    now: u64,
}

impl Core {
    fn new(shards: u32, config: ShardConfig) -> Self {
        let mut multi = MultiRaft::new(addr(0), config, 1, 7);
        let descriptors = pre_split(&[addr(0).node], shards, 1);
        let shards = Vec::from_iter(descriptors.iter().map(|descriptor| descriptor.shard));
        for descriptor in descriptors {
            // The count wraps around during the tests.
            let store = CachedStore { blocks_read: (u32::MAX - 100).into(), ..CachedStore::default() };
            multi.bootstrap(0, descriptor, Box::new(store));
        }
        let mut core = Self { multi, shards, now: 0 };
        while core.multi.leadership().leading() < core.shards.len() {
            core.now += 10 * MS;
            core.multi.tick(core.now);
            core.turns();
        }
        core
    }

    /// Runs turns until no work is left, and returns the output of each.
    fn turns(&mut self) -> Vec<Turns> {
        let mut outputs = Vec::new();
        while self.multi.has_work() {
            let mut out = Turns::default();
            out.run(&mut self.multi, self.now);
            self.multi.persisted(&out.persists);
            outputs.push(out);
        }
        outputs
    }

    /// Returns the answer if there is one without a turn.
    fn submit(&mut self, request: Request) -> Option<ShardResponse> {
        self.now += 1;
        request.submit(&mut self.multi, self.now, RequestId(self.now)).err()
    }

    fn put(&mut self, position: usize, key: &[u8], len: usize) {
        let command = encode_put(1, key, &vec![7; len]).expect("a small put");
        assert_eq!(self.submit(Request::Write { shard: self.shards[position], command }), None);
    }
}

fn answers_per_turn(outputs: &[Turns]) -> Vec<usize> {
    outputs.iter().map(|out| out.answers.len()).filter(|&answers| answers > 0).collect()
}

#[test]
fn commands_that_read_many_blocks_are_spread_over_turns_without_a_job() {
    let mut core = Core::new(2, ShardConfig::default());
    for _ in 0..20 {
        core.put(0, b"k", 1);
    }
    core.put(1, b"k", 1);
    let outputs = core.turns();
    assert_eq!(answers_per_turn(&outputs), [8, 8, 5]);
    assert!(outputs.iter().all(|out| out.jobs.is_empty()));
    let order = Vec::from_iter(outputs.iter().flat_map(|out| &out.answers).map(|(id, _)| id.0));
    assert_eq!(order[8], core.now, "the other shard is first in the second turn");
}

#[test]
fn cached_gets_need_no_job_and_are_spread_over_turns() {
    let mut core = Core::new(1, ShardConfig::default());
    core.put(0, b"k", 1);
    core.turns();
    let shard = core.shards[0];
    let mut answers =
        Vec::from_iter((0..40).filter_map(|_| core.submit(get(shard, b"k", Consistency::ANY_AGE))));
    let outputs = core.turns();
    assert!(
        answers_per_turn(&outputs).iter().all(|&answers| answers <= 16),
        "one budget before a turn, one in it"
    );
    assert!(outputs.iter().all(|out| out.jobs.is_empty()));
    answers.extend(outputs.into_iter().flat_map(|out| out.answers).map(|(_, answer)| answer));
    assert_eq!(answers.iter().filter(|answer| matches!(answer, ShardResponse::Value(Some(_)))).count(), 40);

    assert_eq!(core.submit(get(shard, UNCACHED_KEY, Consistency::ANY_AGE)), None);
    assert_eq!(core.turns().iter().map(|out| out.jobs.len()).sum::<usize>(), 1);
}

#[test]
fn small_flushes_have_their_own_limit_and_overtake_large_ones() {
    let mut core = Core::new(24, ShardConfig { flush_log_bytes: 1000, ..ShardConfig::default() });
    let mut saves = Vec::new();
    for position in 0..24 {
        core.put(position, b"k", if position < 4 { 8000 } else { 2000 });
        saves.extend(core.turns().into_iter().flat_map(|out| out.snapshot_saves));
    }
    let started = Vec::from_iter(saves.iter().map(|save| save.shard));
    assert_eq!(started, [&core.shards[..2], &core.shards[4..20]].concat());
    assert_eq!(saves.iter().position(|save| core.multi.is_small_save(save)), Some(2));

    for (ended, next) in [(0, 2), (2, 20)] {
        let save = &saves[ended];
        core.multi.snapshot_saved(save.shard, save.replica, save.generation, Ok(100));
        let started = core.turns().into_iter().flat_map(|out| out.snapshot_saves).map(|save| save.shard);
        assert_eq!(Vec::from_iter(started), [core.shards[next]]);
    }
}
