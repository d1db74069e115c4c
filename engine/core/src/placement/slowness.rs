//! Finds nodes whose network round trips or WAL writes are much slower than the cluster's median. The leader
//! balancer and `floe status` both use this, so they apply the same rule.

use floe_raft::Nanos;
use rkyv::{Archive, Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A node is slow if its latency is more than this many times the median, and also more than [`SLOW_NS`].
const SLOW_FACTOR: u64 = 5;
pub const SLOW_NS: Nanos = 20_000_000;

/// A node's typical latencies. The archived layout is part of the protocol.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLatencies {
    round_trip_ns: Option<Nanos>,
    log_write_ns: Option<Nanos>,
}

impl NodeLatencies {
    /// Takes the median of each kind of sample, for example over a node's links and over its cores. For an even
    /// number of samples it takes the lower middle one.
    pub fn of(round_trips: impl Iterator<Item = Nanos>, log_writes: impl Iterator<Item = Nanos>) -> Self {
        let median = |mut all: Vec<Nanos>| {
            all.sort_unstable();
            all.get(all.len().saturating_sub(1) / 2).copied()
        };
        Self { round_trip_ns: median(round_trips.collect()), log_write_ns: median(log_writes.collect()) }
    }
}

/// A slow node, what is slow about it, and how that compares with the median.
pub struct Slowness {
    pub node: u64,
    pub what: &'static str,
    pub own_ns: Nanos,
    pub median_ns: Nanos,
}

/// Returns the slow nodes, slowest first.
pub fn slow_nodes(nodes: &BTreeMap<u64, NodeLatencies>) -> Vec<Slowness> {
    let all = || nodes.values();
    let usual = NodeLatencies::of(
        all().filter_map(|times| times.round_trip_ns),
        all().filter_map(|times| times.log_write_ns),
    );
    let mut slow = Vec::from_iter(nodes.iter().filter_map(|(&node, own)| {
        let check = |what, own: Option<Nanos>, usual: Option<Nanos>| {
            let own_ns = own?;
            let usual_ns = usual?;
            let is_slow = own_ns > SLOW_NS.max(usual_ns.saturating_mul(SLOW_FACTOR));
            is_slow.then_some(Slowness { node, what, own_ns, median_ns: usual_ns })
        };
        check("round trips", own.round_trip_ns, usual.round_trip_ns).or(check(
            "WAL writes",
            own.log_write_ns,
            usual.log_write_ns,
        ))
    }));
    slow.sort_by_key(|slowness| Reverse(slowness.own_ns));
    slow
}
