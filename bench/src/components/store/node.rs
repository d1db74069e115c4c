//! Floe's side of `floe-bench store`. It runs the phases on one embedded node, and measures them.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use floe::{Engine, LsmSettings, Store};

use super::metrics::{FloeMetrics, Meter, bytes_of};
use super::rows::{KEY_BYTES, Rows, key};
use super::workload::{Tally, Workload};
use super::{Phase, StoreOptions};
use crate::common::error::BenchError;
use crate::common::progress::Progress;
use crate::common::text::whole;
use crate::load::phase::Point;
use crate::measure::usage;

const SECOND: Duration = Duration::from_secs(1);
/// The longest wait for compaction.
const SETTLE_MAX: Duration = Duration::from_secs(600);
/// How long the SSTables must stay unchanged before compaction counts as finished. The longer wait is used after a
/// deletion or with more than `SMALL_BYTES` of data, because the node starts those compactions only after
/// several seconds.
const QUIET: [Duration; 2] = [SECOND, Duration::from_secs(13)];
const SMALL_BYTES: u64 = 8 << 20;

pub struct Node<'a> {
    pub engine: Engine,
    options: &'a StoreOptions,
    dir: PathBuf,
    rows: Rows,
    pub settings: LsmSettings,
    pub window: usize,
    pub open_seconds: f64,
    wrong: u64,
}

pub fn failed(message: impl ToString) -> BenchError {
    BenchError::Command { message: message.to_string() }
}

impl<'a> Node<'a> {
    pub fn open(dir: &Path, options: &'a StoreOptions) -> Result<Self, BenchError> {
        _ = floe::open_files::raise_limit();
        let begun = Instant::now();
        let shards = u64::from(options.shards).min(options.rows);
        let boundaries = (1..shards).map(|shard| key(options.rows * shard / shards));
        let mut builder = Engine::builder(dir)
            .boundaries(boundaries)
            .set("timeout", "60s")
            .set("store.open_files_max", "auto");
        for change in &options.set {
            let (name, value) = change
                .split_once('=')
                .ok_or_else(|| failed(format!("--set {change}: expected NAME=VALUE")))?;
            builder = builder.set(name, value);
        }
        let engine = builder.open().map_err(|source| BenchError::Open { node: 1, source })?;
        let Store::Lsm(settings) = engine.settings().config.store else {
            return Err(failed("this benchmark needs store.kind=lsm"));
        };

        let client = engine.client();
        for (_, range) in client.admin().shards() {
            client.get_blocking([&range.start[..], &[0]].concat()).map_err(failed)?;
        }
        let open_seconds = begun.elapsed().as_secs_f64();
        eprintln!(
            "{:>14}  serves {} shards after {open_seconds:.1} s",
            "Floe",
            client.admin().shards().len()
        );

        // Let shards split by size, as in a cluster, unless a workload's batches must stay within one shard. Splitting
        // by load would gain nothing on a single node.
        let mut policy = client.admin().status().wait()?.policy;
        policy.split_bytes =
            if options.workloads.is_empty() { floe::Policy::new(policy.balance, 1).split_bytes } else { 0 };
        policy.split_load = 0;
        client.admin().set_policy(policy).wait()?;

        let payload = options.payload as usize;
        let fitting =
            (settings.write_buffer_bytes.min(128 << 20) as usize / 8 / (KEY_BYTES + payload)).clamp(1, 1024);
        let rows = Rows::new(options.rows, payload);
        let window = options.concurrency.map_or(fitting, |concurrency| concurrency as usize);
        Ok(Self { engine, options, dir: dir.into(), rows, settings, window, open_seconds, wrong: 0 })
    }

    pub fn measure(&mut self, phase: Phase) -> Result<FloeMetrics, BenchError> {
        if phase == Phase::DeleteHalf {
            self.rows.count = self.rows.count.div_ceil(2);
        }
        let tally = &Tally::default();
        let progress = Progress::new(phase.name(), 1000);
        let workload =
            Workload { client: self.engine.client(), rows: &self.rows, window: self.window, tally };
        let meter = Meter::start(phase, &usage::table_files(&self.dir));
        let begun = Instant::now();
        let options = self.options;
        let (running, ended) = channel();

        let (mut metrics, outcome) = thread::scope(|scope| {
            let caller = scope.spawn(move || {
                let outcome = workload.run(phase, options);
                // Closing the channel ends the sampling.
                drop(running);
                outcome
            });
            (self.watch(phase, tally, &ended, &progress), caller.join().expect("the caller doesn't panic"))
        });
        outcome.map_err(|error| failed(format!("{}: {error}", phase.name())))?;
        let seconds = begun.elapsed().as_secs_f64();
        let ops = tally.done.load(Relaxed) as f64;

        if phase.puts() || phase == Phase::DeleteHalf {
            metrics.settle_seconds = self.settle(!phase.puts(), &progress).as_secs_f64();
        }

        metrics.common = meter.stop(phase, options, ops, seconds, self.table_bytes());
        metrics.busy = tally.busy.load(Relaxed);
        metrics.wrong = tally.wrong.load(Relaxed);
        self.wrong += metrics.wrong;
        progress.finish(&format!("Floe: {}", metrics.common));
        Ok(metrics)
    }

    /// Samples the throughput and memory every second until the caller has finished.
    fn watch(&self, phase: Phase, tally: &Tally, ended: &Receiver<()>, progress: &Progress) -> FloeMetrics {
        let mut metrics = FloeMetrics::default();
        let begun = Instant::now();
        let mut before = (0.0, 0.0);
        let length = match phase {
            Phase::Fill | Phase::FillAscending | Phase::ScanAll => None,
            Phase::Overwrite => self.options.overwrite_seconds,
            _ => Some(self.options.seconds),
        };
        loop {
            let runs = self.metric("store_runs_max");
            metrics.rss_bytes = metrics.rss_bytes.max(usage::rss_bytes());
            metrics.runs_max = metrics.runs_max.max(runs);
            if ended.recv_timeout(SECOND) != Err(RecvTimeoutError::Timeout) {
                metrics.worst_second =
                    metrics.timeline.iter().map(|point| point.ops_per_second).reduce(f64::min);
                return metrics;
            }
            let seconds = begun.elapsed().as_secs_f64();
            let done = tally.done.load(Relaxed) as f64;
            let ops_per_second = ((done - before.1) / (seconds - before.0)).round();
            metrics.timeline.push(Point { seconds, ops_per_second });
            before = (seconds, done);
            let part = length.map_or(done / self.rows.count as f64, |length| seconds / length);
            progress.at((1000.0 * part) as u64, || format!("{}/s, up to {runs} runs", whole(ops_per_second)));
        }
    }

    /// Waits until the SSTables have been unchanged for a while, with no compaction backlog. Returns the time until
    /// their last change.
    pub fn settle(&self, has_deleted: bool, progress: &Progress) -> Duration {
        let quiet = QUIET[usize::from(has_deleted || self.table_bytes() > SMALL_BYTES)];
        let begun = Instant::now();
        let mut changed = Duration::ZERO;
        let mut before = self.table_bytes();
        while begun.elapsed() < SETTLE_MAX.min(changed + quiet) {
            thread::sleep(SECOND / 4);
            let bytes = self.table_bytes();
            let backlog = self.metric("store_backlog_bytes");
            if std::mem::replace(&mut before, bytes) != bytes || backlog > 0 {
                changed = begun.elapsed();
            }
            progress.at(1000, || format!("{} MB awaiting compaction", backlog / 1_000_000));
        }
        changed
    }

    fn metric(&self, name: &str) -> u64 {
        let counters = self.engine.metrics().counters();
        let (_, _, value) =
            counters.into_iter().find(|counter| counter.0 == name).expect("the metric exists");
        value
    }

    pub fn table_bytes(&self) -> u64 {
        bytes_of(&usage::table_files(&self.dir))
    }

    /// Shuts the node down, and returns whether all reads were correct.
    pub fn close(self) -> bool {
        self.engine.shutdown();
        self.wrong == 0
    }
}
