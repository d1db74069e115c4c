//! `floe-bench bank` measures transactions with the classic bank workload, and checks their isolation.
//!
//! Callers transfer money between two accounts of the same branch. Meanwhile one auditor sums a branch in a
//! transaction, and another sums all accounts in a snapshot. Transfers never change these totals, so a wrong sum
//! reveals a violation of atomicity or isolation.

mod accounts;

use self::accounts::{Accounts, BRANCH, BankOperation};
use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, not_negative, positive};
use crate::common::progress::Progress;
use crate::common::text::{micros, whole};
use crate::harness::kills::{CpuTime, Kills};
use crate::load::executor::{self, Timers};
use crate::load::worker::Target;
use crate::load::workload::Random;
use crate::measure::latency::{Latency, histogram, latency, record};
use crate::report::{ReportHeader, write_json};
use clap::{Args, value_parser};
use std::sync::atomic::Ordering::Relaxed;

use hdrhistogram::Histogram;
use serde::Serialize;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// The options of `bank`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct BankOptions {
    /// Number of accounts, rounded up to branches of ten. Money stays within its branch, which spans five shards
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u32).range(1..=100_000_000))]
    accounts: u32,
    /// Number of concurrent callers; each runs one transfer at a time
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u16).range(1..))]
    concurrency: u16,
    /// Number of shards
    #[arg(long, default_value_t = 48, value_parser = value_parser!(u16).range(5..=30_000))]
    shards: u16,
    /// Skew toward the first accounts: 0 = uniform, 0.99 = nearly Zipfian
    #[arg(long, default_value = "0", value_parser = skew)]
    skew: f64,
    /// Percentage of transfers that cross shards
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u8).range(..=100), value_name = "PERCENT")]
    cross: u8,
    /// Operation that the callers run
    #[arg(long, value_enum, default_value_t = BankOperation::Transfer)]
    work: BankOperation,
    /// Duration of the run
    #[arg(long, default_value = "10", value_parser = positive)]
    seconds: f64,
    /// Interval between audits of each kind; 0 = audit only once, at the end
    #[arg(long, default_value = "1", value_parser = not_negative, value_name = "SECONDS")]
    audit_every: f64,
    #[command(flatten)]
    #[serde(flatten)]
    kills: Kills,
    #[command(flatten)]
    #[serde(skip)]
    output: Output,
}

fn skew(text: &str) -> Result<f64, String> {
    text.parse()
        .ok()
        .filter(|skew| (0.0..1.0).contains(skew))
        .ok_or_else(|| "must be at least 0 and less than 1".into())
}

#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    head: ReportHeader,
    #[serde(flatten)]
    options: &'a BankOptions,
    #[serde(flatten)]
    load: Load,
    by_transaction: Audits,
    by_snapshot: Audits,
}

#[derive(Serialize)]
struct Load {
    ops_per_second: f64,
    ops_per_cpu_second: f64,
    /// The number of attempts that were retried after a conflict.
    conflicts: u64,
    /// The time from the start of the first attempt until the commit returned.
    latency_us: Latency,
    /// The time of the final attempt's commit alone.
    commit_us: Latency,
    /// The total latency of the operations that overlapped with the creation of a snapshot.
    paused_us: Latency,
    errors: BTreeMap<String, u64>,
}

#[derive(Serialize)]
struct Audits {
    right: u64,
    wrong: u64,
    failed: u64,
    /// The duration of the audit transaction, or of taking the snapshot. The latter is longer than any writer has
    /// to wait for the snapshot.
    latency_us: Latency,
}

/// Runs the benchmark. Returns false if a sum was wrong.
pub fn run(options: &BankOptions) -> Result<bool, BenchError> {
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let report = options.kills.with_cluster(
        data_dir.path(),
        options.shards,
        options.concurrency,
        |target, cpu_time, kill| {
            measure(options, data_dir.path(), target, cpu_time, || kill(options.seconds))
        },
    )?;
    print(&report);
    write_json(&report, options.output.json.as_deref())?;
    let has_passed = report.by_transaction.wrong + report.by_snapshot.wrong == 0;
    data_dir.close(!has_passed);
    Ok(has_passed)
}

fn measure<'a>(
    options: &'a BankOptions,
    dir: &Path,
    target: &Target,
    cpu_time: CpuTime<'_>,
    meanwhile: impl FnOnce() -> Result<(), BenchError>,
) -> Result<Report<'a>, BenchError> {
    let accounts = &Accounts {
        count: options.accounts.next_multiple_of(BRANCH),
        shards: options.shards.into(),
        snapshot_edges: 0.into(),
    };
    let client = &target.clients[0];
    let failed = |error: floe::Error| BenchError::Command {
        message: format!("cannot set up or check the accounts: {error}"),
    };
    accounts.open(client).map_err(failed)?;

    let until = Instant::now() + Duration::from_secs_f64(options.seconds);
    let (load, by_transaction, mut by_snapshot) = thread::scope(|scope| {
        let load = scope.spawn(|| transfer(options, accounts, target, cpu_time, until));
        let mut random = Random::new(1);
        let branches =
            scope.spawn(move || audit(options, until, || accounts.audit_branch(client, &mut random)));
        let all = scope.spawn(|| audit(options, until, || accounts.audit_all(client)));
        meanwhile()?;
        let load = load.join().expect("callers don't panic");
        let branches = branches.join().expect("auditors don't panic");
        let all = all.join().expect("auditors don't panic");
        Ok::<_, BenchError>((load, branches, all))
    })?;

    let (is_right, _) = accounts.audit_all(client).map_err(failed)?;
    if is_right {
        by_snapshot.right += 1;
    } else {
        by_snapshot.wrong += 1;
    }
    Ok(Report { head: ReportHeader::new("bank", dir), options, load, by_transaction, by_snapshot })
}

/// The counts and latency histograms from which a [`Load`] is computed.
#[derive(Clone)]
struct TransferTally {
    total: Histogram<u64>,
    commits: Histogram<u64>,
    paused: Histogram<u64>,
    conflicts: u64,
    errors: BTreeMap<String, u64>,
}

fn transfer(
    options: &BankOptions,
    accounts: &Accounts,
    target: &Target,
    cpu_time: CpuTime<'_>,
    until: Instant,
) -> Load {
    let began = Instant::now();
    let cpu = cpu_time();
    let tally = &RefCell::new(TransferTally {
        total: histogram(),
        commits: histogram(),
        paused: histogram(),
        conflicts: 0,
        errors: BTreeMap::new(),
    });
    let bar = Progress::new("bank", options.seconds.ceil() as u64);
    let progress = &bar;

    let caller = |number: u16| async move {
        let mut random = Random::new(u64::from(number) + 2);
        let mut next_client = number.into();
        while Instant::now() < until {
            let pair = accounts.pair(&mut random, options.skew, options.cross);
            let begun = Instant::now();
            let client = target.client(accounts.shard_of(pair[0]), &mut next_client);
            let edges = accounts.snapshot_edges.load(Relaxed);
            let done = options.work.run(client, pair.map(|account| accounts.key(account))).await;
            let TransferTally { total, commits, paused, conflicts, errors } = &mut *tally.borrow_mut();
            match done {
                Ok((attempts, commit_begun)) => {
                    record(total, begun);
                    record(commits, commit_begun);
                    // The counter is odd while a snapshot is being taken, and changes when one begins or ends.
                    if edges % 2 == 1 || accounts.snapshot_edges.load(Relaxed) > edges {
                        record(paused, begun);
                    }
                    *conflicts += attempts - 1;
                }
                Err(error) => *errors.entry(error.to_string()).or_insert(0) += 1,
            }
            if number == 0 {
                progress.at(began.elapsed().as_secs(), String::new);
            }
        }
    };

    executor::run((0..options.concurrency).map(caller), &Timers::default());
    let TransferTally { total, commits, paused, conflicts, errors } = tally.borrow().clone();
    let [ops_per_second, ops_per_cpu_second] =
        [began.elapsed(), cpu_time() - cpu].map(|time| total.len() as f64 / time.as_secs_f64());
    bar.finish(&format!("{} done", total.len()));
    Load {
        ops_per_second,
        ops_per_cpu_second,
        conflicts,
        latency_us: latency(&total),
        commit_us: latency(&commits),
        paused_us: latency(&paused),
        errors,
    }
}

fn audit(
    options: &BankOptions,
    until: Instant,
    mut once: impl FnMut() -> Result<(bool, Duration), floe::Error>,
) -> Audits {
    let pause = Duration::from_secs_f64(options.audit_every);
    let mut times = histogram();
    let [mut right, mut wrong, mut failed] = [0; 3];
    while !pause.is_zero() && Instant::now() + pause < until {
        thread::sleep(pause);
        let Ok((is_right, took)) = once() else {
            failed += 1;
            continue;
        };
        times.saturating_record(took.as_nanos() as u64);
        if is_right {
            right += 1;
        } else {
            wrong += 1;
        }
    }
    Audits { right, wrong, failed, latency_us: latency(&times) }
}

fn percentiles(latency: &Latency) -> String {
    if latency.max == 0.0 {
        return "not measured".into();
    }
    format!("p50 {}, p99 {}, max {}", micros(latency.p50), micros(latency.p99), micros(latency.max))
}

fn print(Report { load, by_transaction, by_snapshot, .. }: &Report<'_>) {
    println!(
        "{} per second, {} per CPU second; {} conflicts",
        whole(load.ops_per_second),
        whole(load.ops_per_cpu_second),
        load.conflicts
    );
    println!("latency {}\ncommit  {}", percentiles(&load.latency_us), percentiles(&load.commit_us));
    println!("latency while a snapshot is taken: {}", percentiles(&load.paused_us));
    for (error, count) in load.errors.iter() {
        println!("{count} failed: {error}");
    }
    for (kind, Audits { right, wrong, failed, latency_us }) in
        [("transaction", by_transaction), ("snapshot", by_snapshot)]
    {
        println!(
            "audits by {kind}: {right} right, {wrong} wrong, {failed} failed; latency {}",
            percentiles(latency_us)
        );
    }
}
