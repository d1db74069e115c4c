//! Tests that no shape of input makes `floe import` use many times its size in memory.

use crate::cli::cluster_commands::node;
use crate::fixture::{floe, stdout_of, temp_dir};
use std::fs;
use std::path::Path;
use std::time::Duration;

const COLUMNS_MAX: usize = 4 << 20;
const TOO_WIDE: &str = "more than 4194304 columns";
/// What an import may use beyond a multiple of its input: the program, its buffers and the columns' offsets.
const BASE_BYTES: usize = 80 << 20;

/// Imports `text` from a file with this name, and checks the peak of the process's memory. Returns its exit status
/// and its standard error.
fn import(address: &str, dir: &Path, name: &str, text: &str, options: &str) -> (Option<i32>, String) {
    let file = dir.join(name);
    let log = dir.join("stderr");
    fs::write(&file, text).unwrap();
    let mut command = floe();
    command.args(["import", "--endpoints", address]).args(options.split(' ')).arg(&file);
    let mut child = command.stderr(fs::File::create(&log).unwrap()).spawn().unwrap();

    // `wait4` would report at least the peak of this test process, which the child inherits.
    let mut peak = 0;
    let status = loop {
        let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
        if let Some(line) = status.lines().find_map(|line| line.strip_prefix("VmHWM:")) {
            peak = line.trim_end_matches("kB").trim().parse::<usize>().unwrap() << 10;
        }
        match child.try_wait().unwrap() {
            Some(status) => break status,
            None => std::thread::sleep(Duration::from_millis(2)),
        }
    };
    fs::remove_file(file).unwrap();
    assert!(peak < BASE_BYTES + 5 * text.len(), "{name} of {} bytes took {} MiB", text.len(), peak >> 20);
    let stderr = fs::read_to_string(log).unwrap();
    assert!(stderr.len() < 10_000, "{name} printed {} bytes", stderr.len());
    (status.code(), stderr)
}

#[test]
fn first_row_with_too_many_columns_is_rejected() {
    let dir = temp_dir();
    for (name, text) in [
        ("commas.csv", ",".repeat(COLUMNS_MAX) + "x\n5,6\n"),
        ("bars", "|".repeat(COLUMNS_MAX) + "x\n"),
        ("tabs.tsv", "\t".repeat(COLUMNS_MAX) + "x\n"),
        ("array.json", format!("[{}0]\n", "0,".repeat(COLUMNS_MAX))),
    ] {
        // The file is rejected before the import connects.
        let (status, stderr) = import(&crate::fixture::address(), dir.path(), name, &text, "--key 1");
        assert!(status == Some(2) && stderr.contains(&format!("line 1 has {TOO_WIDE}")), "{name}: {stderr}");
    }
}

#[test]
fn first_line_longer_than_any_row_is_rejected() {
    let dir = temp_dir();
    let (status, stderr) =
        import(&crate::fixture::address(), dir.path(), "long", &",".repeat(50 << 20), "--key 1");
    assert!(status == Some(2) && stderr.contains("line 1 is longer than any row"), "{stderr}");
}

#[test]
fn widest_row_is_imported_and_a_wider_one_is_bad() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    for (name, separator) in [("rows.csv", ","), ("rows.tsv", "\t")] {
        let gap = separator.repeat(COLUMNS_MAX - 1);
        let text = format!("{name}{gap}last\nwider{gap}{separator}\n");
        let options = format!("--header=false --key 1 --value {COLUMNS_MAX}");
        let (status, stderr) = import(&address, dir.path(), name, &text, &options);
        assert!(status == Some(1) && stderr.contains(&format!("line 2: it has {TOO_WIDE}")), "{stderr}");
    }
    assert_eq!(stdout_of(&address, &["scan"]), "rows.csv\tlast\nrows.tsv\tlast\n");
}

#[test]
fn json_with_many_fields_or_deep_nesting_needs_little_memory() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let fields = String::from_iter((0..800_000).map(|field| format!("\"{field:x}\":0,")));
    let nested = "[".repeat(1 << 20) + &"]".repeat(1 << 20);
    for (name, text, options) in [
        ("fields.json", format!("{{{fields}\"id\":\"a\"}}\n"), "--key id --value id"),
        ("objects.json", format!("[\"b\",[{}0]]\n", "{\"\":0},".repeat(400_000)), "--key 1 --value 1"),
        ("deep.json", format!("{{\"id\":\"c\",\"in\":{nested}}}\n"), "--key id --value id"),
    ] {
        let (status, stderr) = import(&address, dir.path(), name, &text, options);
        assert_eq!(status, Some(0), "{name}: {stderr}");
    }
    assert_eq!(stdout_of(&address, &["scan"]), "a\ta\nb\tb\nc\tc\n");
}

#[test]
fn malformed_json_needs_little_memory() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    for (name, text) in [
        ("colons.json", format!("{{\"{}\"{}}}\n", "n".repeat(1000), ":".repeat(300_000))),
        ("string.json", format!("\"{}\"\n", "s".repeat(1 << 20))),
    ] {
        let (status, stderr) = import(&address, dir.path(), name, &text, "--key id");
        assert!(status == Some(1) && stderr.contains("not a JSON object"), "{name}: {stderr}");
    }
}

#[test]
fn many_short_lines_need_little_memory() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let bad_rows = format!("{{\"id\":1}}\n{}", "7\n".repeat(1_100_000));
    let (status, stderr) = import(&address, dir.path(), "bad.json", &bad_rows, "--key id");
    assert!(status == Some(1) && stderr.contains("1100000 bad"), "{stderr}");
}
