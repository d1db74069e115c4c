//! `floe-bench lsm` measures how long reads stall in lsm-tree while one hot shard flushes into it. It uses the tree as
//! the durable store did up to 0.3.0, with recent rows in a separate memtable that a background thread ingests.
//!
//! One thread ingests memtables and compacts, while another reads random keys. The reader alternates between three
//! operations, so that all of them see the same conditions:
//!
//! - the tree's own `get`, which takes the lock that an ingestion holds across its syncs,
//! - a get from the SSTables of a version that was pinned beforehand, which takes no lock,
//! - arithmetic of about the same duration, which shows the machine's own noise.
//!
//! On a busy machine, only the differences between the three, and between the quiet and the flushing part, matter.
//!
//! Finally, it measures the durable store as a core uses it. One thread applies puts, regularly takes a view, and
//! starts a flush on another thread as soon as the previous one has finished. The store's own thread compacts.

use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, positive};
use crate::common::text::optional_micros;
use crate::measure::latency::{Latency, histogram, latency, record};
use crate::measure::usage;
use crate::report::{ReportHeader, write_json};
use arc_swap::ArcSwap;
use clap::{Args, value_parser};
use floe::{LsmSettings, NodeId};
use floe_raft::Mark;
use floe_shard::{COMMAND_HEAD_BYTES, CommandResult, DumpHead, StateMachine, encode_put, pre_split};
use floe_store::{LsmStore, Stores};
use hdrhistogram::Histogram;
use lsm_tree::compaction::Leveled;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{AbstractTree, AnyTree, Cache, Config, DescriptorTable, SeqNo, SequenceNumberCounter, Table};
use serde::Serialize;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Higher than every sequence number that a tree assigns.
const NEWEST: SeqNo = SeqNo::MAX >> 1;
const CACHE_BYTES: u64 = 64 << 20;
const FILES_MAX: usize = 256;
/// The delay of a flush that was postponed, as in `floe-shard`.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// These take about two microseconds, as a read does.
const ARITHMETIC_STEPS: u32 = 800;

/// The options of `lsm`.
#[derive(Args, Clone, Debug)]
pub struct LsmOptions {
    /// Number of keys, all loaded before the run
    #[arg(long, default_value_t = 200_000, value_parser = value_parser!(u32).range(1..=1 << 24))]
    keys: u32,
    /// Value size in bytes; keys are 16 bytes
    #[arg(long, default_value_t = 128, value_parser = value_parser!(u32).range(0..=1 << 16))]
    payload: u32,
    /// Rows per flush
    #[arg(long, default_value_t = 20_000, value_parser = value_parser!(u32).range(1..=1 << 24))]
    flush_rows: u32,
    /// Seconds to run each of the two parts
    #[arg(long, default_value = "10", value_parser = positive)]
    seconds: f64,
    #[command(flatten)]
    output: Output,
}

/// The results of a run.
#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    keys: u32,
    payload: u32,
    flush_rows: u32,
    /// Reads while nothing is written.
    quiet: Gets,
    /// Reads during continuous ingestion and compaction.
    flushing: Gets,
    /// The time to ingest one memtable into the tree, syncs included.
    ingest_us: Latency,
    ingestions: u64,
    compact_us: Latency,
    /// The highest number of runs on level 0.
    level0_runs_max: usize,
    /// The durable store's `apply` of one put, while it flushes and compacts all the time.
    apply_us: Latency,
    applied: u64,
    /// Puts per second of this process's CPU time, which includes flushes and compactions.
    applied_per_cpu_second: f64,
    flushes: u64,
    /// Flushes that were deferred because compaction lagged.
    #[serde(rename = "put_off")]
    deferred_flushes: u64,
}

/// Microseconds per way of reading.
#[derive(Serialize)]
struct Gets {
    /// `get` of the tree.
    tree_us: Latency,
    /// The tables of a published version.
    tables_us: Latency,
    /// Arithmetic alone, which shows the machine's own noise.
    arithmetic_us: Latency,
}

/// The tables of one version of a tree: runs from new to old, tables of a run disjoint and ascending.
struct Tables(Vec<Vec<Table>>);

impl Tables {
    fn of(tree: &AnyTree) -> Self {
        let version = tree.current_version();
        Self(version.iter_levels().flat_map(|level| level.iter()).map(|run| run.to_vec()).collect())
    }

    fn get(&self, key: &[u8]) -> lsm_tree::Result<bool> {
        let hash = Builder::get_hash(key);
        for run in &self.0 {
            let at = run.partition_point(|table| &**table.metadata.key_range.max() < key);
            let table = run.get(at).filter(|table| &**table.metadata.key_range.min() <= key);
            if let Some(table) = table
                && let Some(found) = table.get(key, NEWEST, hash)?
            {
                return Ok(!found.is_tombstone());
            }
        }
        Ok(false)
    }
}

/// Runs the benchmark. Returns false if a key that was written isn't found.
pub fn run(options: &LsmOptions) -> Result<bool, BenchError> {
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let tree =
        Config::new(data_dir.path(), SequenceNumberCounter::default(), SequenceNumberCounter::default())
            .use_cache(Arc::new(Cache::with_capacity_bytes(CACHE_BYTES)))
            .use_descriptor_table(Some(Arc::new(DescriptorTable::new(FILES_MAX))))
            .open()?;
    ingest(&tree, (0..options.keys).collect(), options.payload)?;
    let tables = ArcSwap::from_pointee(Tables::of(&tree));
    let time = Duration::from_secs_f64(options.seconds);
    let mut found_all = true;
    let quiet = read_for(time, &tree, &tables, options.keys, &mut found_all)?;
    let stop = AtomicBool::new(false);
    let (flushes, flushing) = std::thread::scope(|scope| {
        let flusher = scope.spawn(|| flush_until(&stop, &tree, &tables, options));
        let gets = read_for(time, &tree, &tables, options.keys, &mut found_all);
        stop.store(true, Ordering::Relaxed);
        (flusher.join().expect("the flush doesn't panic"), gets)
    });
    let flushes = flushes?;
    let flushing = flushing?;
    let store = apply_for(time, &data_dir.path().join("node"), options)?;
    let report = Report {
        head: ReportHeader::new("lsm", data_dir.path()),
        keys: options.keys,
        payload: options.payload,
        flush_rows: options.flush_rows,
        quiet,
        flushing,
        ingest_us: latency(&flushes.ingest),
        ingestions: flushes.ingest.len(),
        compact_us: latency(&flushes.compact),
        level0_runs_max: flushes.level0_runs_max,
        apply_us: latency(&store.apply),
        applied: store.apply.len(),
        applied_per_cpu_second: store.apply.len() as f64 / store.cpu.as_secs_f64(),
        flushes: store.flushes,
        deferred_flushes: store.deferred_flushes,
    };
    print(&report);
    write_json(&report, options.output.json.as_deref())?;
    drop((tables, tree));
    data_dir.close(!found_all);
    Ok(found_all)
}

fn print(report: &Report) {
    let line = |name: &str, one: &Latency| {
        let [p50, p99, p999, max] = [one.p50, one.p99, one.p999, one.max].map(optional_micros);
        println!("{name:<26}{p50:>12}{p99:>12}{p999:>12}{max:>12}");
    };
    println!("{:<26}{:>12}{:>12}{:>12}{:>12}", "", "p50", "p99", "p99.9", "max");
    for (when, gets) in [("quiet", &report.quiet), ("flushing", &report.flushing)] {
        line(&format!("{when}: tree's get"), &gets.tree_us);
        line(&format!("{when}: tables' get"), &gets.tables_us);
        line(&format!("{when}: arithmetic"), &gets.arithmetic_us);
    }
    line("one ingestion", &report.ingest_us);
    line("one compaction", &report.compact_us);
    line("the store's apply", &report.apply_us);
    println!(
        "{} ingestions of {} rows, {} runs on level 0 at peak",
        report.ingestions, report.flush_rows, report.level0_runs_max
    );
    println!(
        "{} puts applied ({:.0} per CPU second), {} flushes meanwhile, {} deferred",
        report.applied, report.applied_per_cpu_second, report.flushes, report.deferred_flushes
    );
}

/// What the durable store did.
struct Applied {
    apply: Histogram<u64>,
    cpu: Duration,
    flushes: u64,
    deferred_flushes: u64,
}

/// Puts of random keys into one shard's store.
fn apply_for(time: Duration, dir: &Path, options: &LsmOptions) -> Result<Applied, BenchError> {
    let (stores, _background) = Stores::open(dir, &LsmSettings::default()).map_err(BenchError::file(dir))?;
    let descriptor = pre_split(&[NodeId(1)], 1, 1).remove(0);
    let membership = descriptor.membership();
    let mut store = LsmStore::new(descriptor.shard, &stores);
    let value = vec![7; options.payload as usize];
    let mut apply = histogram();
    let mut random = Random(3);
    let mut flushes = 0;
    let mut deferred_flushes = 0;
    let mut not_before = Instant::now();
    let mut flush: Option<JoinHandle<std::io::Result<()>>> = None;
    let begun = Instant::now();
    let cpu = usage::cpu_time();
    for index in (1..).take_while(|_| begun.elapsed() < time) {
        let command = encode_put(1, &key_bytes(random.below(options.keys)), &value).expect("a small put");
        let at = Mark::new(1, index);
        let before = Instant::now();
        let result = store.apply(at, &command[COMMAND_HEAD_BYTES..], &descriptor.range);
        record(&mut apply, before);
        assert_eq!(result, CommandResult::Written, "an unconditional put");
        if index % 64 == 0 {
            drop(std::hint::black_box(store.view()));
        }
        let enough = store.unflushed_bytes() > u64::from(options.flush_rows) * u64::from(options.payload);
        if enough && flush.as_ref().is_none_or(JoinHandle::is_finished) {
            if let Some(flush) = flush.take() {
                flush.join().expect("the flush doesn't panic").map_err(BenchError::file(dir))?;
                flushes += 1;
            }
            if Instant::now() < not_before {
                continue;
            }
            let head = DumpHead {
                shard: descriptor.shard,
                mark: at,
                descriptor: descriptor.clone(),
                membership: membership.clone(),
            };
            match store.flush(&head) {
                Some(snapshot) => {
                    flush = Some(std::thread::spawn(move || snapshot.write(&mut std::io::sink())))
                }
                None => {
                    deferred_flushes += 1;
                    not_before = Instant::now() + RETRY_AFTER;
                }
            }
        }
    }
    if let Some(flush) = flush {
        flush.join().expect("the flush doesn't panic").map_err(BenchError::file(dir))?;
        flushes += 1;
    }
    Ok(Applied { apply, cpu: usage::cpu_time() - cpu, flushes, deferred_flushes })
}

/// What the flushing thread did.
struct Flushes {
    ingest: Histogram<u64>,
    compact: Histogram<u64>,
    level0_runs_max: usize,
}

fn flush_until(
    stop: &AtomicBool,
    tree: &AnyTree,
    tables: &ArcSwap<Tables>,
    options: &LsmOptions,
) -> lsm_tree::Result<Flushes> {
    let mut flushes = Flushes { ingest: histogram(), compact: histogram(), level0_runs_max: 0 };
    let mut random = Random(7);
    while !stop.load(Ordering::Relaxed) {
        let mut keys: Vec<u32> = (0..options.flush_rows).map(|_| random.below(options.keys)).collect();
        keys.sort_unstable();
        keys.dedup();
        let begun = Instant::now();
        ingest(tree, keys, options.payload)?;
        record(&mut flushes.ingest, begun);
        tables.store(Arc::new(Tables::of(tree)));
        flushes.level0_runs_max = flushes.level0_runs_max.max(tree.l0_run_count());
        let begun = Instant::now();
        // Views hold the tables that they read: nothing older than now has to stay in the tree itself.
        tree.compact(Arc::new(Leveled::default()), NEWEST)?;
        record(&mut flushes.compact, begun);
        tables.store(Arc::new(Tables::of(tree)));
    }
    Ok(flushes)
}

fn ingest(tree: &AnyTree, keys: Vec<u32>, payload: u32) -> lsm_tree::Result<()> {
    let value = vec![7; payload as usize];
    let mut ingestion = tree.ingestion()?;
    for key in keys {
        ingestion.write(key_bytes(key).as_slice(), value.as_slice())?;
    }
    ingestion.finish()
}

fn read_for(
    time: Duration,
    tree: &AnyTree,
    tables: &ArcSwap<Tables>,
    keys: u32,
    found_all: &mut bool,
) -> lsm_tree::Result<Gets> {
    let [mut by_tree, mut by_tables, mut by_arithmetic] = [histogram(), histogram(), histogram()];
    let mut random = Random(1);
    let mut arithmetic = Random(2);
    let until = Instant::now() + time;
    loop {
        let key = key_bytes(random.below(keys));
        let begun = Instant::now();
        let in_tree = tree.get(key, NEWEST)?.is_some();
        record(&mut by_tree, begun);
        let begun = Instant::now();
        let in_tables = tables.load().get(&key)?;
        record(&mut by_tables, begun);
        let begun = Instant::now();
        for _ in 0..ARITHMETIC_STEPS {
            std::hint::black_box(arithmetic.below(keys));
        }
        record(&mut by_arithmetic, begun);
        *found_all &= in_tree && in_tables;
        if begun >= until {
            let [tree_us, tables_us, arithmetic_us] = [&by_tree, &by_tables, &by_arithmetic].map(latency);
            return Ok(Gets { tree_us, tables_us, arithmetic_us });
        }
    }
}

fn key_bytes(key: u32) -> [u8; 16] {
    let mut bytes = [b'k'; 16];
    bytes[12..].copy_from_slice(&key.to_be_bytes());
    bytes
}

/// A small generator, so that two runs read the same keys.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u32) -> u32 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.0 >> 33) % u64::from(bound)) as u32
    }
}
