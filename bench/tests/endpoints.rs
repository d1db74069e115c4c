//! Tests of the benchmarks against an existing cluster. They must leave its rows, shards and settings as they were.

#![allow(clippy::unwrap_used, reason = "what fails in a helper is a failed test")]

use floe::cli::authority::{Authority, DAY_S};
use floe::testing::Cluster;
use floe::tls::Holder;
use floe::{NodeId, ScanOptions};
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const SMALL: &str = "--keys 300 --shards 3 --concurrency 4";

fn start(cluster: &Cluster, dir: &Path, line: &str) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_floe-bench"));
    command.args(line.split(' ')).args(["--endpoints", cluster.address(1)]).current_dir(dir);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn output_of(run: Child) -> String {
    let output = run.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// The rows and the shard boundaries, as a new client sees them.
fn contents(cluster: &Cluster) -> (Vec<floe::Bytes>, Vec<floe::KeyRange>) {
    let client = cluster.connect().unwrap();
    let keys = client.scan_range(..).into_iter().map(|row| row.unwrap().key).collect();
    (keys, client.admin().shards().into_iter().map(|(_, range)| range).collect())
}

/// Asserts that the cluster has these shards. A node may take a few seconds to list the result of a merge.
#[track_caller]
fn await_shards(cluster: &Cluster, expected: &[floe::KeyRange]) {
    let began = Instant::now();
    while let (_, shards) = contents(cluster)
        && shards != expected
    {
        assert!(began.elapsed() < Duration::from_secs(60), "{shards:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The cluster holds 9 MiB of rows, which is too much for a merge. The benchmark must therefore not create a shard
/// boundary that it could only remove by merging those rows.
#[test]
fn run_creates_no_unmergeable_boundary_unless_the_prefix_is_given() {
    let cluster = Cluster::start(1).unwrap();
    let dir = tempfile::tempdir().unwrap();
    for row in 0..9 {
        cluster.client(1).put_blocking(format!("orders/{row}"), vec![row; 1 << 20]).unwrap();
    }
    let before = contents(&cluster);
    let line = format!("cluster {SMALL} --phases put --seconds 0.2 --warmup 0");
    output_of(start(&cluster, dir.path(), &line));
    await_shards(&cluster, &before.1);
    assert_eq!(contents(&cluster), before);

    // A prefix that the user has chosen is used even if its last boundary has to stay.
    let warned = start(&cluster, dir.path(), &format!("{line} --prefix bench/")).wait_with_output().unwrap();
    let warning = String::from_utf8(warned.stderr).unwrap();
    assert!(warned.status.success() && warning.contains("a boundary will stay"), "{warning}");
}

#[test]
fn interrupted_or_killed_run_restores_rows_shards_and_settings() {
    let cluster = Cluster::start(1).unwrap();
    let dir = tempfile::tempdir().unwrap();
    cluster.client(1).put_blocking("orders/1", "mine").unwrap();
    let layout = contents(&cluster).1;
    let state = || (contents(&cluster).0, cluster.engine(1).settings().get("quiet_after").unwrap());
    let before = state();
    for is_killed in [false, true] {
        let line = format!("cluster {SMALL} --phases put --seconds 1000 --set quiet_after=7s");
        let mut run = start(&cluster, dir.path(), &line);
        while contents(&cluster).0.len() < 100 {
            assert!(run.try_wait().unwrap().is_none(), "{:?}", run.wait_with_output());
            std::thread::sleep(Duration::from_millis(50));
        }
        if is_killed {
            run.kill().unwrap();
        } else {
            floe::cli::signals::terminate(run.id()).unwrap();
        }
        // The process that cleans up keeps standard error open until it is done.
        let output = run.wait_with_output().unwrap();
        assert_eq!(output.status.code().or(output.status.signal()), Some(if is_killed { 9 } else { 130 }));
        assert_eq!(state(), before, "{output:?}");
        await_shards(&cluster, &layout);
    }
}

#[test]
fn tuned_file_keeps_the_settings_of_the_running_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_with(2, |node, builder| {
        builder.set("store.cache_bytes", "90MiB").set("labels", format!("zone={node}"))
    })
    .unwrap();
    output_of(start(&cluster, dir.path(), "tune --keys 100 --shards 1 --concurrency 2 --seconds 1"));
    let path = dir.path().join("floe-tuned.toml");
    let file = floe::config_file::read_settings(&path).unwrap();
    let own = cluster.engine(1).settings();
    for setting in floe::Settings::list().iter().filter(|setting| !setting.is_live()) {
        assert_eq!(setting.value(&file), setting.value(&own), "{}", setting.name());
    }
    assert!(std::fs::read_to_string(path).unwrap().contains("#   labels = \"zone=2\"\n"));
}

#[test]
fn concurrent_runs_leave_other_rows_and_shards_unchanged() {
    let cluster = Cluster::start(3).unwrap();
    let dir = tempfile::tempdir().unwrap();
    for key in ["a", "floe-bench/", "floe-bench/x", "z"] {
        cluster.client(1).exactly_once().put_blocking(key, "mine").unwrap();
    }
    let rows = || cluster.client(1).scan_blocking(ScanOptions::default()).unwrap();
    let before = rows();
    let layout = contents(&cluster).1;
    let lines = [
        &format!("cluster {SMALL} --phases mixed --seconds 3 --warmup 0 --json run.json"),
        &format!("ycsb {SMALL} --phases e --seconds 3 --warmup 0"),
        "bank --accounts 100 --shards 5 --concurrency 2 --seconds 2",
        "tpcc --scale 1 --terminals 2 --seconds 2",
    ];
    for run in lines.map(|line| start(&cluster, dir.path(), line)) {
        output_of(run);
    }
    assert_eq!(rows(), before);
    await_shards(&cluster, &layout);
    let report: serde_json::Value =
        serde_json::from_slice(&std::fs::read(dir.path().join("run.json")).unwrap()).unwrap();
    for figure in ["/phases/0/wal_writes_per_second", "/phases/0/cpu_seconds_by_part/nodes"] {
        assert!(report.pointer(figure).unwrap().as_f64() > Some(0.0), "{figure}");
    }
}

/// `tune` changes settings on the running nodes, which start with different values. It must restore each node's own
/// values, both when it finishes and when it is terminated.
#[test]
fn tune_over_tls_restores_each_nodes_settings_even_after_a_signal() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(&dir.path().join("certs"), DAY_S).unwrap();
    let issue = |holder| authority.issue(&holder, &[], DAY_S).unwrap();
    let cluster = Cluster::start_with(2, |node, builder| {
        builder.tls(issue(Holder::Node(NodeId(node)))).set("wal.frames_in_flight", 4 + node)
    })
    .unwrap();
    let files = issue(Holder::Client { name: "bench".into(), role: None });
    let [ca, cert, key] =
        [&files.ca, &files.cert, &files.key].map(|path| path.strip_prefix(dir.path()).unwrap().display());
    let tune = |seconds| {
        start(
            &cluster,
            dir.path(),
            &format!(
                "tune {SMALL} --seconds {seconds} --set quiet_after=2s --ca {ca} --cert {cert} --key {key}"
            ),
        )
    };
    let settings = || {
        Vec::from_iter(
            cluster.engines().map(|engine| floe::config_file::explain_settings(&engine.settings())),
        )
    };
    let before = settings();
    output_of(tune(1));
    assert!(settings() == before);

    let mut run = tune(1000);
    let mut stderr_lines = BufReader::new(run.stderr.take().unwrap()).lines();
    assert!(stderr_lines.any(|line| line.unwrap().contains("setting changes in")) && settings() != before);
    floe::cli::signals::terminate(run.id()).unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(130));
    assert!(settings() == before);
}
