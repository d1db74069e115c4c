//! `floe-bench soak` runs a mixed load for a long time, and checks that the cluster reaches a steady state.
//!
//! Three node processes hold a constant amount of data. A closed loop first measures the peak rate of the [`mix`],
//! and an open loop then offers half of that. Meanwhile a watch keeps a [`mirror`] of all rows. The load runs in
//! intervals, each of which ends with a sample of the resource usage and the p99 latency. Caches and logs fill up at
//! first, so [`trend`] ignores the first sixth of the samples.
//!
//! At the end, every key must have its last value, the mirror must agree, and the rows with a TTL must expire.

mod mirror;
mod mix;
mod trend;

use self::mirror::{Mirror, WatchCounts};
use self::mix::{EXPIRING_PREFIX, Mix};
use self::trend::{Sample, Trend};
use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, positive, shard_count};
use crate::common::progress::Progress;
use crate::common::setup::Store;
use crate::common::text::whole;
use crate::harness::processes::{FloeOption, NodeProcesses};
use crate::harness::traffic::{self, Traffic};
use crate::measure::usage;
use crate::report::{ReportHeader, write_json};
use clap::{Args, value_parser};
use floe::Client;
use serde::Serialize;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const NODES: usize = 3;
/// Each node's `memory_bytes`. By default each would claim half of the machine, and take hours to fill that.
const NODE_MEMORY: &str = "512MiB";
/// The offered load, as a fraction of the peak.
const LOAD: f64 = 0.5;
/// There is one sample per second, within these limits.
const SAMPLES: RangeInclusive<u32> = 12..=90;
/// The shortest TTL that Floe accepts. It is also the shortest measurement of the peak.
const TTL_MIN: Duration = Duration::from_secs(1);
/// How long the mirror may take to catch up, and by how much the last rows may expire late.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(100);

/// The options of `soak`.
#[derive(Args, Clone, Debug)]
pub struct SoakOptions {
    /// Duration of the load; trends are judged after the first sixth
    #[arg(long, default_value = "5400", value_parser = positive)]
    seconds: f64,
    /// Amount of data, in rows of 1,000 bytes
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u32).range(1..=1_000_000))]
    megabytes: u32,
    /// Number of shards
    #[arg(long, default_value_t = 48, value_parser = shard_count())]
    shards: u32,
    #[command(flatten)]
    floe: FloeOption,
    #[command(flatten)]
    output: Output,
}

impl SoakOptions {
    fn sample_count(&self) -> u32 {
        (self.seconds as u32).clamp(*SAMPLES.start(), *SAMPLES.end())
    }

    /// The time between two samples.
    fn interval(&self) -> Duration {
        Duration::from_secs_f64(self.seconds) / self.sample_count()
    }

    /// The TTL is one interval, so that the expiring rows are at their steady number when the judged samples begin.
    fn ttl(&self) -> Duration {
        Duration::from_secs(self.interval().as_secs()).max(TTL_MIN)
    }
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    #[serde(flatten)]
    load: Load,
    trends: Vec<Trend>,
    watch: WatchCounts,
    /// Whether all rows with a TTL were deleted after the load.
    has_expired: bool,
    errors: BTreeMap<&'static str, u64>,
    verified: u64,
    lost: u64,
    wrong: u64,
}

#[derive(Serialize)]
struct Load {
    peak_per_second: f64,
    offered_per_second: u32,
    ops_per_second: f64,
    samples: Vec<Sample>,
    /// The number of keys whose last value did not reach the mirror.
    stale_in_mirror: usize,
}

/// Runs the benchmark. Returns false if a check failed or something has a trend.
pub fn run(options: &SoakOptions) -> Result<bool, BenchError> {
    let floe = options.floe.find()?;
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let settings = format!("shards = {}\nmemory_bytes = \"{NODE_MEMORY}\"", options.shards);
    let mut nodes = NodeProcesses::start(&floe, data_dir.path(), NODES, &settings, Store::Lsm)?;
    let mut traffic = Traffic::fill(&nodes, options.megabytes)?;
    let client = traffic.client();
    client.admin().set_ttl_blocking(mix::expiring_range(), Some(options.ttl()))?;

    let mirror = Mirror::new(traffic.callers());
    let is_over = AtomicBool::new(false);
    let (load, watch) = thread::scope(|scope| {
        let consumer = scope.spawn(|| mirror.follow(&client, &is_over));
        let load = run_load(options, &mut nodes, &mut traffic, &mirror);
        is_over.store(true, Ordering::Relaxed);
        // The consumer looks at the flag after each event. If this put fails, it gets an error instead.
        while !consumer.is_finished() {
            _ = client.put_blocking(EXPIRING_PREFIX, "");
            thread::sleep(POLL);
        }
        (load, consumer.join().expect("the consumer doesn't panic"))
    });
    let load = match load {
        Ok(load) => load,
        Err(error) => {
            // Keep the nodes' log output, which may show why one has exited.
            drop(nodes);
            data_dir.close(true);
            return Err(error);
        }
    };

    let totals = &traffic.totals;
    totals.print_samples();
    let report = Report {
        head: ReportHeader::new("soak", data_dir.path()),
        trends: trend::judge(&load.samples),
        load,
        watch,
        has_expired: await_expiry(&client, options.ttl()),
        errors: totals.errors.iter().map(|(kind, count)| (kind.name(), *count)).collect(),
        verified: totals.verified,
        lost: totals.lost,
        wrong: totals.wrong,
    };
    drop(nodes);
    report.print();
    write_json(&report, options.output.json.as_deref())?;
    data_dir.close(!report.has_passed());
    Ok(report.has_passed())
}

/// Measures the peak, runs the load at a part of it, and then verifies all keys and the mirror.
fn run_load(
    options: &SoakOptions,
    nodes: &mut NodeProcesses,
    traffic: &mut Traffic,
    mirror: &Mirror,
) -> Result<Load, BenchError> {
    // The watch begins by loading all rows, which must not lower the peak.
    await_mirror(mirror, traffic);
    let mix = Mix::default();
    let peak_length = options.ttl();
    eprintln!("{:>14}  a closed loop for {peak_length:?}", "peak");
    let peak = traffic.run(peak_length, None, async |caller, worker| mix.work(caller, worker).await);
    if peak.ops() == 0 {
        return Err(BenchError::NothingDone { seconds: peak_length.as_secs_f64() });
    }
    let peak_per_second = peak.ops() as f64 / peak_length.as_secs_f64();
    let rate = (LOAD * peak_per_second).ceil() as u32;

    let progress = Progress::new("soak", options.sample_count().into());
    progress.print_line(&format!(
        "{} ops/s, half of the peak, for {} s",
        whole(rate.into()),
        options.seconds
    ));
    let began = Instant::now();
    let mut samples = Vec::new();
    let mut ops = 0;
    for number in 1..=options.sample_count() {
        let tally = traffic
            .run(options.interval(), Some(rate), async |caller, worker| mix.work(caller, worker).await);
        // An open loop records the latency of every success, even of one that ends after the interval.
        let successes = tally.puts.len() + tally.gets.len();
        ops += successes;
        let processes = nodes.process_ids()?;
        let sample = Sample {
            seconds: began.elapsed().as_secs_f64(),
            ops_per_second: successes as f64 / options.interval().as_secs_f64(),
            errors: tally.errors.values().sum(),
            p99_us: traffic::p99_us(&tally),
            rss_bytes: processes.iter().copied().map(usage::rss_bytes_of).sum(),
            client_rss_bytes: usage::rss_bytes(),
            disk_bytes: (1..=NODES).map(|node| nodes.disk_bytes(node)).sum(),
            open_files: processes.iter().copied().map(usage::open_files_of).sum(),
        };
        progress.print_line(&format!("{number} of {}: {sample}", options.sample_count()));
        progress.at(number.into(), String::new);
        samples.push(sample);
    }
    let ops_per_second = ops as f64 / began.elapsed().as_secs_f64();
    progress.finish(&format!("{} operations", whole(ops as f64)));

    traffic.verify();
    let stale_in_mirror = await_mirror(mirror, traffic);
    Ok(Load { peak_per_second, offered_per_second: rate, ops_per_second, samples, stale_in_mirror })
}

/// Waits until the mirror has the last value of every key. Returns the number of keys for which it does not.
fn await_mirror(mirror: &Mirror, traffic: &Traffic) -> usize {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        let stale = mirror.stale_keys(traffic.callers());
        if stale == 0 || Instant::now() > deadline {
            return stale;
        }
        thread::sleep(POLL);
    }
}

/// Waits until no row with a TTL is left. Returns false if that takes too long.
fn await_expiry(client: &Client, ttl: Duration) -> bool {
    eprintln!("{:>14}  waiting for the last rows with a TTL of {ttl:?}", "expiry");
    let deadline = Instant::now() + ttl + SETTLE_TIMEOUT;
    while client.per_shard().scan_range(mix::expiring_range()).limit(1).into_iter().next().is_some() {
        if Instant::now() > deadline {
            return false;
        }
        thread::sleep(POLL);
    }
    true
}

impl Report {
    fn has_passed(&self) -> bool {
        let is_right = self.lost + self.wrong + self.watch.wrong == 0 && self.load.stale_in_mirror == 0;
        let is_steady = self.trends.iter().all(|trend| !trend.grows);
        self.load.ops_per_second > 0.0 && is_right && self.has_expired && is_steady
    }

    fn print(&self) {
        let Self { load, watch, verified, lost, wrong, .. } = self;
        println!("\n{}", trend::table(&self.trends));
        println!(
            "{} operations per second, of {} offered; the peak was {}; {} failed",
            whole(load.ops_per_second),
            whole(load.offered_per_second.into()),
            whole(load.peak_per_second),
            self.errors.values().sum::<u64>()
        );
        println!("reads: {verified} right, {lost} lost, {wrong} wrong");
        println!(
            "watch: {} puts, {} expired rows, {} gaps, {} errors; {} wrong, {} keys stale at the end",
            watch.puts, watch.expired, watch.gaps, watch.errors, watch.wrong, load.stale_in_mirror
        );
        println!("rows with a TTL: {}", if self.has_expired { "all expired" } else { "NOT all expired" });
    }
}
