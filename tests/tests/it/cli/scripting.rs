//! Tests what scripts and terminals rely on: exit statuses, and the handling of arbitrary bytes in keys and values.

mod rules;

use crate::cli::cluster_commands::node;
use crate::fixture::{floe, run, stdout_of, temp_dir};
use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

/// `floe get key || floe put key default` must not overwrite a key that is only temporarily unreadable.
#[test]
fn get_exits_with_status_1_only_for_a_missing_key() {
    let dir = temp_dir();
    let (node, address) = node(dir.path());
    let status = |command: &[&str]| run(&address, command).status.code();
    assert_eq!(status(&["get", "none"]), Some(1));
    assert_eq!(status(&["put", "", "value"]), Some(2));
    assert_eq!(status(&["delete", "none"]), Some(0));
    drop(node);
    assert_eq!(status(&["get", "none"]), Some(2), "an unreachable cluster must not look like a missing key");
}

#[test]
fn printed_binary_keys_are_accepted_by_every_command() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let says = |command: &[&str]| stdout_of(&address, command);
    for (key, hex) in [("user\t1", "7573657209 31"), ("\u{1b}[2J", "1b5b324a"), (r"C:\Users\new", "")] {
        let hex = hex.replace(' ', "");
        says(&["put", "--raw", key, "here"]);
        let row = says(&["scan"]);
        let printed = row.strip_suffix("\there\n").unwrap();
        assert!(!printed.contains(char::is_control), "{printed:?}");
        assert_eq!(says(&["get", printed]), "here\n", "{printed}");
        assert_eq!(says(&["scan", "--start", printed, "--limit", "0"]), row);
        assert_eq!(says(&["scan", "--prefix", printed, "--limit", "0"]), row);
        if !hex.is_empty() {
            assert_eq!(says(&["get", "--hex", &hex]), "68657265\n");
            assert_eq!(says(&["scan", "--hex"]), format!("{hex}\t68657265\n"));
        }
        assert_eq!(says(&["scan", "--raw"]), format!("{key}\there\n"));
        says(&["delete", printed]);
        assert_eq!(says(&["scan"]), "");
    }
    says(&["put", "--hex", "00ff", "0102"]);
    assert_eq!(says(&["scan"]), "\\x00\\xff\t\\x01\\x02\n");
    let odd = run(&address, &["get", "--hex", "0"]);
    assert!(String::from_utf8_lossy(&odd.stderr).contains("two digits per byte"), "{odd:?}");
}

#[test]
fn negative_numbers_are_accepted_as_keys_and_values() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    stdout_of(&address, &["put", "temp", "-5"]);
    stdout_of(&address, &["put", "-1.5", "low"]);
    assert_eq!(stdout_of(&address, &["get", "temp"]), "-5\n");
    assert_eq!(stdout_of(&address, &["scan", "--start", "-1.5", "--end", "a"]), "-1.5\tlow\n");
}

#[test]
fn get_scan_and_admit_print_json_on_request() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    stdout_of(&address, &["put", "ice", "drifts"]);
    let json = |command: &[&str]| -> Value { serde_json::from_str(&stdout_of(&address, command)).unwrap() };
    let row = serde_json::json!({ "key": "ice", "value": "drifts" });
    assert_eq!(json(&["get", "--json", "ice"]), row);
    assert_eq!(json(&["scan", "--json"]), row);
    assert_eq!(json(&["admit", "--json", "1"]), serde_json::json!({ "node": 1, "changes": 0 }));
}

/// The reader closes the pipe after the first line, as in `floe scan | head -1`.
#[test]
fn commands_exit_quietly_when_their_output_pipe_closes() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let rows: String = (0..3000).map(|row| format!("{row}\t{}\n", "x".repeat(1000))).collect();
    let file = dir.path().join("rows.tsv");
    fs::write(&file, rows).unwrap();
    stdout_of(&address, &["import", "--key", "1", file.to_str().unwrap()]);
    for command in [&["scan", "--limit", "0"][..], &["export"], &["status", "--watch"]] {
        let mut command = floe()
            .args(command)
            .args(["--endpoints", &address])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut first = String::new();
        BufReader::new(command.stdout.take().unwrap()).read_line(&mut first).unwrap();
        assert!(!first.contains('\u{1b}'), "a pipe must not receive terminal escapes");
        let output = command.wait_with_output().unwrap();
        assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stderr).trim()), (Some(0), ""));
    }
}
