//! `floe-bench elastic` measures how scaling and repair affect a running workload.
//!
//! A cluster of node processes grows from one node to five, shrinks to three, and then loses a node. Meanwhile a
//! remote client reads and writes at a fixed rate. Three replicas need three nodes, so a new node joins when one of
//! the last three is killed, and the lost replicas are rebuilt there.
//!
//! A second part compares the time to move one large shard with a raw copy of the same size
//! (`elastic/transfer.rs`).
//!
//! A quiet step after the growth gives the baseline p99. The repair begins five seconds after the kill. Writes are
//! exactly-once during that step, because a plain write to the killed node would have an unknown outcome. In the
//! second part, three moves alternate with raw copies, and a fourth move is interrupted by five kills.

mod transfer;

use self::transfer::Transfer;
use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, not_negative};
use crate::common::progress::Progress;
use crate::common::text::{micros, optional_micros, table_row, whole};
use crate::harness::processes::{FloeBinary, FloeOption, NodeProcesses};
use crate::harness::traffic::{self, Second, Traffic};
use crate::load::tally::Tally;
use crate::report::page::Page;
use crate::report::{ReportHeader, plot, write_json};
use clap::{Args, value_parser};
use floe::{Client, ClusterStatus, NodeState};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// A step fails if the set of pending moves doesn't change for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
const DEAD_AFTER: Duration = Duration::from_secs(5);
/// The name of the only step that uses exactly-once writes. A plain write that is in flight on the killed node
/// would have an unknown outcome.
const KILL_STEP: &str = "kill, repair";

/// The options of `elastic`.
#[derive(Args, Clone, Debug)]
pub struct ElasticOptions {
    /// Megabytes to load into the first node, as 1,000-byte values
    #[arg(long, default_value_t = 2000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    megabytes: u32,
    /// Number of shards
    #[arg(long, default_value_t = 48, value_parser = value_parser!(u32).range(1..=65_536))]
    shards: u32,
    /// Operations per second, with nine reads per write
    #[arg(long, default_value_t = 2000, value_parser = value_parser!(u32).range(1..))]
    rate: u32,
    /// Seconds of steady-state load after the cluster has grown
    #[arg(long, default_value = "15", value_parser = not_negative, value_name = "SECONDS")]
    quiet: f64,
    /// Limit on the rate at which a node sends and receives data for moves [default: the cluster's setting]
    #[arg(long, value_name = "MIB_PER_SECOND")]
    move_rate: Option<u32>,
    /// Size in megabytes of the shard whose move is compared with a raw copy
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    move_megabytes: u32,
    #[command(flatten)]
    floe: FloeOption,
    /// Write an HTML report with throughput and p99 over time to this file
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    steps: Vec<Step>,
    /// The number of correct reads, both during the steps and in the final verification.
    verified: u64,
    lost: u64,
    wrong: u64,
    transfer: Transfer,
    timeline: Vec<Second>,
}

#[derive(Serialize)]
struct Step {
    name: &'static str,
    began_seconds: f64,
    seconds: f64,
    ops_per_second: f64,
    p99_us: f64,
    errors: BTreeMap<&'static str, u64>,
    /// The data size of each node that is up at the end of the step.
    bytes_per_node: Vec<u64>,
}

/// Runs the benchmark. Returns false if a value is lost or wrong.
pub fn run(options: &ElasticOptions) -> Result<bool, BenchError> {
    let floe = options.floe.find()?;
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let (steps, mut traffic) = resize(options, &floe, &data_dir.path().join("cluster"))?;
    let (transfer, moved) =
        transfer::measure(&floe, &data_dir.path().join("transfer"), options.move_megabytes)?;
    traffic.totals.add(&moved);
    traffic.totals.print_samples();
    let Tally { verified, lost, wrong, .. } = traffic.totals;
    let timeline = traffic.timeline;
    let report = Report {
        head: ReportHeader::new("elastic", data_dir.path()),
        steps,
        verified,
        lost,
        wrong,
        transfer,
        timeline,
    };
    let text = report.text();
    print!("{text}");
    write_json(&report, options.output.json.as_deref())?;
    report.page().write(&report.head, &text, options.html.as_deref())?;
    data_dir.close(lost + wrong > 0);
    Ok(lost + wrong == 0)
}

fn resize(
    options: &ElasticOptions,
    floe: &FloeBinary,
    dir: &Path,
) -> Result<(Vec<Step>, Traffic), BenchError> {
    let mut nodes = NodeProcesses::bootstrap(floe, dir, &format!("shards = {}", options.shards))?;
    let mut traffic = Traffic::fill(&nodes, options.megabytes)?;
    // Use the same client as the load. It was only given the first node, and has to discover the others.
    let client = traffic.client();
    let mut policy = client.admin().status().wait()?.policy;
    policy.dead_after = DEAD_AFTER;
    policy.move_bytes_per_second =
        options.move_rate.map_or(policy.move_bytes_per_second, |rate| u64::from(rate) << 20);
    client.admin().set_policy(policy).wait()?;

    let mut step = |name, up: usize, act: &mut dyn FnMut() -> Result<(), BenchError>| {
        if name == KILL_STEP {
            traffic.write_exactly_once();
        }
        let began_seconds = traffic.seconds();
        let (cluster, tally) =
            traffic.during(options.rate, || act().and_then(|()| await_balanced(&client, name, up)));
        let cluster = cluster?;
        let seconds = traffic.seconds() - began_seconds;
        let up = cluster.nodes.iter().filter(|node| node.state == NodeState::Up);
        Ok::<_, BenchError>(Step {
            name,
            began_seconds,
            seconds,
            ops_per_second: tally.ops() as f64 / seconds,
            p99_us: traffic::p99_us(&tally),
            errors: tally.errors.iter().map(|(kind, count)| (kind.name(), *count)).collect(),
            bytes_per_node: up.map(|node| node.bytes).collect(),
        })
    };

    let drain = |nodes: &mut NodeProcesses, node: usize| {
        floe.run(&["drain", "--endpoints", &nodes.endpoints(), &node.to_string()])
            .and_then(|_| nodes.stop(node))
    };

    let steps = vec![
        step("grow to 5", 5, &mut || (0..4).try_for_each(|_| nodes.join()))?,
        step("quiet", 5, &mut || {
            thread::sleep(Duration::from_secs_f64(options.quiet));
            Ok(())
        })?,
        step("drain to 3", 3, &mut || drain(&mut nodes, 1).and_then(|()| drain(&mut nodes, 2)))?,
        step(KILL_STEP, 3, &mut || nodes.kill(3).and_then(|()| nodes.join()))?,
    ];
    traffic.verify();
    Ok((steps, traffic))
}

/// Waits until `up` nodes are up, no shard is under-replicated, and nothing is left to move.
fn await_balanced(client: &Client, name: &str, up: usize) -> Result<ClusterStatus, BenchError> {
    let progress = Progress::new(name, 1);
    let mut moves = Vec::new();
    let mut moved_at = Instant::now();
    let mut reported_at = moved_at;
    loop {
        thread::sleep(POLL_INTERVAL);
        let cluster = client.admin().status().wait()?;
        let count = |state| cluster.nodes.iter().filter(|node| node.state == state).count();
        let replicas = format!(
            "replicas per node: {:?}",
            Vec::from_iter(cluster.nodes.iter().map(|node| node.replicas))
        );
        let is_healthy =
            count(NodeState::Up) == up && count(NodeState::Silent) == 0 && cluster.under_replicated == 0;
        if cluster.is_settled && is_healthy {
            progress.finish(&replicas);
            return Ok(cluster);
        }
        if reported_at.elapsed() >= REPORT_INTERVAL {
            reported_at = Instant::now();
            progress.print_line(&replicas);
        }
        if moves != cluster.moves {
            moves = cluster.moves;
            moved_at = Instant::now();
        } else if moved_at.elapsed() > STALL_TIMEOUT {
            return Err(BenchError::Command {
                message: format!("{name}: rebalancing is not making progress: {cluster:?}"),
            });
        }
    }
}

impl Step {
    /// The percentage by which the fullest node's data exceeds that of the emptiest.
    fn imbalance_percent(&self) -> f64 {
        let least = self.bytes_per_node.iter().min();
        let most = self.bytes_per_node.iter().max();
        least.zip(most).map_or(0.0, |(&least, &most)| 100.0 * (most - least) as f64 / least.max(1) as f64)
    }
}

impl Report {
    fn text(&self) -> String {
        let quiet = self.steps.iter().find(|step| step.name == "quiet").map_or(1.0, |step| step.p99_us);
        let row = |name, cell: &dyn Fn(&Step) -> String| table_row(name, self.steps.iter().map(cell));
        let Self { verified, lost, wrong, transfer, .. } = self;
        [
            row("", &|step| step.name.into()),
            row("seconds", &|step| format!("{:.1}", step.seconds)),
            row("ops/s", &|step| whole(step.ops_per_second)),
            row("latency p99", &|step| optional_micros(step.p99_us)),
            row("p99 / quiet p99", &|step| format!("{:.1}", step.p99_us / quiet)),
            row("failed requests", &|step| step.errors.values().sum::<u64>().to_string()),
            row("  outcome unknown", &|step| step.errors.get("unknown").unwrap_or(&0).to_string()),
            row("data size imbalance", &|step| format!("{:.1} %", step.imbalance_percent())),
            format!("\n{transfer}\n{verified} values right, {lost} lost, {wrong} wrong\n"),
        ]
        .concat()
    }

    fn page(&self) -> Page {
        let marks = Vec::from_iter(self.steps.iter().map(|step| (step.began_seconds, step.name)));
        let line = |value: fn(&Second) -> f64| {
            Vec::from_iter(self.timeline.iter().map(|at| (at.seconds, value(at))))
        };
        let figures = [
            ("Operations per second", plot::marked(&line(|at| at.ops_per_second), &marks, whole)),
            (
                "p99 of each second",
                plot::marked(&line(|at| at.p99_us.max(1.0).log10()), &marks, |power| {
                    micros(10f64.powf(power))
                }),
            ),
        ];
        let mut page = Page::default();
        page.add("Over time", &figures);
        page
    }
}
