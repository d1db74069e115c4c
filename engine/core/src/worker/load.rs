//! [`LoadWatch`]: measures a core's load in windows of a few seconds, for operators. No decision uses it.

use super::context::Context;
use crate::protocol::control::figures::CoreLoad;
use floe_raft::Nanos;

const SECOND: Nanos = 1_000_000_000;
const WINDOW_NS: Nanos = 5 * SECOND;
/// Fewer writes say nothing of a disk.
const WRITES_MIN: u64 = 10;

/// The window under way.
#[derive(Default)]
pub(super) struct LoadWatch {
    began: Nanos,
    /// The core's counts at that time.
    busy_ns: Nanos,
    requests: u64,
    /// The log's writes since then.
    writes: u64,
    write_ns: Nanos,
}

impl LoadWatch {
    pub(super) fn new(now: Nanos) -> Self {
        Self { began: now, ..Self::default() }
    }

    pub(super) fn on_log_writes(&mut self, latencies_ns: &[Nanos]) {
        self.writes += latencies_ns.len() as u64;
        self.write_ns += latencies_ns.iter().sum::<Nanos>();
    }

    pub(super) fn maybe_publish(&mut self, cx: &mut Context) {
        let lasted @ WINDOW_NS.. = cx.now.saturating_sub(self.began) else { return };
        let (metrics, stats) = (&cx.config.metrics, cx.multi.stats());
        let (busy_ns, requests) = (metrics.turn_lengths.read().sum_ns, stats.proposals + stats.reads);
        *metrics.load.lock() = CoreLoad {
            busy_percent: (100 * (busy_ns - self.busy_ns) / lasted).min(100) as u8,
            requests_per_second: (requests - self.requests) * SECOND / lasted,
            log_write_ns: (self.writes >= WRITES_MIN).then(|| self.write_ns / self.writes),
            round_trips: cx.multi.take_round_trips().map(|(node, ns)| (node.0, ns)).collect(),
            hot_shards: cx.multi.hottest().iter().map(|(shard, rate)| (shard.0, *rate)).collect(),
        };
        *self = Self { busy_ns, requests, ..Self::new(cx.now) };
    }
}
