//! Compares Floe's write-ahead log with raft-engine. They take turns running the same [`work`] on a real disk.

mod floe_log;
mod raft_engine_log;
mod work;

use clap::Parser;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use work::{BATCH, GROUPS, Latencies, Outcome, Work};

type Run = fn(&Path, &Work) -> Outcome<Latencies>;

const LOGS: [(&str, Run); 3] = [
    ("floe", floe_log::run),
    ("raft-engine, 1 writer", |dir, work| raft_engine_log::run(dir, work, 1)),
    ("raft-engine, 4 writers", |dir, work| raft_engine_log::run(dir, work, 4)),
];

/// Floe's log beside raft-engine 0.4.2: synced entries per second and their p99, with 1,024 outstanding.
#[derive(Parser)]
struct Options {
    /// Bytes of an entry
    #[arg(long, value_delimiter = ',', default_value = "128,1024,16384", value_parser = clap::value_parser!(u32).range(8..=1 << 16))]
    payload: Vec<u32>,
    /// Seconds measured in each run
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    seconds: u16,
    /// Seconds before that
    #[arg(long, default_value_t = 1)]
    warmup: u16,
    /// Runs of each log at each size
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// A directory on the disk that is to be measured
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Write the figures of all runs to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

fn main() -> ExitCode {
    let Err(error) = run(&Options::parse()) else { return ExitCode::SUCCESS };
    eprintln!("log: {error}");
    ExitCode::FAILURE
}

fn run(options: &Options) -> Outcome<()> {
    let mut table =
        format!("{:>6}  {:<24}{:>32}{:>28}\n", "bytes", "median (least-most)", "entries/s", "p99 in ms");
    let mut rows = Vec::<Value>::new();
    for &payload in &options.payload {
        for ((name, _), [rates, tails]) in LOGS.iter().zip(in_turns(options, payload)?) {
            rows.push(
                json!({ "name": name, "payload": payload, "entries_per_second": rates, "p99_ms": tails }),
            );
            table += &format!("{payload:>6}  {name:<24}{:>32}{:>28}\n", spread(rates, 0), spread(tails, 2));
        }
    }
    print!("{table}");
    if let Some(path) = &options.json {
        let report = json!({
            "benchmark": "log beside peers", "outstanding": GROUPS * BATCH,
            "seconds": options.seconds, "warmup": options.warmup, "logs": rows,
        });
        std::fs::write(path, format!("{report:#}\n"))
            .map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(())
}

/// Runs all rounds, and returns each log's throughputs and p99 latencies. The order of the logs rotates each round.
fn in_turns(options: &Options, payload: u32) -> Outcome<[[Vec<f64>; 2]; LOGS.len()]> {
    let work = Work::new(payload, options.warmup, options.seconds);
    let mut figures: [[Vec<f64>; 2]; LOGS.len()] = Default::default();
    for round in 0..usize::from(options.runs) {
        for place in (0..LOGS.len()).map(|turn| (round + turn) % LOGS.len()) {
            let (name, run) = LOGS[place];
            let dir = tempfile::tempdir_in(&options.dir)?;
            let latencies = run(dir.path(), &work).map_err(|error| format!("{name}: {error}"))?;
            dir.close()?;
            // Sync now, so that the next run doesn't pay for deleting this one's files.
            std::fs::File::open(&options.dir)?.sync_all()?;
            let rate = latencies.len() as f64 / f64::from(options.seconds);
            let p99 = latencies.value_at_quantile(0.99) as f64 / 1e6;
            eprintln!(
                "{payload} B, run {} of {}, {name}: {rate:.0}/s, p99 {p99:.2} ms",
                round + 1,
                options.runs
            );
            figures[place][0].push(rate);
            figures[place][1].push(p99);
        }
    }
    Ok(figures)
}

fn spread(mut values: Vec<f64>, digits: usize) -> String {
    values.sort_by(f64::total_cmp);
    let last = values.len() - 1;
    let median = values[last / 2].midpoint(values[last.div_ceil(2)]);
    format!("{median:.digits$} ({:.digits$}-{:.digits$})", values[0], values[last])
}
