//! Short runs of the benchmarks, started as a user would. Each must verify what it wrote, and report that in its JSON.

use std::process::Command;
use std::sync::Mutex;

fn run(arguments: &[&str]) -> (bool, String) {
    // Run one benchmark at a time, because concurrent runs could starve each other of disk I/O for a whole phase.
    static DISK: Mutex<()> = Mutex::new(());
    let _alone = DISK.lock();
    run_beside_others(arguments)
}

/// Like `run`, for a benchmark that mostly waits.
fn run_beside_others(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_floe-bench"))
        .args(arguments)
        .args(["--dir", env!("CARGO_TARGET_TMPDIR")])
        .output()
        .expect("the benchmark was built for this test");
    let text =
        format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    (output.status.success(), text)
}

/// A file for a test's output.
fn file(name: &str) -> String {
    format!("{}/smoke-{name}", env!("CARGO_TARGET_TMPDIR"))
}

/// Runs `line` with the extra arguments `more` on a small cluster. Returns the JSON report and the printed output.
fn report_of(name: &str, line: &str, more: &[&str]) -> (serde_json::Value, String) {
    let json = file(&format!("{name}.json"));
    let small = ["--keys", "500", "--shards", "3", "--json", &json];
    let (ok, text) = run(&[&line.split(' ').collect::<Vec<_>>(), more, &small].concat());
    assert!(ok, "{text}");
    let json = std::fs::read_to_string(json).expect("the run has written its report");
    (serde_json::from_str(&json).expect("the report is JSON"), text)
}

#[test]
fn more_remote_clients_than_a_node_serves_by_default_get_their_values() {
    let line =
        "cluster --remote --clients 140 --nodes 1 --phases mixed --concurrency 16 --seconds 1 --warmup 0";
    let (report, _) = report_of("remote", line, &[]);
    let phase = &report["phases"][0];
    assert_eq!(phase["remote_clients"], 140);
    assert!(phase["cpu_seconds_by_part"]["client connections"].is_number(), "{phase}");
    assert_eq!(report["after_reopen"]["verified"], 500);
}

#[test]
fn with_tls_nodes_and_remote_clients_get_their_values() {
    let line = "cluster --tls --remote --phases mixed --concurrency 16 --seconds 1 --warmup 0";
    let (report, _) = report_of("tls", line, &[]);
    assert_eq!(report["phases"][0]["tls"], true);
    assert_eq!(report["after_reopen"]["verified"], 500);
}

#[test]
fn an_overload_says_what_it_offered_and_loses_nothing() {
    let (report, text) = report_of("overload", "overload --concurrency 2,4 --seconds 1 --warmup 0", &[]);
    let number = |path: &str| report.pointer(path).and_then(serde_json::Value::as_f64).unwrap();
    for (step, times) in [(1, 0.9), (2, 10.0)] {
        let wanted = number(&format!("/phases/{step}/flood/wanted_per_second"));
        let offered = number(&format!("/phases/{step}/flood/offered_per_second"));
        assert!((wanted / number("/phases/0/ops_per_second") - times).abs() < 1e-6, "{text}");
        assert!(offered > 0.0 && offered <= wanted, "{text}");
        assert_eq!(report["phases"][step]["verified"], 500);
    }
    assert!(text.contains("times p99 at 90 %") && text.contains("longest stall"), "{text}");
}

#[test]
fn ycsb_runs_its_six_workloads_and_the_page_has_their_plots() {
    let html = file("ycsb<b>.html");
    let (report, _) = report_of("ycsb", "ycsb --concurrency 16 --seconds 0.7 --warmup 0 --html", &[&html]);
    for (place, letter) in "abcfde".chars().enumerate() {
        let phase = &report["phases"][place];
        assert_eq!(phase["workload"], format!("ycsb-{letter}"));
        assert_eq!(phase["distribution"], if letter == 'd' { "latest" } else { "zipfian" });
        assert_eq!(phase["payload_bytes"], 1000);
        assert!(phase["verified"].as_u64() > Some(500), "{phase}");
        assert!(
            ["cores", "callers"].iter().all(|part| phase["cpu_seconds_by_part"][part].is_number()),
            "{phase}"
        );
    }
    let gets = &report["phases"][2];
    let scans = &report["phases"][5];
    assert!(gets["ops_per_cpu_second_without_scan_checks"].is_null(), "{gets}");
    assert!(
        scans["ops_per_cpu_second_without_scan_checks"].as_f64() > scans["ops_per_cpu_second"].as_f64(),
        "{scans}"
    );
    assert!(report["after_reopen"]["verified"].as_u64() > Some(500), "inserted keys are read back, too");
    let page = std::fs::read_to_string(html).unwrap();
    assert_eq!(page.matches("<svg").count(), 6 * 3);
    for unwanted in ["src=", "href=", "<script", "<b>", "NaN"] {
        assert!(!page.contains(unwanted), "the page has {unwanted}");
    }
}

#[test]
fn cold_gets_read_from_the_disk_and_others_from_the_page_cache() {
    let line =
        "tables --phases get,cold-get --nodes 1 --payload 32000 --concurrency 8 --seconds 0.5 --warmup 0";
    let caches = ["--set", "store.cache_bytes=1MiB", "--set", "store.write_buffer_bytes=8MiB"];
    let (report, text) = report_of("cold", line, &caches);
    let bytes = |phase: usize| report["phases"][phase]["disk_bytes_per_op"].as_f64().unwrap();
    assert!(bytes(1) > 10.0 * bytes(0), "{text}");
    assert!(report["phases"][1]["caller_disk_bytes"].is_u64(), "{text}");
    assert_eq!(report["after_reopen"]["verified"], 500);
}

/// Runs `figures` with tiny sizes and no peer program in `PATH`. Returns the exit status and the printed output.
fn figures(out: &std::path::Path, line: &str) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_floe-bench"));
    command.args(["figures", "--quick", "--out"]).arg(out).arg("--dir").arg(out).args(line.split(' '));
    let output = command.env("PATH", out).output().expect("the benchmark was built for this test");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

#[test]
fn figures_skip_a_missing_peer_by_name_and_resume_with_the_missing_runs() {
    let out = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let read = |name: &str| std::fs::read_to_string(out.path().join(name)).unwrap();
    let (status, text) = figures(out.path(), "--only floor,fio --runs 1");
    assert!(status == Some(0) && text.contains("fio is skipped: fio is not installed"), "{text}");
    let (status, text) = figures(out.path(), "--only floor,puts --runs 1 --resume");
    assert!(status == Some(0) && text.contains("puts, run 1") && !text.contains("floor, run"), "{text}");
    let results: serde_json::Value = serde_json::from_str(&read("figures.json")).unwrap();
    for job in ["floor", "puts"] {
        assert!(results["runs"][job][0]["phases"][0]["ops_per_cpu_second"].as_f64() > Some(0.0), "{text}");
    }
    assert!(!read("figures.json").contains(env!("CARGO_TARGET_TMPDIR")));
    let page = read("figures.html");
    assert!(page.matches("<svg").count() == 3 && page.contains("a trial") && !page.contains("NaN"));
    std::fs::write(out.path().join("figures.json"), read("figures.json").replace("unknown", "other"))
        .unwrap();
    let (status, text) = figures(out.path(), "--only floor --resume");
    assert!(status == Some(2) && text.contains("another commit"), "{text}");
    let (ok, text) = run(&["figures"]);
    assert!(!ok && text.contains("can't be published"), "{text}");
}

#[test]
fn each_installed_peer_is_measured() {
    for peer in ["redis", "rocksdb", "librocksdb", "etcd", "fio"] {
        let (ok, text) = run(&["peer", peer, "--seconds", "0.05", "--keys", "1000"]);
        assert!(
            if ok { text.contains("ops per CPU second") } else { text.contains("is not installed") },
            "{text}"
        );
    }
}

#[test]
fn the_floor_verifies_its_rows_with_any_number_of_callers_and_shards() {
    for (callers, shards) in [("1", "1"), ("64", "10000")] {
        let (ok, text) =
            run(&["put-floor", "--seconds", "0.3", "--concurrency", callers, "--shards", shards]);
        assert!(ok && text.contains("ops per CPU second"), "{text}");
    }
}

#[test]
fn inserted_keys_are_verified_after_the_restart() {
    let json = file("insert.json");
    let line = "cluster --phases insert --system-allocator --nodes 1 --keys 100 --concurrency 8 --seconds 1 --warmup 0";
    let (ok, text) = run(&[Vec::from_iter(line.split(' ')), vec!["--json", &json]].concat());
    assert!(ok, "{text}");
    let report: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    let inserts = report["phases"][0]["ops"].as_u64().unwrap();
    assert!(report["after_reopen"]["verified"].as_u64().unwrap() >= 100 + inserts, "{report}");
}

#[test]
fn a_sweep_measures_each_number_of_shards_and_plots_them() {
    let json = file("sweep.json");
    let html = file("sweep.html");
    let line =
        "cluster --shards 2,30 --phases put,get --nodes 1 --keys 500 --concurrency 8 --seconds 1 --warmup 0";
    let (ok, text) = run(&[Vec::from_iter(line.split(' ')), vec!["--json", &json, "--html", &html]].concat());
    assert!(ok, "{text}");
    for part in ["2 shards     30 shards", "hand-overs", "get: ops per CPU second", " 100 %  #"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let report: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    for (place, shards) in [2, 30].into_iter().enumerate() {
        assert_eq!(report["clusters"][place]["leaders_per_node"][0], shards);
        assert_eq!(report["clusters"][place]["after_reopen"]["verified"], 500);
        assert_eq!(report["phases"][2 * place + 1]["shards"], shards);
        assert_eq!(report["phases"][2 * place]["hand_overs"], 0);
    }
    let page = std::fs::read_to_string(html).unwrap();
    assert!(page.contains("put by number of shards") && !page.contains("NaN"));
    assert_eq!(page.matches("<svg").count(), 2 * 3 + 4 * 3);
    let compared = Command::new(env!("CARGO_BIN_EXE_floe-bench")).args(["compare", &json, &json]).output();
    assert!(String::from_utf8(compared.unwrap().stdout).unwrap().contains("get, 30 shards"));
    let (ok, text) = run(&["overload", "--shards", "2,30"]);
    assert!(!ok && text.contains("only cluster and ycsb"), "{text}");
}

#[test]
fn a_run_is_compared_with_a_report_of_the_first_release() {
    report_of("compared", "cluster --phases get --nodes 1 --concurrency 4 --seconds 0.5 --warmup 0", &[]);
    let compare = |old: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_floe-bench"));
        let output = command.args(["compare", old, &file("compared.json")]).output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let (status, text) = compare("tests/first-release.json");
    assert_eq!(status, Some(0), "{text}");
    for part in ["ops per CPU second", "latency p99.9", "differ in nodes: 3 and 1", "noise is assumed"] {
        assert!(text.contains(part), "{text}");
    }
    let (status, text) = compare("Cargo.toml");
    assert!(status == Some(2) && text.contains("Cargo.toml is not a JSON report"), "{text}");
}

#[test]
fn a_node_starts_with_the_file_that_tune_writes() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let toml = dir.path().join("tuned.toml");
    let line = "tune --seconds 2 --goal latency --callers 8 --reads 50 --set turn.requests_max=77 --toml";
    let (report, text) = report_of("tune", line, &[toml.to_str().unwrap()]);
    assert!(text.contains("digits = Pareto front") && text.contains("Recommended: "), "{text}");
    assert_eq!(report["sweep"][1]["changes"][0][0], "wal.frames_in_flight");
    let settings = std::fs::read_to_string(&toml).unwrap();
    assert!(settings.contains("requests_max = 77\n") && settings.contains("listen = \"auto\""), "{settings}");
    // The default port may be in use.
    std::fs::write(&toml, settings.replace("listen = \"auto\"", "listen = \"127.0.0.1:0\"")).unwrap();
    let mut node =
        Command::new(std::path::Path::new(env!("CARGO_BIN_EXE_floe-bench")).with_file_name("floe"));
    let output = node
        .args(["node", "--until-stdin-ends", "--config", "tuned.toml"])
        .current_dir(&dir)
        .output()
        .unwrap();
    assert!(output.status.success() && dir.path().join("floe-data/wal").is_dir(), "{output:?}");
}

#[test]
fn a_setting_reaches_the_nodes_or_is_refused_with_a_reason() {
    let line = "cluster --phases put --nodes 1 --concurrency 200 --seconds 1 --warmup 0 --set requests_max=8";
    let (report, text) = report_of("set", line, &[]);
    assert!(report["phases"][0]["errors_by_kind"]["busy"].as_u64() > Some(0), "{text}");
    assert_eq!(report["settings"]["requests_max"], "8");
    for (setting, reason) in
        [("spares=1", "wal.spares"), ("shards=2", "use --shards"), ("leases", "expected NAME=VALUE")]
    {
        let (ok, text) = run(&["cluster", "--set", setting]);
        assert!(!ok && text.contains(reason), "{text}");
    }
}

#[test]
fn a_short_run_loses_nothing_and_reports_every_phase() {
    short_run("epoll");
    if floe::probe::check(floe::probe::FOR_RING).is_ok() {
        ["ring", "glommio"].into_iter().for_each(short_run);
    }
}

#[allow(
    clippy::unwrap_used,
    reason = "a helper of a test, which clippy.toml excepts only in tests themselves"
)]
fn short_run(driver: &str) {
    let json = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("smoke-{driver}.json"));
    let path = json.to_str().unwrap();
    let (ok, text) = run(&[
        "cluster",
        "--seconds",
        "1",
        "--warmup",
        "0.2",
        "--concurrency",
        "64",
        "--keys",
        "2000",
        "--shards",
        "6",
        "--driver",
        driver,
        "--json",
        path,
    ]);
    assert!(ok, "{text}");
    assert!(text.contains("put, get, mixed for 1 s each, on 3 nodes with 6 shards"), "{text}");
    // Warnings about the disk are acceptable, because it may really be slow for a moment.
    let is_trouble = |line: &str| line.contains("WARN") && !line.contains("the WAL's disk");
    assert!(!text.lines().any(is_trouble), "nodes that start and stop side by side are no trouble: {text}");
    let report: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    let phases = report["phases"].as_array().unwrap();
    assert_eq!(phases.len(), 3, "{report}");
    for phase in phases {
        assert_eq!(phase["driver"], driver);
        assert_eq!(phase["errors"], 0, "neither a stall nor a change of leader fails a call: {phase}");
        assert!(phase["ops"].as_u64().unwrap() > 0, "{phase}");
        assert!(phase["verified"].as_u64().unwrap() > 0, "{phase}");
        assert_eq!((phase["lost"].as_u64(), phase["wrong"].as_u64()), (Some(0), Some(0)), "{phase}");
    }
}

#[test]
fn a_soak_samples_memory_and_logs_and_says_whether_they_are_bounded() {
    let json = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("smoke-soak.json");
    let path = json.to_str().unwrap();
    let load = ["--phases", "put", "--concurrency", "16", "--keys", "200", "--shards", "2", "--warmup", "0"];
    let short = [&["cluster", "--seconds", "1", "--soak"][..], &load].concat();
    let (ok, text) = run(&short);
    assert!(!ok && text.contains("--soak=10"), "{text}");
    let (_, text) = run(&[&["cluster", "--seconds", "1", "--soak=0.1", "--json", path][..], &load].concat());
    assert!(text.contains("second half vs. first"), "{text}");
    let report: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    let soak = &report["phases"][0]["soak"];
    assert!(soak["bounded"].is_boolean(), "{soak}");
    let samples = soak["samples"].as_array().unwrap();
    assert!(samples.len() >= 6, "{soak}");
    for what in ["rss_bytes", "wal_bytes"] {
        assert!(samples.iter().all(|sample| sample[what].as_u64() > Some(0)), "{what}: {soak}");
    }
}

#[test]
fn reads_of_a_flushing_tree_find_every_key_in_both_ways() {
    let (ok, text) = run(&["lsm", "--keys", "2000", "--flush-rows", "200", "--seconds", "0.3"]);
    assert!(ok, "{text}");
    for line in ["flushing: tree's get", "flushing: tables' get", "one ingestion", "the store's apply"] {
        assert!(text.contains(line), "{text}");
    }
}

#[test]
fn an_import_into_processes_comes_out_again_after_all_were_killed() {
    let (ok, text) = run(&["import", "--rows", "3000", "--shards", "6", "--kill-every", "0"]);
    assert!(ok && text.contains("3000 rows right, 0 lost, 0 wrong"), "{text}");
}

#[test]
fn what_cannot_be_measured_is_refused_with_a_reason() {
    let (ok, text) = run(&["cluster", "--nodes", "0"]);
    assert!(!ok);
    assert!(text.contains("nodes"), "{text}");
    let (ok, text) = run(&["import", "--floe", "nowhere/floe"]);
    assert!(!ok && text.contains("cargo build --release -p floe"), "{text}");
}

#[test]
fn a_cluster_grows_is_drained_and_is_repaired_without_a_loss() {
    let json = file("elastic.json");
    let html = file("elastic.html");
    let line = "elastic --megabytes 2 --move-megabytes 2 --shards 5 --rate 200 --quiet 0";
    let (ok, text) = run_beside_others(
        &[Vec::from_iter(line.split(' ')), vec!["--json", &json, "--html", &html]].concat(),
    );
    assert!(ok, "{text}");
    let report: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(json).unwrap()).unwrap();
    for (step, nodes) in report["steps"].as_array().unwrap().iter().zip([5, 5, 3, 3]) {
        let filled = step["bytes_per_node"].as_array().unwrap().iter().filter(|bytes| **bytes != 0);
        assert_eq!(filled.count(), nodes, "{step}");
    }
    assert!(report["verified"].as_u64() > Some(4000), "{text}");
    assert!(std::fs::read_to_string(html).unwrap().matches("drain to 3").count() > 2);
}

#[test]
fn splits_counters_transfers_and_inserts_are_measured_and_verified() {
    for (line, says) in [
        ("split --splits 3 --megabytes 2 --rate 200", "0 lost, 0 wrong"),
        ("counters --kills 3 --kill-every 0.5 --workers 16", ": exact"),
        (
            "bank --accounts 100 --shards 5 --concurrency 8 --skew 0.9 --cross 50 --seconds 3 --kills 1",
            "0 wrong",
        ),
        ("tpcc --warehouses 2 --scale 1 --terminals 8 --seconds 3 --kills 1", "conditions hold"),
        ("inserts --rows 100", "\n0 conditions"),
        ("watch --seconds 0.2 --keys 500 --concurrency 8 --shards 3", "\n0 values"),
    ] {
        let (ok, text) = run(&Vec::from_iter(line.split(' ')));
        assert!(ok && text.contains(says), "{text}");
    }
}

#[test]
fn the_store_is_filled_read_and_plotted() {
    let [json, html] = ["store.json", "store.html"].map(file);
    let line = "store --rows 20000 --seconds 0.1 --overwrite-seconds 2.5 --shards 2 --set store.write_buffer_bytes=2MiB";
    let (ok, text) = run(&Vec::from_iter(line.split(' ').chain(["--json", &json, "--html", &html])));
    assert!(ok, "{text}");
    let report: serde_json::Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    for phase in (0..7).map(|at| &report["phases"][at]) {
        assert!(phase["table_bytes"].as_u64() > Some(500_000) && phase["wrong"] == 0, "{phase}");
        assert_eq!(phase["ratio"].is_number(), report["peer"].is_string(), "{phase}");
    }
    assert!(std::fs::read_to_string(html).unwrap().contains("<svg"));
}

#[test]
fn the_workloads_of_databases_read_what_they_have_written() {
    let json = file("workloads.json");
    let line = "store --workloads versioned,blobs --megabytes 2";
    let (ok, text) = run(&Vec::from_iter(line.split(' ').chain(["--json", &json])));
    assert!(ok, "{text}");
    let report: serde_json::Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    for workload in (0..2).map(|at| &report["workloads"][at]) {
        assert!(workload["put_bytes"].as_u64() > Some(2_000_000) && workload["wrong"] == 0, "{workload}");
        assert_eq!(workload["rocksdb"].is_object(), report["peer"].is_string(), "{workload}");
    }
}
