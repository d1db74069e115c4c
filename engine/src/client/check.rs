//! The driver of a consistency check, which compares the rows of replicas for `floe check` and for the background
//! scrub. It contacts each node directly, for one batch of shards at a time.
//!
//! ```text
//!  driver                each voter's node
//!
//!  Begin   ----------->  waits for the check's log entries
//!  Propose ----------->  each leader appends one; a replica keeps a view when it applies the entry
//!  Sum, Sum, ... ----->  checksums another part of the views on each request
//!  End(verdicts) ----->  replaces a replica that differs from a majority
//! ```
//!
//! The log entry makes all replicas take their views at the same index, so writes can continue during the check.
//!
//! Invariant: a replica is replaced only if a majority of the voters have the same checksum at the same index, and
//! its own result differs.

mod judge;
mod nodes;

use self::nodes::CheckedNodes;
use super::Client;
use crate::error::ClusterError;
use floe_core::placement::Explanation;
use floe_core::protocol::control::check::{CheckStep, ReplicaSum, SHARDS_MAX};
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::ShardId;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::thread::sleep;
use std::time::Duration;

/// No more shards are added to a batch of this size, because its views keep obsolete SSTables on disk until they
/// have been read.
const BATCH_BYTES: u64 = 128 << 20;
/// How many times a shard is tried if it moves, splits or holds an election during the check.
const PASSES_MAX: u32 = 3;
/// How long to wait for a replica to apply the entry, and for the list of shards to become complete.
const TIMEOUT_NS: Nanos = 5_000_000_000;
const PAUSE_MIN: Duration = Duration::from_millis(25);

/// The options of [`Admin::check_blocking`](crate::Admin::check_blocking).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CheckOptions {
    /// The shards to check. The default is empty, which means all shards including the meta shard.
    pub shards: Vec<ShardId>,
    /// Whether to replace a replica that differs from a majority. The default is `true`.
    pub repair: bool,
    /// The rate limit for reading rows on each node. The default is 0, which reads as fast as one thread can.
    pub bytes_per_second: u64,
}

impl Default for CheckOptions {
    fn default() -> Self {
        Self { shards: Vec::new(), repair: true, bytes_per_second: 0 }
    }
}

/// The progress or the result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckReport {
    /// The number of shards that have been checked.
    pub shards: u64,
    /// The total number of shards to check. Splits and merges can change it.
    pub shards_total: u64,
    /// The number of rows on which a majority agrees, excluding those of the meta shard.
    pub rows: u64,
    /// The bytes that all nodes together have read.
    pub bytes: u64,
    /// The problems found. It is empty if all replicas were compared and agree.
    pub findings: Vec<Finding>,
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shards, shards_total, rows, bytes, .. } = self;
        write!(f, "{shards} of {shards_total} shards, {rows} rows, {} MiB read", bytes >> 20)
    }
}

/// A replica that differs from the others, or could not be compared with them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The replica's shard.
    pub shard: u64,
    /// The replica's node.
    pub node: u64,
    /// The kind of problem.
    pub kind: FindingKind,
    /// A human-readable description.
    pub reason: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shard {} on node {}: {}", self.shard, self.node, self.reason)
    }
}

/// The kinds of [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FindingKind {
    /// The replica differs from a majority, or its rows are corrupt. It is replaced if [`CheckOptions::repair`] is
    /// set.
    Minority,
    /// The replicas differ, and no majority agrees. None of them is replaced.
    NoMajority,
    /// The replica was not compared, because its node is down, it lags, it has I/O errors, or its state machine
    /// does not expose rows.
    Unchecked,
}

/// The state of one check.
struct ConsistencyCheck<'a> {
    client: &'a Client,
    options: &'a CheckOptions,
    progress: &'a mut dyn FnMut(&CheckReport),
    report: CheckReport,
    /// The shards that have a final result.
    done: BTreeSet<ShardId>,
    is_last_pass: bool,
}

pub(super) fn run(
    client: &Client,
    options: &CheckOptions,
    progress: &mut dyn FnMut(&CheckReport),
) -> Result<CheckReport, ClusterError> {
    let mut run = ConsistencyCheck {
        client,
        options,
        progress,
        report: CheckReport::default(),
        done: BTreeSet::new(),
        is_last_pass: false,
    };
    for pass in 1..=PASSES_MAX {
        let due = Vec::from_iter(run.list()?.difference(&run.done).copied());
        run.report.shards_total = run.report.shards + due.len() as u64;
        run.is_last_pass = pass == PASSES_MAX;
        if due.is_empty() {
            break;
        }
        run.pass(&due)?;
    }
    Ok(run.report)
}

impl ConsistencyCheck<'_> {
    /// Lists the shards to check. A client learns of splits and merges slightly later than the meta shard, so this
    /// waits until it knows at least as many shards as the meta shard reports.
    fn list(&self) -> Result<BTreeSet<ShardId>, ClusterError> {
        if !self.options.shards.is_empty() {
            return Ok(self.options.shards.iter().copied().collect());
        }
        let until = clock::now() + TIMEOUT_NS;
        loop {
            let listed = self.client.admin().status().wait()?.shards;
            let known = self.client.admin().shards();
            if known.len() as u64 >= listed {
                return Ok(known.into_iter().map(|(shard, _)| shard).chain([ShardId::META]).collect());
            }
            if clock::now() > until {
                return Err(ClusterError::Unanswered(format!(
                    "the nodes report only {} of {listed} shards",
                    known.len()
                )));
            }
            sleep(8 * PAUSE_MIN);
        }
    }

    fn pass(&mut self, shards: &[ShardId]) -> Result<(), ClusterError> {
        let mut nodes = CheckedNodes::new(self.client)?;
        let mut batch = BTreeMap::new();
        for (at, &shard) in shards.iter().enumerate() {
            match self.client.admin().explain(shard).wait() {
                // The shard has been merged into its neighbour.
                Err(ClusterError::Refused(_)) if self.options.shards.is_empty() => {
                    self.report.shards_total -= 1
                }
                placement => _ = batch.insert(shard.0, placement?),
            }
            let bytes: u64 = batch.values().map(|placement| placement.bytes).sum();
            if batch.len() == SHARDS_MAX || bytes >= BATCH_BYTES || at + 1 == shards.len() {
                self.check(&mut nodes, &std::mem::take(&mut batch))?;
            }
        }
        Ok(())
    }

    /// Checks one batch of shards. A shard with an incomplete result is left for the next pass, if there is one.
    fn check(
        &mut self,
        nodes: &mut CheckedNodes<'_>,
        batch: &BTreeMap<u64, Explanation>,
    ) -> Result<(), ClusterError> {
        let mut shards_of = BTreeMap::<u64, Vec<u64>>::new();
        for (&shard, placement) in batch {
            for &node in placement.voters.iter() {
                shards_of.entry(node).or_default().push(shard);
            }
        }
        nodes.begin(&shards_of)?;
        let sums = self.collect_sums(nodes, shards_of.clone())?;
        let mut verdicts = BTreeMap::from_iter(shards_of.into_keys().map(|node| (node, Vec::new())));
        for (&shard, placement) in batch {
            let sums = sums.range((shard, 0)..=(shard, u64::MAX)).map(|(&(_, node), sum)| (node, sum));
            let judged =
                judge::judge(shard, &placement.voters, sums.collect(), &nodes.failed, self.options.repair);
            if judged.is_final || self.is_last_pass {
                for (node, verdict) in judged.verdicts {
                    verdicts.entry(node).or_default().push((shard, verdict));
                }
                self.report.findings.extend(judged.findings);
                self.report.rows += if shard == ShardId::META.0 { 0 } else { judged.rows };
                self.report.shards += 1;
                self.done.insert(ShardId(shard));
            }
        }
        nodes.ask(verdicts.into_iter().map(|(node, verdicts)| (node, CheckStep::End(verdicts))))?;
        (self.progress)(&self.report);
        Ok(())
    }

    /// Has the nodes read until each has all its checksums, or until none makes progress. Returns the checksums by
    /// shard and node.
    fn collect_sums(
        &mut self,
        nodes: &mut CheckedNodes<'_>,
        shards_of: BTreeMap<u64, Vec<u64>>,
    ) -> Result<BTreeMap<(u64, u64), ReplicaSum>, ClusterError> {
        let rate = if self.options.bytes_per_second == 0 { u64::MAX } else { self.options.bytes_per_second };
        // Keep asking the nodes that have finished, because they would otherwise abandon the check.
        let for_all = |step: CheckStep| shards_of.keys().map(move |&node| (node, step.clone()));
        let mut sums = BTreeMap::new();
        let mut progressed_at = clock::now();
        let mut is_stalled = true;
        loop {
            // Propose again whenever nothing was read, because the entry may have been lost in a leader change.
            if is_stalled {
                nodes.ask(for_all(CheckStep::Propose))?;
                sleep(2 * PAUSE_MIN + Duration::from_nanos(clock::now() - progressed_at) / 4);
            }
            let began_at = clock::now();
            let responses = nodes.ask(for_all(CheckStep::Sum(rate.div_ceil(2))))?;
            let is_done =
                responses.iter().all(|(node, response)| response.sums.len() >= shards_of[node].len());
            let bytes_max = responses.values().map(|response| response.bytes).max().unwrap_or(0);
            for (node, response) in responses {
                self.report.bytes += response.bytes;
                sums.extend(response.sums.into_iter().map(|sum| ((sum.shard, node), sum)));
            }
            (self.progress)(&self.report);
            let due = Duration::from_secs_f64((bytes_max as f64 / rate as f64).min(10.0));
            sleep(due.saturating_sub(Duration::from_nanos(clock::now() - began_at)));
            is_stalled = bytes_max == 0;
            if !is_stalled {
                progressed_at = clock::now();
            }
            if is_done || clock::now() > progressed_at + TIMEOUT_NS {
                return Ok(sums);
            }
        }
    }
}
