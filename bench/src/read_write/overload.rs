//! `floe-bench overload` measures how the cluster behaves when it is offered more puts than it can handle.
//!
//! It first searches for the peak throughput by running closed loops with different numbers of callers. The best
//! one is measured again, so that a lucky run doesn't set the peak. Two open loops ([`crate::load::flood`]) follow,
//! one at 90 % of the peak and one at a multiple of it.
//!
//! Resident memory is sampled every 50 ms. For comparison, the report adds up all nodes' settings for log memory,
//! the write buffer, the cache, and the queues to the WAL and to peers.

use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{not_negative, positive};
use crate::common::setup::Setup;
use crate::common::text::{micros, optional_micros, table_row, whole};
use crate::load::phase::{Job, PhasePlan, Point};
use crate::load::tally::ErrorKind;
use crate::load::testbed::{Host, ReopenCheck, Testbed};
use crate::measure::latency::{Latency, latency};
use crate::measure::parts::{self, Parts};
use crate::report::page::Page;
use crate::report::{ReportHeader, write_json};
use clap::{Args, value_parser};
use floe::{Config, Store};
use serde::Serialize;

/// The load that the overload is compared with, as a fraction of the peak.
const HIGH_LOAD: f64 = 0.9;
/// The summary warns if the load generator sent less than this fraction of the intended requests.
const OFFERED_ENOUGH: f64 = 0.95;

/// The options of `overload`.
#[derive(Args, Clone, Debug)]
pub struct OverloadOptions {
    /// Caller counts to try when searching for the peak, each for a third of --seconds
    #[arg(long, value_delimiter = ',', default_value = "256,1024,4096,16384", value_parser = value_parser!(u32).range(1..=1 << 20))]
    concurrency: Vec<u32>,
    /// Offered load during overload, as a multiple of the peak
    #[arg(long, default_value = "10", value_parser = positive)]
    times: f64,
    /// Seconds to measure in each step: at the peak, at 90 % of it, and in overload
    #[arg(long, default_value = "10", value_parser = positive)]
    seconds: f64,
    /// Warm-up seconds at the start of each step, excluded from rates and latencies
    #[arg(long, default_value = "1", value_parser = not_negative)]
    warmup: f64,
    #[command(flatten)]
    setup: Setup,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    /// The closed-loop runs that searched for the peak.
    search: Vec<Step>,
    peak_concurrency: u32,
    /// The peak, 90 % of it, and the overload.
    phases: [Step; 3],
    /// The sum of the memory limits of all nodes.
    memory_settings_bytes: u64,
    after_reopen: ReopenCheck,
}

/// The results at one load level. Errors, elections and memory include the warm-up.
#[derive(Serialize)]
struct Step {
    workload: String,
    /// The metrics that only an open loop has.
    flood: Option<Flood>,
    /// Acknowledged puts per second: the goodput.
    ops_per_second: f64,
    /// The latency of acknowledged puts.
    latency_us: Latency,
    cpu_seconds: f64,
    cpu_seconds_by_part: Parts,
    elections: u64,
    unknown: u64,
    /// Rejections other than `Busy`.
    refused: u64,
    rss_bytes_max: u64,
    verified: u64,
    lost: u64,
    wrong: u64,
    timeline: Vec<Point>,
}

#[derive(Clone, Copy, Default, Serialize)]
struct Flood {
    wanted_per_second: f64,
    offered_per_second: f64,
    /// The fraction of the offered puts that were rejected as `Busy`.
    busy_share: f64,
    /// The longest time without an acknowledgement.
    stall_us: f64,
}

/// Runs the benchmark. Returns false if anything was lost or wrong.
pub fn run(options: &OverloadOptions) -> Result<bool, BenchError> {
    let &OverloadOptions { ref setup, warmup, seconds, times, .. } = options;
    options.concurrency.iter().try_for_each(|&callers| setup.check_callers(callers))?;
    eprintln!(
        "{:>14}  puts at the peak rate, at 90 % of it and at {times} times that rate, for {seconds} s each",
        "plan"
    );

    let data_dir = DataDir::new(setup.output.dir.as_deref(), setup.keep)?;
    let head = ReportHeader::announce("overload", data_dir.path(), setup);
    if setup.running.has_endpoints() {
        return Err(BenchError::NeedsLocalCluster("overload"));
    }
    let mut testbed = Testbed::open(setup, data_dir.path())?;
    let Host::Local(layout, _) = &testbed.host else { unreachable!("--endpoints was rejected above") };
    let config = layout.settings(0).config;

    let mut page = Page::default();
    let mut step = |name: &str, job, callers, seconds| {
        Step::measure(&mut testbed, &mut page, name, &PhasePlan::new(job, callers, warmup, seconds))
    };
    let puts = Job::Work { reads_percent: 0 };
    let try_out = |&callers| step(&format!("{callers} callers"), puts, callers, seconds / 3.0);
    let search: Vec<_> = options.concurrency.iter().map(try_out).collect();
    let tried = search.iter().zip(&options.concurrency);
    let best = tried.max_by(|a, b| a.0.ops_per_second.total_cmp(&b.0.ops_per_second));
    let callers = *best.expect("--concurrency has at least one number").1;

    let peak = step("peak", puts, callers, seconds);
    if peak.ops_per_second == 0.0 {
        return Err(BenchError::NothingDone { seconds });
    }
    let high = step("90 %", Job::Flood { rate: HIGH_LOAD * peak.ops_per_second }, callers, seconds);
    let over = step("overload", Job::Flood { rate: times * peak.ops_per_second }, callers, seconds);

    let report = Report {
        head,
        search,
        peak_concurrency: callers,
        phases: [peak, high, over],
        memory_settings_bytes: u64::from(setup.nodes) * memory_settings(&config),
        after_reopen: testbed.reopen()?.expect("the nodes run in this process"),
    };

    let text = format!("{}\n{}", report.table(), report.summary());
    println!("\n{text}");
    write_json(&report, setup.output.json.as_deref())?;
    page.write(&report.head, &text, setup.html.as_deref())?;
    data_dir.close(setup.keep || !report.has_passed());
    Ok(report.has_passed())
}

/// Returns the sum of the settings that limit one node's memory, in bytes.
fn memory_settings(config: &Config) -> u64 {
    let cores = usize::from(config.cores);
    let peer_cores = cores * config.members.len().saturating_sub(1);
    let queues = cores * (config.wal.queued_bytes_max + peer_cores * config.send_queue_bytes_max);
    let store = match &config.store {
        Store::Lsm(store) => store.write_buffer_bytes + store.cache_bytes,
        Store::Memory => 0,
    };
    store + (config.log_memory_bytes + queues) as u64
}

impl Step {
    fn measure(testbed: &mut Testbed<'_>, page: &mut Page, name: &str, plan: &PhasePlan) -> Self {
        let elections = testbed.host.nodes().counters().elections_started;
        let outcome = testbed.measure(name, plan);
        page.add_phase(name, &outcome);
        let tally = &outcome.tally;
        let errors = |kind| tally.errors.get(&kind).copied().unwrap_or(0);
        let flood = |rate| Flood {
            wanted_per_second: rate,
            offered_per_second: tally.offered as f64 / plan.length.as_secs_f64(),
            busy_share: tally.offered_busy as f64 / tally.offered.max(1) as f64,
            stall_us: tally.stall.as_secs_f64() * 1e6,
        };
        Self {
            workload: name.into(),
            flood: if let Job::Flood { rate } = plan.job { Some(flood(rate)) } else { None },
            ops_per_second: outcome.rate(),
            latency_us: latency(&tally.puts),
            cpu_seconds: outcome.cpu.as_secs_f64(),
            cpu_seconds_by_part: outcome.parts,
            elections: testbed.host.nodes().counters().elections_started - elections,
            unknown: errors(ErrorKind::Unknown),
            refused: errors(ErrorKind::Rejected),
            rss_bytes_max: outcome.rss_bytes_max,
            verified: tally.verified,
            lost: tally.lost,
            wrong: tally.wrong,
            timeline: outcome.timeline,
        }
    }
}

impl Report {
    fn has_passed(&self) -> bool {
        self.search.iter().chain(&self.phases).all(|step| step.lost + step.wrong == 0)
            && self.after_reopen.lost + self.after_reopen.wrong == 0
    }

    fn table(&self) -> String {
        let row = |name, cell: &dyn Fn(&Step) -> String| table_row(name, self.phases.iter().map(cell));
        let of_flood =
            |name, cell: fn(Flood) -> String| row(name, &|step| step.flood.map_or("-".into(), cell));
        let of_callers = |step: &Step| step.cpu_seconds_by_part.get(parts::CALLERS).copied().unwrap_or(0.0);
        [
            row("", &|step| step.workload.clone()),
            of_flood("target/s", |flood| whole(flood.wanted_per_second)),
            of_flood("offered/s", |flood| whole(flood.offered_per_second)),
            row("goodput/s", &|step| whole(step.ops_per_second)),
            of_flood("rejected as Busy", |flood| percent(flood.busy_share)),
            row("latency p50", &|step| optional_micros(step.latency_us.p50)),
            row("latency p99", &|step| optional_micros(step.latency_us.p99)),
            row("latency max", &|step| optional_micros(step.latency_us.max)),
            of_flood("longest stall", |flood| micros(flood.stall_us)),
            row("elections", &|step| step.elections.to_string()),
            row("unknown outcomes", &|step| whole(step.unknown as f64)),
            row("other rejections", &|step| whole(step.refused as f64)),
            row("peak memory", &|step| format!("{} MiB", step.rss_bytes_max >> 20)),
            row("CPU seconds", &|step| format!("{:.1}", step.cpu_seconds)),
            row("  used by callers", &|step| percent(of_callers(step) / step.cpu_seconds)),
            row("reads verified", &|step| whole(step.verified as f64)),
            row("lost", &|step| step.lost.to_string()),
            row("wrong", &|step| step.wrong.to_string()),
        ]
        .concat()
    }

    fn summary(&self) -> String {
        let [peak, high, over] = &self.phases;
        let flood = over.flood.unwrap_or_default();
        let memory = self.phases.iter().map(|step| step.rss_bytes_max).max().unwrap_or(0);
        let mut text = format!(
            "The peak was reached with {} callers. The actual offered load was {:.1} times the peak.\n\
             Goodput in overload was {} of the peak.\n\
             p99 in overload was {:.2} times p99 at 90 %.\n\
             Peak memory was {} MiB; the budgets of all nodes add up to {} MiB.\n",
            self.peak_concurrency,
            flood.offered_per_second / peak.ops_per_second,
            percent(over.ops_per_second / peak.ops_per_second),
            over.latency_us.p99 / high.latency_us.p99,
            memory >> 20,
            self.memory_settings_bytes >> 20,
        );
        if flood.offered_per_second < OFFERED_ENOUGH * flood.wanted_per_second {
            text += "The callers could not send all requests. Increase --client-threads if CPUs are idle.\n";
        }
        text
    }
}

fn percent(share: f64) -> String {
    format!("{:.1} %", 100.0 * share)
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe::{LsmSettings, Member, NodeId};

    #[test]
    fn memory_budget_counts_queues_per_core_and_per_peer_core() {
        let members = (1..=3).map(|node| Member { node: NodeId(node), address: String::new() });
        let mut config = Config::member("d", NodeId(1), members.collect());
        config.store =
            Store::Lsm(LsmSettings { write_buffer_bytes: 1, cache_bytes: 10, ..LsmSettings::default() });
        config.cores = 2;
        config.log_memory_bytes = 100;
        config.wal.queued_bytes_max = 1000;
        config.send_queue_bytes_max = 10_000;
        assert_eq!(memory_settings(&config), 82_111);
    }
}
