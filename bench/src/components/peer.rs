//! `floe-bench peer` runs another system on a workload like Floe's, with 16-byte keys and 128-byte values.
//!
//! Servers listen on loopback ports and keep their data in the run's directory. No request is sent until the
//! server's own log says that it is listening, so an unrelated process on the same port never receives one. The CPU
//! time of both servers and clients is counted. The other system's values are not verified.

mod etcd;
mod grpc;
pub mod librocksdb;
mod postgres;

use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, positive};
use crate::harness::program::{self, Server, run_to_end, unexpected};
use crate::load::local_cluster::free_ports;
use crate::report::ReportHeader;
use crate::report::rate::{self, Rate};
use clap::{Args, ValueEnum, value_parser};
use std::path::Path;

/// The number of Redis requests for each of `--seconds`, because `redis-benchmark` takes a count and not a
/// duration.
const REDIS_REQUESTS_PER_SECOND: f64 = 400_000.0;
/// The size of `fio`'s file per key, which corresponds to three replicas of a row.
const FIO_BYTES_PER_KEY: u64 = 3 * 144;

/// The options of `peer`.
#[derive(Args, Clone, Debug)]
pub struct PeerOptions {
    /// System to measure
    #[arg(value_enum)]
    peer: Peer,
    /// Seconds to measure in each phase; Redis runs 400,000 requests for each of these seconds instead
    #[arg(long, default_value = "5", value_parser = positive)]
    seconds: f64,
    /// Number of keys; fio's file is as large as three replicas of them
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u32).range(100..))]
    keys: u32,
    #[command(flatten)]
    output: Output,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Peer {
    /// One redis-server that syncs every write, driven by redis-benchmark with 1,024 pipelined requests
    Redis,
    /// RocksDB's db_bench: single-threaded random reads from SSTables in the page cache
    Rocksdb,
    /// The same reads with the RocksDB library that is installed under $ROCKSDB_PREFIX; needs a C++ compiler
    Librocksdb,
    /// A three-member etcd cluster, with 1,024 requests in flight on one connection to the leader
    Etcd,
    /// Random 4 KiB reads with direct I/O, at queue depth 256
    Fio,
    /// pgbench's serializable transaction on one PostgreSQL server, and the same on three Floe nodes; --keys is the
    /// number of accounts, with one branch per 100,000
    Postgres,
}

/// Runs the benchmark. Fails with [`BenchError::NotInstalled`] if the other system is not installed.
pub fn run(options: &PeerOptions) -> Result<bool, BenchError> {
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let dir = data_dir.path();
    let &PeerOptions { peer, seconds, keys, .. } = options;
    let (program, measure): (_, fn(&Path, f64, u32) -> _) = match peer {
        Peer::Redis => ("redis-server", redis),
        Peer::Rocksdb => ("db_bench", rocksdb),
        Peer::Librocksdb => (librocksdb::build(dir)?, librocksdb::measure),
        Peer::Etcd => ("etcd", etcd::measure),
        Peer::Fio => ("fio", fio),
        Peer::Postgres => ("pgbench", postgres::measure),
    };

    let (stdout, _) = run_to_end(dir, &format!("{program} --version"))?;
    let mut words = stdout.split(|letter: char| !letter.is_ascii_digit() && letter != '.');
    let name = program.trim_start_matches("./");
    let version = format!("{name} {}", words.find(|word| word.contains('.')).unwrap_or("of unknown version"));
    eprintln!("{:>14}  {version}", "measuring");

    let phases = measure(dir, seconds, keys)?;
    rate::report(ReportHeader::new("peer", dir), Some(&version), &phases, options.output.json.as_deref())?;
    Ok(true)
}

fn redis(dir: &Path, seconds: f64, keys: u32) -> Result<Vec<Rate>, BenchError> {
    let port = free_ports(1)?[0];
    let line =
        format!("redis-server --bind 127.0.0.1 --port {port} --appendonly yes --appendfsync always --save");
    let mut server = [Server::start(dir, "redis", &line)?];
    program::await_log(&mut server, "Ready to accept connections")?;
    let requests = (seconds * REDIS_REQUESTS_PER_SECOND).ceil();
    let phase = |workload, test| {
        let load = format!("-t {test} -n {requests} -r {keys} -d 128 -c 16 -P 64");
        let before = server[0].cpu_time();
        let (stdout, cpu) = run_to_end(dir, &format!("redis-benchmark -h 127.0.0.1 -p {port} --csv {load}"))?;
        let cells = stdout.lines().next_back().unwrap_or_default().split(',');
        let numbers = Vec::from_iter(cells.filter_map(|cell| cell.trim_matches('"').parse::<f64>().ok()));
        let [per_second, _mean, _min, p50_ms, _p95, p99_ms, _max] = numbers[..] else {
            return Err(unexpected("redis-benchmark", &stdout));
        };
        let rate =
            Rate::new(workload, requests, requests / per_second, cpu + (server[0].cpu_time() - before))?;
        Ok(rate.with_latency(p50_ms * 1e3, p99_ms * 1e3))
    };
    Ok(vec![phase("put", "set")?, phase("get", "get")?])
}

fn rocksdb(dir: &Path, seconds: f64, keys: u32) -> Result<Vec<Rate>, BenchError> {
    let bench = format!(
        "db_bench --db=db --num={keys} --key_size=16 --value_size=128 --compression_type=none --bloom_bits=10 \
         --cache_size={}",
        floe::LsmSettings::default().cache_bytes
    );
    run_to_end(dir, &format!("{bench} --disable_wal=1 --benchmarks=filluniquerandom,flush"))?;
    let read = format!(
        "{bench} --use_existing_db=1 --readonly=1 --benchmarks=readrandom --duration={}",
        seconds.ceil()
    );
    let (stdout, cpu) = run_to_end(dir, &read)?;
    let (ops, seconds) = program::db_bench_result(&stdout, "readrandom")?;
    Ok(vec![Rate::new("get", ops, seconds, cpu)?])
}

fn fio(dir: &Path, seconds: f64, keys: u32) -> Result<Vec<Rate>, BenchError> {
    let job = format!(
        "fio --name=reads --size={} --rw=randread --bs=4k --direct=1 --ioengine=libaio --iodepth=256 --norandommap",
        u64::from(keys) * FIO_BYTES_PER_KEY
    );
    run_to_end(dir, &format!("{job} --create_only=1"))?;
    let (stdout, cpu) =
        run_to_end(dir, &format!("{job} --time_based --runtime={} --output-format=json", seconds.ceil()))?;
    let report: serde_json::Value =
        serde_json::from_str(&stdout[stdout.find('{').unwrap_or(0)..]).unwrap_or_default();
    let number = |path: &str| {
        report["jobs"][0]["read"]
            .pointer(path)
            .and_then(serde_json::Value::as_f64)
            .ok_or_else(|| unexpected("fio", &stdout))
    };
    let micros =
        |percent: u8| number(&format!("/clat_ns/percentile/{percent}.000000")).map(|nanos| nanos / 1e3);
    let rate = Rate::new("read", number("/total_ios")?, number("/runtime")? / 1e3, cpu)?;
    Ok(vec![rate.with_latency(micros(50)?, micros(99)?)])
}
