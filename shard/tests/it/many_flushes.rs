//! Flush scheduling on a core with many active shards. One search selects many shards to flush, and no shard is flushed
//! only to free the memory of its Raft log.
//!
//! With on-demand flushing (`flush_log_bytes` is 0), shards are flushed according to the memory that their state
//! machines hold, and not all at the same time.

use crate::cluster::addr;
use bytes::Bytes;
use floe_raft::Mark;
use floe_shard::testing::{Request, Turns};
use floe_shard::*;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const SHARDS: usize = 640;
/// A put of this key overwrites all of a state machine's unflushed bytes.
const HOT_KEY: &[u8] = b"hot";

/// A state machine with files that stores no rows. It counts its unflushed bytes, and all instances share a count of
/// how often those were queried.
struct CountingStore {
    unflushed: u64,
    size_queries: Arc<AtomicUsize>,
}

impl StateMachine for CountingStore {
    fn check(&self, _: &[u8], _: &KeyRange) -> Result<(), BadPayload> {
        Ok(())
    }
    fn apply(&mut self, _: Mark, payload: &[u8], _: &KeyRange) -> CommandResult {
        let is_overwritten = payload.starts_with(HOT_KEY);
        self.unflushed = payload.len() as u64 + if is_overwritten { 0 } else { self.unflushed };
        CommandResult::Written
    }
    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult {
        MemoryStore::default().read(query, range)
    }
    fn dump(&self) -> Box<dyn Dump> {
        Box::new(Bytes::new())
    }
    fn has_files(&self) -> bool {
        true
    }
    fn flush(&mut self, _: &DumpHead) -> Option<Box<dyn Dump>> {
        self.unflushed = 0;
        Some(self.dump())
    }
    fn checkpoint(&mut self, _: &DumpHead) -> Option<Box<dyn Dump>> {
        Some(self.dump())
    }
    fn unflushed_bytes(&self) -> u64 {
        self.size_queries.fetch_add(1, Ordering::Relaxed);
        self.unflushed
    }
    fn restore(&mut self, _: &Bytes) -> Result<(), BadPayload> {
        Ok(())
    }
    fn size_bytes(&self) -> u64 {
        0
    }
    fn state_hash(&self) -> u64 {
        0
    }
}

/// The only node of a cluster. Its WAL writes and snapshots are durable immediately.
struct Core {
    multi: MultiRaft,
    shards: Vec<ShardId>,
    size_queries: Arc<AtomicUsize>,
    /// The positions in `shards` of the shards that were flushed, in the order of their flushes.
    flushed: Vec<usize>,
    now: u64,
}

impl Core {
    fn new(config: ShardConfig) -> Self {
        let mut multi = MultiRaft::new(addr(0), config, 1, 7);
        let size_queries = Arc::<AtomicUsize>::default();
        let descriptors = pre_split(&[addr(0).node], SHARDS as u32, 1);
        let shards = descriptors.iter().map(|descriptor| descriptor.shard).collect();
        for descriptor in descriptors {
            multi.bootstrap(
                0,
                descriptor,
                Box::new(CountingStore { unflushed: 0, size_queries: size_queries.clone() }),
            );
        }
        let mut core = Self { multi, shards, size_queries, flushed: Vec::new(), now: 0 };
        while core.multi.leadership().leading() < SHARDS {
            core.tick();
        }
        core
    }

    fn tick(&mut self) {
        self.now += 10_000_000;
        self.multi.tick(self.now);
        self.turns();
    }

    fn turns(&mut self) {
        while self.multi.has_work() {
            let mut out = Turns::default();
            out.run(&mut self.multi, self.now);
            self.multi.persisted(&out.persists);
            for save in out.snapshot_saves {
                self.flushed.extend(self.shards.iter().position(|&shard| shard == save.shard));
                self.multi.snapshot_saved(save.shard, save.replica, save.generation, Ok(100));
            }
        }
    }

    fn write(&mut self, position: usize, bytes: usize) {
        self.submit(position, encode_put(1, b"k", &vec![7; bytes]).expect("a small put"));
    }

    fn submit(&mut self, position: usize, command: Bytes) {
        self.now += 1;
        let request = Request::Write { shard: self.shards[position], command };
        request
            .submit(&mut self.multi, self.now, RequestId(self.now))
            .expect("the node is the leader and has no backpressure");
        self.turns();
    }
}

#[test]
fn one_search_picks_many_shards_to_flush_and_is_not_repeated_while_they_queue() {
    let mut core = Core::new(ShardConfig::default());
    for position in 0..SHARDS {
        core.write(position, 16 * position);
    }
    for _ in 0..5 {
        core.multi.flush_largest();
    }
    assert_eq!(core.size_queries.load(Ordering::Relaxed), SHARDS, "one search");
    core.turns();
    core.multi.flush_largest();
    core.turns();
    assert_eq!(core.flushed, Vec::from_iter((SHARDS - 20..SHARDS).rev()));
}

#[test]
fn small_shards_are_not_flushed_along_with_a_dominant_one() {
    let mut core = Core::new(ShardConfig::default());
    for position in 0..SHARDS {
        core.write(position, if position == 7 { 1 << 20 } else { 10 });
    }
    core.multi.flush_largest();
    core.turns();
    assert_eq!(core.flushed, [7]);
}

#[test]
fn logs_of_many_shards_stay_within_their_budget_without_a_flush() {
    const BUDGET: usize = 8 << 20;
    let mut core = Core::new(ShardConfig { core_log_bytes_max: BUDGET, ..ShardConfig::default() });
    for _ in 0..20 {
        for position in 0..SHARDS {
            core.write(position, 1000);
        }
        for _ in 0..5 {
            core.tick();
        }
        assert!(core.multi.log_bytes() < BUDGET / 2, "{} bytes", core.multi.log_bytes());
    }
    assert_eq!(core.flushed, [0; 0]);
    let has_dropped =
        |shard: &ShardId| core.multi.replicas().raft(*shard).is_some_and(|raft| raft.log_bytes() < 20_000);
    let dropped = Vec::from_iter(core.shards.iter().copied().filter(has_dropped));
    assert!(dropped.len() > SHARDS * 3 / 4, "{} shards have dropped entries", dropped.len());
    core.multi.free_bases(&dropped);
    core.turns();
    assert_eq!(core.flushed.len(), dropped.len(), "a log that was dropped can't be copied forward");
}

#[test]
fn logs_of_many_shards_take_a_few_megabytes_whatever_their_budget() {
    let mut core = Core::new(ShardConfig::default());
    for _ in 0..20 {
        for position in 0..SHARDS {
            core.write(position, 1000);
        }
        assert!(core.multi.log_bytes() < 5 << 20, "{} bytes", core.multi.log_bytes());
    }
}

#[test]
fn entry_kept_by_cold_shard_does_not_pin_its_frame() {
    let mut core = Core::new(ShardConfig::default());
    let command = encode_put(1, b"k", b"v").expect("a small put");
    let frame = Bytes::from([&command[..], &[0; 1 << 16]].concat());
    let before = core.multi.log_bytes();
    core.submit(7, frame.slice(..command.len()));
    assert!(core.multi.log_bytes() > before, "the shard keeps the entry, to copy it forward");
    assert!(frame.is_unique());
}

#[test]
fn shard_pinning_wal_takes_checkpoint_and_is_later_flushed_for_memory() {
    let mut core = Core::new(ShardConfig::default());
    core.write(7, 2 << 20);
    core.multi.free_bases(&[core.shards[7]]);
    core.turns();
    assert_eq!(core.flushed, [7]);
    for _ in 0..2 {
        core.multi.flush_largest();
        core.turns();
        assert_eq!(core.flushed, [7, 7], "one flush should free what the checkpoint left");
    }
}

/// For each of the first `shards` shards, returns the number of 256 KiB puts after which it saves a snapshot.
fn puts_until_saved(config: ShardConfig, shards: usize, key: &[u8]) -> Vec<usize> {
    let mut core = Core::new(config);
    let mut puts = vec![0; shards];
    let command = encode_put(1, key, &vec![7; 256 << 10]).expect("a put within the limits");
    for (position, puts) in puts.iter_mut().enumerate() {
        while !core.flushed.contains(&position) {
            *puts += 1;
            assert!(*puts < 1000, "shard {position} is never saved");
            core.submit(position, command.clone());
        }
    }
    puts
}

#[test]
fn on_demand_flushes_are_staggered_under_even_load() {
    let on_demand = ShardConfig { flush_log_bytes: 0, core_log_bytes_max: 8 << 30, ..ShardConfig::default() };
    let puts = puts_until_saved(on_demand, 48, b"k");
    assert!(puts.iter().all(|count| (16..=32).contains(count)), "from 4 to 8 MiB: {puts:?}");
    let at_once = (16..=32).map(|count| puts.iter().filter(|&&other| other == count).count()).max();
    assert!(at_once <= Some(5), "{puts:?}");
}

#[test]
fn on_demand_shard_that_overwrites_its_rows_is_saved_only_to_bound_replay() {
    let core_log_bytes_max = SHARDS * (15 << 20);
    let log_bytes_max = 32 << 20;
    let config = |flush_log_bytes| ShardConfig {
        flush_log_bytes,
        core_log_bytes_max,
        log_bytes_max,
        ..ShardConfig::default()
    };
    let puts = puts_until_saved(config(0), 8, HOT_KEY);
    assert!(puts.iter().all(|count| (80..=128).contains(count)), "from 20 to 32 MiB: {puts:?}");
    assert_eq!(
        puts_until_saved(config(4 << 20), 8, HOT_KEY),
        [16; 8],
        "an explicit threshold should apply as is"
    );
}
