//! Tests the commands that talk to a cluster.

use crate::docs::documents::named_in_table;
use crate::fixture::{Process, address, all_metrics, floe, http, stderr_of_failure, stdout_of, temp_dir};
use floe_tests::ports::free_ports;
use serde_json::Value;
use std::path::Path;

/// Starts a single-node cluster with four shards, and returns its process and its address.
pub fn node(dir: &Path) -> (Process, String) {
    let address = address();
    let file = dir.join("node.toml");
    let text =
        format!("dir = {:?}\nshards = 4\n[[members]]\nnode = 1\naddress = \"{address}\"\n", dir.join("data"));
    std::fs::write(&file, text).unwrap();
    let node = Process::start_node(floe().env("RUST_LOG", "error").arg("node").arg("--config").arg(&file));
    (node, address)
}

#[test]
fn single_rows_are_written_read_scanned_and_removed() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    for (key, value) in [("ice/berg", "towers\tup"), ("ice/floe", "drifts"), ("snow", "falls")] {
        stdout_of(&address, &["put", key, value]);
    }
    assert_eq!(stdout_of(&address, &["get", "ice/floe"]), "drifts\n");
    assert_eq!(stdout_of(&address, &["get", "--raw", "snow"]), "falls");
    assert_eq!(
        stdout_of(&address, &["scan", "--prefix", "ice/"]),
        "ice/berg\ttowers\\tup\nice/floe\tdrifts\n"
    );
    assert_eq!(stdout_of(&address, &["scan", "--reverse", "--limit", "1"]), "snow\tfalls\n");
    stdout_of(&address, &["delete", "snow"]);
    assert!(stderr_of_failure(&address, &["get", "snow"]).contains("there is no key \"snow\""));
    assert!(stderr_of_failure(&address, &["put", "", "value"]).contains("at least one byte"));
    let last = stderr_of_failure(&address, &["evict", "1"]);
    assert!(
        last.contains("node 1 has the only voting replica of shard s")
            && last.contains("`floe admit` for another node"),
        "{last}"
    );
    assert_eq!(stdout_of(&address, &["get", "ice/floe"]), "drifts\n");
}

#[test]
fn status_shows_nodes_and_leaders() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    stdout_of(&address, &["put", "key", "value"]);
    let text = stdout_of(&address, &["status", "--shards"]);
    assert!(text.contains(&address) && text.contains("4 of 4 shards have a leader"), "{text}");
    let json: Value = serde_json::from_str(&stdout_of(&address, &["status", "--json"])).unwrap();
    assert_eq!(json["nodes"][0]["up"], true, "{json}");
    assert_eq!(json["shards"].as_array().unwrap().len(), 4);
    assert!(json["shards"].as_array().unwrap().iter().all(|shard| shard["leader"] == 1), "{json}");
}

#[test]
fn usage_errors_say_how_to_fix_them() {
    let unused_address = address();
    let unreachable = ["--endpoints", &unused_address];
    for (command, names) in [
        (&["get", "key"][..], &["give the address of one of its nodes as --endpoints HOST:PORT"][..]),
        (&["status"], &["set FLOE_ENDPOINTS"]),
        (&["get", "key", "--endpoints", "127.0.0.1"], &["an address is HOST:PORT"]),
        (&["get", "key", "--endpoints", "127.0.0.1:7401,127.0.0.1:99999"], &["a port of 1 to 65535"]),
        (
            &[&["get", "key"], &unreachable[..]].concat(),
            &[&unused_address, "check that `floe node` runs there"],
        ),
        (&[&["status"], &unreachable[..]].concat(), &[&unused_address, "check that `floe node` runs there"]),
        (&[&["export"], &unreachable[..]].concat(), &[&unused_address, "check that `floe node` runs there"]),
        (&[&["import", "--key", "1", "none.tsv"], &unreachable[..]].concat(), &["can't open", "none.tsv"]),
        (&[&["import", "--key", "1", "Cargo.toml"], &unreachable[..]].concat(), &["--format tsv"]),
        (&[&["import", "--key", "1", "/"], &unreachable[..]].concat(), &["/ is a directory"]),
        (&["evict", "one"], &["a node's number is 1 or more; `floe status` shows them"]),
        (&["wal", "verify", "nowhere"], &["not a node's data directory"]),
        (&["wal", "verify", "/dev/null"], &["not a node's data directory"]),
    ] {
        let output = floe().env_remove("FLOE_ENDPOINTS").args(command).output().unwrap();
        assert!(!output.status.success(), "{command:?}: {output:?}");
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(names.iter().all(|name| stderr.contains(name)), "{command:?}: {stderr}");
    }
}

#[test]
fn help_has_examples_and_completions_are_generated() {
    for command in ["node", "local", "status", "put", "get", "scan", "import", "export"] {
        let help = floe().args([command, "--help"]).output().unwrap();
        let help = String::from_utf8(help.stdout).unwrap();
        assert!(help.contains("Example") && help.contains(&format!("floe {command}")), "{help}");
    }
    let script = floe().args(["completions", "bash"]).output().unwrap();
    assert!(String::from_utf8(script.stdout).unwrap().contains("import"));
}

#[test]
fn every_form_of_help_lists_the_commands_under_headings() {
    for arguments in [&["--help"][..], &["-h"], &["help"], &[]] {
        let output = floe().args(arguments).output().unwrap();
        // Without arguments, the help is a usage error and goes to standard error.
        let help = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let is_grouped = help.contains("\nRepair and recovery:\n  evict ") && !help.contains("Commands:");
        assert!(is_grouped && help.contains("--version"), "{arguments:?}: {help}");
    }
}

#[test]
fn metrics_and_health_are_served_at_the_metrics_address() {
    let dir = temp_dir();
    let ports = free_ports(2);
    let address = format!("127.0.0.1:{}", ports[0]);
    let metrics = format!("127.0.0.1:{}", ports[1]);
    let file = dir.path().join("node.toml");
    let text =
        format!("dir = {:?}\n[[members]]\nnode = 1\naddress = \"{address}\"\n", dir.path().join("data"));
    std::fs::write(&file, text).unwrap();
    let node =
        Process::start_node(floe().arg("node").arg("--config").arg(&file).args(["--metrics", &metrics]));
    for row in 0..5 {
        drop(stdout_of(&address, &["put", &format!("key {row}"), "value"]));
    }
    let page = all_metrics(&metrics);
    for line in [
        "# TYPE floe_requests_total counter",
        "# TYPE floe_requests_pending gauge",
        "floe_shards_led 1",
        "floe_shards_without_leader 0",
        "floe_request_seconds{quantile=\"0.99\"}",
        "# TYPE floe_core_turn_seconds histogram",
        "floe_core_turn_seconds_bucket{core=\"0\",le=\"0.0001\"} ",
        "floe_core_turn_seconds_sum{core=\"0\"} ",
    ] {
        assert!(page.contains(line), "{line}: {page}");
    }
    for name in named_in_table("operating.md").filter(|name| name.starts_with("floe_")) {
        assert!(page.contains(&format!("# TYPE {name} ")), "the guide names {name}: {page}");
    }
    let requests = page.lines().find_map(|line| line.strip_prefix("floe_requests_total ")).unwrap();
    assert!(requests.parse::<u64>().unwrap() >= 5, "{page}");
    let turns = |of: &str| -> u64 {
        let line =
            page.lines().find_map(|line| line.strip_prefix("floe_core_turn_seconds_")?.strip_prefix(of));
        line.unwrap().parse().unwrap()
    };
    let below_100_us = turns("bucket{core=\"0\",le=\"0.0001\"} ");
    let below_1_s = turns("bucket{core=\"0\",le=\"1\"} ");
    let all = turns("bucket{core=\"0\",le=\"+Inf\"} ");
    let counted = turns("count{core=\"0\"} ");
    assert!(below_100_us <= below_1_s && below_1_s <= all && all == counted && all >= 5, "{page}");
    let (head, body) = page.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200") && head.contains(&format!("Content-Length: {}", body.len())));
    assert!(http(&metrics, "/health").ends_with("ok: 1 core, 1 replica\n"));
    assert!(http(&metrics, "/elsewhere").starts_with("HTTP/1.1 404"));
    node.signal("TERM");
    assert!(node.wait_with_output().1.success());
}
