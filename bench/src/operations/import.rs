//! `floe-bench import` imports a data set while nodes are being killed, and checks it by exporting it again.
//!
//! It runs the real commands `floe node`, `floe import` and `floe export`. During the import, the three nodes are
//! killed in turn with `kill -9`. Afterwards they are all killed at once and restarted, so the export shows what
//! they recovered from disk. The export is compared with the data set byte for byte.

mod rows;

use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, not_negative};
use crate::common::progress::Progress;
use crate::common::setup::Store;
use crate::common::text::whole;
use crate::harness::processes::{FloeBinary, FloeOption, NodeProcesses};
use crate::measure::usage;
use crate::operations::import::rows::{Comparison, Rows};
use crate::report::{ReportHeader, write_json};
use clap::{Args, value_parser};
use serde::Serialize;
use std::fs::File;
use std::io::{BufReader, BufWriter};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

const NODES: usize = 3;
/// How long a killed node stays down before it is restarted.
const DOWNTIME: Duration = Duration::from_millis(500);
/// How often to check whether the import has ended.
const POLL: Duration = Duration::from_millis(10);
/// How often the nodes' memory and WAL size are sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// The options of `import`.
#[derive(Args, Clone, Debug)]
pub struct ImportOptions {
    /// Number of rows, which average 109 bytes
    #[arg(long, default_value_t = 700_000, value_parser = value_parser!(u32).range(1..=1 << 28))]
    rows: u32,
    /// Extra bytes to add to each row
    #[arg(long, default_value_t = 0)]
    padding: u16,
    /// Set `boundaries` so that the shards get equal shares of the rows. By default, the key space is split evenly by
    /// leading bytes, and a third of the shards hold all the rows
    #[arg(long)]
    fit_shards: bool,
    /// Random seed for generating the rows
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of shards to split the key space into
    #[arg(long, default_value_t = 48, value_parser = value_parser!(u32).range(1..=60_000))]
    shards: u32,
    /// State machine of the shards
    #[arg(long, value_enum, default_value_t = Store::Lsm)]
    store: Store,
    /// Seconds between restarting one node and killing the next; 0 = no kills during the import
    #[arg(long, default_value = "1", value_name = "SECONDS", value_parser = not_negative)]
    kill_every: f64,
    #[command(flatten)]
    floe: FloeOption,
    #[command(flatten)]
    output: Output,
}

/// The results of a run.
#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    /// The number of node processes. Each has a replica of every shard.
    nodes: usize,
    shards: u32,
    /// How many shards each node led when the import was over. Shards may have split.
    leads: Vec<u64>,
    store: Store,
    rows: u32,
    /// The size of the input file.
    bytes: u64,
    /// The time from the end of one restart to the next kill.
    kill_every_seconds: f64,
    /// Nodes killed while the import ran.
    kills: usize,
    import_seconds: f64,
    import_mb_per_second: f64,
    import_rows_per_second: f64,
    /// The peak resident memory of any node during the import.
    node_memory_peak_bytes: u64,
    /// The peak WAL size of any node during the import.
    node_log_peak_bytes: u64,
    /// The time from restarting all nodes, after they were killed together, until all of them serve requests.
    recovery_seconds: f64,
    export_seconds: f64,
    /// The total CPU time of all child processes.
    cpu_seconds: f64,
    #[serde(flatten)]
    comparison: Comparison,
}

/// Runs the benchmark. Returns false if a row is lost or wrong.
pub fn run(options: &ImportOptions) -> Result<bool, BenchError> {
    let floe = options.floe.find()?;
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let mut rows = Rows::new(options.seed, options.rows);
    rows.padding = options.padding;
    let file = data_dir.path().join("rows.tsv");
    let out = File::create(&file).map_err(BenchError::file(&file))?;
    let bytes = rows.write(&mut BufWriter::new(out)).map_err(BenchError::file(&file))?;
    let report = measure(options, &floe, data_dir.path(), &rows, bytes)?;
    print(&report);
    write_json(&report, options.output.json.as_deref())?;
    let Comparison { lost, wrong, .. } = report.comparison;
    let has_passed = lost == 0 && wrong == 0;
    data_dir.close(!has_passed);
    Ok(has_passed)
}

fn measure(
    options: &ImportOptions,
    floe: &FloeBinary,
    dir: &Path,
    rows: &Rows,
    bytes: u64,
) -> Result<Report, BenchError> {
    let shards = match options.shards {
        shards @ 2.. if options.fit_shards => Rows::boundaries(shards),
        shards => format!("shards = {shards}"),
    };
    let mut nodes = NodeProcesses::start(floe, dir, NODES, &shards, options.store)?;
    let Imported { kills, took, memory_peak, wal_peak } = import(&mut nodes, floe, dir, options.kill_every)?;
    if options.kill_every > 0.0 && kills < NODES {
        return Err(BenchError::TooFewKills { kills, nodes: NODES });
    }

    // An older `floe` binary doesn't report this, so ignore errors.
    let leads = match nodes.client()?.admin().status().wait() {
        Ok(status) => status.nodes.iter().map(|node| node.leads).collect(),
        Err(_) => Vec::new(),
    };

    (1..=NODES).try_for_each(|node| nodes.kill(node))?;
    let begun = Instant::now();
    nodes.restart(1..=NODES)?;
    let recovered = begun.elapsed();

    let begun = Instant::now();
    let exported = dir.join("exported.tsv");
    let endpoints = nodes.endpoints();
    let output = exported.to_string_lossy();
    floe.run(&["export", "--values", "--endpoints", &endpoints, "--output", &output])?;
    let export_seconds = begun.elapsed().as_secs_f64();

    // A child's CPU time is only counted after it has exited.
    drop(nodes);
    let file = File::open(&exported).map_err(BenchError::file(&exported))?;
    let comparison = rows.compare(&mut BufReader::new(file)).map_err(BenchError::file(&exported))?;
    let import_seconds = took.as_secs_f64();
    Ok(Report {
        head: ReportHeader::new("import", dir),
        nodes: NODES,
        shards: options.shards,
        leads,
        store: options.store,
        rows: options.rows,
        bytes,
        kill_every_seconds: options.kill_every,
        kills,
        import_seconds,
        import_mb_per_second: bytes as f64 / 1e6 / import_seconds,
        import_rows_per_second: f64::from(options.rows) / import_seconds,
        node_memory_peak_bytes: memory_peak,
        node_log_peak_bytes: wal_peak,
        recovery_seconds: recovered.as_secs_f64(),
        export_seconds,
        cpu_seconds: usage::cpu_time_of_ended_children().as_secs_f64(),
        comparison,
    })
}

/// The measurements of an import.
struct Imported {
    kills: usize,
    took: Duration,
    memory_peak: u64,
    wal_peak: u64,
}

/// Imports the file, and kills the nodes in turn until the import has finished.
fn import(
    nodes: &mut NodeProcesses<'_>,
    floe: &FloeBinary,
    dir: &Path,
    kill_every: f64,
) -> Result<Imported, BenchError> {
    let file = dir.join("rows.tsv");
    let endpoints = nodes.endpoints();
    let file = file.to_string_lossy();
    let progress = Progress::new("import", 1);
    thread::scope(|scope| {
        let importing = scope.spawn(|| {
            let begun = Instant::now();
            let done = floe.run(&["import", "--key", "1", "--endpoints", &endpoints, &file]);
            done.map(|message| (message, begun.elapsed()))
        });
        let mut kills = 0;
        let mut next_kill_at = Instant::now() + Duration::from_secs_f64(kill_every);
        let mut memory_peak = 0;
        let mut wal_peak = 0;
        let mut next_sample_at = Instant::now();
        while !importing.is_finished() {
            thread::sleep(POLL);
            if Instant::now() >= next_sample_at {
                let (memory, log) = nodes.peaks();
                memory_peak = memory_peak.max(memory);
                wal_peak = wal_peak.max(log);
                next_sample_at = Instant::now() + SAMPLE_INTERVAL;
            }
            if kill_every > 0.0 && Instant::now() >= next_kill_at {
                let node = kills % NODES + 1;
                nodes.kill(node)?;
                thread::sleep(DOWNTIME);
                nodes.restart(node..=node)?;
                kills += 1;
                progress.at(0, || format!("{kills} kills"));
                next_kill_at = Instant::now() + Duration::from_secs_f64(kill_every);
            }
        }
        let (message, took) = importing.join().expect("the import does not panic")?;
        progress.finish(&message);
        Ok(Imported { kills, took, memory_peak, wal_peak })
    })
}

fn print(report: &Report) {
    let Report { rows, kills, comparison, .. } = report;
    println!(
        "imported {rows} rows, {:.1} MB, in {:.1} s with {kills} kills: {:.2} MB/s, {} rows/s",
        report.bytes as f64 / 1e6,
        report.import_seconds,
        report.import_mb_per_second,
        whole(report.import_rows_per_second)
    );
    println!(
        "after killing all nodes: recovered in {:.1} s, exported in {:.1} s; {:.1} CPU seconds in total",
        report.recovery_seconds, report.export_seconds, report.cpu_seconds
    );
    println!(
        "peak usage per node: {:.0} MB of memory and {:.0} MB of WAL",
        report.node_memory_peak_bytes as f64 / 1e6,
        report.node_log_peak_bytes as f64 / 1e6
    );
    println!("{} shards initially; leaders per node at the end: {:?}", report.shards, report.leads);
    println!("{} rows right, {} lost, {} wrong", comparison.right, comparison.lost, comparison.wrong);
}
