//! Measures a release build of the RocksDB library.
//!
//! Debian's `db_bench` is old and has assertions enabled, and conda-forge's package has no `db_bench`. So this
//! compiles a small driver, `librocksdb.cc`, against the installed library.

use crate::common::error::BenchError;
use crate::harness::program::{run_to_end, unexpected};
use crate::report::rate::Rate;
use std::path::Path;
use std::time::Duration;

/// The environment variable that names the directory with RocksDB's `include` and `lib`.
const PREFIX: &str = "ROCKSDB_PREFIX";
const PROGRAM: &str = "./librocksdb";

/// Compiles the driver in `dir`, and returns its command.
pub fn build(dir: &Path) -> Result<&'static str, BenchError> {
    compile(dir, include_str!("librocksdb.cc"))
}

/// Compiles a program that uses the library in `dir`, and returns its command.
pub fn compile(dir: &Path, source: &str) -> Result<&'static str, BenchError> {
    let prefix = std::env::var_os(PREFIX).and_then(|prefix| std::fs::canonicalize(prefix).ok());
    let Some(prefix) = prefix.filter(|prefix| prefix.join("include/rocksdb/db.h").exists()) else {
        return Err(BenchError::NotInstalled { program: format!("RocksDB under ${PREFIX}") });
    };
    // Command lines are split at whitespace, so they refer to the prefix through a link.
    std::os::unix::fs::symlink(prefix, dir.join("prefix")).map_err(BenchError::file(dir))?;
    std::fs::write(dir.join("driver.cc"), source).map_err(BenchError::file(dir))?;
    let library = "-Iprefix/include -Lprefix/lib -Wl,-rpath,$ORIGIN/prefix/lib -lrocksdb";
    run_to_end(dir, &format!("c++ -std=c++20 -O2 driver.cc {library} -o {PROGRAM}"))?;
    Ok(PROGRAM)
}

pub fn measure(dir: &Path, seconds: f64, keys: u32) -> Result<Vec<Rate>, BenchError> {
    let cache_bytes = floe::LsmSettings::default().cache_bytes;
    let (output, _) = run_to_end(dir, &format!("{PROGRAM} {keys} {cache_bytes} {seconds}"))?;
    let numbers = Vec::from_iter(output.split_whitespace().filter_map(|word| word.parse::<f64>().ok()));
    let [gets, seconds, cpu_seconds] = numbers[..] else { return Err(unexpected(PROGRAM, &output)) };
    Ok(vec![Rate::new("get", gets, seconds, Duration::from_secs_f64(cpu_seconds))?])
}
