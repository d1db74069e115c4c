//! `floe-bench idle` measures the CPU time, network traffic and memory that idle shards cost.
//!
//! For each number of shards, it starts three nodes in this process, waits until the Raft groups are quiescent, and
//! then measures for a fixed time. The run fails if an election happens during the measurement.
//!
//! The smallest shard count gives the nodes' fixed costs, and the memory per replica is computed from the growth
//! beyond that. All counts are measured in one process in ascending order, so each cluster reuses the memory that
//! the previous, smaller one freed.

use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, positive, shard_count};
use crate::common::setup::Setup;
use crate::common::text::whole;
use crate::load::local_cluster::{Activity, LocalCluster, NodeLayout};
use crate::load::nodes::Nodes;
use crate::load::testbed::open_local_cluster;
use crate::measure::usage;
use crate::report::{ReportHeader, write_json};
use clap::Args;
use floe::watch::Event;
use serde::Serialize;
use std::path::Path;
use std::time::{Duration, Instant};

/// The initial wait. Groups become quiescent one second after their last activity, and before that the traffic may
/// look steady although it is about to drop.
const QUIET_AFTER: Duration = Duration::from_secs(2);
/// Traffic is steady when the bytes sent in two consecutive seconds differ by at most this fraction.
const TRAFFIC_CHANGE_MAX: f64 = 0.02;
/// The maximum time to wait for the groups to become quiescent.
const QUIESCENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// Leaders are balanced when the nodes' leader counts differ by at most this much.
const LEADER_IMBALANCE_MAX: usize = 1;

/// The options of `idle`.
#[derive(Args, Clone, Debug)]
pub struct IdleOptions {
    /// Shard counts to measure, in ascending order; memory per replica is the growth relative to the first count
    #[arg(long, value_delimiter = ',', default_value = "1,1000", value_parser = shard_count())]
    shards: Vec<u32>,
    /// Seconds to measure for each shard count
    #[arg(long, default_value = "10", value_parser = positive)]
    seconds: f64,
    /// Watch all keys during the run, which polls each shard every 10 s
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    output: Output,
}

/// The results for one number of shards.
#[derive(Clone, Debug, Serialize)]
struct IdleResult {
    shards: u32,
    replicas: u64,
    seconds: f64,
    /// The CPU usage of all nodes together, as a percentage of one CPU.
    cpu_percent: f64,
    frames_per_second: f64,
    bytes_per_frame: f64,
    turns_per_second: f64,
    /// Elections during the measurement. An idle cluster should have none.
    elections: u64,
    rss_bytes: u64,
    /// The memory growth per additional replica, relative to the smallest cluster. It is `None` for that cluster.
    rss_bytes_per_replica: Option<f64>,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    nodes: u8,
    figures: Vec<IdleResult>,
}

/// Runs the benchmark. Returns false if a shard lost its leader.
pub fn run(options: &IdleOptions) -> Result<bool, BenchError> {
    let mut shards = options.shards.clone();
    shards.sort_unstable();
    let mut setup = Setup::default();
    let mut figures: Vec<IdleResult> = Vec::new();
    for shards in shards {
        setup.shards = vec![shards];
        let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
        let layout = NodeLayout::choose(data_dir.path(), &setup)?;
        let (cluster, _) = open_local_cluster(&layout, &setup, "opening")?;
        await_quiet(&cluster);
        if options.watch {
            let mut events = cluster.target(&layout, &setup)?.clients[0].watch(..).into_iter();
            events
                .find(|event| !matches!(event, Ok(Event::Rows { .. } | Event::Progress)))
                .transpose()
                .map_err(floe::Error::from)?;
            // Keep consuming events. The thread exits when the nodes shut down.
            std::thread::spawn(|| events.map_while(Result::ok).count());
            await_quiet(&cluster);
        }

        let mut result = measure(&cluster, &setup, Duration::from_secs_f64(options.seconds));
        result.rss_bytes_per_replica = figures.first().and_then(|first| per_replica(first, &result));
        cluster.close();
        data_dir.close(false);
        println!("{}", line(&result));
        figures.push(result);
    }

    let has_passed = figures.iter().all(|result| result.elections == 0);
    let head = ReportHeader::new("idle", options.output.dir.as_deref().unwrap_or(Path::new(".")));
    write_json(&Report { head, nodes: setup.nodes, figures }, options.output.json.as_deref())?;
    Ok(has_passed)
}

/// Waits until the leaders are balanced and the traffic is steady. If that never happens, it returns after
/// `QUIESCENCE_TIMEOUT`, and the extra activity shows up in the results.
fn await_quiet(cluster: &LocalCluster) {
    let begun = Instant::now();
    std::thread::sleep(QUIET_AFTER);
    let second = || {
        let before = cluster.activity().bytes;
        std::thread::sleep(Duration::from_secs(1));
        cluster.activity().bytes - before
    };
    let mut before = second();
    while begun.elapsed() < QUIESCENCE_TIMEOUT {
        let now = second();
        if is_steady(before, now) && are_leaders_balanced(&cluster.leaders_per_node()) {
            return;
        }
        before = now;
    }
}

fn are_leaders_balanced(leads: &[usize]) -> bool {
    leads.iter().all(|one| leads.iter().all(|other| one.abs_diff(*other) <= LEADER_IMBALANCE_MAX))
}

fn is_steady(before: u64, now: u64) -> bool {
    before.abs_diff(now) as f64 <= TRAFFIC_CHANGE_MAX * before.max(now) as f64
}

fn measure(cluster: &LocalCluster, options: &Setup, time: Duration) -> IdleResult {
    let begun = Instant::now();
    let cpu = usage::cpu_time();
    let before = cluster.activity();
    std::thread::sleep(time);
    let seconds = begun.elapsed().as_secs_f64();
    let cpu = usage::cpu_time() - cpu;
    let after = cluster.activity();
    let Activity { frames, bytes, turns, elections } = after;
    let frames = frames - before.frames;
    let bytes = bytes - before.bytes;
    let turns = turns - before.turns;
    IdleResult {
        shards: options.shards(),
        replicas: u64::from(options.shards()) * u64::from(options.replicas()),
        seconds,
        cpu_percent: 100.0 * cpu.as_secs_f64() / seconds,
        frames_per_second: frames as f64 / seconds,
        bytes_per_frame: bytes as f64 / frames.max(1) as f64,
        turns_per_second: turns as f64 / seconds,
        elections: elections - before.elections,
        rss_bytes: usage::rss_bytes(),
        rss_bytes_per_replica: None,
    }
}

fn per_replica(first: &IdleResult, result: &IdleResult) -> Option<f64> {
    let more = result.replicas.checked_sub(first.replicas).filter(|more| *more > 0)?;
    Some(result.rss_bytes.saturating_sub(first.rss_bytes) as f64 / more as f64)
}

fn line(result: &IdleResult) -> String {
    let memory = result
        .rss_bytes_per_replica
        .map_or_else(String::new, |bytes| format!(", {} B per additional replica", whole(bytes)));
    format!(
        "{:>6} shards: {:.2} % of a CPU, {:.0} frames/s of {:.0} B, {:.0} turns/s, {} elections, {} MiB{memory}",
        result.shards,
        result.cpu_percent,
        result.frames_per_second,
        result.bytes_per_frame,
        result.turns_per_second,
        result.elections,
        result.rss_bytes >> 20,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_per_replica_is_the_growth_over_the_smallest_cluster() {
        let first = IdleResult {
            shards: 1,
            replicas: 3,
            seconds: 1.0,
            cpu_percent: 0.0,
            frames_per_second: 0.0,
            bytes_per_frame: 0.0,
            turns_per_second: 0.0,
            elections: 0,
            rss_bytes: 1_000,
            rss_bytes_per_replica: None,
        };
        let more = IdleResult { replicas: 13, rss_bytes: 21_000, ..first.clone() };
        assert_eq!(per_replica(&first, &more), Some(2_000.0));
        assert_eq!(per_replica(&first, &first), None, "the first cluster has no additional replicas");
    }

    #[test]
    fn traffic_that_changes_by_a_tenth_is_not_steady() {
        assert!(is_steady(0, 0) && is_steady(10_000, 9_900));
        assert!(!is_steady(10_000, 9_000) && !is_steady(9_000, 10_000));
    }
}
