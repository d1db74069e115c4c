//! The `sim` command. It runs one seed with `--seed N [--trace]`, or many with `--seeds A..B`.
//!
//! Each failing seed is printed with the property that it violated, and makes the exit status nonzero.
//!
//! - `--seeds A..B --json FILE` writes a machine-readable summary, and `--hashes` prints one line per seed.
//! - `--seeds A..B --twice` runs each seed in two processes, and compares the hashes of their traces.
//! - `--explore` runs the explorer's small scenarios instead of clusters, with any of the options here but `--json`.
//! - `--minimise N` shrinks a failing seed.
//! - `--planted` plants each known bug in turn, and runs seeds until a checker finds it. It needs the Cargo feature
//!   `planted`.
//! - `check-history FILE` checks a history that another store's clients have recorded, and `check-random` tests the
//!   linearizability checker itself.

mod batch;
mod determinism;
mod explore;
mod linearizability;
mod minimise;
mod overrides;
mod planted;
mod runs;

use clap::Parser;
use overrides::Overrides;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

/// With the system allocator, a run spends a tenth of its time on allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Deterministic simulation of Floe clusters.
#[derive(Parser, Clone, Debug)]
#[command(version, args_conflicts_with_subcommands = true, after_help = HELP)]
struct Options {
    /// A subcommand to run instead of a simulation.
    #[command(subcommand)]
    command: Option<Command>,
    /// Run this seed and print its report and the hash of its trace.
    #[arg(long, conflicts_with_all = ["seeds", "planted"])]
    seed: Option<u64>,
    /// Run the seeds `A..B`, excluding B.
    #[arg(long, value_parser = parse_range)]
    seeds: Option<(u64, u64)>,
    /// Stop after about this many seconds, even if some of those seeds have not run.
    #[arg(long, requires = "seeds", conflicts_with = "twice")]
    seconds: Option<u64>,
    /// Shrink this seed's failing run by removing faults, operations and clients while the same check still fails.
    #[arg(long, conflicts_with_all = ["seed", "seeds", "planted"])]
    minimise: Option<u64>,
    /// Approximate limit on the number of runs for --minimise.
    #[arg(long, default_value_t = 600)]
    minimise_runs: usize,
    /// Print a line for every event (with --seed).
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Number of threads, or of processes with --twice.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Write a summary of all runs to this file (with --seeds).
    #[arg(long, conflicts_with = "explore")]
    json: Option<PathBuf>,
    /// Print only the hash of each seed's trace, one per line (with --seeds).
    #[arg(long)]
    hashes: bool,
    /// Run every seed in two processes and compare the hashes (with --seeds).
    #[arg(long, conflicts_with_all = ["seed", "hashes", "json"])]
    twice: bool,
    /// Fail if a kind of fault hit a role that it can hit (leader, follower, candidate, learner) fewer than this many
    /// times. The default is 1 for a batch of 200 seeds or more. Before failing, up to as many later seeds with the
    /// missing faults are run.
    #[arg(long, conflicts_with = "explore")]
    coverage: Option<u64>,
    /// Plant each known bug and report how many seeds it takes to find it (requires the feature `planted`).
    #[arg(long)]
    planted: bool,
    /// Give up on a planted bug after this many seeds.
    #[arg(long, default_value_t = 1000)]
    planted_seeds: u64,
    /// Give up on a planted bug after this many of the explorer's scenarios.
    #[arg(long, default_value_t = 100_000)]
    planted_scenarios: u64,
    /// Output of an earlier --planted run; each bug is first tried with the seed that found it then.
    #[arg(long, value_name = "FILE")]
    planted_before: Option<std::path::PathBuf>,
    #[command(flatten)]
    overrides: Overrides,
}

/// The subcommands, which run no simulation.
#[derive(clap::Subcommand, Clone, Debug)]
enum Command {
    /// Check whether a recorded history of a register or a map is linearizable.
    #[command(after_help = linearizability::CHECK_HISTORY_HELP)]
    CheckHistory {
        /// The history: one operation per line, in Jepsen's EDN or in JSON, or a vector of operations.
        file: PathBuf,
        /// The model to check the history against.
        #[arg(long, value_enum, default_value_t = linearizability::ModelOption::Register)]
        model: linearizability::ModelOption,
        /// Give up after this many seconds.
        #[arg(long, default_value_t = 60)]
        seconds: u64,
    },
    /// Test the checker on random histories of up to 10,000 operations and 50 clients, half of them corrupted.
    CheckRandom {
        /// Number of histories.
        #[arg(long, default_value_t = 1_000)]
        histories: u64,
        /// Seed of the first history.
        #[arg(long, default_value_t = 0)]
        first: u64,
        /// Give up on a history after this many seconds.
        #[arg(long, default_value_t = 60)]
        seconds: u64,
        /// Number of threads.
        #[arg(long, default_value_t = 2)]
        jobs: usize,
    },
}

const HELP: &str = "\
A seed determines a whole run: the cluster, the workload and the faults are all generated from it.
A failing seed therefore fails again at the commit that is printed with it.

To debug a failure:
  sim --seeds 0..1000 --json summary.json   find a seed that fails
  sim --minimise 77                         shrink it; prints how to replay the smaller run
  sim --seed 77 --ops 60 --only-faults 3,9 --trace
                                            print every event of that run, in order

To explore transactions, splits, merges, snapshots and watches in small scenarios:
  sim --explore --seeds 0..100000           find a scenario that fails
  sim --explore --minimise 77               shrink it, and print its steps

To check determinism:
  sim --seeds 0..1000 --twice               run each seed in two processes and compare the trace hashes

The summary: {seeds, passed, failed: [[seed, reason], ...], simulated_seconds, cpu_seconds,
faults: {kind: count}, coverage: {kind: {role: count}}, ...}

Exit status: 0 all passed (with --planted: all found; with --minimise: shrunk), else 1.";

fn parse_range(text: &str) -> Result<(u64, u64), String> {
    let (from, to) = text.split_once("..").ok_or("not of the form A..B")?;
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text}: {error}"));
    let from = number(from)?;
    let to = number(to)?;
    if from < to { Ok((from, to)) } else { Err(format!("{from}..{to} is empty")) }
}

fn run_seed(options: &Options, seed: u64) -> ExitCode {
    let started = Instant::now();
    let finished = runs::run_all(1, [options.overrides.run_of(seed, options.trace)])
        .recv()
        .expect("every run sends a result");
    if options.overrides.explore {
        println!("seed {}", finished.hash_line());
    } else if let Some(report) = finished.report() {
        println!("{}", serde_json::to_string_pretty(report).expect("a report is plain data"));
        let simulated = report.time_ns as f64 / 1e9;
        println!(
            "seed {seed} hash {} ({simulated:.1} simulated s in {:.1} s)",
            report.hash,
            started.elapsed().as_secs_f64()
        );
    }
    match finished.failure() {
        None => ExitCode::SUCCESS,
        Some((property, detail)) => {
            println!("seed {seed} FAILED: {property}: {detail}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the commit that is checked out in the source directory. A seed is reproducible only at the same commit.
fn commit() -> Option<String> {
    let git = |arguments: &[&str]| {
        let output = std::process::Command::new("git")
            .args(arguments)
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .output();
        output.ok().filter(|output| output.status.success())
    };
    let head = String::from_utf8(git(&["rev-parse", "--short=12", "HEAD"])?.stdout).ok()?;
    let is_clean = git(&["diff", "--quiet", "HEAD", "--", ":/"]).is_some();
    Some(format!("{}{}", head.trim(), if is_clean { "" } else { " with changes" }))
}

impl Options {
    /// Whether the time that `--seconds` allows has passed.
    fn is_out_of_time(&self, started: std::time::Instant) -> bool {
        self.seconds.is_some_and(|seconds| started.elapsed().as_secs() >= seconds)
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    match &options.command {
        Some(Command::CheckHistory { file, model, seconds }) => {
            return linearizability::check_history(file, *model, *seconds);
        }
        Some(Command::CheckRandom { histories, first, seconds, jobs }) => {
            return linearizability::check_random(*first..first.saturating_add(*histories), *seconds, *jobs);
        }
        None => {}
    }
    runs::report_panics();
    if !options.hashes {
        println!("commit {}", commit().unwrap_or_else(|| "unknown".into()));
    }
    let range = options.seeds.unwrap_or((0, 100));
    match (options.seed, options.minimise) {
        _ if options.planted => planted::run_planted(&options),
        (_, Some(seed)) => minimise::run_minimise(&options, seed),
        (Some(seed), _) => run_seed(&options, seed),
        (None, None) if options.twice => determinism::run_twice(&options, range),
        (None, None) if options.overrides.explore => explore::run_scenarios(&options, range),
        (None, None) => batch::run_seeds(&options, range),
    }
}
