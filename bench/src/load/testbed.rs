//! A running cluster together with the expected state of its keys.
//!
//! Benchmarks run their phases through a `Testbed`. After every phase that may have written, it reads all keys back
//! and verifies them.

use crate::common::error::BenchError;
use crate::common::progress::Progress;
use crate::common::setup::Setup;
use crate::common::text::whole;
use crate::load::caller::Book;
use crate::load::members::{Members, Places, fix_shards};
use crate::load::nodes::Nodes;
use crate::load::phase::{Job, Outcome, Phase, Plan};
use crate::load::shift::Site;
use crate::load::tally::Tally;
use crate::load::visit::Visit;
use serde::Serialize;
use std::path::Path;
use std::time::{Duration, Instant};

/// Loading and verification give up if nothing succeeds for this long.
const PATIENCE: Duration = Duration::from_secs(60);
/// The number of callers for loading and verification, which are not measured.
const HELPERS: usize = 1024;

/// The result of reading all keys back from a reopened cluster.
#[derive(Clone, Copy, Serialize)]
pub struct Check {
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
    Own(Box<Places>, Members),
    Running(Box<Visit>),
}

impl Host {
    pub fn nodes(&self) -> &dyn Nodes {
        match self {
            Self::Own(_, members) => members,
            Self::Running(visit) => &**visit,
        }
    }
}

/// A running cluster and the expected state of its keys.
pub struct Testbed<'a> {
    options: &'a Setup,
    pub host: Host,
    site: Site,
    book: Book,
}

impl<'a> Testbed<'a> {
    /// Bootstraps a cluster in `dir`, and waits for its leaders. With `--endpoints`, it connects to that cluster
    /// instead.
    pub fn open(options: &'a Setup, dir: &Path) -> Result<Self, BenchError> {
        if options.running.are_named() {
            let (visit, site) = Visit::begin(options)?;
            return Ok(Self {
                options,
                host: Host::Running(visit.into()),
                site,
                book: Book::new(options.keys, |_| 0),
            });
        }
        let places = Places::choose(dir, options)?;
        let (members, _) = open_members(&places, options, "opening")?;
        let site = members.site(&places, options)?;
        // The book stores each key's shard, so the shards must not split.
        fix_shards(&site.clients[0])?;
        let book = Book::new(options.keys, |key| members.shard_of(key));
        Ok(Self { options, host: Host::Own(places.into(), members), site, book })
    }

    pub fn client(&self) -> &floe::Client {
        &self.site.clients[0]
    }

    /// Runs a phase, and then verifies all keys unless the phase had only gets.
    pub fn measure(&mut self, label: &str, plan: &Plan) -> Outcome {
        self.measure_with(label, plan, |_, _| None)
    }

    /// Like [`Self::measure`], but periodically calls `remark` with the elapsed time and the number of completed
    /// steps. If that returns a line, it is printed.
    pub fn measure_with(
        &mut self,
        label: &str,
        plan: &Plan,
        mut remark: impl FnMut(Duration, u64) -> Option<String>,
    ) -> Outcome {
        let progress = Progress::new(label, millis(plan.warmup + plan.length));
        let mut outcome = self.run(plan, &mut |elapsed, steps| {
            progress.at(millis(elapsed), || per_second(steps, elapsed));
            if let Some(line) = remark(elapsed, steps) {
                progress.say(&line);
            }
        });
        progress.finish(&per_second(outcome.tally.ops(), outcome.elapsed));
        if !matches!(plan.job, Job::Work { reads_percent: 100 }) {
            outcome.tally.add_checks(&self.verify(&format!("verify {label}")));
        }
        outcome.tally.say_samples();
        // Keep the rows as evidence.
        if let Host::Running(visit) = &self.host
            && outcome.tally.lost + outcome.tally.wrong > 0
        {
            visit.keep_rows();
        }
        outcome
    }

    /// Writes the keys that have no value yet.
    pub fn load(&mut self) -> Result<(), BenchError> {
        if self.book.unwritten() == 0 {
            return Ok(());
        }
        let outcome = self.helpers(Job::Load, "load");
        match self.book.unwritten() {
            0 => Ok(()),
            missing => Err(BenchError::Load {
                missing: missing as u64,
                keys: self.book.len() as u64,
                reason: outcome.samples.first().cloned().unwrap_or_else(|| "no write has succeeded".into()),
            }),
        }
    }

    fn verify(&mut self, label: &str) -> Tally {
        self.helpers(Job::Verify, label)
    }

    /// Runs an unmeasured job over all keys.
    fn helpers(&mut self, job: Job, label: &str) -> Tally {
        let plan = Plan { job, callers: HELPERS, warmup: Duration::ZERO, length: PATIENCE, rate: None };
        let start = Instant::now();
        let progress = Progress::new(label, self.book.len() as u64);
        let keys = whole(self.book.len() as f64);
        let outcome = self.run(&plan, &mut |elapsed, steps| {
            progress.at(steps, || {
                format!("{} of {keys} keys, {}", whole(steps as f64), per_second(steps, elapsed))
            });
        });
        let Tally { verified, lost, wrong, .. } = outcome.tally;
        let seconds = start.elapsed().as_secs_f64();
        progress.finish(&match job {
            Job::Verify => format!("{verified} right, {lost} lost, {wrong} wrong in {seconds:.1} s"),
            _ => format!("{} keys in {seconds:.1} s", self.book.len() - self.book.unwritten()),
        });
        outcome.tally
    }

    fn run(&mut self, plan: &Plan, progress: &mut dyn FnMut(Duration, u64)) -> Outcome {
        let threads = self.options.client_threads(plan.callers);
        Phase { plan, threads, site: &self.site, nodes: self.host.nodes(), progress }.run(&mut self.book)
    }

    /// Closes the clients, and then stops the nodes if they run in this process.
    pub fn close(self) {
        drop(self.site);
        if let Host::Own(_, members) = self.host {
            members.close();
        }
    }

    /// Restarts the cluster, verifies all keys, and shuts the cluster down. For an existing cluster it only cleans
    /// up, and returns `None`.
    pub fn reopen(self) -> Result<Option<Check>, BenchError> {
        let Self { options, host: Host::Own(places, members), site, book } = self else { return Ok(None) };
        let shards = members.shards().to_vec();
        drop(site);
        members.close();

        let (members, open_seconds) = open_members(&places, options, "reopening")?;
        if members.shards() != shards {
            return Err(BenchError::ShardsChanged);
        }

        let site = members.site(&places, options)?;
        let mut again = Self { options, host: Host::Own(places, members), site, book };
        let tally = again.verify("verify again");
        tally.say_samples();
        again.close();
        Ok(Some(Check { open_seconds, verified: tally.verified, lost: tally.lost, wrong: tally.wrong }))
    }
}

/// Starts the nodes, and returns them with the number of seconds until every shard had a leader.
pub fn open_members(places: &Places, options: &Setup, label: &str) -> Result<(Members, f64), BenchError> {
    let start = Instant::now();
    let progress = Progress::new(label, u64::from(options.shards()));
    let shown = |led: usize, shards: usize| {
        progress.at(led as u64, || format!("{led} of {shards} shards have a leader"))
    };
    let members = Members::open(places, options, shown)?;
    let seconds = start.elapsed().as_secs_f64();
    let nodes = options.nodes;
    let shards = options.shards();
    let driver = members.driver();
    progress.finish(&format!(
        "{nodes} nodes on {driver}, {shards} shards, all leaders elected after {seconds:.2} s"
    ));
    Ok((members, seconds))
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
    fn a_load_that_makes_progress_outlasts_its_patience() {
        let setup = Setup { nodes: 1, shards: vec![2], keys: 300, ..Setup::default() };
        let dir = tempfile::tempdir().unwrap();
        let mut testbed = Testbed::open(&setup, dir.path()).unwrap();
        assert!(
            matches!(&testbed.host, Host::Own(_, members) if members.leader_changes() > 0),
            "the shards have got leaders"
        );
        testbed.run(&Plan::new(Job::Load, 8, 0.0, 0.0), &mut |_, _| {});
        assert_eq!(testbed.book.unwritten(), 0);
        testbed.close();
    }
}
