//! Tests a node's metrics and health checks, and the monitoring files in `docs/` that use them.

use crate::fixture::{
    Process, Processes, address, all_metrics, client_at, eventually, floe, holds, stdout_of, temp_dir,
};
use crate::tls::Ca;
use floe::{Client, Tls};
use floe_tests::ports::free_ports;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

fn docs_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(name)
}

fn docs(name: &str) -> String {
    std::fs::read_to_string(docs_path(name)).unwrap()
}

/// Starts a node with the command line of the systemd unit, makes five writes, and returns the body of `/metrics`.
fn metrics_page() -> String {
    let dir = temp_dir();
    let ports = free_ports(2);
    let [address, metrics] = [0, 1].map(|at| format!("127.0.0.1:{}", ports[at]));
    let data = dir.path().join("data");
    let file = dir.path().join("node.toml");
    // Use TLS, because it adds metrics.
    let authority = Ca::new();
    let Tls { ca, cert, key, .. } = authority.node(1);
    let tls = format!("[tls]\nca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\n");
    let text = format!("dir = {data:?}\n{tls}[[members]]\nnode = 1\naddress = \"{address}\"\n");
    std::fs::write(&file, text).unwrap();
    let unit = docs("floe.service");
    let started = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/floe ")).unwrap();
    let own = |word: &str| match word {
        "/etc/floe/node.toml" => file.to_str().unwrap().to_owned(),
        "127.0.0.1:9101" => metrics.clone(),
        _ => word.to_owned(),
    };
    let _node = Process::start_node(floe().env("RUST_LOG", "error").args(started.split(' ').map(own)));
    let client = Client::connect_with(&[&address], &authority.client("app", None)).unwrap();
    for row in 0..5_u8 {
        client.put_blocking([row], "value").unwrap();
    }
    let output = all_metrics(&metrics);
    output.split_once("\r\n\r\n").unwrap().1.to_owned()
}

/// Parses all samples into a map from the name, including any labels, to the value.
fn samples(metrics_page: &str) -> BTreeMap<&str, f64> {
    let numbers = metrics_page.lines().filter(|line| !line.starts_with('#'));
    numbers
        .map(|line| line.rsplit_once(' ').unwrap())
        .map(|(name, value)| (name, value.parse().unwrap()))
        .collect()
}

/// Words that must not appear in a metric's name: units that are not base units, and abbreviations of units.
const NO_BASE_UNITS: &str =
    "s ms us ns sec milliseconds microseconds nanoseconds minutes b kb mb kibibytes mebibytes";

/// Returns the problems that `promtool check metrics` would report for a metric family, including parse errors.
fn lint_errors(family: &str) -> Vec<String> {
    let mut lines = family.lines();
    let (name, about) = lines.next().unwrap().split_once(' ').unwrap_or_default();
    let described = lines.next().and_then(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let Some((_, kind)) = described.filter(|(described, _)| *described == name) else {
        return vec![format!("{name} has no type")];
    };
    let is_histogram = kind == "histogram";
    let is_summary = kind == "summary";
    let mut wrong = Vec::new();
    let mut check = |is_right: bool, why: &str| {
        if !is_right {
            wrong.push(format!("{kind} {name}: {why}"));
        }
    };
    check(!about.is_empty(), "the help text is missing");
    check((kind == "counter") == name.ends_with("_total"), "counters, and only they, end in _total");
    check(
        !["_sum", "_count", "_bucket"].iter().any(|end| name.ends_with(end)),
        "this suffix is reserved for histograms",
    );
    check(
        !name.split('_').any(|part| NO_BASE_UNITS.split(' ').any(|unit| unit == part)),
        "units are seconds and bytes",
    );
    check(!name.ends_with(kind), "a name must not end in its type");
    check(name.bytes().all(|byte| byte == b'_' || byte.is_ascii_lowercase()), "names are in snake case");
    for line in lines {
        let sample = line.split(['{', ' ']).next().unwrap();
        let end = sample.strip_prefix(name).unwrap_or("of another name");
        let fits = match end {
            "" => !is_histogram,
            "_sum" | "_count" => is_histogram || is_summary,
            "_bucket" => is_histogram,
            _ => false,
        };
        check(fits, line);
        check(
            !["{le=", ",le="].iter().any(|label| line.contains(label)) || is_histogram,
            "le is a histogram's label",
        );
        check(!line.contains("quantile=") || is_summary, "quantile is a summary's label");
    }
    wrong
}

/// Runs `promtool` with `text` as its input, and asserts that it succeeds. Does nothing if it is not installed.
fn promtool(check: &[&str], text: &str) {
    let mut command = Command::new("promtool");
    command.args(check).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut tool = match command.spawn() {
        Err(error) if error.kind() == ErrorKind::NotFound => return,
        tool => tool.unwrap(),
    };
    tool.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    let output = tool.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn metric_names_follow_prometheus_conventions() {
    let metrics_page = metrics_page();
    let mut families = metrics_page.split("# HELP ");
    assert_eq!(families.next(), Some(""));
    let wrong: Vec<String> = families.flat_map(lint_errors).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
    promtool(&["check", "metrics"], &metrics_page);
}

#[test]
fn summaries_and_histograms_count_the_same_samples() {
    let metrics_page = metrics_page();
    let samples = samples(&metrics_page);
    assert!(samples["floe_requests_total"] >= 5.0, "{metrics_page}");
    for (name, summary) in
        [("request_duration", "request"), ("wal_write_duration", "wal_write"), ("apply_duration", "apply")]
    {
        for of in ["sum", "count"] {
            let [of_histogram, of_summary] =
                [name, summary].map(|name| samples[&*format!("floe_{name}_seconds_{of}")]);
            assert_eq!(of_histogram, of_summary, "{name} {of}");
        }
    }
}

#[test]
fn histogram_buckets_are_cumulative_and_consistent_with_sum() {
    let metrics_page = metrics_page();
    let buckets = metrics_page
        .lines()
        .filter_map(|line| line.strip_prefix("floe_request_duration_seconds_bucket{le=\""));
    let buckets: Vec<(f64, u64)> = buckets
        .map(|line| line.split_once("\"} ").unwrap())
        .map(|(bound, count)| (bound.parse().unwrap(), count.parse().unwrap()))
        .collect();
    assert!(buckets.len() > 10 && buckets.is_sorted_by(|a, b| a.0 < b.0 && a.1 <= b.1), "{buckets:?}");
    let samples = samples(&metrics_page);
    let count = samples["floe_request_duration_seconds_count"];
    let sum = samples["floe_request_duration_seconds_sum"];
    let (bound, all) = *buckets.last().unwrap();
    assert!(bound.is_infinite() && all as f64 == count && count >= 5.0, "{metrics_page}");
    // Each request's duration is between the previous bucket's bound and its own bucket's bound, which limits the sum.
    let mut below = (0.0, 0);
    let mut least = 0.0;
    let mut most = 0.0;
    for (bound, so_far) in buckets {
        let here = (so_far - below.1) as f64;
        least += here * below.0;
        most += if here > 0.0 { here * bound } else { 0.0 };
        below = (bound, so_far);
    }
    assert!(least * 0.95 <= sum && sum <= most * 1.05, "{least} to {most}: {metrics_page}");
}

#[test]
fn dashboard_and_alerts_use_only_served_metrics() {
    let metrics_page = metrics_page();
    let samples: BTreeSet<&str> =
        metrics_page.lines().filter_map(|line| line.split(['{', ' ']).next()).collect();
    for file in ["grafana.json", "alerts.yml"] {
        let text = docs(file);
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let used: BTreeSet<&str> = words.filter(|word| word.starts_with("floe_")).collect();
        let missing: Vec<_> = used.difference(&samples).collect();
        assert!(used.len() > 3 && missing.is_empty(), "{file}: {missing:?}");
    }
    promtool(&["check", "rules", docs_path("alerts.yml").to_str().unwrap()], "");
}

#[test]
fn every_dashboard_panel_has_query_and_description() {
    let dashboard: Value = serde_json::from_str(&docs("grafana.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter().filter(|panel| panel["type"] != "row");
    for panel in panels {
        let expressions = panel["targets"].as_array().unwrap().iter().map(|target| &target["expr"]);
        let is_right = |expression: &Value| expression.as_str().unwrap().contains("floe_");
        assert!(expressions.clone().count() > 0 && expressions.clone().all(is_right), "{panel}");
        assert!(!panel["description"].as_str().unwrap().is_empty(), "{panel}");
    }
}

#[test]
fn alert_rules_pass_their_promtool_tests() {
    let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("alerts.test.yml");
    promtool(&["test", "rules", cases.to_str().unwrap()], "");
}

/// Starts a new single-node cluster that serves metrics.
fn start_with_metrics(dir: &Path, options: &str) -> Processes {
    let mut cluster = Processes::new(dir);
    cluster.add(&format!("--new --set cores=1 {options}")).with_metrics().start();
    cluster
}

#[test]
fn drained_node_is_unhealthy() {
    let dir = temp_dir();
    let mut cluster = start_with_metrics(dir.path(), "--set replication=1");
    cluster.add_joining("--set cores=1").with_metrics().start();
    cluster[2].await_page("/health", "200", "ok");
    stdout_of(&cluster[1].address, &["drain", "2"]);
    cluster[2].await_page("/health", "503", "node 2 was drained");
    cluster[1].await_page("/health", "200", "ok");
}

#[test]
fn unreachable_node_is_unhealthy() {
    let dir = temp_dir();
    let wrong = address();
    let mut cluster = start_with_metrics(dir.path(), "");
    cluster.add_joining(&format!("--set cores=1 --set advertise={wrong}")).with_metrics().start();
    cluster[2].await_page(
        "/health",
        "503",
        &format!("not connected to any other node: check that they are running and can reach it at {wrong}"),
    );
    cluster[1].await_page("/health", "200", "ok");
}

#[test]
fn node_ignores_sighup_and_systemd_unit_always_restarts() {
    let dir = temp_dir();
    let mut cluster = start_with_metrics(dir.path(), "");
    cluster[1].signal("HUP");
    let output = cluster[1].stop();
    assert!(output.contains("stopping (SIGTERM)"), "{output}");
    // With `Restart=on-failure`, systemd would treat an exit by SIGHUP, SIGINT, SIGTERM or SIGPIPE as intended.
    assert!(docs("floe.service").contains("\nRestart=always\n"));
}

#[test]
fn systemd_unit_does_not_block_openat2() {
    // systemd implements the first by rejecting every call of openat2, and the second implies the first.
    for directive in ["RestrictSUIDSGID=", "DynamicUser="] {
        assert!(!docs("floe.service").lines().any(|line| line.starts_with(directive)), "{directive}");
    }
}

#[test]
fn pin_command_accepts_labels_in_syntax_of_labels_setting() {
    let dir = temp_dir();
    let mut cluster = Processes::new(dir.path());
    let node = cluster.add("--new --set cores=1");
    node.spawn(node.command(floe()).args(["--set", "labels=zone=a, disk=ssd"])).await_line("serves on");
    let output =
        stdout_of(&node.address, &["pin", "p/", "--label", "zone=a, disk=ssd", "--json", "--timeout", "60"]);
    let pins: Value = serde_json::from_str(&output).unwrap();
    assert_eq!(pins["pins"][0]["labels"], serde_json::json!(["zone=a", "disk=ssd"]));
    let client = client_at(&node.address);
    let refused =
        client.admin().pin(floe::RangePin::prefix("q/").label("zone=a,disk=ssd")).wait().unwrap_err();
    assert!(refused.to_string().contains("a label must not contain a comma"), "{refused}");
}

#[test]
fn starting_node_reports_what_it_waits_for_over_http() {
    let dir = temp_dir();
    let mut cluster = Processes::new(dir.path());
    let node = cluster.add(&format!("--join {} --set timeout=60s", address())).with_metrics();
    node.begin();
    eventually(|| std::net::TcpStream::connect(node.metrics.as_ref().unwrap()));
    for path in ["/health", "/ready", "/may-stop", "/metrics"] {
        node.await_page(path, "503", "the node is starting: waiting to join the cluster");
    }
}

#[test]
fn health_problem_metric_is_labeled_with_problem_kind() {
    let dir = temp_dir();
    let mut cluster = start_with_metrics(dir.path(), "--set replication=1");
    cluster.add_joining("--set cores=1").with_metrics().start();
    let problems = |node: usize| {
        let page = cluster[node].page("/metrics");
        let all = page.lines().filter_map(|line| line.strip_circumfix("floe_health_problem", " 1"));
        Vec::from_iter(all.map(str::to_owned))
    };
    stdout_of(&cluster[1].address, &["drain", "2"]);
    eventually(|| holds(problems(2), |kinds| kinds.iter().any(|kind| kind == "{kind=\"isolated\"}")));
    eventually(|| holds(problems(1), Vec::is_empty));
}
