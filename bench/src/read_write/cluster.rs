//! `floe-bench cluster` measures a whole cluster under load, and verifies every value.
//!
//! A run starts the cluster and waits until every shard has a leader. It then runs each phase, and reads all keys
//! back after any phase that may have written. Finally it restarts the cluster and verifies all keys once more. A
//! *sweep* repeats all of this for several shard counts.
//!
//! The subcommands `tables` and `ycsb` are the same benchmark with different defaults.

mod options;
mod report;
mod sweep;

pub use self::options::ClusterOptions;
use self::options::{Rate, Workload};
use self::report::{PhaseReport, Report};
use self::sweep::Sweep;
use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::text::{micros, whole};
use crate::load::phase::{Job, PhaseOutcome, PhasePlan};
use crate::load::stalls::Stall;
use crate::load::testbed::{Host, Testbed};
use crate::load::transactions::TransactionKind;
use crate::load::ycsb::{Action, Distribution, Mix};
use crate::measure::floor;
use crate::measure::soak::{SAMPLES_MIN, Sample, Sampler, Soak};
use crate::measure::usage;
use crate::report::page::Page;
use crate::report::{ReportHeader, write_json};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// Roughly how long it takes to start, stop and restart the cluster. It is used to estimate the run time.
const START_SECONDS: f64 = 4.0;
/// Roughly how many keys per second can be loaded and verified on two CPUs. It is used for the same estimate.
const KEYS_PER_SECOND: f64 = 25_000.0;
/// How often `cold-get` evicts the SSTables from the page cache. If they were evicted only once, they would be
/// cached again within seconds.
const DROP_EVERY: Duration = Duration::from_millis(100);
/// How often `cold-get` looks for new SSTables. Listing them for every eviction would cost 6 % of the phase's CPU
/// time.
const LIST_EVERY: Duration = Duration::from_secs(1);
/// The longest warm-up and measurement of the closed loop that finds the peak for a rate such as `--rate 50%`.
const PEAK_WARMUP_SECONDS: f64 = 2.0;
const PEAK_SECONDS: f64 = 10.0;

/// Runs the benchmark. Returns false if a value was lost or wrong, a phase completed no operations, or a soak check
/// failed.
pub fn run(options: &ClusterOptions) -> Result<bool, BenchError> {
    if options.system_allocator {
        crate::common::allocator::change_to_system().map_err(BenchError::file("/proc/self/exe"))?;
    }
    options.setup.check_callers(options.concurrency)?;
    if options.phases.contains(&Workload::TxUpdate) {
        let shards = options.setup.shards.iter().copied().fold(0, u32::max);
        let least = u64::from(options.concurrency) * (u64::from(shards) + 1);
        if u64::from(options.setup.keys) < least {
            return Err(BenchError::TooFewKeysPerShard { least });
        }
    }
    if let Some(every) = options.soak.filter(|every| options.seconds / every < SAMPLES_MIN as f64) {
        return Err(BenchError::TooFewSamples { every, seconds: options.seconds, least: SAMPLES_MIN });
    }
    let needs_local_cluster = options.soak.is_some()
        || options.phases.contains(&Workload::ColdGet)
        || options.phases.contains(&Workload::TxUpdate)
        || options.setup.shards.len() > 1;
    if needs_local_cluster && options.setup.running.has_endpoints() {
        return Err(BenchError::NeedsLocalCluster("--soak, cold-get, tx-update or a sweep over --shards"));
    }

    eprintln!("{:>14}  {}", "plan", plan(options));
    let mut reports = Vec::new();
    let mut details = Page::default();
    for &shards in &options.setup.shards {
        let mut single = options.clone();
        single.setup.shards = vec![shards];
        let report = measure(&single, &mut details)?;
        println!("\n{}", report.table());
        reports.push(report);
    }

    let json = options.setup.output.json.as_deref();
    let html = options.setup.html.as_deref();
    if let [report] = &reports[..] {
        write_json(report, json)?;
        details.write(&report.head, &report.table(), html)?;
    } else {
        let sweep = Sweep::new(&reports);
        print!("{}", sweep.text());
        write_json(&sweep, json)?;
        let mut page = sweep.page();
        page.append(&details);
        page.write(&reports[0].head, &sweep.text(), html)?;
    }
    Ok(reports.iter().all(Report::has_passed))
}

/// Runs all phases on a new cluster.
fn measure(options: &ClusterOptions, page: &mut Page) -> Result<Report, BenchError> {
    let data_dir = DataDir::new(options.setup.output.dir.as_deref(), options.setup.keep)?;
    let mut report = new_report(options, data_dir.path())?;
    let mut testbed = Testbed::open(&options.setup, data_dir.path())?;
    let options = &match &testbed.host {
        Host::External(external) => {
            ClusterOptions { setup: external.describe(&options.setup), ..options.clone() }
        }
        Host::Local(..) => options.clone(),
    };
    report.leaders_per_node = testbed.host.nodes().leaders_per_node();
    eprintln!("{:>14}  {:?} per node", "leaders", report.leaders_per_node);
    for &workload in &options.phases {
        report.phases.push(phase(&mut testbed, page, workload, options)?);
    }
    report.after_reopen = testbed.reopen()?;
    data_dir.close((options.setup.keep || !report.has_passed()) && !options.setup.running.has_endpoints());
    Ok(report)
}

/// Describes what the run is about to do, with an estimate of its duration.
fn plan(options: &ClusterOptions) -> String {
    let phases = options.phases.iter().map(Workload::to_string).collect::<Vec<_>>();
    let measured = phases.len() as f64 * (options.warmup + options.seconds);
    let shards = options.setup.shards.iter().map(u32::to_string).collect::<Vec<_>>();
    let whole =
        shards.len() as f64 * (measured + START_SECONDS + f64::from(options.setup.keys) / KEYS_PER_SECOND);
    format!(
        "{} for {} s each, on {} nodes with {} shards, then every value is verified: about {whole:.0} s in total",
        phases.join(", "),
        options.seconds,
        if options.setup.running.has_endpoints() {
            "the running".into()
        } else {
            options.setup.nodes.to_string()
        },
        shards.join(", ")
    )
}

fn new_report(options: &ClusterOptions, dir: &Path) -> Result<Report, BenchError> {
    let head = ReportHeader::announce("cluster", dir, &options.setup);
    let report =
        Report { head, floor: None, leaders_per_node: Vec::new(), phases: Vec::new(), after_reopen: None };
    if options.setup.running.has_endpoints() {
        return Ok(report);
    }
    let floor = floor::measure(dir, usize::from(options.setup.nodes) * usize::from(options.setup.cores))?;
    let disk_us = floor.disk_write_us.p50;
    let loopback_us = floor.loopback_round_trip_us.p50;
    eprintln!(
        "{:>14}  synced 4 KiB write {} with {} writers, loopback round trip {} (p50)",
        "floor",
        micros(disk_us),
        floor.writers,
        micros(loopback_us)
    );
    Ok(Report { floor: Some(floor), ..report })
}

/// Runs one phase. Unless the phase has only puts, it first loads the keys that have no value yet.
fn phase(
    testbed: &mut Testbed<'_>,
    page: &mut Page,
    workload: Workload,
    options: &ClusterOptions,
) -> Result<PhaseReport, BenchError> {
    if workload != Workload::Put {
        testbed.load()?;
    }
    let job = job(workload, options.distribution);
    let mut peak = None;
    let rate = match options.open_loop_rate() {
        None => None,
        Some(Rate::PerSecond(rate)) => Some(rate),
        Some(Rate::OfPeak(share)) => Some(share * peak.insert(measure_peak(testbed, job, options)?).rate()),
    };
    if options.compact {
        testbed.compact()?;
    }
    if let Some(start_at) = options.start_at
        && let Ok(now) = UNIX_EPOCH.elapsed()
        && let Some(wait) = Duration::from_secs(start_at).checked_sub(now)
    {
        eprintln!("{:>14}  {wait:.0?} for --start-at", "waiting");
        std::thread::sleep(wait);
    }

    let plan =
        PhasePlan { rate, ..PhasePlan::new(job, options.concurrency, options.warmup, options.seconds) };
    let dirs = if let Host::Local(layout, _) = &testbed.host { layout.dirs().to_vec() } else { Vec::new() };
    let mut sampler =
        options.soak.map(|every| Sampler::new(dirs.clone(), Duration::from_secs_f64(every), plan.warmup));

    let mut tables = Vec::new();
    let mut next_listing = Duration::ZERO;
    let mut next_drop = Duration::ZERO;
    let mut keep_cold = |elapsed| {
        if workload != Workload::ColdGet || elapsed < next_drop {
            return;
        }
        if elapsed >= next_listing {
            tables = dirs.iter().flat_map(|dir| usage::table_files(dir)).collect();
            next_listing = elapsed + LIST_EVERY;
        }
        for table in &tables {
            usage::drop_from_page_cache(table);
        }
        next_drop = elapsed + DROP_EVERY;
    };
    keep_cold(Duration::ZERO);

    let mut outcome = testbed.measure_with(&workload.to_string(), &plan, |elapsed, steps| {
        keep_cold(elapsed);
        sampler.as_mut()?.at(elapsed, steps).as_ref().map(describe)
    });
    if let Some(peak) = &peak {
        outcome.tally.add_checks(&peak.tally);
    }
    print_warnings(&outcome, options);
    let soak = sampler.map(Sampler::finish).inspect(print_verdict);
    page.add_phase(&format!("{workload}, {} shards", options.setup.shards()), &outcome);
    let report = PhaseReport::new(workload, &plan, testbed.host.nodes().driver(), options, &outcome, soak);
    Ok(PhaseReport { peak_per_second: peak.as_ref().map(PhaseOutcome::rate), ..report })
}

/// Runs the job in a closed loop.
fn measure_peak(
    testbed: &mut Testbed<'_>,
    job: Job,
    options: &ClusterOptions,
) -> Result<PhaseOutcome, BenchError> {
    let seconds = options.seconds.min(PEAK_SECONDS);
    let plan = PhasePlan::new(job, options.concurrency, options.warmup.min(PEAK_WARMUP_SECONDS), seconds);
    let outcome = testbed.measure("peak", &plan);
    if outcome.tally.ops() == 0 {
        return Err(BenchError::NothingDone { seconds });
    }
    Ok(outcome)
}

/// Prints every stall, and warns if the phase has run out of compacted rows.
fn print_warnings(outcome: &PhaseOutcome, options: &ClusterOptions) {
    let began = outcome.began.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    for &Stall { seconds, length_seconds, latency_max_seconds, operations } in outcome.tally.stalls.as_slice()
    {
        // The time of day helps to find the stall in the nodes' log output.
        let time = (began + seconds) as u64;
        let time = format!("{:02}:{:02}:{:02} UTC", time / 3600 % 24, time / 60 % 60, time % 60);
        let length = micros(length_seconds * 1e6);
        let worst = micros(latency_max_seconds * 1e6);
        eprintln!(
            "{:>14}  at {seconds:.1} s ({time}) for {length}: {operations} operations were late, by up to {worst}",
            "stall"
        );
    }
    let rewrites = outcome.tally.rewrites;
    if options.compact && rewrites > 0 {
        eprintln!(
            "{:>14}  {rewrites} operations used rows that the phase had already written; raise --keys",
            "WARNING"
        );
    }
}

/// Returns the job for a workload. `chosen` overrides the default key distribution of a YCSB workload.
fn job(workload: Workload, chosen: Option<Distribution>) -> Job {
    let usual = match workload {
        Workload::YcsbD => Distribution::Latest,
        Workload::Insert | Workload::IfAbsent => Distribution::Uniform,
        _ => Distribution::Zipfian,
    };
    let distribution = chosen.unwrap_or(usual);
    let ycsb = |percent, first, second| Job::Ycsb(Mix { percent, first, second, distribution });
    match workload {
        Workload::Put => Job::Work { reads_percent: 0 },
        Workload::Insert => ycsb(0, Action::Read, Action::Insert),
        Workload::IfAbsent => ycsb(0, Action::Read, Action::InsertIfAbsent),
        Workload::Add => Job::Add,
        Workload::Get | Workload::ColdGet => Job::Work { reads_percent: 100 },
        Workload::Mixed => Job::Work { reads_percent: 90 },
        Workload::TxGets => Job::Transactions(TransactionKind::Gets),
        Workload::TxGetMany => Job::Transactions(TransactionKind::GetMany),
        Workload::TxUpdate => Job::Transactions(TransactionKind::Update),
        Workload::Conditional => Job::Transactions(TransactionKind::ConditionalPut),
        Workload::YcsbA => ycsb(50, Action::Read, Action::Update),
        Workload::YcsbB => ycsb(95, Action::Read, Action::Update),
        Workload::YcsbC => ycsb(100, Action::Read, Action::Update),
        Workload::YcsbD => ycsb(95, Action::Read, Action::Insert),
        Workload::YcsbE => ycsb(95, Action::Scan, Action::Insert),
        Workload::YcsbF => ycsb(50, Action::Read, Action::ReadModifyWrite),
    }
}

fn describe(sample: &Sample) -> String {
    let Sample { seconds, ops, rss_bytes, wal_bytes } = sample;
    let ops = whole(*ops as f64);
    format!("{seconds:.0} s, {ops} ops: {} MiB of memory, {} MiB of WAL", rss_bytes >> 20, wal_bytes >> 20)
}

fn print_verdict(soak: &Soak) {
    eprintln!(
        "{:>14}  second half vs. first: memory {:+.1} %, WAL {:+.1} %; growth within {:+.0} % and {} MiB: {}",
        "soak",
        soak.rss_growth * 100.0,
        soak.wal_growth * 100.0,
        soak.growth_max * 100.0,
        soak.slack_bytes >> 20,
        if soak.bounded { "yes" } else { "NO" }
    );
}
