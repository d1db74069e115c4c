//! RocksDB's side of `floe-bench store`. It runs `db_bench` once for each phase.

use std::path::{Path, PathBuf};

use super::metrics::{Meter, PhaseMetrics, bytes_of};
use super::node::Node;
use super::{Phase, StoreOptions};
use crate::common::error::BenchError;
use crate::harness::program::{db_bench_result, run_to_end};

pub struct RocksDb<'a> {
    dir: &'a Path,
    options: &'a StoreOptions,
    cache_bytes: u64,
    batch: usize,
    pub version: String,
}

/// Returns the SSTables of a RocksDB database.
pub fn tables_in(dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files
        .map(|file| file.path())
        .filter(|file| file.extension().is_some_and(|extension| extension == "sst"))
        .collect()
}

impl<'a> RocksDb<'a> {
    /// Returns `None` if `db_bench` is not installed.
    pub fn find(dir: &'a Path, options: &'a StoreOptions, floe: &Node) -> Result<Option<Self>, BenchError> {
        let version = match run_to_end(dir, "db_bench --version") {
            Err(BenchError::NotInstalled { .. }) => {
                eprintln!("{:>14}  is skipped: db_bench is not installed (Debian: rocksdb-tools)", "RocksDB");
                return Ok(None);
            }
            ran => ran?.0.trim().into(),
        };
        Ok(Some(Self { dir, options, cache_bytes: floe.settings.cache_bytes, batch: floe.window, version }))
    }

    /// Runs a phase. Returns `None` if `db_bench` has no equivalent.
    pub fn measure(&self, phase: Phase) -> Option<Result<PhaseMetrics, BenchError>> {
        let &StoreOptions { rows, payload, seconds, overwrite_seconds, .. } = self.options;
        let (name, more, seconds) = match phase {
            Phase::Fill => ("filluniquerandom", "--use_existing_db=0", 0.0),
            Phase::FillAscending => ("fillseq", "--use_existing_db=0", 0.0),
            Phase::Overwrite => ("overwrite", "", overwrite_seconds.unwrap_or(0.0)),
            Phase::Get => ("readrandom", "", seconds),
            Phase::GetAbsent => ("readmissing", "", seconds),
            Phase::Scan10 => ("seekrandom", "--seek_nexts=10", seconds),
            Phase::Scan100 => ("seekrandom", "--seek_nexts=100", seconds),
            Phase::ScanAll => ("readseq", "", 0.0),
            Phase::DeleteHalf => return None,
        };
        let writes = if phase.puts() {
            format!(",waitforcompaction --sync=1 --batch_size={}", self.batch)
        } else {
            String::new()
        };
        let line = format!(
            "db_bench --db=rocksdb --num={rows} --key_size=16 --value_size={payload} --compression_type=lz4 \
             --bloom_bits=10 --cache_size={} --duration={} --use_existing_db=1 {more} --benchmarks={name}{writes}",
            self.cache_bytes,
            seconds.ceil()
        );
        Some(self.run(phase, name, &line))
    }

    fn tables(&self) -> Vec<PathBuf> {
        tables_in(&self.dir.join("rocksdb"))
    }

    fn run(&self, phase: Phase, name: &str, line: &str) -> Result<PhaseMetrics, BenchError> {
        let meter = Meter::start(phase, &self.tables());
        let (stdout, cpu) = run_to_end(self.dir, line)?;
        let (ops, seconds) = db_bench_result(&stdout, name)?;
        let mut metrics = PhaseMetrics {
            ops_per_cpu_second: ops / cpu.as_secs_f64(),
            ..meter.stop(phase, self.options, ops, seconds, bytes_of(&self.tables()))
        };
        if phase.puts() {
            // When RocksDB is next opened, it flushes its WAL and may compact. Trigger that now, so that it isn't
            // charged to the next phase.
            run_to_end(self.dir, &format!("{line} --use_existing_db=1 --benchmarks=waitforcompaction"))?;
            metrics.table_bytes = bytes_of(&self.tables());
        }
        eprintln!("{:>14}  RocksDB: {metrics}", "");
        Ok(metrics)
    }
}
