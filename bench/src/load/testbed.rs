//! A running cluster together with the expected state of its keys.
//!
//! Benchmarks run their phases through a `Testbed`. After every phase that may have written, it reads all keys back
//! and verifies them.

use crate::common::error::BenchError;
use crate::common::progress::Progress;
use crate::common::setup::Setup;
use crate::common::text::whole;
use crate::load::caller::ExpectedKeys;
use crate::load::external::ExternalCluster;
use crate::load::local_cluster::{LocalCluster, NodeLayout, fix_shards};
use crate::load::nodes::Nodes;
use crate::load::phase::{Job, Phase, PhaseOutcome, PhasePlan};
use crate::load::tally::Tally;
use crate::load::worker::Target;
use serde::Serialize;
use std::path::Path;
use std::time::{Duration, Instant};

/// Loading and verification give up if nothing succeeds for this long.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the rows are compacted before the benchmark gives up on emptying the memtables.
const COMPACT_PASSES_MAX: usize = 5;
/// How long the nodes may take to free the memtables that a compaction has flushed.
const FREE_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of callers for loading and verification, which are not measured.
const UNMEASURED_CALLERS: usize = 1024;

/// The result of reading all keys back from a reopened cluster.
#[derive(Clone, Copy, Serialize)]
pub struct ReopenCheck {
    /// The time from starting the nodes until every shard had a leader.
    pub open_seconds: f64,
    /// Keys that held the expected value.
    pub verified: u64,
    /// Keys that had lost an acknowledged write.
    pub lost: u64,
    /// Keys that held a value that was never written, or whose write was rejected.
    pub wrong: u64,
}

/// Where the nodes run: in this process, or in an existing cluster that `--endpoints` names.
pub enum Host {
    Local(Box<NodeLayout>, LocalCluster),
    External(Box<ExternalCluster>),
}

impl Host {
    pub fn nodes(&self) -> &dyn Nodes {
        match self {
            Self::Local(_, cluster) => cluster,
            Self::External(external) => &**external,
        }
    }
}

/// A running cluster and the expected state of its keys.
pub struct Testbed<'a> {
    options: &'a Setup,
    pub host: Host,
    target: Target,
    expected_keys: ExpectedKeys,
    /// Whether nothing has been written since the last [`Self::compact`].
    is_compacted: bool,
}

impl<'a> Testbed<'a> {
    /// Bootstraps a cluster in `dir`, and waits for its leaders. With `--endpoints`, it connects to that cluster
    /// instead.
    pub fn open(options: &'a Setup, dir: &Path) -> Result<Self, BenchError> {
        if options.running.has_endpoints() {
            let (external, target) = ExternalCluster::begin(options)?;
            return Ok(Self {
                options,
                host: Host::External(external.into()),
                target,
                expected_keys: ExpectedKeys::new(options.keys, |_| 0),
                is_compacted: false,
            });
        }
        let layout = NodeLayout::choose(dir, options)?;
        let (cluster, _) = open_local_cluster(&layout, options, "opening")?;
        let target = cluster.target(&layout, options)?;
        // The expected state includes each key's shard, so the shards must not split.
        fix_shards(&target.clients[0])?;
        let expected_keys = ExpectedKeys::new(options.keys, |key| cluster.shard_of(key));
        Ok(Self {
            options,
            host: Host::Local(layout.into(), cluster),
            target,
            expected_keys,
            is_compacted: false,
        })
    }

    pub fn client(&self) -> &floe::Client {
        &self.target.clients[0]
    }

    /// Runs a phase, and then verifies all keys unless the phase only read.
    pub fn measure(&mut self, label: &str, plan: &PhasePlan) -> PhaseOutcome {
        self.measure_with(label, plan, |_, _| None)
    }

    /// Like [`Self::measure`], but periodically calls `status_line` with the elapsed time and the number of completed
    /// steps. If that returns a line, it is printed.
    pub fn measure_with(
        &mut self,
        label: &str,
        plan: &PhasePlan,
        mut status_line: impl FnMut(Duration, u64) -> Option<String>,
    ) -> PhaseOutcome {
        let progress = Progress::new(label, millis(plan.warmup + plan.length));
        let mut outcome = self.run(plan, &mut |elapsed, steps| {
            progress.at(millis(elapsed), || per_second(steps, elapsed));
            if let Some(line) = status_line(elapsed, steps) {
                progress.print_line(&line);
            }
        });
        progress.finish(&per_second(outcome.tally.ops(), outcome.elapsed));
        if plan.job.writes() {
            outcome.tally.add_checks(&self.verify(&format!("verify {label}")));
        }
        outcome.tally.print_samples();
        // Keep the rows as evidence.
        if let Host::External(external) = &self.host
            && outcome.tally.lost + outcome.tally.wrong > 0
        {
            external.keep_rows();
        }
        outcome
    }

    /// Writes the keys that have no value yet.
    pub fn load(&mut self) -> Result<(), BenchError> {
        if self.expected_keys.unwritten() == 0 {
            return Ok(());
        }
        let outcome = self.run_unmeasured(Job::Load, "load");
        match self.expected_keys.unwritten() {
            0 => Ok(()),
            missing => Err(BenchError::Load {
                missing: missing as u64,
                keys: self.expected_keys.len() as u64,
                reason: outcome.samples.first().cloned().unwrap_or_else(|| "no write has succeeded".into()),
            }),
        }
    }

    /// Empties the memtables of all replicas, and leaves each with one sorted run. Fails if rows remain in memory.
    pub fn compact(&mut self) -> Result<(), BenchError> {
        if self.is_compacted {
            return Ok(());
        }
        let start = Instant::now();
        let replicas = u64::from(self.options.shards()) * u64::from(self.options.replicas());
        let progress = Progress::new("compact", replicas);
        let client = self.client().with_timeout(PROGRESS_TIMEOUT);
        let failed =
            |reason: &str| BenchError::Command { message: format!("cannot compact the rows: {reason}") };
        // A replica compacts only what it has applied, so a follower that lags needs another pass.
        for _ in 0..COMPACT_PASSES_MAX {
            let report =
                client.admin().compact_blocking(.., |report| progress.at(report.replicas, String::new))?;
            if let Some(failure) = report.failures.first() {
                return Err(failed(failure));
            }
            if self.await_empty_memtables() {
                let seconds = start.elapsed().as_secs_f64();
                progress.finish(&format!("{} replicas in {seconds:.1} s", report.replicas));
                self.is_compacted = true;
                return Ok(());
            }
        }
        let left = self.host.nodes().counters().write_buffer_bytes;
        Err(failed(&format!("{left} bytes are still in memtables")))
    }

    /// Waits for the nodes to free their flushed memtables. Returns whether none are left.
    fn await_empty_memtables(&self) -> bool {
        let start = Instant::now();
        while self.host.nodes().counters().write_buffer_bytes > 0 {
            if start.elapsed() > FREE_TIMEOUT {
                return false;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        true
    }

    fn verify(&mut self, label: &str) -> Tally {
        self.run_unmeasured(Job::Verify, label)
    }

    /// Runs an unmeasured job over all keys.
    fn run_unmeasured(&mut self, job: Job, label: &str) -> Tally {
        let plan = PhasePlan {
            job,
            callers: UNMEASURED_CALLERS,
            warmup: Duration::ZERO,
            length: PROGRESS_TIMEOUT,
            rate: None,
        };
        let start = Instant::now();
        let progress = Progress::new(label, self.expected_keys.len() as u64);
        let keys = whole(self.expected_keys.len() as f64);
        let outcome = self.run(&plan, &mut |elapsed, steps| {
            progress.at(steps, || {
                format!("{} of {keys} keys, {}", whole(steps as f64), per_second(steps, elapsed))
            });
        });
        let Tally { verified, lost, wrong, .. } = outcome.tally;
        let seconds = start.elapsed().as_secs_f64();
        progress.finish(&match job {
            Job::Verify => format!("{verified} right, {lost} lost, {wrong} wrong in {seconds:.1} s"),
            _ => format!(
                "{} keys in {seconds:.1} s",
                self.expected_keys.len() - self.expected_keys.unwritten()
            ),
        });
        outcome.tally
    }

    fn run(&mut self, plan: &PhasePlan, progress: &mut dyn FnMut(Duration, u64)) -> PhaseOutcome {
        self.is_compacted &= !plan.job.writes();
        let threads = self.options.client_threads(plan.callers);
        Phase { plan, threads, target: &self.target, nodes: self.host.nodes(), progress }
            .run(&mut self.expected_keys)
    }

    /// Closes the clients, and then stops the nodes if they run in this process.
    pub fn close(self) {
        drop(self.target);
        if let Host::Local(_, cluster) = self.host {
            cluster.close();
        }
    }

    /// Restarts the cluster, verifies all keys, and shuts the cluster down. For an existing cluster it only cleans
    /// up, and returns `None`.
    pub fn reopen(self) -> Result<Option<ReopenCheck>, BenchError> {
        let Self { options, host: Host::Local(layout, cluster), target, expected_keys, .. } = self else {
            return Ok(None);
        };
        let shards = cluster.shards().to_vec();
        drop(target);
        cluster.close();

        let (cluster, open_seconds) = open_local_cluster(&layout, options, "reopening")?;
        if cluster.shards() != shards {
            return Err(BenchError::ShardsChanged);
        }

        let target = cluster.target(&layout, options)?;
        let mut again =
            Self { options, host: Host::Local(layout, cluster), target, expected_keys, is_compacted: false };
        let tally = again.verify("verify again");
        tally.print_samples();
        again.close();
        Ok(Some(ReopenCheck { open_seconds, verified: tally.verified, lost: tally.lost, wrong: tally.wrong }))
    }
}

/// Starts the nodes, and returns them with the number of seconds until every shard had a leader.
pub fn open_local_cluster(
    layout: &NodeLayout,
    options: &Setup,
    label: &str,
) -> Result<(LocalCluster, f64), BenchError> {
    let start = Instant::now();
    let progress = Progress::new(label, u64::from(options.shards()));
    let shown = |led: usize, shards: usize| {
        progress.at(led as u64, || format!("{led} of {shards} shards have a leader"))
    };
    let cluster = LocalCluster::open(layout, options, shown)?;
    let seconds = start.elapsed().as_secs_f64();
    let nodes = options.nodes;
    let shards = options.shards();
    let driver = cluster.driver();
    progress.finish(&format!(
        "{nodes} nodes on {driver}, {shards} shards, all leaders elected after {seconds:.2} s"
    ));
    Ok((cluster, seconds))
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn per_second(steps: u64, elapsed: Duration) -> String {
    format!("{} ops/s", whole(steps as f64 / elapsed.as_secs_f64().max(1e-9)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loading_continues_past_the_timeout_while_writes_succeed() {
        let setup = Setup { nodes: 1, shards: vec![2], keys: 300, ..Setup::default() };
        let dir = tempfile::tempdir().unwrap();
        let mut testbed = Testbed::open(&setup, dir.path()).unwrap();
        assert!(
            matches!(&testbed.host, Host::Local(_, cluster) if cluster.leader_changes() > 0),
            "the shards have elected leaders"
        );
        testbed.run(&PhasePlan::new(Job::Load, 8, 0.0, 0.0), &mut |_, _| {});
        assert_eq!(testbed.expected_keys.unwritten(), 0);
        testbed.close();
    }
}
