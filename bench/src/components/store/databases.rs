//! `floe-bench store --workloads` measures what typical data of a database costs in I/O and space.
//!
//! Each workload is a script (`databases/script.rs`), which runs on an empty Floe node, and then on a release build of
//! RocksDB if one is installed. The results include the compactions that follow. Both engines get a write buffer of a
//! sixteenth of the data, so that even a small run flushes and compacts as a large database does.

mod script;

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use floe::{Client, Error, LsmSettings, WriteBatch, WriteError};
use serde::Serialize;

use self::script::{PREFIX_BYTES, Script, Step, VERSION_BYTES};
use super::StoreOptions;
use super::metrics::{bytes_of, fraction, megabytes};
use super::node::{Node, failed};
use super::rocksdb::tables_in;
use super::workload::{BUSY_MAX, BUSY_PAUSE};
use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::progress::Progress;
use crate::common::text::table_row;
use crate::components::peer::librocksdb;
use crate::harness::program::run_to_end;
use crate::measure::usage;
use crate::report::{ReportHeader, write_json};

/// The write buffer must hold several blobs.
const WRITE_BUFFER_BYTES_MIN: u64 = 8 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum WorkloadKind {
    /// Ascending keys, of which a range delete keeps removing the oldest
    TimeSeries,
    /// Keys that end in a timestamp, with ten prefix seeks per put
    Versioned,
    /// Rows of 50 bytes between values of 1 MB; reads only the small rows and the keys
    Blobs,
    /// Values of 10 KB, nine tenths of which are overwritten with empty ones
    SoftDeletes,
}

/// What one engine has spent on a workload.
#[derive(Serialize)]
struct Costs {
    cpu_seconds: f64,
    /// The bytes that read calls have returned, for queries and for compactions.
    read_bytes: u64,
    /// The bytes written to disk, including the WAL.
    written_bytes: u64,
    /// The size of the SSTables at the end.
    table_bytes: u64,
}

impl Costs {
    /// Measures `work`, which returns the CPU time of the programs that it ran and the size of the SSTables.
    fn of(work: impl FnOnce() -> Result<(Duration, u64), BenchError>) -> Result<Self, BenchError> {
        let cpu_before = usage::cpu_time();
        let read_before = usage::read_bytes();
        let written_before = usage::written_bytes();
        let (cpu_of_programs, table_bytes) = work()?;
        Ok(Self {
            cpu_seconds: (usage::cpu_time() - cpu_before + cpu_of_programs).as_secs_f64(),
            read_bytes: usage::read_bytes() - read_before,
            written_bytes: usage::written_bytes() - written_before,
            table_bytes,
        })
    }
}

#[derive(Serialize)]
struct Measured {
    name: String,
    /// The size of all rows that were put, and of those that remain.
    put_bytes: u64,
    live_bytes: u64,
    #[serde(flatten)]
    floe: Costs,
    /// The number of Floe's reads that returned a wrong result.
    wrong: u64,
    rocksdb: Option<Costs>,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    /// The version of RocksDB, if it ran.
    peer: Option<String>,
    workloads: Vec<Measured>,
}

/// Runs the workloads. Returns false if a read returned a wrong result.
pub fn run(options: &StoreOptions) -> Result<bool, BenchError> {
    crate::common::allocator::change_to_system().map_err(BenchError::file("/proc/self/exe"))?;
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let dir = data_dir.path();
    let replay = if options.alone { None } else { compile_replay(dir)? };
    let peer = replay.map(|program| run_to_end(dir, program)).transpose()?.map(|ran| ran.0.trim().into());

    let mut workloads = Vec::new();
    for &kind in &options.workloads {
        workloads.push(measure(kind, options, dir, replay)?);
    }

    let has_passed = workloads.iter().all(|workload| workload.wrong == 0);
    print!("{}", format_table(&workloads));
    write_json(
        &Report { head: ReportHeader::new("store", dir), peer, workloads },
        options.output.json.as_deref(),
    )?;
    data_dir.close(!has_passed);
    Ok(has_passed)
}

fn compile_replay(dir: &Path) -> Result<Option<&'static str>, BenchError> {
    match librocksdb::compile(dir, include_str!("databases/replay.cc")) {
        Err(BenchError::NotInstalled { program }) => {
            eprintln!("{:>14}  is skipped: {program} is not installed", "RocksDB");
            Ok(None)
        }
        compiled => compiled.map(Some),
    }
}

fn measure(
    kind: WorkloadKind,
    options: &StoreOptions,
    dir: &Path,
    replay: Option<&str>,
) -> Result<Measured, BenchError> {
    let name = kind.to_possible_value().expect("none is skipped").get_name().to_owned();
    let bytes = u64::from(options.megabytes) * 1_000_000;
    let script = Script::new(kind, bytes);
    let is_versioned = kind == WorkloadKind::Versioned;

    // The user's settings come last, so that they override these.
    let mut set = vec![format!("store.write_buffer_bytes={}", WRITE_BUFFER_BYTES_MIN.max(bytes / 16))];
    set.extend(is_versioned.then(|| format!("store.key_version_bytes={VERSION_BYTES}")));
    set.extend_from_slice(&options.set);
    let options = StoreOptions { set, ..options.clone() };
    let data = dir.join(&name);
    let node = Node::open(&data, &options)?;

    let progress = Progress::new(name.clone(), 1000);
    let mut wrong = 0;
    let floe = Costs::of(|| {
        wrong = replay_on(&node.engine.client(), &script, &progress)
            .map_err(|error| failed(format!("{name}: {error}")))?;
        node.settle(matches!(kind, WorkloadKind::TimeSeries | WorkloadKind::SoftDeletes), &progress);
        Ok((Duration::ZERO, node.table_bytes()))
    })?;
    progress.finish(&format!("Floe: {} CPU seconds", fraction(floe.cpu_seconds)));
    let settings = node.settings;
    node.close();
    if wrong == 0 {
        fs::remove_dir_all(&data).map_err(BenchError::file(&data))?;
    }

    let prefix_bytes = if is_versioned { PREFIX_BYTES } else { 0 };
    let rocksdb = replay
        .map(|program| replay_on_rocksdb(dir, program, &script, &settings, prefix_bytes))
        .transpose()?;
    Ok(Measured { name, put_bytes: script.put_bytes, live_bytes: script.live_bytes, floe, wrong, rocksdb })
}

/// Runs a script on Floe, and returns the number of wrong reads.
fn replay_on(client: &Client, script: &Script, progress: &Progress) -> Result<u64, Error> {
    let value = |span: &std::ops::Range<usize>| &script.values[span.clone()];
    let mut batch = WriteBatch::new();
    let mut wrong = 0;
    for (done, step) in script.steps.iter().enumerate() {
        let mut is_right = true;
        match step {
            Step::Put(key, span) => _ = batch.put(key.clone(), value(span).to_vec()),
            Step::DeleteRange(start, end) => _ = batch.delete_range(start.clone(), end.clone()),
            Step::Commit => {
                commit(client, &std::mem::take(&mut batch))?;
                progress.at((1000 * done / script.steps.len()) as u64, String::new);
            }
            Step::Get(key, span) => is_right = client.get_blocking(key)?.as_deref() == Some(value(span)),
            Step::Seek(prefix, span) => {
                let first = client.scan_prefix(prefix).limit(1).into_iter().next().transpose()?;
                is_right = first.as_ref().map(|row| &row.value.value[..]) == span.as_ref().map(value);
            }
            Step::CountKeys(prefix, expected) => {
                let mut keys = client.scan_prefix(prefix).keys_only().into_iter();
                is_right = keys.try_fold(0, |count, row| row.map(|_| count + 1))? == *expected;
            }
        }
        wrong += u64::from(!is_right);
    }
    Ok(wrong)
}

/// Writes a batch, and retries while the node is busy.
fn commit(client: &Client, batch: &WriteBatch) -> Result<(), Error> {
    let begun = Instant::now();
    loop {
        match client.write_blocking(batch) {
            Err(WriteError::Busy { .. }) if begun.elapsed() < BUSY_MAX => std::thread::sleep(BUSY_PAUSE),
            written => return Ok(written.map(drop)?),
        }
    }
}

fn replay_on_rocksdb(
    dir: &Path,
    program: &str,
    script: &Script,
    &LsmSettings { cache_bytes, write_buffer_bytes, .. }: &LsmSettings,
    prefix_bytes: usize,
) -> Result<Costs, BenchError> {
    let file = dir.join("script");
    let written = File::create(&file).and_then(|file| script.write_to(&mut BufWriter::new(file)));
    written.map_err(BenchError::file(&file))?;

    let data = dir.join("rocksdb");
    let line = format!("{program} rocksdb script {cache_bytes} {write_buffer_bytes} {prefix_bytes}");
    let costs = Costs::of(|| Ok((run_to_end(dir, &line)?.1, bytes_of(&tables_in(&data)))))?;
    eprintln!("{:>14}  RocksDB: {} CPU seconds", "", fraction(costs.cpu_seconds));
    fs::remove_dir_all(&data).map_err(BenchError::file(&data))?;
    Ok(costs)
}

type Cell = fn(&Costs) -> Option<String>;

const COMMON_ROWS: [(&str, Cell); 4] = [
    ("read", |costs| megabytes(costs.read_bytes)),
    ("written, with the WAL", |costs| megabytes(costs.written_bytes)),
    ("SSTables at the end", |costs| megabytes(costs.table_bytes)),
    ("CPU seconds", |costs| Some(fraction(costs.cpu_seconds))),
];

/// Formats the results as a table with one column per workload.
fn format_table(workloads: &[Measured]) -> String {
    let row = |name: &str, cell: &dyn Fn(&Measured) -> Option<String>| {
        Option::<Vec<_>>::from_iter(workloads.iter().map(cell))
            .map_or(String::new(), |cells| table_row(name, cells))
    };
    let mut text = row("Floe", &|workload| Some(workload.name.clone()));
    text += &row("rows put", &|workload| megabytes(workload.put_bytes));
    text += &row("rows at the end", &|workload| megabytes(workload.live_bytes));
    for (name, cell) in COMMON_ROWS {
        text += &row(name, &|workload| cell(&workload.floe));
        text += &row("  RocksDB", &|workload| cell(workload.rocksdb.as_ref()?));
    }
    text + &row("wrong reads", &|workload| Some(workload.wrong.to_string()))
}
