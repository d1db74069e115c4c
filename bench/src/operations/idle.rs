//! `floe-bench idle` measures the CPU time, network traffic and memory that idle shards cost.
//!
//! For each number of shards, it starts three nodes in this process, waits until the Raft groups are quiescent, and
//! then measures for a fixed time. The run fails if an election happens during the measurement.
//!
//! The smallest shard count gives the nodes' fixed costs, and the memory per replica is computed from the growth
//! beyond that. All counts are measured in one process in ascending order, so each cluster reuses the memory that
//! the previous, smaller one freed.

use crate::common::error::BenchError;
use crate::common::home::Home;
use crate::common::options::{Output, positive, shard_count};
use crate::common::setup::Setup;
use crate::common::text::whole;
use crate::load::members::{Activity, Members, Places};
use crate::load::nodes::Nodes;
use crate::load::testbed::open_members;
use crate::measure::usage;
use crate::report::{Head, write_json};
use clap::Args;
use floe::watch::Event;
use serde::Serialize;
use std::path::Path;
use std::time::{Duration, Instant};

/// The initial wait. Groups become quiescent one second after their last activity, and before that the traffic may
/// look steady although it is about to drop.
const QUIET_AFTER: Duration = Duration::from_secs(2);
/// Traffic is steady when the bytes sent in two consecutive seconds differ by at most this fraction.
const STEADY: f64 = 0.02;
/// The maximum time to wait for the groups to become quiescent.
const PATIENCE: Duration = Duration::from_secs(120);
/// Leaders are balanced when the nodes' leader counts differ by at most this much.
const EVEN: usize = 1;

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
struct Figures {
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
    head: Head,
    nodes: u8,
    figures: Vec<Figures>,
}

/// Runs the benchmark. Returns false if a shard lost its leader.
pub fn run(options: &IdleOptions) -> Result<bool, BenchError> {
    let mut shards = options.shards.clone();
    shards.sort_unstable();
    let mut cluster = Setup::default();
    let mut figures: Vec<Figures> = Vec::new();
    for shards in shards {
        cluster.shards = vec![shards];
        let home = Home::new(options.output.dir.as_deref(), false)?;
        let places = Places::choose(home.path(), &cluster)?;
        let (members, _) = open_members(&places, &cluster, "opening")?;
        await_quiet(&members);
        if options.watch {
            let mut events = members.site(&places, &cluster)?.clients[0].watch(..).into_iter();
            events
                .find(|it| !matches!(it, Ok(Event::Rows { .. } | Event::Progress)))
                .transpose()
                .map_err(floe::Error::from)?;
            // Keep consuming events. The thread exits when the nodes shut down.
            std::thread::spawn(|| events.map_while(Result::ok).count());
            await_quiet(&members);
        }

        let mut one = measure(&members, &cluster, Duration::from_secs_f64(options.seconds));
        one.rss_bytes_per_replica = figures.first().and_then(|first| per_replica(first, &one));
        members.close();
        home.close(false);
        println!("{}", line(&one));
        figures.push(one);
    }

    let is_sound = figures.iter().all(|one| one.elections == 0);
    let head = Head::new("idle", options.output.dir.as_deref().unwrap_or(Path::new(".")));
    write_json(&Report { head, nodes: cluster.nodes, figures }, options.output.json.as_deref())?;
    Ok(is_sound)
}

/// Waits until the leaders are balanced and the traffic is steady. If that never happens, it returns after
/// `PATIENCE`, and the extra activity shows up in the results.
fn await_quiet(members: &Members) {
    let begun = Instant::now();
    std::thread::sleep(QUIET_AFTER);
    let second = || {
        let before = members.activity().bytes;
        std::thread::sleep(Duration::from_secs(1));
        members.activity().bytes - before
    };
    let mut before = second();
    while begun.elapsed() < PATIENCE {
        let now = second();
        if is_steady(before, now) && is_even(&members.spread()) {
            return;
        }
        before = now;
    }
}

fn is_even(leads: &[usize]) -> bool {
    leads.iter().all(|one| leads.iter().all(|other| one.abs_diff(*other) <= EVEN))
}

fn is_steady(before: u64, now: u64) -> bool {
    before.abs_diff(now) as f64 <= STEADY * before.max(now) as f64
}

fn measure(members: &Members, options: &Setup, time: Duration) -> Figures {
    let begun = Instant::now();
    let cpu = usage::cpu_time();
    let before = members.activity();
    std::thread::sleep(time);
    let seconds = begun.elapsed().as_secs_f64();
    let cpu = usage::cpu_time() - cpu;
    let after = members.activity();
    let Activity { frames, bytes, turns, elections } = after;
    let frames = frames - before.frames;
    let bytes = bytes - before.bytes;
    let turns = turns - before.turns;
    Figures {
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

fn per_replica(first: &Figures, one: &Figures) -> Option<f64> {
    let more = one.replicas.checked_sub(first.replicas).filter(|more| *more > 0)?;
    Some(one.rss_bytes.saturating_sub(first.rss_bytes) as f64 / more as f64)
}

fn line(one: &Figures) -> String {
    let memory = one
        .rss_bytes_per_replica
        .map_or_else(String::new, |bytes| format!(", {} B per additional replica", whole(bytes)));
    format!(
        "{:>6} shards: {:.2} % of a CPU, {:.0} frames/s of {:.0} B, {:.0} turns/s, {} elections, {} MiB{memory}",
        one.shards,
        one.cpu_percent,
        one.frames_per_second,
        one.bytes_per_frame,
        one.turns_per_second,
        one.elections,
        one.rss_bytes >> 20,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_per_replica_is_what_comes_on_top_of_the_first() {
        let first = Figures {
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
        let more = Figures { replicas: 13, rss_bytes: 21_000, ..first.clone() };
        assert_eq!(per_replica(&first, &more), Some(2_000.0));
        assert_eq!(per_replica(&first, &first), None, "there is none on top");
    }

    #[test]
    fn a_second_with_less_traffic_than_the_one_before_is_not_steady() {
        assert!(is_steady(0, 0) && is_steady(10_000, 9_900));
        assert!(!is_steady(10_000, 9_000) && !is_steady(9_000, 10_000));
    }
}
