//! The benchmarks on a cluster that runs already. They must leave its rows and its settings as they were.

#![allow(clippy::unwrap_used, reason = "what fails in a helper is a failed test")]

use floe::cli::authority::{Authority, DAY_S};
use floe::testing::Cluster;
use floe::tls::Holder;
use floe::{NodeId, ScanOptions};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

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

#[test]
fn runs_at_once_leave_all_other_rows_alone() {
    let (cluster, dir) = (Cluster::start(3).unwrap(), tempfile::tempdir().unwrap());
    for key in ["a", "floe-bench/", "floe-bench/x", "z"] {
        cluster.client(1).exactly_once().put_blocking(key, "mine").unwrap();
    }
    let rows = || cluster.client(1).scan_blocking(ScanOptions::default()).unwrap();
    let before = rows();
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
    let report: serde_json::Value =
        serde_json::from_slice(&std::fs::read(dir.path().join("run.json")).unwrap()).unwrap();
    for figure in ["/phases/0/wal_writes_per_second", "/phases/0/cpu_seconds_by_part/nodes"] {
        assert!(report.pointer(figure).unwrap().as_f64() > Some(0.0), "{figure}");
    }
}

#[test]
fn each_node_gets_its_settings_back_over_tls_also_after_a_signal() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(&dir.path().join("certs"), DAY_S).unwrap();
    let issue = |holder| authority.issue(&holder, &[], DAY_S).unwrap();
    let cluster = Cluster::start_with(2, |node, it| {
        it.tls(issue(Holder::Node(NodeId(node)))).set("wal.frames_in_flight", 4 + node)
    })
    .unwrap();
    let files = issue(Holder::Client { name: "bench".into(), role: None });
    let [ca, cert, key] =
        [&files.ca, &files.cert, &files.key].map(|it| it.strip_prefix(dir.path()).unwrap().display());
    let tune = |seconds| {
        start(
            &cluster,
            dir.path(),
            &format!(
                "tune {SMALL} --seconds {seconds} --set quiet_after=2s --ca {ca} --cert {cert} --key {key}"
            ),
        )
    };
    let settings =
        || Vec::from_iter(cluster.engines().map(|it| floe::config_file::explain_settings(&it.settings())));
    let before = settings();
    output_of(tune(1));
    assert!(settings() == before);

    let mut run = tune(1000);
    let mut said = BufReader::new(run.stderr.take().unwrap()).lines();
    assert!(said.any(|line| line.unwrap().contains("measures")) && settings() != before);
    floe::cli::signals::terminate(run.id()).unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(130));
    assert!(settings() == before);
}
