//! `floe-bench counters` checks that exactly-once writes survive node failures.
//!
//! Workers increment a few counters while three node processes are killed in turn with `kill -9`. Each increment
//! returns the new value. The values returned for a counter must be exactly 1, 2, 3 and so on up to its final
//! value, because a lost increment would cause a duplicate, and a repeated one would cause a gap.

use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, not_negative};
use crate::common::progress::Progress;
use crate::common::setup::Store;
use crate::common::text::{micros, whole};
use crate::harness::processes::{FloeBinary, NodeProcesses};
use crate::report::{ReportHeader, write_json};
use clap::{Args, value_parser};
use floe::{Client, WriteError};
use serde::Serialize;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const NODES: usize = 3;
/// How long a killed node stays down before it is restarted.
const DOWNTIME: Duration = Duration::from_millis(500);
const DEADLINE: Duration = Duration::from_secs(60);

/// The options of `counters`.
#[derive(Args, Clone, Debug)]
pub struct CounterOptions {
    /// Number of threads; each runs one addition at a time
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u16).range(1..=1024))]
    workers: u16,
    /// Number of counters, all in one shard
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u16).range(1..))]
    counters: u16,
    /// Number of times to kill a node, in round-robin order
    #[arg(long, default_value_t = 9)]
    kills: u16,
    /// Time before each kill, and after the last one
    #[arg(long, default_value = "2", value_parser = not_negative, value_name = "SECONDS")]
    kill_every: f64,
    /// Path to the `floe` binary [default: next to this executable]
    #[arg(long, value_name = "PATH")]
    floe: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    workers: u16,
    counters: u16,
    kills: u16,
    additions: usize,
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
    max_us: f64,
    is_exact: bool,
}

/// One completed increment.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Addition {
    counter: u16,
    /// The value of the counter after the increment.
    value: i64,
    latency: Duration,
}

/// Runs the benchmark. Returns false if an increment was lost or applied twice.
pub fn run(options: &CounterOptions) -> Result<bool, BenchError> {
    let floe = FloeBinary::find(options.floe.as_deref())?;
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let mut nodes = NodeProcesses::start(&floe, data_dir.path(), NODES, "shards = 1", Store::Lsm)?;
    let client = nodes.client_of_fixed_shards()?.with_timeout(DEADLINE).exactly_once();
    let &CounterOptions { workers, counters, kills, .. } = options;
    let began = Instant::now();
    let mut all = add_under_kills(options, &client, &mut nodes)?;
    let additions = all.len();
    let per_second = all.len() as f64 / began.elapsed().as_secs_f64();
    let mut is_exact = true;

    all.sort_unstable();
    for of_counter in all.chunk_by(|one, next| one.counter == next.counter) {
        // Adding 0 reads the counter's final value.
        let final_value = add(&client, of_counter[0].counter, 0).map_err(failed)?.value;
        is_exact &= of_counter.iter().map(|addition| addition.value).eq(1..=final_value);
    }
    drop(nodes);

    all.sort_unstable_by_key(|addition| addition.latency);
    let [p50_us, p99_us, max_us] =
        [50, 99, 100].map(|percent| all[(additions * percent).div_ceil(100) - 1].latency.as_secs_f64() * 1e6);
    let [p50, p99, max] = [p50_us, p99_us, max_us].map(micros);
    let verdict = if is_exact { "exact" } else { "NOT exact" };
    println!("{additions} additions, {} per second, with {kills} kills: {verdict}", whole(per_second));
    println!("latency p50 {p50}, p99 {p99}, max {max}");

    let head = ReportHeader::new("counters", data_dir.path());
    let report =
        Report { head, workers, counters, kills, additions, per_second, p50_us, p99_us, max_us, is_exact };
    write_json(&report, options.output.json.as_deref())?;
    data_dir.close(!is_exact);
    Ok(is_exact)
}

fn add(client: &Client, counter: u16, amount: i64) -> Result<Addition, WriteError> {
    let began = Instant::now();
    let value = client.add_blocking(format!("counter/{counter}"), amount)?;
    Ok(Addition { counter, value, latency: began.elapsed() })
}

fn failed(error: WriteError) -> BenchError {
    BenchError::Command { message: format!("an addition failed: {error}") }
}

fn add_under_kills(
    options: &CounterOptions,
    client: &Client,
    nodes: &mut NodeProcesses,
) -> Result<Vec<Addition>, BenchError> {
    let is_over = AtomicBool::new(false);
    let progress = Progress::new("adding", options.kills.into());
    let work = |worker: u16| {
        let mut additions = Vec::new();
        while additions.is_empty() || !is_over.load(Ordering::Relaxed) {
            additions.push(add(client, worker % options.counters, 1)?);
        }
        Ok(additions)
    };
    thread::scope(|scope| {
        let workers = Vec::from_iter((0..options.workers).map(|worker| scope.spawn(move || work(worker))));
        let pause = || thread::sleep(Duration::from_secs_f64(options.kill_every));
        let killed = (0..options.kills).try_for_each(|kill| {
            let node = usize::from(kill) % NODES + 1;
            pause();
            progress.at(kill.into(), String::new);
            nodes.kill(node)?;
            thread::sleep(DOWNTIME);
            nodes.restart(node..=node)
        });
        pause();
        is_over.store(true, Ordering::Relaxed);
        progress.finish(&format!("{} kills", options.kills));
        let all: Result<Vec<_>, _> =
            workers.into_iter().map(|worker| worker.join().expect("workers don't panic")).collect();
        killed.and(all.map(|all| all.concat()).map_err(failed))
    })
}
