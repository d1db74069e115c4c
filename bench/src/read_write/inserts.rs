//! `floe-bench inserts` measures the cost of the `if_absent` condition.
//!
//! A remote client inserts new keys into one shard that is replicated on three node processes, and whose existing
//! rows are in SSTables. Rounds with the condition alternate with rounds without it.

use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::Output;
use crate::common::setup::Store;
use crate::common::text::whole;
use crate::harness::processes::{FloeBinary, NodeProcesses};
use crate::report::{ReportHeader, write_json};
use clap::{Args, value_parser};
use floe::{Client, WriteBatch, WriteOutcome};
use serde::Serialize;
use std::collections::VecDeque;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

const ROUNDS: u64 = 3;
const IN_FLIGHT_MAX: usize = 64;

/// The options of `inserts`.
#[derive(Args, Clone, Debug)]
pub struct InsertOptions {
    /// Number of 128-byte rows per round; four times as many are loaded before the first round
    #[arg(long, default_value_t = 20_000, value_parser = value_parser!(u32).range(1..))]
    rows: u32,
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
    /// Writes per second in each round: without the condition, and with it.
    rounds: Vec<[f64; 2]>,
    /// The number of conditions that were evaluated incorrectly.
    wrong: u64,
}

/// Runs the benchmark. Returns false if a condition was evaluated incorrectly.
pub fn run(options: &InsertOptions) -> Result<bool, BenchError> {
    let floe = FloeBinary::find(options.floe.as_deref())?;
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let nodes = NodeProcesses::start(&floe, data_dir.path(), 3, "shards = 1", Store::Lsm)?;
    let client = nodes.client()?;
    let rows = u64::from(options.rows);
    let mut rounds = Vec::new();
    let mut wrong = 0;
    insert(&client, 0..4 * rows, false)?;

    for round in 0..ROUNDS {
        let mut rate = |if_absent: bool| {
            let first = (4 + 2 * round + u64::from(if_absent)) * rows;
            let began = Instant::now();
            wrong += rows - insert(&client, first..first + rows, if_absent)?;
            Ok::<_, BenchError>(rows as f64 / began.elapsed().as_secs_f64())
        };
        let [plain, if_absent] = [rate(false)?, rate(true)?];
        println!("{} writes per second, and {} with if_absent", whole(plain), whole(if_absent));
        rounds.push([plain, if_absent]);
    }

    // These keys already exist, so none of the conditional inserts may succeed.
    wrong += insert(&client, 0..rows.div_ceil(10), true)?;
    println!("{wrong} conditions were evaluated incorrectly");

    drop(nodes);
    write_json(
        &Report { head: ReportHeader::new("inserts", data_dir.path()), rounds, wrong },
        options.output.json.as_deref(),
    )?;
    data_dir.close(wrong > 0);
    Ok(wrong == 0)
}

/// Inserts the rows, and returns how many of them were written.
fn insert(client: &Client, rows: Range<u64>, if_absent: bool) -> Result<u64, BenchError> {
    let mut calls = rows.map(|row| {
        let key = row.reverse_bits().to_be_bytes();
        let mut batch = WriteBatch::new();
        if if_absent {
            batch.if_absent(&key);
        }
        client.write(batch.put(&key, key.repeat(16)))
    });
    let mut in_flight = VecDeque::from_iter(calls.by_ref().take(IN_FLIGHT_MAX));
    let mut written = 0;
    while let Some(call) = in_flight.pop_front() {
        let outcome = call
            .wait()
            .map_err(|error| BenchError::Command { message: format!("an insert failed: {error}") })?;
        written += u64::from(matches!(outcome, WriteOutcome::Written { .. }));
        in_flight.extend(calls.next());
    }
    Ok(written)
}
