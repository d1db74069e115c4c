//! [`LoadWatch`] measures a core's load over windows of a few seconds, and publishes it for operators and for the
//! leader balancer.

use crate::placement::Load;
use crate::placement::slowness::NodeLatencies;
use crate::protocol::control::node_metrics::CoreLoad;
use crate::worker::context::Context;
use floe_raft::Nanos;
use floe_shard::CoreHealth;

const SECOND: Nanos = 1_000_000_000;
/// The length of a window, in report intervals.
const WINDOW_INTERVALS: u64 = 5;
/// With fewer WAL writes than this in a window, their mean latency is not meaningful.
const WRITES_MIN: u64 = 10;

/// The current window.
#[derive(Default)]
pub(crate) struct LoadWatch {
    began_at: Nanos,
    /// The core's counters at the start of the window.
    busy_ns: Nanos,
    requests: u64,
    /// The number and total duration of WAL writes in the window.
    writes: u64,
    write_ns: Nanos,
}

impl LoadWatch {
    pub(crate) fn new(now: Nanos) -> Self {
        Self { began_at: now, ..Self::default() }
    }

    pub(crate) fn on_log_writes(&mut self, latencies_ns: &[Nanos]) {
        self.writes += latencies_ns.len() as u64;
        self.write_ns += latencies_ns.iter().sum::<Nanos>();
    }

    pub(crate) fn maybe_publish(&mut self, cx: &mut Context) {
        let elapsed_ns = cx.now.saturating_sub(self.began_at);
        let interval_ns = cx.config.cluster_state.as_ref().map_or(SECOND, |state| state.setup.interval_ns);
        if elapsed_ns < WINDOW_INTERVALS * interval_ns {
            return;
        }
        let metrics = &cx.config.metrics;
        let stats = cx.multi.outbox().stats();
        let busy_ns = metrics.turn_lengths.read().sum_ns;
        let requests = stats.proposals + stats.reads;
        let load = CoreLoad {
            busy_percent: (100 * (busy_ns - self.busy_ns) / elapsed_ns).min(100) as u8,
            requests_per_second: (requests - self.requests) * SECOND / elapsed_ns,
            log_write_ns: (self.writes >= WRITES_MIN).then(|| self.write_ns / self.writes),
            round_trips: cx
                .multi
                .leadership_mut()
                .take_round_trips()
                .map(|(node, ns)| (node.0, ns))
                .collect(),
            hot_shards: cx.multi.hottest().iter().map(|(shard, rate)| (shard.0, *rate)).collect(),
        };
        let liveness = cx.multi.leadership().liveness();
        let is_fit = liveness.accepts_transfers && liveness.health == CoreHealth::Fit;
        cx.config.node_budgets.loads.lock().insert(cx.config.me.core, (load.clone(), is_fit));
        *metrics.load.lock() = load;
        *self = Self { busy_ns, requests, ..Self::new(cx.now) };
    }
}

/// Combines the latest windows of all cores into the node's load report.
pub(crate) fn node_report(boot_epoch: u64, cx: &Context) -> Load {
    let core_loads = cx.config.node_budgets.loads.lock();
    let rate = |rate: u64| u32::try_from(rate).unwrap_or(u32::MAX);
    let cores = || core_loads.values().map(|(load, _)| load);
    // Keep only the shortest round trip to each peer node.
    let mut round_trips = Vec::from_iter(cores().flat_map(|load| &load.round_trips));
    round_trips.sort_unstable();
    round_trips.dedup_by_key(|(peer, _)| *peer);
    Load {
        node: cx.config.me.node.0,
        boot_epoch,
        cores: cx.config.cores,
        is_fit: core_loads.values().all(|(_, is_fit)| *is_fit),
        times: NodeLatencies::of(
            round_trips.iter().map(|(_, ns)| *ns),
            cores().filter_map(|load| load.log_write_ns),
        ),
        requests_per_second: rate(cores().map(|load| load.requests_per_second).sum()),
        busiest: cores()
            .flat_map(|load| &load.hot_shards)
            .map(|&(shard, shard_rate)| (shard, rate(shard_rate)))
            .collect(),
    }
}
