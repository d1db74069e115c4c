//! Renders `/metrics` in the Prometheus text format, version 0.0.4.
//!
//! Names follow the Prometheus conventions, so that `promtool check metrics` passes. Each latency is served as a
//! histogram, and as a summary whose quantiles cover the whole lifetime of the process.

use floe::metrics::{TURN_BOUNDS_NS, TurnsCounted};
use floe::{ClusterStatus, Engine, Metrics, NodeId, NodeState, TlsStatus};
use floe_core::health::ProblemKind;
use hdrhistogram::Histogram;
use std::fmt::{Display, Write as _};

/// The upper bounds of the latency buckets, in microseconds. A final bucket holds longer latencies. The counts are
/// as precise as the recorded latencies, that is, to half a microsecond or 1 %.
const LATENCY_BOUNDS_US: [u64; 19] = [
    10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000,
    1_000_000, 2_000_000, 5_000_000, 10_000_000,
];

/// Renders the body of `/metrics`.
pub fn metrics(node: NodeId, engine: &Engine) -> String {
    let metrics = engine.metrics();
    let leaders = engine.leaders();
    let mut out = String::new();
    for (name, help, value) in metrics.counters() {
        if let Some(stem) = name.strip_suffix("_milliseconds") {
            gauge(&mut out, &format!("{stem}_seconds"), help, value as f64 / 1e3);
        } else if Metrics::is_gauge(name) {
            gauge(&mut out, name, help, value);
        } else {
            single(&mut out, &format!("{name}_total"), help, "counter", value);
        }
    }

    let led = leaders.values().filter(|leader| **leader == Some(node)).count();
    gauge(&mut out, "shards_led", "Shards that this node leads.", led);
    let without = leaders.values().filter(|leader| leader.is_none()).count();
    let help = "Shards with a replica on this node that have no known leader.";
    gauge(&mut out, "shards_without_leader", help, without);

    for (name, summary_name, help, latencies) in [
        (
            "request_duration_seconds",
            "request_seconds",
            "Time from a request's arrival at a core to its response.",
            &metrics.request_latency,
        ),
        (
            "wal_write_duration_seconds",
            "wal_write_seconds",
            "Time from submitting a WAL write to its completion.",
            &metrics.wal_write_latency,
        ),
        (
            "apply_duration_seconds",
            "apply_seconds",
            "Time that a core spent applying a command to the durable store, sampled for one command in 61.",
            &metrics.apply_latency,
        ),
    ] {
        latency(&mut out, name, help, latencies);
        let help = format!("Quantiles of floe_{name} since the node's start.");
        latency_since_start(&mut out, summary_name, &help, latencies);
    }

    turns(&mut out, &metrics.turn_lengths);
    health(&mut out, engine);
    corruption(&mut out, engine);
    let status = engine.cluster();
    let help = "1 if the meta shard's leader has responded to this node within five seconds.";
    gauge(&mut out, "meta_shard_heard", help, u8::from(status.is_some()));
    if let Some(status) = &status {
        cluster(&mut out, status);
    }
    if let Some(status) = &engine.tls_status() {
        tls(&mut out, status);
    }
    out
}

fn health(out: &mut String, engine: &Engine) {
    let problems = engine.health();
    describe(out, "health_problem", "1 for each kind of problem that `/health` reports.", "gauge");
    for (kind, label) in ProblemKind::ALL {
        let has = u8::from(problems.iter().any(|problem| problem.kind == *kind));
        let _ = writeln!(out, "floe_health_problem{{kind=\"{label}\"}} {has}");
    }
}

fn corruption(out: &mut String, engine: &Engine) {
    let found = engine.corruption_found();
    if !found.is_empty() {
        let help = "1 for each replica that was recently found to be corrupt on this node.";
        describe(out, "damage_found", help, "gauge");
    }
    for (shard, reason) in found {
        let reason = reason.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let _ = writeln!(out, "floe_damage_found{{shard=\"{}\",reason=\"{reason}\"}} 1", shard.0);
    }
}

fn tls(out: &mut String, status: &TlsStatus) {
    let help = "When the node's certificate expires, in seconds since 1970.";
    gauge(out, "tls_certificate_expiry_timestamp_seconds", help, status.expires_at);
    if let Some(until) = status.trust.ca_expires_at() {
        let help = "When the CA of the node's certificate expires, in seconds since 1970.";
        gauge(out, "tls_ca_expiry_timestamp_seconds", help, until);
    }
    let help = "1 if the CA of the node's certificate is in the last tenth of its lifetime.";
    gauge(out, "tls_ca_expires_soon", help, u8::from(status.trust.ca_expires_soon()));
    let help = "1 if the TLS files have changed but can't be used, so the previous ones remain in use.";
    gauge(out, "tls_files_unusable", help, u8::from(status.unusable.is_some()));
    gauge(out, "tls_plain_clients", "Clients that are connected without TLS.", status.plain_clients);
}

/// Writes the cluster-wide metrics. Every node serves the same values.
fn cluster(out: &mut String, cluster: &ClusterStatus) {
    describe(out, "cluster_nodes", "Nodes of the cluster, by state.", "gauge");
    for &state in NodeState::ALL {
        let count = cluster.nodes.iter().filter(|node| node.state == state).count();
        let _ = writeln!(out, "floe_cluster_nodes{{state=\"{state}\"}} {count}");
    }
    let help = "Shards in the cluster with too few voters on responsive nodes.";
    gauge(out, "cluster_under_replicated_shards", help, cluster.under_replicated);
    gauge(out, "cluster_moves", "Replica moves in progress in the cluster.", cluster.moves.len());
    gauge(out, "cluster_shards", "Shards of the cluster.", cluster.shards);
    let help = "Shard boundaries that have been requested or are being created.";
    gauge(out, "cluster_splits_pending", help, cluster.splits_pending);
    let left: u64 = cluster
        .moves
        .iter()
        .map(|moving| moving.bytes / 100 * u64::from(100 - moving.percent.min(100)))
        .sum();
    gauge(out, "cluster_moves_left_bytes", "Bytes that moves in progress have yet to send.", left);
}

fn single(out: &mut String, name: &str, help: &str, kind: &str, value: impl Display) {
    describe(out, name, help, kind);
    // Writing to a `String` cannot fail.
    let _ = writeln!(out, "floe_{name} {value}");
}

fn gauge(out: &mut String, name: &str, help: &str, value: impl Display) {
    single(out, name, help, "gauge", value);
}

fn describe(out: &mut String, name: &str, help: &str, kind: &str) {
    let _ = writeln!(out, "# HELP floe_{name} {help}\n# TYPE floe_{name} {kind}");
}

/// Writes a histogram, from which Prometheus can compute quantiles over any time range and across nodes.
fn latency(out: &mut String, name: &str, help: &str, latencies: &Histogram<u64>) {
    describe(out, name, help, "histogram");
    for bound in LATENCY_BOUNDS_US {
        let so_far = latencies.count_between(0, bound * 1_000);
        let _ = writeln!(out, "floe_{name}_bucket{{le=\"{}\"}} {so_far}", bound as f64 / 1e6);
    }
    let _ = writeln!(out, "floe_{name}_bucket{{le=\"+Inf\"}} {}", latencies.len());
    sum_and_count(out, name, latencies);
}

fn latency_since_start(out: &mut String, name: &str, help: &str, latencies: &Histogram<u64>) {
    describe(out, name, help, "summary");
    for quantile in [0.5, 0.9, 0.99, 0.999] {
        let seconds = latencies.value_at_quantile(quantile) as f64 / 1e9;
        let _ = writeln!(out, "floe_{name}{{quantile=\"{quantile}\"}} {seconds}");
    }
    sum_and_count(out, name, latencies);
}

/// Writes the sum and the count. The sum is accumulated in whole nanoseconds, because rounding errors could make it
/// decrease, which Prometheus would interpret as a restart.
fn sum_and_count(out: &mut String, name: &str, latencies: &Histogram<u64>) {
    let bins = latencies.iter_recorded().map(|bin| {
        u128::from(latencies.median_equivalent(bin.value_iterated_to())) * u128::from(bin.count_at_value())
    });
    let sum = bins.sum::<u128>() as f64 / 1e9;
    let count = latencies.len();
    let _ = writeln!(out, "floe_{name}_sum {sum}\nfloe_{name}_count {count}");
}

/// Writes a histogram of the duration of event loop iterations (turns) for each core. Long turns matter because a
/// core receives no messages during a turn.
fn turns(out: &mut String, cores: &[TurnsCounted]) {
    let name = "core_turn_seconds";
    describe(out, name, "Time that a core was busy before it polled for new input.", "histogram");
    for (core, TurnsCounted { counts, sum_ns, .. }) in cores.iter().enumerate() {
        let mut so_far = 0;
        let bounds = TURN_BOUNDS_NS.iter().map(|&bound| (bound as f64 / 1e9).to_string());
        for (bound, count) in bounds.chain(["+Inf".into()]).zip(counts) {
            so_far += count;
            let _ = writeln!(out, "floe_{name}_bucket{{core=\"{core}\",le=\"{bound}\"}} {so_far}");
        }
        let sum = *sum_ns as f64 / 1e9;
        let _ = writeln!(out, "floe_{name}_sum{{core=\"{core}\"}} {sum}");
        let _ = writeln!(out, "floe_{name}_count{{core=\"{core}\"}} {so_far}");
    }
}
