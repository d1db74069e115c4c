//! The report of `cluster`, `tables` and `ycsb`. It is written as JSON, and printed as a table with one column per
//! phase.

use super::options::{ClusterOptions, Mode, Workload};
use crate::common::setup::{Route, Store};
use crate::common::text::{optional_micros, table_row, whole};
use crate::load::nodes::Counters;
use crate::load::phase::{Job, PhaseOutcome, PhasePlan, Point};
use crate::load::prefix;
use crate::load::stalls::Stall;
use crate::load::tally::{ErrorKind, Tally};
use crate::load::testbed::ReopenCheck;
use crate::load::workload::KEY_LEN;
use crate::load::ycsb::Distribution;
use crate::measure::floor::Floor;
use crate::measure::latency::{Latency, latency};
use crate::measure::parts::Parts;
use crate::measure::soak::Soak;
use crate::report::ReportHeader;
use crate::report::raw_results::RawResults;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The results of one run of the cluster benchmark.
#[derive(Serialize)]
pub struct Report {
    /// What was measured, where and how.
    #[serde(flatten)]
    pub head: ReportHeader,
    /// The raw disk and loopback latencies, measured in the same run.
    pub floor: Option<Floor>,
    /// How many shards each node led at the start.
    pub leaders_per_node: Vec<usize>,
    /// The phases, in the order in which they ran.
    pub phases: Vec<PhaseReport>,
    /// The verification after the cluster was closed and opened again.
    pub after_reopen: Option<ReopenCheck>,
}

/// The configuration and the results of one phase.
#[derive(Serialize)]
pub struct PhaseReport {
    /// The workload.
    pub workload: Workload,
    /// The key distribution, for a YCSB workload.
    pub distribution: Option<Distribution>,
    /// What an acknowledgement guarantees. `synced` means that the write is synced to disk on a majority.
    pub durability: &'static str,
    /// The nodes' I/O driver.
    pub driver: String,
    /// The kind of store.
    pub store: Store,
    /// The number of nodes.
    pub nodes: u8,
    /// Replicas of each shard.
    pub replicas: u8,
    /// Cores per node.
    pub cores: u16,
    /// The number of shards.
    pub shards: u32,
    /// The size of a key.
    pub key_bytes: usize,
    /// The size of a value.
    pub payload_bytes: u32,
    /// The number of distinct keys.
    pub keys: u32,
    /// The number of callers.
    pub concurrency: u32,
    /// Threads that drive the callers.
    pub client_threads: usize,
    /// Closed or open loop.
    pub mode: Mode,
    /// The target rate of an open loop.
    pub offered_per_second: Option<f64>,
    /// The rate of the closed loop of which the target rate is a share, with a rate such as `--rate 50%`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peak_per_second: Option<f64>,
    /// Whether the phase began with all rows in SSTables. It is omitted when false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub compacted: bool,
    /// How the node that received each request was chosen.
    pub route: Route,
    /// Clients that connected over TCP, with `--remote`.
    pub remote_clients: Option<u16>,
    /// Whether all connections used TLS.
    pub tls: bool,
    /// The length of the measured window.
    pub seconds: f64,
    /// The operations that completed in the measured window.
    pub ops: u64,
    /// Operations per second.
    pub ops_per_second: f64,
    /// Operations per second of `cpu_seconds`.
    pub ops_per_cpu_second: f64,
    /// The CPU time of this whole process, including nodes, callers and verification. With `--endpoints`, the
    /// remote nodes' CPU time is added.
    pub cpu_seconds: f64,
    /// The same time by kind of thread.
    pub cpu_seconds_by_part: Parts,
    /// The part of `cpu_seconds` that callers spent verifying the rows of scans.
    pub scan_check_cpu_seconds: f64,
    /// Like `ops_per_cpu_second`, but excluding that part. It is `None` for a phase without scans.
    pub ops_per_cpu_second_without_scan_checks: Option<f64>,
    /// The bytes that the whole process read from disk, per operation.
    pub disk_bytes_per_op: Option<f64>,
    /// The bytes that the callers' own threads read from disk, including the warm-up.
    pub caller_disk_bytes: u64,
    /// The latency, measured from the call in a closed loop and from the due time in an open loop.
    pub latency_us: Latency,
    /// Latency of puts alone.
    pub put_latency_us: Option<Latency>,
    /// Latency of gets alone.
    pub get_latency_us: Option<Latency>,
    /// Open-loop operations that were due but never started, because all callers were busy.
    #[serde(rename = "unserved")]
    pub never_started: u64,
    /// The number of stalls, in an open loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stall_count: Option<usize>,
    /// The periods in which the operations of an open loop took more than 100 ms.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stalls: Vec<Stall>,
    /// The conditional writes and transactions on rows that the phase had already written. It is omitted when 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rewrites: Option<u64>,
    /// How much the nodes' counters of flushes, compactions and checkpoints rose, by the name of the metric.
    pub background: BTreeMap<&'static str, u64>,
    /// Synced writes per second, summed over all WALs.
    pub wal_writes_per_second: f64,
    /// Raft log entries per WAL write. Each put produces one entry on every replica.
    pub entries_per_wal_write: Option<f64>,
    /// The bytes written to all WALs, per byte of the keys and values that were put.
    pub wal_bytes_per_user_byte: Option<f64>,
    /// The latency of a synced WAL write.
    pub wal_write_us: Latency,
    /// How long the durable store took to apply a command. Every eighth command is measured.
    pub apply_us: Latency,
    /// Elections other than leadership transfers. This is 0 unless something was too slow.
    pub elections: u64,
    /// Leadership transfers, which balance the leaders.
    #[serde(rename = "hand_overs")]
    pub leadership_transfers: u64,
    /// The resident memory of this process and of any remote nodes at the end of the phase.
    pub rss_bytes: u64,
    /// Failed operations, warm-up included.
    pub errors: u64,
    /// Failed operations by kind.
    pub errors_by_kind: BTreeMap<&'static str, u64>,
    /// Reads that returned the expected value, both during the phase and in the verification after it.
    pub verified: u64,
    /// Reads that missed an acknowledged write.
    pub lost: u64,
    /// Reads that returned a value that was never written, or whose write was rejected.
    pub wrong: u64,
    /// Memory and WAL space during the phase, with `--soak`.
    pub soak: Option<Soak>,
    /// The throughput over time during the measured window.
    pub timeline: Vec<Point>,
    /// With `--endpoints`, the raw data that `floe-bench sum` needs to combine several load machines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share: Option<RawResults>,
}

impl PhaseReport {
    /// Builds the report of a phase from its options and its outcome.
    pub fn new(
        workload: Workload,
        plan: &PhasePlan,
        driver: String,
        options: &ClusterOptions,
        outcome: &PhaseOutcome,
        soak: Option<Soak>,
    ) -> Self {
        let PhaseOutcome { tally, elapsed, cpu, wal, rss_bytes, .. } = outcome;
        let seconds = elapsed.as_secs_f64();
        let cpu_seconds = cpu.as_secs_f64();
        let ops = tally.ops();
        let is_external = options.setup.running.has_endpoints();
        let checks = tally.scan_checks.as_secs_f64();
        Self {
            workload,
            distribution: if let Job::Ycsb(mix) = plan.job { Some(mix.distribution) } else { None },
            durability: "synced",
            driver,
            store: options.setup.store,
            nodes: options.setup.nodes,
            replicas: options.setup.replicas(),
            cores: options.setup.cores,
            shards: options.setup.shards(),
            key_bytes: prefix::get().len() + KEY_LEN,
            payload_bytes: options.setup.payload,
            keys: options.setup.keys,
            concurrency: options.concurrency,
            client_threads: options.setup.client_threads(options.concurrency as usize),
            mode: options.mode,
            offered_per_second: plan.rate,
            peak_per_second: None,
            compacted: options.compact,
            route: options.setup.route,
            remote_clients: options.setup.remote_clients(),
            tls: options.setup.tls,
            seconds,
            ops,
            ops_per_second: ratio(ops, seconds).unwrap_or(0.0),
            ops_per_cpu_second: ratio(ops, cpu_seconds).unwrap_or(0.0),
            cpu_seconds,
            cpu_seconds_by_part: outcome.parts.clone(),
            scan_check_cpu_seconds: checks,
            ops_per_cpu_second_without_scan_checks: if checks > 0.0 {
                ratio(ops, cpu_seconds - checks)
            } else {
                None
            },
            disk_bytes_per_op: if is_external { None } else { ratio(outcome.disk_bytes, ops as f64) },
            caller_disk_bytes: tally.disk_bytes,
            latency_us: latency(&tally.latencies()),
            put_latency_us: (!tally.puts.is_empty()).then(|| latency(&tally.puts)),
            get_latency_us: (!tally.gets.is_empty()).then(|| latency(&tally.gets)),
            never_started: tally.never_started.len(),
            stall_count: plan.rate.map(|_| tally.stalls.as_slice().len()),
            stalls: tally.stalls.as_slice().to_vec(),
            rewrites: (tally.rewrites > 0).then_some(tally.rewrites),
            background: wal.background.clone(),
            wal_writes_per_second: ratio(wal.writes, seconds).unwrap_or(0.0),
            entries_per_wal_write: ratio(wal.entries, wal.writes as f64),
            wal_bytes_per_user_byte: bytes_per_user_byte(wal, tally, workload, options),
            wal_write_us: latency(&wal.latency),
            apply_us: latency(&wal.apply),
            elections: wal.elections(),
            leadership_transfers: wal.leadership_transfers,
            rss_bytes: *rss_bytes,
            errors: tally.errors.values().sum(),
            errors_by_kind: tally
                .errors
                .iter()
                .map(|(kind, count)| (ErrorKind::name(*kind), *count))
                .collect(),
            verified: tally.verified,
            lost: tally.lost,
            wrong: tally.wrong,
            soak,
            timeline: outcome.timeline.clone(),
            share: is_external.then(|| RawResults::of(outcome)),
        }
    }

    /// Whether the phase completed some operations, found no lost or wrong values, and passed the soak check.
    pub fn has_passed(&self) -> bool {
        let is_bounded = self.soak.as_ref().is_none_or(|soak| soak.bounded);
        self.ops > 0 && self.lost == 0 && self.wrong == 0 && is_bounded
    }
}

fn ratio(count: u64, per: f64) -> Option<f64> {
    (per > 0.0).then(|| count as f64 / per)
}

fn bytes_per_user_byte(
    wal: &Counters,
    tally: &Tally,
    workload: Workload,
    options: &ClusterOptions,
) -> Option<f64> {
    let rows = tally.puts_done * if workload == Workload::TxUpdate { 2 } else { 1 };
    let row_bytes = (prefix::get().len() + KEY_LEN) as f64 + f64::from(options.setup.payload);
    ratio(wal.bytes, rows as f64 * row_bytes)
}

impl Report {
    /// Whether all phases passed, and no value was lost or wrong after the restart.
    pub fn has_passed(&self) -> bool {
        self.phases.iter().all(PhaseReport::has_passed)
            && self.after_reopen.is_none_or(|check| check.lost == 0 && check.wrong == 0)
    }

    /// Formats the results as a table with one column per phase.
    pub fn table(&self) -> String {
        let phases: Vec<_> = self.phases.iter().collect();
        table_row("", phases.iter().map(|phase| phase.workload.to_string())) + &metric_rows(&phases)
    }
}

/// Formats the rows of that table, without its heading.
pub fn metric_rows(phases: &[&PhaseReport]) -> String {
    let mut table = String::new();
    let mut row = |name: &str, cell: &dyn Fn(&PhaseReport) -> String| {
        table += &table_row(name, phases.iter().copied().map(cell))
    };
    row("ops/s", &|phase| whole(phase.ops_per_second));
    row("ops per CPU second", &|phase| whole(phase.ops_per_cpu_second));
    if phases.iter().any(|phase| phase.scan_check_cpu_seconds > 0.0) {
        row("  without scan checks", &|phase| {
            phase.ops_per_cpu_second_without_scan_checks.map_or("-".into(), whole)
        });
    }
    row("CPU seconds", &|phase| format!("{:.1}", phase.cpu_seconds));
    row("latency p50", &|phase| optional_micros(phase.latency_us.p50));
    row("latency p99", &|phase| optional_micros(phase.latency_us.p99));
    row("latency p99.9", &|phase| optional_micros(phase.latency_us.p999));
    row("latency max", &|phase| optional_micros(phase.latency_us.max));
    if phases.iter().any(|phase| phase.stall_count.is_some()) {
        row("stalls above 100 ms", &|phase| phase.stalls.len().to_string());
    }
    row("synced WAL writes/s", &|phase| whole(phase.wal_writes_per_second));
    row("WAL write p50", &|phase| optional_micros(phase.wal_write_us.p50));
    row("WAL write max", &|phase| optional_micros(phase.wal_write_us.max));
    row("entries per WAL write", &|phase| optional(phase.entries_per_wal_write));
    row("WAL bytes per user byte", &|phase| optional(phase.wal_bytes_per_user_byte));
    let has_risen = |(name, count): (&&'static str, &u64)| (*count > 0).then_some(*name);
    for name in BTreeSet::from_iter(phases.iter().flat_map(|phase| &phase.background).filter_map(has_risen)) {
        row(name, &|phase| phase.background.get(name).map_or("-".into(), |count| whole(*count as f64)));
    }
    row("apply p99.9", &|phase| optional_micros(phase.apply_us.p999));
    row("apply max", &|phase| optional_micros(phase.apply_us.max));
    row("disk bytes read per op", &|phase| phase.disk_bytes_per_op.map_or("-".into(), whole));
    row("disk bytes read by callers", &|phase| whole(phase.caller_disk_bytes as f64));
    row("resident memory", &|phase| format!("{} MiB", phase.rss_bytes >> 20));
    row("elections", &|phase| phase.elections.to_string());
    row("leadership transfers", &|phase| phase.leadership_transfers.to_string());
    row("errors", &|phase| errors(phase));
    row("never started", &|phase| whole(phase.never_started as f64));
    row("reads verified", &|phase| whole(phase.verified as f64));
    row("lost", &|phase| phase.lost.to_string());
    row("wrong", &|phase| phase.wrong.to_string());
    table
}

fn errors(phase: &PhaseReport) -> String {
    match phase.errors_by_kind.iter().max_by_key(|(_, count)| **count) {
        None => "0".into(),
        Some((kind, _)) if phase.errors_by_kind.len() == 1 => format!("{} {kind}", phase.errors),
        Some((kind, _)) => format!("{} {kind}, ...", phase.errors),
    }
}

fn optional(number: Option<f64>) -> String {
    number.map_or_else(|| "-".into(), |number| format!("{number:.2}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn operations_that_never_started_raise_the_latency_percentiles() {
        let mut tally = Tally::default();
        tally.latency(crate::load::tally::Operation::Get, Duration::from_millis(1));
        for _ in 0..9 {
            tally.never_started(Duration::from_secs(1));
        }
        let shown = latency(&tally.latencies());
        assert!(shown.p50 > 990_000.0, "{shown:?}");
        assert!(latency(&tally.gets).max < 1010.0);
    }
}
