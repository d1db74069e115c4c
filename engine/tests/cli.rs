//! Tests of `floe wal` on a real data directory.

#![allow(clippy::disallowed_methods, reason = "tests inspect and corrupt files")]

use floe::{Config, Engine};
use serde_json::Value;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Output};

fn floe_wal(verb: &str, dir: &Path, options: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_floe"));
    command.args(["wal", verb]).arg(dir).args(options).output().expect("the command was just built")
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).expect("--json prints JSON")
}

/// Corrupts a file by incrementing the byte at `offset`.
fn corrupt(path: &Path, offset: u64) {
    let file = OpenOptions::new().read(true).write(true).open(path).expect("the file exists");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("the offset is within the file");
    file.write_all_at(&[byte[0].wrapping_add(1)], offset).expect("the file is writable");
}

#[test]
fn wal_verify_detects_corruption_and_inspect_lists_contents() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let engine = Engine::open(Config::embedded(dir.path())).expect("nothing is wrong");
    for key in 0..20 {
        engine.client().put_blocking(format!("key {key}"), [7; 500]).expect("nothing is wrong");
    }
    let busy = floe_wal("verify", dir.path(), &[]);
    assert_eq!(busy.status.code(), Some(2), "a running node's WAL cannot be verified");
    assert!(String::from_utf8_lossy(&busy.stderr).contains("in use by process"), "{busy:?}");
    engine.shutdown();

    let intact = floe_wal("verify", dir.path(), &["--json"]);
    assert_eq!(intact.status.code(), Some(0), "{intact:?}");
    assert_eq!(json(&intact)["sound"], true);
    let shown = floe_wal("inspect", dir.path(), &[]);
    let text = String::from_utf8_lossy(&shown.stdout).into_owned();
    assert!(text.contains("shard s1: replica r1") && text.contains("Entries records"), "{text}");

    let segment = json(&intact)["streams"][0]["segments"][0]["file"].as_str().expect("a path").to_owned();
    corrupt(&dir.path().join(&segment), 8192 + 100);
    let rebuilt = floe_wal("verify", dir.path(), &[]);
    assert!(
        rebuilt.status.success() && String::from_utf8_lossy(&rebuilt.stdout).contains("parity"),
        "{rebuilt:?}"
    );
    corrupt(&dir.path().join(&segment), 8192 + 4096 + 101);
    let corrupted = floe_wal("verify", dir.path(), &["--json"]);
    assert_eq!(corrupted.status.code(), Some(1), "{corrupted:?}");
    let finding = &json(&corrupted)["streams"][0]["findings"][0];
    assert_eq!((finding["file"].as_str(), finding["offset"].as_u64()), (Some(&*segment), Some(8192)));
    assert_eq!(finding["shards"][0], 1, "{finding}");
    let text = floe_wal("verify", dir.path(), &[]);
    assert!(String::from_utf8_lossy(&text.stdout).contains(&format!("CORRUPT: {segment} at offset 8192")));

    fs::remove_file(dir.path().join("node.floe")).expect("the file exists");
    let no_node = floe_wal("verify", dir.path(), &[]);
    assert_eq!(no_node.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&no_node.stderr).contains("node.floe"), "{no_node:?}");
}

#[test]
fn wal_verify_help_documents_exit_status_and_json() {
    let help = floe_wal("verify", Path::new("--help"), &[]);
    let text = String::from_utf8_lossy(&help.stdout).into_owned();
    assert!(text.contains("Exit status") && text.contains("--json"), "{text}");
}
