//! `floe-bench merge` measures automatic merges under load.
//!
//! It grows a table until it has split into many shards, and then deletes the table's rows. The nearly empty shards
//! merge automatically, while a remote client reads and writes a small set of rows that is spread over all of them.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use floe::{Client, ClusterStatus};
use serde::Serialize;

use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::Output;
use crate::common::progress::Progress;
use crate::common::text::optional_micros;
use crate::harness::processes::{FloeOption, NodeProcesses};
use crate::harness::traffic::{self, Traffic};
use crate::report::{ReportHeader, write_json};

/// The smallest allowed split threshold.
const SPLIT_BYTES: u64 = 1 << 20;
const ROW_BYTES: usize = 100 << 10;
/// Roughly how many rows a shard has after the splits.
const ROWS_PER_SHARD: u32 = 7;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Splitting or merging is considered finished when the number of shards has been stable for this long.
const STABLE_FOR: Duration = Duration::from_secs(5);

/// The options of `merge`.
#[derive(Args, Clone, Debug)]
pub struct MergeOptions {
    /// Approximate number of shards that the table grows to
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(2..=100_000))]
    shards: u32,
    /// Operations per second, with nine reads per write
    #[arg(long, default_value_t = 2000, value_parser = value_parser!(u32).range(1..))]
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
    shards_before: u64,
    shards_after: u64,
    seconds: f64,
    p99_us: f64,
    errors: BTreeMap<&'static str, u64>,
    lost: u64,
    wrong: u64,
}

/// Runs the benchmark. Returns false if a value is lost or wrong.
pub fn run(options: &MergeOptions) -> Result<bool, BenchError> {
    let floe = options.floe.find()?;
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let mut nodes = NodeProcesses::bootstrap(&floe, data_dir.path(), "shards = 1")?;
    (0..2).try_for_each(|_| nodes.join())?;
    let mut traffic = Traffic::fill(&nodes, 2)?;
    let client = traffic.client();
    let failed = |error: floe::Error| BenchError::Command { message: error.to_string() };
    let ClusterStatus { shards: shards_before, mut policy, .. } =
        grow_and_drop(&client, options.shards).map_err(failed)?;

    policy.split_bytes = 0;
    policy.merge_after_seconds = 1;
    client.admin().set_policy(policy).wait()?;
    let (after, tally) = traffic.during(options.rate, || await_shards(&client, "merging", 1));
    let shards_after = after.map_err(failed)?.shards;
    let seconds = traffic.seconds();
    let p99_us = traffic::p99_us(&tally);

    traffic.verify();
    traffic.totals.print_samples();
    let errors = BTreeMap::from_iter(tally.errors.iter().map(|(kind, count)| (kind.name(), *count)));
    let lost = traffic.totals.lost;
    let wrong = traffic.totals.wrong;
    let failures = errors.values().sum::<u64>();
    println!(
        "{shards_before} shards merge down to {shards_after} in {seconds:.1} s; latency p99 {}",
        optional_micros(p99_us)
    );
    println!("{failures} of {} requests failed; {lost} values lost, {wrong} wrong", tally.ops() + failures);

    let head = ReportHeader::new("merge", data_dir.path());
    write_json(
        &Report { head, shards_before, shards_after, seconds, p99_us, errors, lost, wrong },
        options.output.json.as_deref(),
    )?;
    drop(nodes);
    data_dir.close(lost + wrong > 0);
    Ok(lost + wrong == 0)
}

/// Writes the table, waits for its splits, and deletes its rows. They are interleaved evenly with the rows of the
/// background load. Returns the cluster's status from before the deletion.
fn grow_and_drop(client: &Client, shards: u32) -> Result<ClusterStatus, floe::Error> {
    let client = client.exactly_once().with_timeout(Duration::from_secs(60));
    let rows = shards * ROWS_PER_SHARD;
    let keys = || (0..rows).map(|row| row.reverse_bits().to_be_bytes());
    let mut policy = client.admin().status().wait()?.policy;
    let progress = Progress::new("growing", rows.into());
    policy.split_bytes = SPLIT_BYTES;
    client.admin().set_policy(policy).wait()?;
    for (done, key) in (0..).zip(keys()) {
        client.put_blocking(key, vec![7; ROW_BYTES])?;
        progress.at(done, String::new);
    }
    progress.finish(&format!("{rows} rows"));
    let grown = await_shards(&client, "splitting", 0)?;
    keys().try_for_each(|key| client.delete_blocking(key).map(drop))?;
    Ok(grown)
}

/// Waits until at most `few` shards remain, or until the number of shards stops changing.
fn await_shards(client: &Client, name: &str, few: u64) -> Result<ClusterStatus, floe::Error> {
    let progress = Progress::new(name, 1);
    let mut shards = 0;
    let mut changed_at = Instant::now();
    loop {
        let cluster = client.admin().status().wait()?;
        if cluster.shards <= few
            || changed_at.elapsed() >= if cluster.is_settled { STABLE_FOR } else { 12 * STABLE_FOR }
        {
            progress.finish(&format!("{} shards", cluster.shards));
            return Ok(cluster);
        } else if cluster.shards != shards {
            shards = cluster.shards;
            changed_at = Instant::now();
        }
        progress.at(0, || format!("{shards} shards"));
        sleep(POLL_INTERVAL);
    }
}
