//! Tests imports of corrupt and malformed files, and exports that are interrupted or cannot read a shard. No row may be
//! lost or changed silently.

use crate::cli::cluster_commands::node;
use crate::cli::files::{imported, shell};
use crate::fixture::{
    Process, Processes, address, await_that, client_at, floe, run, signal, stderr_of_failure, stdout_of,
    temp_dir,
};
use floe::ScanOptions;
use floe_tests::proxy::Proxy;
use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;

/// Generates TSV rows whose values compress poorly, so that most bytes of a compressed file belong to values.
fn noisy_rows(count: u64) -> String {
    let noise = |seed: u64| {
        format!("{:016x}", seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23).wrapping_mul(seed))
    };
    let row =
        |row: u64| format!("{row:06}\t{}\n", (1..=64).map(|at| noise(row * 64 + at)).collect::<String>());
    (0..count).map(row).collect()
}

fn clear(address: &str) {
    let client = client_at(address);
    for row in client.scan_blocking(ScanOptions::default()).unwrap() {
        client.delete_blocking(row.key).unwrap();
    }
}

#[test]
fn import_detects_a_flipped_bit_in_a_compressed_export() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("rows.tsv"), noisy_rows(8)).unwrap();
    stdout_of(&address, &["import", &path("rows.tsv")]);
    for file in ["rows.tsv.zst", "rows.tsv.gz"].map(path) {
        stdout_of(&address, &["export", "--output", &file]);
        let intact = fs::read(&file).unwrap();
        for at in (1..16).map(|part| part * intact.len() / 16) {
            let mut corrupt = intact.clone();
            corrupt[at] ^= 1 << (at % 8);
            fs::write(&file, corrupt).unwrap();
            let stderr = stderr_of_failure(&address, &["import", &file]);
            assert!(stderr.contains("corrupt"), "byte {at}: {stderr}");
        }
    }
}

#[test]
fn wrong_checksum_is_found_before_a_row_is_written() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    // The file is larger than what the import decompresses before it sends the first row.
    fs::write(path("rows.tsv"), noisy_rows(3000)).unwrap();
    for (file, checksum_from_end) in [(path("rows.tsv.gz"), 8), (path("rows.tsv.zst"), 4)] {
        stdout_of(&address, &["import", &path("rows.tsv")]);
        stdout_of(&address, &["export", "--output", &file]);
        let mut bytes = fs::read(&file).unwrap();
        let at = bytes.len() - checksum_from_end;
        bytes[at] ^= 1;
        fs::write(&file, bytes).unwrap();
        stdout_of(&address, &["delete", "--all"]);
        let stderr = stderr_of_failure(&address, &["import", &file]);
        assert!(stderr.contains("corrupt") && stdout_of(&address, &["scan"]).is_empty(), "{file}: {stderr}");
    }
}

#[test]
fn rows_with_stray_quotes_or_separators_are_rejected() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let joined = "line 3: its quote is closed in line 5, where text follows it";
    let wide = "line 3: it has 4 columns, and the header 3";
    for (name, middle, fault) in [
        ("a.csv", "2,\"call back,5\n3,fine,6\n4,\"ask again,8", joined),
        ("b.csv", "2,\"call back,5\n3,fine,6\n4,5\",6,7", "quotes join lines 3 to 5"),
        ("c.csv", r#"2,"say \"hi\"!",5"#, "line 3: text follows a closing quote"),
        ("d.csv", r#"2,"5\", or so",5"#, wide),
        ("e.csv", "2,Smith, John,5", wide),
        ("f.csv", "2,Smith, John,", wide),
        ("g.tsv", "2,Smith, John,5", wide),
    ] {
        let text = format!("id,note,count\n1,first,4\n{middle}\n9,last,9\n");
        let file = dir.path().join(name);
        let is_tsv = name.ends_with("tsv");
        fs::write(&file, if is_tsv { text.replace(',', "\t") } else { text }).unwrap();
        let output =
            run(&address, &["import", "--header", "--key", "1", "--value", "2", file.to_str().unwrap()]);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(1) && stderr.contains(fault), "{name}: {stderr}");
        assert_eq!(stdout_of(&address, &["scan"]), "1\tfirst\n9\tlast\n", "{name}");
        clear(&address);
    }
}

#[test]
fn unusual_valid_rows_are_imported_and_suspicious_ones_cause_a_warning() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    for (text, rows, warning) in [
        ("id,note\r1,\"a\nb\"\r2,c\r", "1\ta\\nb\n2\tc\n", None),
        ("id,note\n1,a,\n2,b,\n", "1\ta\n2\tb\n", None),
        ("id,note\n1,5\" disk\n2,\"b\"\"\"\r\n", "1\t5\" disk\n2\tb\"\n", None),
        ("id,note,n\n1,\"a\nb\",7\n2,c,\"8\" \n", "1\ta\\nb\n2\tc\n", None),
        (
            "id,note\n1,\"a\n2,5\"\n",
            "1\ta\\n2,5\n",
            Some("line 2 has a column in quotes whose lines look like rows"),
        ),
        ("1,a\n2,b,c\n3,d\n", "1\ta\n2\tb\n3\td\n", Some("line 2 has 3 columns where most rows have 2")),
    ] {
        let header = format!("--header={}", text.starts_with("id"));
        let options = ["--key", "1", "--value", "2", &header];
        let (found, stderr) = imported(&address, &dir.path().join("a.csv"), text.as_bytes(), &options);
        assert_eq!(found, rows, "{stderr}");
        assert!(
            warning.map_or(!stderr.contains("\nline "), |warning| stderr.contains(warning)),
            "{text}: {stderr}"
        );
    }
}

#[test]
fn an_export_is_imported_whatever_its_first_row_looks_like() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let tar = format!("{}ustard", "m".repeat(257));
    let marks = ["ORCHID", "PAR1S", "BZh9", "ARROW1", "%PDF-1", "<html>", "```", "sep=x", "\u{feff}a", &tar];
    let rows = marks.map(|key| (key, "value", "rows.tsv"));
    let mut lost = Vec::new();
    for (key, value, name) in rows.into_iter().chain([(",", "", "rows.csv")]) {
        let file = dir.path().join(name);
        stdout_of(&address, &["put", key, value]);
        stdout_of(&address, &["put", "\u{1f9ca}", "last"]);
        stdout_of(&address, &["export", "--output", file.to_str().unwrap()]);
        clear(&address);
        let output = run(&address, &["import", file.to_str().unwrap()]);
        if !output.status.success()
            || stdout_of(&address, &["scan"]) != format!("{key}\t{value}\n\u{1f9ca}\tlast\n")
        {
            lost.push(key);
        }
        clear(&address);
    }
    assert!(lost.is_empty(), "{lost:?}");
}

/// Starts a node that clients reach through a proxy.
fn node_behind_proxy(dir: &Path) -> (Process, Proxy, String) {
    let [listen, address] = [0, 1].map(|_| address());
    let proxy = Proxy::start(&address, &listen).unwrap();
    let file = dir.join("node.toml");
    let data = dir.join("data");
    let text =
        format!("dir = {data:?}\nlisten = \"{listen}\"\n[[members]]\nnode = 1\naddress = \"{address}\"\n");
    fs::write(&file, text).unwrap();
    let node = Process::start_node(floe().env("RUST_LOG", "error").arg("node").arg("--config").arg(&file));
    (node, proxy, address)
}

#[test]
fn export_stopped_by_a_signal_resumes_with_the_printed_command() {
    let dir = temp_dir();
    let (_node, proxy, address) = node_behind_proxy(dir.path());
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let rows = noisy_rows(12_000);
    fs::write(path("rows.tsv"), &rows).unwrap();
    stdout_of(&address, &["import", &path("rows.tsv")]);
    let named = path("named.tsv");
    let printed = path("printed.tsv");
    for (name, options, growing, whole) in [
        ("INT", ["--output", &named], format!("{named}.floe-part"), &named),
        ("TERM", ["--format", "tsv"], printed.clone(), &printed),
    ] {
        proxy.throttle(1 << 20);
        let mut export = floe();
        export.args(["export", "--endpoints", &address, "--timeout", "3600"]).args(options);
        let export = export.stdout(File::create(&printed).unwrap()).stderr(Stdio::piped()).spawn().unwrap();
        await_that("rows are exported", || fs::metadata(&growing).is_ok_and(|file| file.len() > 0));
        // No further page can arrive, so the signal has to interrupt the wait for one.
        proxy.cut(true, true);
        signal(export.id(), name);
        let output = export.wait_with_output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && stderr.contains(&format!("by SIG{name}")), "{stderr}");
        proxy.heal();
        let (succeeded, then) = shell(&format!("{} >> '{printed}'", stderr.lines().last().unwrap()));
        assert!(
            succeeded && fs::read_to_string(whole).unwrap() == rows,
            "each row must be exported exactly once: {stderr}{then}"
        );
    }
}

#[test]
fn export_without_a_majority_names_the_shard_and_succeeds_with_stale() {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 3, "shards = 4");
    let client = cluster.client().exactly_once();
    let keys = [0x10, 0x50, 0x90, 0xd0];
    for key in keys {
        client.put_blocking([key], "value").unwrap();
    }
    let rows = cluster.stdout_of(&["export"]);
    assert_eq!(rows.lines().count(), keys.len());
    let start = keys.map(|key| format!("\\x{key:02x}"));
    let shard = client.shard_of([keys[2]]).0;
    // A client reads from the leader, so only the survivor's own status shows that it has caught up.
    let applied = |node: usize| {
        let status = cluster[node].status();
        status.shards.iter().map(|replica| (replica.shard, replica.applied)).collect::<Vec<_>>()
    };
    await_that("all have applied the rows", || applied(1) == applied(2) && applied(1) == applied(3));
    cluster[2].kill();
    cluster[3].kill();
    let short_timeout = client.with_timeout(std::time::Duration::from_millis(200));
    await_that("the lease is over", || short_timeout.get_blocking([keys[2]]).is_err());
    let stderr =
        cluster.stderr_of_failure(&["export", "--start", &start[2], "--timeout", "1", "--patience", "0"]);
    assert!(
        stderr.contains(&format!("can't read shard {shard} (keys from '")) && stderr.contains("--stale"),
        "{stderr}"
    );
    assert_eq!(cluster.stdout_of(&["export", "--stale"]), rows);
}

#[test]
fn stale_export_prints_a_command_that_skips_lost_shards() {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 2, "shards = 4\nreplication = 1");
    let client = cluster.client().exactly_once();
    let keys = [0x10, 0x50, 0x90, 0xd0];
    for key in keys {
        client.put_blocking([key], "value").unwrap();
    }
    let held = cluster[1].status().shards;
    let survives = |key: &u8| held.iter().any(|replica| replica.shard == client.shard_of([*key]).0);
    let left: Vec<_> = keys.into_iter().filter(survives).collect();
    assert_eq!(left.len(), 2, "each node has two shards");
    cluster[2].kill();
    let file = dir.path().join("rows.tsv");
    let export =
        ["export", "--stale", "--timeout", "3", "--patience", "0", "--output", file.to_str().unwrap()];
    let mut stderr = cluster.stderr_of_failure(&export);
    for is_last in [false, true] {
        let without = stderr.lines().skip_while(|line| !line.contains("leaves it out")).nth(1);
        let succeeded;
        (succeeded, stderr) = shell(without.unwrap_or_else(|| panic!("{stderr}")));
        assert_eq!(succeeded, is_last, "{stderr}");
    }
    let rows: String =
        left.iter().map(|key| format!("{}\tvalue\n", floe::cli::rows::escape(&[*key]))).collect();
    assert_eq!(fs::read_to_string(file).unwrap(), rows);
}
