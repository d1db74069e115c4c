//! The background consistency check. Once per `scrub_period`, a node compares the replicas of each shard that it
//! leads, and repairs a replica that differs from the majority.
//!
//! Each shard is checked at a fixed offset within the period, derived from its id and measured on the wall clock.
//! The schedule therefore needs no stored state, and neither a restart nor a leader change resets it. A missed
//! check is simply done one period later.

use crate::client::Client;
use crate::client::check::{CheckOptions, FindingKind};
use crate::tuning::Tuner;
use floe_core::metrics::CoreMetrics;
use floe_core::placement::{ClusterState, ClusterStatus};
use floe_os::clock;
use floe_os::throttled;
use floe_shard::{NodeId, ShardId};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::{Duration, UNIX_EPOCH};

const WAKE_EVERY: Duration = Duration::from_secs(1);
/// How many times per period the node looks for shards that are due.
const POLLS_PER_PERIOD: u32 = 1000;
/// The minimum check rate. A slower check would hold its views for too long.
const BYTES_PER_SECOND_MIN: u64 = 2 << 20;

pub(super) struct RowScrub {
    pub node: NodeId,
    pub client: Client,
    pub tuner: Arc<Tuner>,
    pub cluster_state: Arc<ClusterState>,
    pub cores: Vec<Arc<CoreMetrics>>,
}

impl RowScrub {
    /// Starts the thread, which exits soon after the returned sender is dropped. It is never joined, because it may
    /// be waiting for a dead node.
    pub fn start(self) -> io::Result<Sender<()>> {
        let (running, until_dropped) = channel();
        std::thread::Builder::new()
            .name(format!("floe-{}-scrub", self.node))
            .spawn(move || self.run(&until_dropped))?;
        Ok(running)
    }

    fn run(&self, until_dropped: &Receiver<()>) {
        let time_of_day = || UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut polled_at = time_of_day();
        while until_dropped.recv_timeout(WAKE_EVERY) == Err(RecvTimeoutError::Timeout) {
            let now = time_of_day();
            let period = self.tuner.settings().scrub_period;
            if now.abs_diff(polled_at) < period / POLLS_PER_PERIOD || period.as_nanos() >= u64::MAX.into() {
                continue;
            }

            let Some(cluster) = self.cluster_state.status(clock::now()) else { continue };
            let since = std::mem::replace(&mut polled_at, now);
            let due =
                self.led_shards(&cluster).into_iter().filter(|&shard| is_due(shard, period, since..now));
            let bytes = cluster.node(self.node.0).map_or(0, |node| node.bytes);
            for shard in due {
                let is_stopping = until_dropped.try_recv() != Err(TryRecvError::Empty);
                if is_stopping {
                    break;
                }
                // Read fast enough to cover all of the node's data in half a period.
                self.check(shard, (2 * bytes / period.as_secs()).max(BYTES_PER_SECOND_MIN));
            }
        }
    }

    /// The shards that this node is responsible for checking.
    fn led_shards(&self, cluster: &ClusterStatus) -> Vec<ShardId> {
        if cluster.nodes.len() < 2 {
            return Vec::new();
        }
        let mut shards = Vec::new();
        // A custom state machine's views may not support scans, so in that case only the meta shard is checked.
        let is_built_in = self.cluster_state.has_built_in_store();
        if is_built_in {
            for core in &self.cores {
                let leaders = core.leaders.lock().clone();
                let led_here = leaders.into_iter().filter(|(_, leader)| *leader == Some(self.node));
                shards.extend(led_here.map(|(shard, _)| shard));
            }
        }
        if NodeId(cluster.meta_leader) == self.node {
            shards.push(ShardId::META);
        }
        shards
    }

    fn check(&self, shard: ShardId, bytes_per_second: u64) {
        let options = CheckOptions { shards: vec![shard], repair: true, bytes_per_second };
        let report = match self.client.admin().check_blocking(&options, |_| {}) {
            Ok(report) => report,
            Err(error) => {
                return throttled!(INFO, "the scrub skips a shard this time", shard = shard.0, %error);
            }
        };
        for finding in &report.findings {
            match finding.kind {
                FindingKind::Unchecked => {
                    throttled!(INFO, "the scrub could not check a replica", shard = shard.0, %finding);
                }
                FindingKind::Minority | FindingKind::NoMajority => {
                    throttled!(ERROR, "the scrub found a replica that differs", shard = shard.0, %finding);
                }
            }
        }
    }
}

/// Whether the shard's scheduled time falls within `times`, which are measured from the Unix epoch.
fn is_due(shard: ShardId, period: Duration, times: Range<Duration>) -> bool {
    // Fibonacci hashing spreads consecutive ids evenly over the period, for any number of shards.
    let offset = (u128::from(shard.0.wrapping_mul(0x9E37_79B9_7F4A_7C15)) * period.as_millis()) >> 64;
    let checks_until = |time: Duration| (time.as_millis() + offset) / period.as_millis();
    checks_until(times.start) < checks_until(times.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_is_checked_once_per_period_at_evenly_spread_times() {
        let hours = Duration::from_hours;
        let mut all = Vec::new();
        for hour in 500_000..500_168 {
            let due = Vec::from_iter(
                (0..1680).filter(|&shard| is_due(ShardId(shard), hours(168), hours(hour)..hours(hour + 1))),
            );
            assert!((7..=13).contains(&due.len()), "{due:?}");
            all.extend(due);
        }
        all.sort_unstable();
        assert!(all.into_iter().eq(0..1680));
    }
}
