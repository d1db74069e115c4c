//! Short runs of the benchmarks, started as a user would. Each must verify what it wrote, and report that in its JSON.

use parking_lot::{Condvar, Mutex};
use std::process::Command;

/// How many busy benchmarks run at once. More could starve each other of CPU or disk I/O for a whole phase, and a phase
/// that completes no operation fails.
const CONCURRENT_RUNS_MAX: usize = 2;

static RUNNING: Mutex<usize> = Mutex::new(0);
static RUN_FINISHED: Condvar = Condvar::new();

/// The permission to run a busy benchmark. Dropping it lets the next one start.
struct Permit;

impl Permit {
    fn acquire() -> Self {
        let mut running = RUNNING.lock();
        while *running >= CONCURRENT_RUNS_MAX {
            RUN_FINISHED.wait(&mut running);
        }
        *running += 1;
        Self
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *RUNNING.lock() -= 1;
        RUN_FINISHED.notify_one();
    }
}

/// Runs `floe-bench` as soon as a permit is free. Returns whether it succeeded, and the printed output.
fn run(arguments: &[&str]) -> (bool, String) {
    let _permit = Permit::acquire();
    run_without_permit(arguments)
}

/// Like `run`, for a command that is rejected at once, or a benchmark that mostly waits and has no short, timed phase.
fn run_without_permit(arguments: &[&str]) -> (bool, String) {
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
fn cluster_serves_more_remote_clients_than_the_default_limit() {
    let line =
        "cluster --remote --clients 140 --nodes 1 --phases mixed --concurrency 16 --seconds 1 --warmup 0";
    let (report, _) = report_of("remote", line, &[]);
    let phase = &report["phases"][0];
    assert_eq!(phase["remote_clients"], 140);
    assert!(phase["cpu_seconds_by_part"]["client connections"].is_number(), "{phase}");
    assert_eq!(report["after_reopen"]["verified"], 500);
}

#[test]
fn cluster_with_tls_and_remote_clients_verifies_all_keys() {
    let line = "cluster --tls --remote --phases mixed --concurrency 16 --seconds 1 --warmup 0";
    let (report, _) = report_of("tls", line, &[]);
    assert_eq!(report["phases"][0]["tls"], true);
    assert_eq!(report["after_reopen"]["verified"], 500);
}

#[test]
fn transactions_and_conditional_puts_verify_their_reads_embedded_and_remote() {
    let line = "cluster --phases tx-gets,tx-get-many,conditional,tx-update --compact --concurrency 8 --seconds 1 \
                --warmup 0";
    for (name, route) in [("tx-any", &["--route", "any"][..]), ("tx-remote", &["--remote"])] {
        let (report, text) = report_of(name, line, route);
        // The phases that write are followed by a read of all 500 keys.
        for (index, (reads_per_op, read_back)) in
            [(10, 0), (10, 0), (1, 500), (2, 500)].into_iter().enumerate()
        {
            let phase = &report["phases"][index];
            let ops = phase["ops"].as_u64().unwrap();
            assert!(phase["verified"].as_u64() >= Some(reads_per_op * ops + read_back), "{phase}");
            assert!(phase["compacted"] == true && phase["latency_us"]["p99"].as_f64() > Some(0.0), "{phase}");
        }
        // The rows are compacted after they were loaded, and again only after the first phase that writes.
        assert_eq!(text.matches("9 replicas in").count(), 2, "{text}");
        assert_eq!(report["after_reopen"]["verified"], 500);
    }
    let (ok, text) = run_without_permit(&["cluster", "--phases", "tx-update", "--keys", "2000"]);
    assert!(!ok && text.contains("at least --keys 50176"), "{text}");
}

#[test]
fn open_loop_offers_a_share_of_the_measured_peak_and_reports_a_stall_if_it_falls_behind() {
    let line =
        "cluster --phases put --nodes 1 --concurrency 2 --mode open --rate 10000% --seconds 1 --warmup 0";
    let (report, text) = report_of("share", line, &[]);
    let phase = &report["phases"][0];
    let number = |path: &str| phase.pointer(path).and_then(serde_json::Value::as_f64).unwrap();
    assert!((number("/offered_per_second") / number("/peak_per_second") - 100.0).abs() < 1e-6, "{phase}");
    assert!(number("/stall_count") >= 1.0 && number("/stalls/0/length_seconds") > 0.1, "{phase}");
    assert!(text.contains("operations were late") && text.contains("stalls above 100 ms"), "{text}");
}

/// So short a run is still filling its caches, so this does not check the verdict on the trends.
#[test]
fn soak_verifies_its_mixed_load_and_samples_the_node_processes() {
    let json = file("mixed-soak.json");
    _ = std::fs::remove_file(&json);
    let (ok, text) = run(&["soak", "--seconds", "3", "--megabytes", "1", "--shards", "3", "--json", &json]);
    assert!(text.contains(" 0 lost, 0 wrong") && text.contains(" 0 wrong, 0 keys stale"), "{text}");
    let report: serde_json::Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    assert!(report["has_expired"] == true && report["watch"]["puts"].as_u64() > Some(0), "{text}");
    let samples = report["samples"].as_array().unwrap();
    assert_eq!(samples.len(), 12);
    for what in ["rss_bytes", "client_rss_bytes", "disk_bytes", "open_files"] {
        assert!(samples.iter().all(|sample| sample[what].as_u64() > Some(0)), "{what}: {report}");
    }
    assert_eq!(
        ok,
        report["trends"].as_array().unwrap().iter().all(|trend| trend["grows"] == false),
        "{text}"
    );
}

#[test]
fn overload_reports_the_offered_load_and_loses_no_write() {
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
fn cluster_runs_and_plots_all_six_ycsb_workloads() {
    let html = file("ycsb<b>.html");
    let (report, _) = report_of("ycsb", "ycsb --concurrency 16 --seconds 0.7 --warmup 0 --html", &[&html]);
    for (index, letter) in "abcfde".chars().enumerate() {
        let phase = &report["phases"][index];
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
fn cold_gets_read_from_disk_and_warm_gets_from_the_page_cache() {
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
fn figures_skips_missing_peer_and_resumes_with_the_missing_runs() {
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
    let (ok, text) = run_without_permit(&["figures"]);
    assert!(!ok && text.contains("can't be published"), "{text}");
}

#[test]
fn each_peer_is_measured_or_reported_as_not_installed() {
    for peer in ["redis", "rocksdb", "librocksdb", "etcd", "fio"] {
        let (ok, text) = run(&["peer", peer, "--seconds", "0.05", "--keys", "1000"]);
        assert!(
            if ok { text.contains("ops per CPU second") } else { text.contains("is not installed") },
            "{text}"
        );
    }
}

#[test]
fn put_floor_verifies_its_rows_with_one_or_many_callers_and_shards() {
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
    assert!(report["phases"][0]["background"]["store_flushed_bytes"].is_u64(), "{report}");
}

#[test]
fn cluster_sweep_measures_and_plots_each_shard_count() {
    let json = file("sweep.json");
    let html = file("sweep.html");
    let line =
        "cluster --shards 2,30 --phases put,get --nodes 1 --keys 500 --concurrency 8 --seconds 1 --warmup 0";
    let (ok, text) = run(&[Vec::from_iter(line.split(' ')), vec!["--json", &json, "--html", &html]].concat());
    assert!(ok, "{text}");
    for part in ["2 shards     30 shards", "leadership transfers", "get: ops per CPU second", " 100 %  #"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let report: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    for (index, shards) in [2, 30].into_iter().enumerate() {
        assert_eq!(report["clusters"][index]["leaders_per_node"][0], shards);
        assert_eq!(report["clusters"][index]["after_reopen"]["verified"], 500);
        assert_eq!(report["phases"][2 * index + 1]["shards"], shards);
        assert_eq!(report["phases"][2 * index]["hand_overs"], 0);
    }
    let page = std::fs::read_to_string(html).unwrap();
    assert!(page.contains("put by number of shards") && !page.contains("NaN"));
    assert_eq!(page.matches("<svg").count(), 2 * 3 + 4 * 3);
    let compared = Command::new(env!("CARGO_BIN_EXE_floe-bench")).args(["compare", &json, &json]).output();
    assert!(String::from_utf8(compared.unwrap().stdout).unwrap().contains("get, 30 shards"));
    let (ok, text) = run_without_permit(&["overload", "--shards", "2,30"]);
    assert!(!ok && text.contains("only cluster and ycsb"), "{text}");
}

#[test]
fn compare_reads_a_report_of_the_first_release() {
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
fn node_starts_with_the_file_that_tune_writes() {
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
fn set_flag_is_applied_to_the_nodes_or_rejected_with_a_reason() {
    let line = "cluster --phases put --nodes 1 --concurrency 200 --seconds 1 --warmup 0 --set requests_max=8";
    let (report, text) = report_of("set", line, &[]);
    assert!(report["phases"][0]["errors_by_kind"]["busy"].as_u64() > Some(0), "{text}");
    assert_eq!(report["settings"]["requests_max"], "8");
    for (setting, reason) in
        [("spares=1", "wal.spares"), ("shards=2", "use --shards"), ("leases", "expected NAME=VALUE")]
    {
        let (ok, text) = run_without_permit(&["cluster", "--set", setting]);
        assert!(!ok && text.contains(reason), "{text}");
    }
}

#[test]
fn cluster_on_epoll_reports_every_phase_and_loses_no_write() {
    short_run("epoll");
}

#[test]
fn cluster_on_ring_reports_every_phase_and_loses_no_write() {
    if has_io_uring() {
        short_run("ring");
    }
}

#[test]
fn cluster_on_glommio_reports_every_phase_and_loses_no_write() {
    if has_io_uring() {
        short_run("glommio");
    }
}

fn has_io_uring() -> bool {
    floe::driver::probe::check(floe::driver::probe::FOR_RING).is_ok()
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
    let is_unexpected_warning = |line: &str| line.contains("WARN") && !line.contains("the WAL's disk");
    assert!(
        !text.lines().any(is_unexpected_warning),
        "starting and stopping the nodes logged a warning: {text}"
    );
    let report: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    let phases = report["phases"].as_array().unwrap();
    assert_eq!(phases.len(), 3, "{report}");
    for phase in phases {
        assert_eq!(phase["driver"], driver);
        assert_eq!(phase["errors"], 0, "no call may fail, even after a stall or an election: {phase}");
        assert!(phase["ops"].as_u64().unwrap() > 0, "{phase}");
        assert!(phase["verified"].as_u64().unwrap() > 0, "{phase}");
        assert_eq!((phase["lost"].as_u64(), phase["wrong"].as_u64()), (Some(0), Some(0)), "{phase}");
    }
}

#[test]
fn soak_samples_memory_and_wal_and_reports_whether_they_are_bounded() {
    let json = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("smoke-soak.json");
    let path = json.to_str().unwrap();
    let load = ["--phases", "put", "--concurrency", "16", "--keys", "200", "--shards", "2", "--warmup", "0"];
    let short = [&["cluster", "--seconds", "1", "--soak"][..], &load].concat();
    let (ok, text) = run_without_permit(&short);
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
fn imported_rows_are_exported_intact_after_all_nodes_are_killed() {
    let (ok, text) = run(&["import", "--rows", "3000", "--shards", "6", "--kill-every", "0"]);
    assert!(ok && text.contains("3000 rows right, 0 lost, 0 wrong"), "{text}");
}

#[test]
fn zero_nodes_or_a_missing_floe_binary_is_rejected_with_a_reason() {
    let (ok, text) = run_without_permit(&["cluster", "--nodes", "0"]);
    assert!(!ok);
    assert!(text.contains("nodes"), "{text}");
    let (ok, text) = run_without_permit(&["import", "--floe", "nowhere/floe"]);
    assert!(!ok && text.contains("cargo build --release -p floe"), "{text}");
}

#[test]
fn cluster_grows_drains_and_repairs_without_losing_a_write() {
    let json = file("elastic.json");
    let html = file("elastic.html");
    let line = "elastic --megabytes 2 --move-megabytes 2 --shards 5 --rate 200 --quiet 0";
    let (ok, text) = run_without_permit(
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

#[track_caller]
fn assert_succeeds_and_prints(line: &str, expected: &str) {
    let (ok, text) = run(&Vec::from_iter(line.split(' ')));
    assert!(ok && text.contains(expected), "{text}");
}

#[test]
fn splits_under_load_lose_no_write() {
    assert_succeeds_and_prints("split --splits 3 --megabytes 2 --rate 200", "0 lost, 0 wrong");
}

#[test]
fn bank_totals_stay_right_while_a_node_is_killed() {
    assert_succeeds_and_prints(
        "bank --accounts 100 --shards 5 --concurrency 8 --skew 0.9 --cross 50 --seconds 3 --kills 1",
        "0 wrong",
    );
}

#[test]
fn bank_totals_stay_right_with_a_remote_client() {
    assert_succeeds_and_prints(
        "bank --remote --accounts 100 --shards 5 --concurrency 8 --seconds 1",
        "1 right, 0 wrong",
    );
}

#[test]
fn tpcc_stays_consistent_while_a_node_is_killed() {
    assert_succeeds_and_prints(
        "tpcc --warehouses 2 --scale 1 --terminals 8 --seconds 3 --kills 1",
        "conditions hold",
    );
}

#[test]
fn reads_succeed_beside_writers() {
    assert_succeeds_and_prints(
        "reads --shards 3 --rows 200 --concurrency 4 --scans 10 --seconds 0.3",
        "10 of 10 calls of read succeeded",
    );
}

#[test]
fn conditional_inserts_and_additions_are_verified_and_leave_only_known_rows() {
    assert_succeeds_and_prints(
        "cluster --phases if-absent,add,e --keys 200 --shards 3 --concurrency 8 --seconds 0.3 --warmup 0",
        "0 lost, 0 wrong",
    );
}

#[test]
fn watch_misses_no_value_row_or_event() {
    assert_succeeds_and_prints("watch --seconds 0.2 --keys 500 --concurrency 8 --shards 3", "\n0 values");
}

#[test]
fn store_runs_all_default_phases_without_a_wrong_read_and_plots_them() {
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
fn database_workloads_read_back_what_they_wrote() {
    let json = file("workloads.json");
    let line = "store --workloads versioned,blobs --megabytes 2";
    let (ok, text) = run_without_permit(&Vec::from_iter(line.split(' ').chain(["--json", &json])));
    assert!(ok, "{text}");
    let report: serde_json::Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    for workload in (0..2).map(|at| &report["workloads"][at]) {
        assert!(workload["put_bytes"].as_u64() > Some(2_000_000) && workload["wrong"] == 0, "{workload}");
        assert_eq!(workload["rocksdb"].is_object(), report["peer"].is_string(), "{workload}");
    }
}
