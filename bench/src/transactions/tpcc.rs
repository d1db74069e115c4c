//! `floe-bench tpcc` runs TPC-C's transaction mix with different numbers of terminals, and then checks TPC-C's
//! consistency conditions.
//!
//! The results are not tpmC, because terminals have no think or keying time, and text columns are filler.

mod schema;
mod transactions;

use self::schema::{CommittedRanges, DISTRICTS, Size};
use self::transactions::{Abort, Input, TransactionKind};
use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, new_file, positive};
use crate::common::progress::Progress;
use crate::common::text::{micros, optional_micros, table_row, whole};
use crate::harness::kills::{CpuTime, Kills};
use crate::harness::records::SHARDS;
use crate::load::executor::{self, Timers};
use crate::load::workload::Random;
use crate::measure::latency::{Latency, histogram, latency, record};
use crate::report::page::Page;
use crate::report::{ReportHeader, plot, write_json};
use clap::{ArgAction, Args, value_parser};
use floe::Client;
use serde::Serialize;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Instant;

const CAVEAT: &str =
    "This is not a tpmC result: there are no keying or think times, and text columns are filler.";

/// The options of `tpcc`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct TpccOptions {
    /// Number of warehouses; each has about 80 MB of rows
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    warehouses: u16,
    /// Terminal counts to measure, with one run for each
    #[arg(long, default_value = "1,10,64", value_delimiter = ',', action = ArgAction::Set)]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    terminals: Vec<u16>,
    /// Number of items, customers and orders, as a percentage of what TPC-C specifies
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u8).range(1..=100), value_name = "PERCENT")]
    scale: u8,
    /// Duration of each run
    #[arg(long, default_value = "10", value_parser = positive)]
    seconds: f64,
    #[command(flatten)]
    #[serde(flatten)]
    kills: Kills,
    /// Write an HTML report with plots by terminal count to this file
    #[arg(long, value_name = "FILE", value_parser = new_file)]
    #[serde(skip)]
    html: Option<PathBuf>,
    #[command(flatten)]
    #[serde(skip)]
    output: Output,
}

#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    head: ReportHeader,
    #[serde(flatten)]
    options: &'a TpccOptions,
    runs: Vec<Run>,
    broken_conditions: BTreeSet<u8>,
}

#[derive(Serialize)]
struct Run {
    terminals: u16,
    ops_per_second: f64,
    ops_per_cpu_second: f64,
    /// The latency of whole calls, including their retries and those that failed.
    latency_us: Latency,
    kinds: BTreeMap<TransactionKind, Tally>,
}

/// The outcomes of one kind of transaction.
#[derive(Default, Serialize)]
struct Tally {
    commits: u64,
    attempts: u64,
    p99_us: f64,
    errors: BTreeMap<String, u64>,
    /// Transactions that observed an impossible state.
    wrong: u64,
    /// The sum of the values that committed transactions returned, such as the number of orders that they created.
    booked: i64,
    /// Transactions whose outcome is unknown.
    in_doubt: i64,
}

impl Tally {
    fn count(&mut self, attempts: u64, result: Result<i64, Abort>) {
        self.attempts += attempts;
        match result {
            Ok(booked) => {
                self.commits += 1;
                self.booked += booked;
            }
            Err(Abort::NoSuchItem) => self.commits += 1,
            Err(error) => {
                self.wrong += u64::from(matches!(error, Abort::Missing));
                self.in_doubt +=
                    i64::from(matches!(&error, Abort::Floe(cause) if !cause.is_surely_not_done()));
                *self.errors.entry(error.to_string()).or_default() += 1;
            }
        }
    }
}

/// Runs the benchmark. Returns false if a consistency condition is violated, a transaction observed an impossible
/// state, or a run committed nothing.
pub fn run(options: &TpccOptions) -> Result<bool, BenchError> {
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let scale = i64::from(options.scale);
    let size = Size { warehouses: options.warehouses.into(), items: 1_000 * scale, customers: 30 * scale };
    let most = options.terminals.iter().copied().max().unwrap_or(1);

    let (runs, broken_conditions) =
        options.kills.with_cluster(data_dir.path(), SHARDS, most, |target, cpu_time, kill| {
            size.fill(&target.clients[0])?;
            let serial = AtomicI64::new(1);
            let mut runs = Vec::new();
            for &terminals in &options.terminals {
                runs.push(std::thread::scope(|scope| {
                    let run = scope.spawn(|| {
                        measure(size, &target.clients, cpu_time, terminals, options.seconds, &serial)
                    });
                    kill(options.seconds).map(|()| run.join().expect("terminals don't panic"))
                })?);
            }
            Ok(size.broken_conditions(&target.clients[0], &booked(&runs)).map(|broken| (runs, broken))?)
        })?;

    let report =
        Report { head: ReportHeader::new("tpcc", data_dir.path()), options, runs, broken_conditions };
    let text = text(&report);
    print!("{text}");
    write_json(&report, options.output.json.as_deref())?;
    page(&report.runs).write(&report.head, &text, options.html.as_deref())?;
    let is_right = |run: &Run| run.ops_per_second > 0.0 && run.kinds.values().all(|tally| tally.wrong == 0);
    let has_passed = report.broken_conditions.is_empty() && report.runs.iter().all(is_right);
    data_dir.close(!has_passed);
    Ok(has_passed)
}

fn measure(
    size: Size,
    clients: &[Client],
    cpu_time: CpuTime<'_>,
    terminals: u16,
    seconds: f64,
    serial: &AtomicI64,
) -> Run {
    let began = Instant::now();
    let cpu = cpu_time();
    let tallies = RefCell::new(BTreeMap::new());
    let progress = Progress::new(format!("{terminals} terminals"), seconds.ceil() as u64);

    let terminal = async |number: u16| {
        let client = &clients[usize::from(number) % clients.len()];
        let w = i64::from(number) % size.warehouses + 1;
        while began.elapsed().as_secs_f64() < seconds {
            let serial = serial.fetch_add(1, Relaxed);
            let begun = Instant::now();
            let mut attempts = 0;
            let input = Input::draw(size, w, serial, &mut Random::new(serial as u64));
            let attempt = |transaction| {
                attempts += 1;
                input.attempt(transaction)
            };
            let result = if input.kind.is_read_only() {
                client.read(attempt).await
            } else {
                client.transact(attempt).await
            };
            let mut tallies = tallies.borrow_mut();
            let (tally, times) = tallies.entry(input.kind).or_insert_with(|| (Tally::default(), histogram()));
            tally.count(attempts, result);
            record(times, begun);
            progress.at(began.elapsed().as_secs(), String::new);
        }
    };
    executor::run((0..terminals).map(&terminal), &Timers::default());

    let mut all_times = histogram();
    let mut kinds = BTreeMap::new();
    for (kind, (tally, times)) in tallies.take() {
        kinds.insert(kind, Tally { p99_us: latency(&times).p99, ..tally });
        all_times += times;
    }
    let commits: u64 = kinds.values().map(|tally| tally.commits).sum();
    let [ops_per_second, ops_per_cpu_second] =
        [began.elapsed(), cpu_time() - cpu].map(|time| commits as f64 / time.as_secs_f64());
    progress.finish(&format!("{commits} commits"));
    Run { terminals, ops_per_second, ops_per_cpu_second, latency_us: latency(&all_times), kinds }
}

fn booked(runs: &[Run]) -> CommittedRanges {
    let of = |kind, most_per_call| {
        let sum =
            |of: fn(&Tally) -> i64| runs.iter().filter_map(|run| run.kinds.get(&kind)).map(of).sum::<i64>();
        sum(|tally| tally.booked)..=sum(|tally| tally.booked) + most_per_call * sum(|tally| tally.in_doubt)
    };
    CommittedRanges {
        orders: of(TransactionKind::NewOrder, 1),
        payments: of(TransactionKind::Payment, 1),
        delivered: of(TransactionKind::Delivery, DISTRICTS),
    }
}

fn text(Report { runs, broken_conditions, .. }: &Report<'_>) -> String {
    let row = |name: &str, cell: &dyn Fn(&Run) -> String| table_row(name, runs.iter().map(cell));
    let mut text = row("terminals", &|run| run.terminals.to_string())
        + &row("commits/s", &|run| whole(run.ops_per_second))
        + &row("commits per CPU second", &|run| whole(run.ops_per_cpu_second))
        + &row("latency p50", &|run| optional_micros(run.latency_us.p50))
        + &row("latency p99", &|run| optional_micros(run.latency_us.p99));
    for kind in BTreeSet::from_iter(runs.iter().flat_map(|run| run.kinds.keys())) {
        let row = |name, cell: fn(&Tally) -> String| {
            row(&format!("{kind:?}: {name}"), &|run| run.kinds.get(kind).map_or("-".into(), cell))
        };
        text += &row("attempts", |tally| {
            if tally.commits == 0 {
                return "-".into();
            }
            format!("{:.2}", tally.attempts as f64 / tally.commits as f64)
        });
        text += &row("p99", |tally| optional_micros(tally.p99_us));
    }
    for (run, (kind, tally)) in runs.iter().flat_map(|run| run.kinds.iter().map(move |entry| (run, entry))) {
        for (error, count) in &tally.errors {
            text += &format!("{count} of {kind:?} failed with {} terminals: {error}\n", run.terminals);
        }
    }
    if broken_conditions.is_empty() {
        format!("{text}All consistency conditions hold.\n{CAVEAT}\n")
    } else {
        format!("{text}BROKEN consistency conditions: {broken_conditions:?}\n{CAVEAT}\n")
    }
}

fn page(runs: &[Run]) -> Page {
    let plot = |of: fn(&Run) -> f64, label: fn(f64) -> String| {
        plot::by_count(
            "terminals",
            &Vec::from_iter(runs.iter().map(|run| (run.terminals.into(), of(run)))),
            label,
        )
    };
    let figures = [
        ("Commits per second", plot(|run| run.ops_per_second, whole)),
        ("Commits per CPU second", plot(|run| run.ops_per_cpu_second, whole)),
        ("Latency p99", plot(|run| run.latency_us.p99, micros)),
    ];
    let mut page = Page::default();
    page.add("By terminals", &figures);
    page
}
