//! Checks that TTLs and pins never change by accident or silently.

use crate::fixture::{
    await_settled, await_that, eventually, holds, run_line, start_cluster, stdout_of_line, temp_dir,
};
use floe::testing::Cluster;
use floe::{KeyRange, RangePin};
use std::time::{Duration, Instant};

/// Runs a command, checks its exit status, and returns its standard error. Two spaces make an empty argument.
#[track_caller]
fn messages(cluster: &Cluster, line: &str, status: i32) -> String {
    let output = run_line(cluster.address(1), line);
    assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn one_node() -> Cluster {
    let cluster = start_cluster(1, |builder| builder.set("labels", "zone=a,disk=ssd"));
    await_settled(&cluster.client(1), 1);
    cluster
}

fn ttls(cluster: &Cluster) -> Vec<String> {
    cluster.client(1).admin().ttls_blocking().unwrap().iter().map(ToString::to_string).collect()
}

fn pins(cluster: &Cluster) -> Vec<RangePin> {
    cluster.client(1).admin().status().wait().unwrap().pins
}

#[test]
fn an_empty_prefix_never_selects_all_keys_for_a_destructive_command() {
    let cluster = one_node();
    for line in [
        "ttl  2s",
        "ttl  2s --accept-loss",
        "ttl  2s --end m",
        "ttl --hex  2s",
        "delete --prefix=",
        "pin  --no-split",
    ] {
        assert!(messages(&cluster, line, 2).contains("use --all"), "{line}");
    }
    for line in ["ttl --all", "ttl --all 1h --remove", "ttl a/ 1h --all", "pin a/ --all"] {
        messages(&cluster, line, 2);
    }
    assert!(ttls(&cluster).is_empty() && pins(&cluster).is_empty());

    assert_eq!(messages(&cluster, "pin --all --no-split --replication 1", 0), "");
    assert_eq!(pins(&cluster), [RangePin::range("", "").no_split().replication(1)]);
    assert_eq!(stdout_of_line(cluster.address(1), "pin --all --remove"), "no range is pinned\n");
}

#[test]
fn a_ttl_without_a_start_or_an_end_can_be_set_and_removed() {
    let cluster = one_node();
    for (set, remove, [start, end]) in [
        ("ttl logs/ 1h --to-end", "ttl logs/ --end= --remove", ["logs/", ""]),
        ("ttl --all 1h --end m", "ttl --all --end m --remove", ["", "m"]),
        ("ttl --all 1h", "ttl --all --remove", ["", ""]),
        ("ttl --all 1h", "ttl  --remove", ["", ""]),
    ] {
        messages(&cluster, set, 0);
        let rules = cluster.client(1).admin().ttls_blocking().unwrap();
        assert_eq!(rules[0].range, KeyRange { start: start.into(), end: end.into() });
        assert_eq!(stdout_of_line(cluster.address(1), remove), "no rows expire\n");
    }
}

#[test]
fn a_shorter_ttl_counts_from_the_change() {
    let cluster = one_node();
    let client = cluster.client(1);
    let ttl = Duration::from_secs(3);
    client.put_blocking("logs/1", "").unwrap();
    client.admin().set_ttl_blocking("logs/".."logs0", Some(1000 * ttl)).unwrap();
    // The row gets older than the new TTL. A slow machine can only make it expire later, which passes.
    std::thread::sleep(ttl + Duration::from_secs(1));
    let changed_at = Instant::now();
    client.admin().set_ttl_blocking("logs/".."logs0", Some(ttl)).unwrap();
    await_that("the row expires", || client.get_blocking("logs/1") == Ok(None));
    assert!(changed_at.elapsed() >= ttl, "the row expired early");
}

#[test]
fn a_restore_never_shortens_a_ttl_and_reports_each_difference() {
    let cluster = one_node();
    let dir = temp_dir();
    let backup = dir.path().join("backup").display().to_string();
    for line in ["ttl s/ 1h", "put s/a/1 x", "put t/1 x", &format!("backup {backup}")] {
        stdout_of_line(cluster.address(1), line);
    }
    let restore = |options: &str| {
        stdout_of_line(cluster.address(1), "delete --all");
        messages(&cluster, &format!("restore {backup}{options}"), 0)
    };
    let rule = |ttl: &str| format!("\"s/\"..\"s0\" after {ttl}");
    for options in ["", " --prefix s/a/"] {
        assert!(!restore(options).contains("TTL"), "nothing differs with{options}");
    }
    for (change, options, warning, in_force) in [
        ("ttl s/ 30d", "", "keeps its TTL", Some("30d")),
        ("ttl s/ 10m --accept-loss", " --prefix s/a/", "keeps its TTL", Some("10m")),
        ("ttl", " --without-ttls", "keeps its TTL", Some("10m")),
        ("ttl", "", "has replaced", Some("1h")),
        ("ttl s/ --remove", " --without-ttls", "", None),
        ("ttl", "", "is now in force", Some("1h")),
    ] {
        stdout_of_line(cluster.address(1), change);
        let warnings = restore(options);
        assert!(warnings.contains(warning), "{change},{options}: {warnings}");
        assert_eq!(ttls(&cluster), Vec::from_iter(in_force.map(rule)), "{change},{options}");
    }
    stdout_of_line(cluster.address(1), "ttl t/ 1h --accept-loss");
    assert!(restore("").contains("had none in the backup"));
}

#[test]
fn a_restore_keeps_a_pin_that_has_changed_since_the_backup() {
    let cluster = one_node();
    let dir = temp_dir();
    let backup = dir.path().join("backup").display().to_string();
    for line in ["pin eu/ --replication 1", &format!("backup {backup}"), "pin eu/ --label zone=a"] {
        stdout_of_line(cluster.address(1), line);
    }
    assert!(messages(&cluster, &format!("restore {backup}"), 0).contains("keeps its pin"));
    assert_eq!(pins(&cluster), [RangePin::prefix("eu/").label("zone=a")]);
}

#[test]
fn replacing_a_pin_warns_about_dropped_rules_unless_keep_rules_is_given() {
    let cluster = one_node();
    let first = RangePin::prefix("eu/").no_split().replication(1).label("zone=a");
    cluster.client(1).admin().pin(first.clone()).wait().unwrap();
    assert_eq!(messages(&cluster, "pin eu/ --leader zone=a --label disk=ssd --keep-rules", 0), "");
    assert_eq!(pins(&cluster), [first.label("disk=ssd").leader("zone=a")]);

    let warning = messages(&cluster, "pin eu/ --replication 3 --label disk=ssd", 0);
    assert!(warning.contains("again with: --no-split --label zone=a --leader zone=a\n"), "{warning}");
    assert_eq!(pins(&cluster), [RangePin::prefix("eu/").replication(3).label("disk=ssd")]);
}

#[test]
fn a_label_that_no_node_has_is_reported() {
    let cluster = one_node();
    let address = cluster.address(1);
    assert!(messages(&cluster, "pin --all --label zone=A", 0).contains("no node has zone=A"));
    assert!(messages(&cluster, "pin --all --leader zone=A", 0).contains("no node has zone=A"));
    let reports = || {
        let status = String::from_utf8(run_line(address, "status").stdout).unwrap();
        [
            status.contains("no node has"),
            stdout_of_line(address, "explain 1").contains("No voter has the label"),
        ]
    };
    eventually(|| holds(reports(), |reports| *reports == [true; 2]));
    stdout_of_line(address, "pin --all --leader zone=a");
    eventually(|| holds(reports(), |reports| *reports == [false; 2]));
}
