//! `floe-bench split` measures how long requests stall while their shard splits.
//!
//! It splits the shards of a three-process cluster one at a time, while a remote client reads and writes at a fixed
//! rate. During each split, four probes repeatedly read or write a key on either side of the new boundary, and
//! record their longest latency.
//!
//! Disks also stall occasionally for unrelated reasons. So after each split, the probes run again for the same
//! length of time, as a control.

use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::Output;
use crate::common::progress::Progress;
use crate::common::setup::Store;
use crate::common::text::{micros, table_row};
use crate::harness::processes::{FloeOption, NodeProcesses};
use crate::harness::traffic::Traffic;
use crate::report::{ReportHeader, write_json};
use clap::{Args, value_parser};
use floe::Client;
use serde::Serialize;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const PROBES: [&str; 4] = ["write, key moves", "read, key moves", "write, key stays", "read, key stays"];
/// The pause between two requests of a probe. A stall may be up to this much longer than the probe reports.
const PAUSE: Duration = Duration::from_millis(3);

/// The options of `split`.
#[derive(Args, Clone, Debug)]
pub struct SplitOptions {
    /// Number of splits; each halves one of the largest shards
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u16).range(1..=10_000))]
    splits: u16,
    /// Megabytes to load into the first shard, as 1,000-byte values
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u32).range(1..=1_000_000))]
    megabytes: u32,
    /// Background operations per second in addition to the probes, with nine reads per write
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..))]
    rate: u32,
    #[command(flatten)]
    floe: FloeOption,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    splits: u16,
    megabytes: u32,
    rate: u32,
    waits: Vec<Waits>,
    failed: u64,
    verified: u64,
    lost: u64,
    wrong: u64,
}

/// The median and the 99th percentile, over all splits, of one probe's longest latency per split.
#[derive(Serialize)]
struct Waits {
    probe: &'static str,
    during_split_us: [f64; 2],
    without_split_us: [f64; 2],
}

/// The longest latency of each probe.
type Longest = [Duration; PROBES.len()];

/// Runs the benchmark. Returns false if a value is lost or wrong.
pub fn run(options: &SplitOptions) -> Result<bool, BenchError> {
    let floe = options.floe.find()?;
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let nodes = NodeProcesses::start(&floe, data_dir.path(), 3, "shards = 1", Store::Lsm)?;
    let client = nodes.client()?.exactly_once();
    let &SplitOptions { splits, megabytes, rate, .. } = options;
    let mut traffic = Traffic::fill(&nodes, megabytes)?;
    let samples = traffic.during(rate, || split_all(&client, splits)).0?;
    traffic.verify();
    drop(nodes);

    let quantiles = |probe: usize, when: usize| {
        let mut all = Vec::from_iter(samples.iter().map(|sample| sample[when][probe]));
        all.sort_unstable();
        [50, 99].map(|percent| all[(all.len() * percent).div_ceil(100) - 1].as_secs_f64() * 1e6)
    };
    let of =
        |(at, probe)| Waits { probe, during_split_us: quantiles(at, 0), without_split_us: quantiles(at, 1) };
    let waits = Vec::from_iter(PROBES.into_iter().enumerate().map(of));
    let totals = traffic.totals;

    print!(
        "{}",
        table_row(
            "longest wait",
            ["split p50", "split p99", "no split p50", "no split p99"].into_iter().map(String::from)
        )
    );
    for row in &waits {
        print!(
            "{}",
            table_row(row.probe, row.during_split_us.into_iter().chain(row.without_split_us).map(micros))
        );
    }
    totals.print_samples();
    let failed = totals.errors.values().sum();
    let verified = totals.verified;
    let lost = totals.lost;
    let wrong = totals.wrong;
    println!(
        "\n{splits} splits; {failed} failed requests; {verified} values right, {lost} lost, {wrong} wrong"
    );

    let report = Report {
        head: ReportHeader::new("split", data_dir.path()),
        splits,
        megabytes,
        rate,
        waits,
        failed,
        verified,
        lost,
        wrong,
    };
    write_json(&report, options.output.json.as_deref())?;
    data_dir.close(lost + wrong > 0);
    Ok(lost + wrong == 0)
}

fn split_all(client: &Client, splits: u16) -> Result<Vec<[Longest; 2]>, BenchError> {
    let progress = Progress::new("splitting", splits.into());
    let mut samples = Vec::new();
    for number in 1..=splits {
        // Bit reversal gives the boundaries 1/2, 1/4, 3/4, 1/8 and so on, so each one halves a largest shard.
        let boundary = number.reverse_bits();
        let began = Instant::now();
        let (split, during) =
            with_probes(client, boundary, || client.split_blocking(boundary.to_be_bytes()))?;
        split?;
        samples.push([during, with_probes(client, boundary, || thread::sleep(began.elapsed()))?.1]);
        progress.at(number.into(), String::new);
    }
    progress.finish(&format!("{} shards", client.admin().shards().len()));
    Ok(samples)
}

/// Runs the probes while `act` runs. Returns its result, and their longest latencies.
fn with_probes<T>(
    client: &Client,
    boundary: u16,
    act: impl FnOnce() -> T,
) -> Result<(T, Longest), BenchError> {
    let is_over = AtomicBool::new(false);
    let probe = |number: u16| {
        let key = (boundary - number / 2).to_be_bytes();
        let mut longest = Duration::ZERO;
        while !is_over.load(Ordering::Relaxed) {
            let began = Instant::now();
            match number % 2 {
                0 => client.put_blocking(key, "probe").map(drop).map_err(|error| error.to_string())?,
                _ => client.get_blocking(key).map(drop).map_err(|error| error.to_string())?,
            }
            longest = longest.max(began.elapsed());
            thread::sleep(PAUSE);
        }
        Ok(longest)
    };
    thread::scope(|scope| {
        let probes = [0, 1, 2, 3].map(|number| scope.spawn(move || probe(number)));
        let result = act();
        let mut all = Longest::default();
        is_over.store(true, Ordering::Relaxed);
        for (longest, probe) in all.iter_mut().zip(probes) {
            let failed = |why: String| BenchError::Command { message: format!("a probe failed: {why}") };
            *longest = probe.join().expect("probes don't panic").map_err(failed)?;
        }
        Ok((result, all))
    })
}
