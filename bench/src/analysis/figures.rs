//! `floe-bench figures` measures all performance numbers in the documentation at one commit, and regenerates their
//! tables.
//!
//! A pass runs each of the [`jobs`] once. Every job runs in its own process, so that it doesn't inherit another's
//! memory. Several passes give medians and ranges. Because the jobs are interleaved in this way, a drift in the
//! machine's speed affects them all alike. The few jobs that take minutes run only once.
//!
//! The [`results`] are saved after each run, so an interrupted session can resume. [`tables`] defines which number
//! goes where, [`peers`] and [`scaling`] draw the plots, and [`documents`] updates the files. Results are only
//! published to the source tree if they are complete and come from a release build of a clean commit.

mod documents;
mod jobs;
mod peers;
mod results;
mod scaling;
mod tables;

use self::documents::RESULTS;
use self::jobs::{JOBS, Job};
use self::results::{Origin, Results};
use self::tables::TABLES;
use crate::common::data_dir::DataDir;
use crate::common::error::{BenchError, EXIT_CHECK_FAILED, EXIT_NOT_INSTALLED};
use crate::common::progress::Progress;
use crate::harness::processes::FloeOption;
use crate::measure::machine::{self, Machine};
use crate::measure::usage;
use crate::report::ReportHeader;
use clap::builder::PossibleValuesParser;
use clap::{Args, value_parser};
use serde_json::Value;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

/// The directory that holds the results until they are complete.
const WORK: &str = "target/figures";
const JSON: &str = "figures.json";
const HTML: &str = "figures.html";
/// The minimum number of runs for a median that is worth publishing.
const RUNS_MIN: u8 = 3;
/// The approximate duration of one run with `--quick`, in seconds.
const QUICK_SECONDS: u32 = 4;
const POLL: Duration = Duration::from_millis(200);

/// The options of `figures`.
#[derive(Args, Clone, Debug)]
pub struct FiguresOptions {
    /// Write figures.json and figures.html to this directory, without modifying the source tree
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Run only these jobs; results of other jobs at the same commit are kept
    #[arg(long, value_name = "JOBS", value_delimiter = ',', value_parser = job_name())]
    only: Vec<String>,
    /// Skip these jobs; their results are shown as "not measured"
    #[arg(long, value_name = "JOBS", value_delimiter = ',', value_parser = job_name(), hide_possible_values = true)]
    skip: Vec<String>,
    /// Keep completed runs, and run only the missing ones
    #[arg(long)]
    resume: bool,
    /// Number of runs per job; those of five minutes or more run once
    #[arg(long, default_value_t = RUNS_MIN, value_parser = value_parser!(u8).range(1..))]
    runs: u8,
    /// Use tiny sizes, as a smoke test
    #[arg(long, requires = "out")]
    quick: bool,
    /// Regenerate the documentation's tables and plot from bench/results, without measuring
    #[arg(long, exclusive = true)]
    rewrite: bool,
    #[command(flatten)]
    floe: FloeOption,
    /// Data directory [default: a new directory in ./target, or in . if that does not exist]
    #[arg(long)]
    dir: Option<PathBuf>,
}

fn job_name() -> PossibleValuesParser {
    PossibleValuesParser::new(JOBS.iter().map(|job| job.name))
}

/// How one run of a job ended.
enum JobOutcome {
    Measured(Value),
    /// The program to compare with is not installed. This holds the error message.
    Missing(String),
    /// The job lost data or read a wrong value.
    CheckFailed,
    Failed(String),
}

/// Runs the jobs. Returns false if one of them lost data or read a wrong value.
pub fn run(options: &FiguresOptions) -> Result<bool, BenchError> {
    if options.rewrite {
        rewrite_documents()?;
        return Ok(true);
    }
    let data_dir = DataDir::new(options.dir.as_deref(), false)?;
    let is_trial = options.quick || cfg!(debug_assertions);
    let origin = Origin { machine: Machine::this(data_dir.path()), commit: machine::commit(), is_trial };
    if options.out.is_none() {
        check_publishable(&origin, options.runs)?;
    }

    let out = options.out.as_deref().unwrap_or(Path::new(WORK));
    fs::create_dir_all(out).map_err(BenchError::file(out))?;
    let is_chosen = |job: &&Job| options.only.is_empty() || options.only.iter().any(|name| name == job.name);
    let chosen = Vec::from_iter(JOBS.iter().filter(is_chosen));
    let mut results = load_reusable_results(options, &chosen, origin, &out.join(JSON))?;

    let Some(failed) = run_passes(options, &chosen, &mut results, data_dir.path(), &out.join(JSON))? else {
        data_dir.close(true);
        return Ok(false);
    };

    let mut head = ReportHeader::new("figures", data_dir.path());
    head.command = "floe-bench figures".into();
    let note = "A bar is the median of a job's runs. The line on it spans the lowest and the highest run.";
    documents::page(&results).write(&head, note, Some(&out.join(HTML)))?;
    println!("{}\nThe plots are in {}.", documents::text(&results), out.join(HTML).display());

    if !failed.is_empty() {
        let failed = failed.join(",");
        return Err(BenchError::Figures(format!(
            "{failed} failed: continue with --resume, optionally with --skip {failed}"
        )));
    }
    if options.out.is_none() {
        publish(&results)?;
    }
    Ok(true)
}

/// Checks up front that the results can be published, so that a long run isn't wasted.
fn check_publishable(origin: &Origin, runs: u8) -> Result<(), BenchError> {
    let obstacles = [
        (origin.is_trial, "this is not a release build"),
        (!Path::new(RESULTS).is_dir(), "the current directory is not the root of Floe's source tree"),
        (
            origin.commit == "unknown" || origin.commit.ends_with("-dirty"),
            "the source tree has uncommitted changes",
        ),
        (origin.machine.disk.is_memory(), "the data directory is on an in-memory file system"),
        (runs < RUNS_MIN, "--runs is too low"),
    ];
    match obstacles.iter().find(|(holds, _)| *holds) {
        Some((_, why)) => {
            Err(BenchError::Figures(format!("the results can't be published because {why}; use --out DIR")))
        }
        None => documents::rewritten(Path::new(""), &Results::default()).map(drop),
    }
}

/// Loads the earlier results, and discards those that this run replaces or that came from another build or machine.
fn load_reusable_results(
    options: &FiguresOptions,
    chosen: &[&Job],
    origin: Origin,
    file: &Path,
) -> Result<Results, BenchError> {
    let mut results = Results::read(file)?;
    if results.origin.as_ref().is_some_and(|earlier| *earlier != origin) {
        if options.resume {
            let file = file.display();
            return Err(BenchError::Figures(format!(
                "{file} is from another commit, build or machine; run without --resume"
            )));
        }
        results = Results::default();
    }
    results.origin = Some(origin);
    for job in chosen {
        results.skipped.remove(job.name);
        if !options.resume {
            results.runs.remove(job.name);
        }
    }
    for name in &options.skip {
        results.runs.remove(name);
        results.skipped.insert(name.clone(), "skipped".into());
    }
    Ok(results)
}

/// Performs the missing runs. Returns the names of the jobs that failed to run, or `None` as soon as a job fails
/// its verification.
fn run_passes(
    options: &FiguresOptions,
    chosen: &[&'static Job],
    results: &mut Results,
    data_dir: &Path,
    file: &Path,
) -> Result<Option<Vec<&'static str>>, BenchError> {
    let passes = (1..=usize::from(options.runs)).flat_map(|pass| chosen.iter().map(move |job| (pass, *job)));
    let is_due =
        |&(pass, job): &(usize, &Job)| job.runs_in(pass) == pass && results.needs_more_runs(job, pass);
    let plan = Vec::from_iter(passes.filter(is_due));
    if plan.iter().any(|(_, job)| job.needs_floe()) {
        options.floe.find()?;
    }

    let seconds = |job: &Job| u64::from(if options.quick { QUICK_SECONDS } else { job.seconds });
    let total = plan.iter().map(|(_, job)| seconds(job)).sum::<u64>();
    let progress = Progress::new("figures", total);
    progress.print_line(&format!(
        "{} runs, about {} min; keep the machine idle",
        plan.len(),
        total.div_ceil(60)
    ));
    let mut done = 0;
    let mut failed = Vec::new();
    results.write(file)?;

    for (pass, job) in plan {
        let name = job.name;
        let begun = Instant::now();
        let before = done;
        done += seconds(job);
        if failed.contains(&name) || !results.needs_more_runs(job, pass) {
            continue;
        }
        let what = format!("{name}, run {pass} of {}", job.runs_in(options.runs.into()));
        let outcome = run_job(options, job, data_dir, &|| {
            let at = done.min(before + begun.elapsed().as_secs());
            progress.at(at, || format!("{what}; about {} min left", (total - at).div_ceil(60)));
        })?;
        match outcome {
            JobOutcome::Measured(report) => {
                progress.print_line(&format!("{what}: done in {} s", begun.elapsed().as_secs()));
                results.runs.entry(name.into()).or_default().push(report);
            }
            JobOutcome::Missing(why) => {
                progress.print_line(&format!("{name} is skipped: {why}"));
                results.skipped.insert(name.into(), why);
            }
            JobOutcome::Failed(why) => {
                progress.print_line(&format!("{what} FAILED: {why}"));
                failed.push(name);
            }
            JobOutcome::CheckFailed => {
                progress.finish(&format!("{what} FAILED: see {}", data_dir.join("job.log").display()));
                return Ok(None);
            }
        }
        results.write(file)?;
    }
    progress.finish(&format!("the reports are in {}", file.display()));
    Ok(Some(failed))
}

/// Runs a job once in a child process, and calls `tick` periodically until it exits.
fn run_job(
    options: &FiguresOptions,
    job: &Job,
    data_dir: &Path,
    tick: &dyn Fn(),
) -> Result<JobOutcome, BenchError> {
    let json = data_dir.join("job.json");
    let log = data_dir.join("job.log");
    let arguments = job.arguments(options.quick);
    let run = || -> std::io::Result<ExitStatus> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(&arguments).arg("--json").arg(&json).arg("--dir").arg(data_dir);
        if job.needs_floe()
            && let Some(floe) = &options.floe.path
        {
            command.arg("--floe").arg(floe);
        }
        usage::end_with_this_thread(&mut command);
        let output = File::create(&log)?;
        let mut child = command.stdout(output.try_clone()?).stderr(output).spawn()?;
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(status);
            }
            tick();
            std::thread::sleep(POLL);
        }
    };

    let status = run().map_err(BenchError::file(&log))?;
    let log_text = fs::read_to_string(&log).unwrap_or_default();
    let last = log_text.lines().next_back().unwrap_or_default().trim_start_matches("floe-bench: ");
    match status.code().and_then(|code| u8::try_from(code).ok()) {
        Some(0) => {}
        Some(EXIT_NOT_INSTALLED) => return Ok(JobOutcome::Missing(last.into())),
        Some(EXIT_CHECK_FAILED) => return Ok(JobOutcome::CheckFailed),
        _ => return Ok(JobOutcome::Failed(format!("{last} ({status})"))),
    }

    let report = fs::read(&json).and_then(|text| Ok(serde_json::from_slice::<Value>(&text)?));
    let mut report = report.map_err(BenchError::file(&json))?;
    // Replace the recorded command line, because it contains local paths.
    report["command"] = format!("floe-bench {}", arguments.join(" ")).into();

    // Check now that the report has the numbers that the tables need from this job.
    let rows = TABLES.iter().flat_map(|table| table.rows.iter().map(|row| (row, table.columns[0].pointer)));
    let mut wanted =
        rows.filter(|(row, _)| row.job == job.name).map(|(row, column)| format!("{}{column}", row.pointer));
    Ok(match wanted.find(|pointer| !report.pointer(pointer).is_some_and(Value::is_number)) {
        Some(pointer) => JobOutcome::Failed(format!("its report has no {pointer}")),
        None => JobOutcome::Measured(report),
    })
}

/// Replaces the published results and the tables in the documentation, provided that every job has enough runs or
/// was skipped.
fn publish(results: &Results) -> Result<(), BenchError> {
    let incomplete = Vec::from_iter(
        JOBS.iter().filter(|job| results.needs_more_runs(job, RUNS_MIN.into())).map(|job| job.name),
    );
    if !incomplete.is_empty() {
        println!(
            "The documentation will not be updated until these jobs have run (use --resume): {}",
            incomplete.join(", ")
        );
        return Ok(());
    }
    for name in [JSON, HTML] {
        let path = Path::new(RESULTS).join(name);
        fs::copy(Path::new(WORK).join(name), &path).map_err(BenchError::file(&path))?;
    }
    rewrite_documents()
}

fn rewrite_documents() -> Result<(), BenchError> {
    let results = Results::read(&Path::new(RESULTS).join(JSON))?;
    for (path, text) in documents::rewritten(Path::new(""), &results)? {
        fs::write(&path, text).map_err(BenchError::file(&path))?;
        println!("{} now shows the results in {RESULTS}.", path.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[test]
    fn all_jobs_parse_and_together_take_at_most_an_hour() {
        for (job, is_quick) in JOBS.iter().flat_map(|job| [(job, false), (job, true)]) {
            let words =
                [&["floe-bench"][..], &job.arguments(is_quick), &["--json", "a", "--dir", "b"]].concat();
            assert!(crate::Cli::try_parse_from(&words).is_ok(), "{words:?}");
        }
        let seconds = |job: &Job| job.seconds as usize * job.runs_in(RUNS_MIN.into());
        assert!(JOBS.iter().map(seconds).sum::<usize>() <= 60 * 60);
    }
}
