//! The report of a sweep, which runs the same phases on clusters with different numbers of shards.

use super::report::{PhaseReport, Report, metric_rows};
use crate::common::text::{micros, table_row, whole};
use crate::load::testbed::ReopenCheck;
use crate::measure::floor::Floor;
use crate::report::page::Page;
use crate::report::{ReportHeader, plot};
use serde::Serialize;

/// The width of the longest bar, in characters.
const BAR_WIDTH: f64 = 40.0;

/// A run of the cluster benchmark with several numbers of shards.
#[derive(Serialize)]
pub struct Sweep<'a> {
    #[serde(flatten)]
    head: &'a ReportHeader,
    /// The raw disk and loopback latencies, measured before the first cluster started.
    floor: &'a Option<Floor>,
    clusters: Vec<Cluster<'a>>,
    /// The phases of all clusters, grouped by cluster.
    phases: Vec<&'a PhaseReport>,
}

/// The fields of a [`Report`] that describe the cluster and not a phase.
#[derive(Serialize)]
struct Cluster<'a> {
    shards: u32,
    leaders_per_node: &'a [usize],
    after_reopen: Option<ReopenCheck>,
}

impl<'a> Sweep<'a> {
    /// Combines the reports of one or more clusters. They must all have the same, non-empty list of phases.
    pub fn new(reports: &'a [Report]) -> Self {
        let cluster = |report: &'a Report| Cluster {
            shards: report.phases[0].shards,
            leaders_per_node: &report.leaders_per_node,
            after_reopen: report.after_reopen,
        };
        Self {
            head: &reports[0].head,
            floor: &reports[0].floor,
            clusters: reports.iter().map(cluster).collect(),
            phases: reports.iter().flat_map(|report| &report.phases).collect(),
        }
    }

    /// For each phase, yields its results on all clusters.
    fn series(&self) -> impl Iterator<Item = Vec<&PhaseReport>> {
        let count = self.phases.len() / self.clusters.len();
        (0..count).map(move |index| self.phases.iter().copied().skip(index).step_by(count).collect())
    }

    /// Formats a table for each phase, with one column per cluster, followed by a bar chart for each phase.
    pub fn text(&self) -> String {
        let table = |series: Vec<&PhaseReport>| {
            let shards = series.iter().map(|phase| format!("{} shards", phase.shards));
            table_row(&series[0].workload.to_string(), shards) + &metric_rows(&series) + "\n"
        };
        self.series().map(table).chain(self.series().map(|series| bars(&series))).collect()
    }

    /// A page with the plots of each phase.
    pub fn page(&self) -> Page {
        let mut page = Page::default();
        for series in self.series() {
            let plot = |metric: fn(&PhaseReport) -> f64, label: fn(f64) -> String| {
                plot::by_count(
                    "shards",
                    &Vec::from_iter(series.iter().map(|phase| (phase.shards, metric(phase)))),
                    label,
                )
            };
            let plots = [
                ("Operations per CPU second", plot(|phase| phase.ops_per_cpu_second, whole)),
                ("Latency p50", plot(|phase| phase.latency_us.p50, micros)),
                ("Latency p99", plot(|phase| phase.latency_us.p99, micros)),
            ];
            page.add(&format!("{} by number of shards", series[0].workload), &plots);
        }
        page
    }
}

/// Draws a bar for each cluster's operations per CPU second, with its percentage of the first cluster's result.
fn bars(series: &[&PhaseReport]) -> String {
    let first = series[0].ops_per_cpu_second.max(1.0);
    let most = series.iter().map(|phase| phase.ops_per_cpu_second).fold(1.0, f64::max);
    let bar = |phase: &&PhaseReport| {
        let rate = phase.ops_per_cpu_second;
        let bar = "#".repeat((BAR_WIDTH * rate / most).ceil() as usize);
        format!("{:>7} shards {:>11} {:>5.0} %  {bar}\n", phase.shards, whole(rate), 100.0 * rate / first)
    };
    format!("{}: ops per CPU second\n", series[0].workload) + &series.iter().map(bar).collect::<String>()
}
