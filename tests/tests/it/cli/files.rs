//! Tests `floe import` and `floe export` with the kinds of files that users have in practice.

use crate::cli::cluster_commands::node;
use crate::fixture::{Process, await_that, floe, run, stderr_of_failure, stdout_of, temp_dir};
use floe_tests::ports::free_ports;
use floe_tests::proxy::Proxy;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

#[test]
fn export_of_values_reproduces_the_imported_file() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let lines: String = (0..5000).map(|row| format!("x\t{row:06}\tvälue {row}\n")).collect();
    let file = dir.path().join("rows.tsv");
    std::fs::write(&file, &lines).unwrap();
    let file = file.to_str().unwrap();
    stdout_of(&address, &["import", "--key", "2", file]);
    assert_eq!(stdout_of(&address, &["export", "--values"]), lines);
    let backup = dir.path().join("backup.ndjson");
    let backup = backup.to_str().unwrap();
    stdout_of(&address, &["export", "--output", backup]);

    let table = dir.path().join("backup.tsv");
    stdout_of(&address, &["export", "--output", table.to_str().unwrap()]);
    let table = std::fs::read_to_string(table).unwrap();
    assert!(
        table.starts_with("000000\tx\\t000000\\tvälue 0\n"),
        "the extension must select the format: {table:.60}"
    );

    let other_dir = temp_dir();
    let (_other, other) = node(other_dir.path());
    stdout_of(&other, &["import", "--key", "key", "--value", "value", backup]);
    assert_eq!(stdout_of(&other, &["export", "--values"]), lines);
}

#[test]
fn bad_rows_are_listed_with_their_lines_and_the_others_imported() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let file = dir.path().join("rows.ndjson");
    std::fs::write(&file, "{\"id\": \"a\"}\nnonsense\n\n{\"no\": 1}\n{\"id\": \"\"}\n{\"id\": \"b\"}")
        .unwrap();
    let errors = stderr_of_failure(&address, &["import", "--key", "id", file.to_str().unwrap()]);
    for part in [
        "line 2: it is not a JSON object",
        "line 4: it has no field \"id\"",
        "line 5: a key needs",
        "floe: 3 rows",
    ] {
        assert!(errors.contains(part), "{part}: {errors}");
    }
    assert_eq!(stdout_of(&address, &["scan"]).lines().count(), 2);
}

#[test]
fn byte_order_marks_and_crlf_are_stripped_from_keys() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let import = |name: &str, text: &str, options: &[&str]| {
        let file = dir.path().join(name);
        std::fs::write(&file, text).unwrap();
        stdout_of(&address, &[&["import", file.to_str().unwrap(), "--key"], options].concat());
    };
    import("a.tsv", "\u{feff}a1\tx\r\na2\ty\r\n\r\na3\tz", &["1", "--value", "2"]);
    import("b.tsv", "one\tb1\r\ntwo\tb2\r\n", &["2"]);
    import("c.ndjson", "\u{feff}{\"k\": \"c1\"}\r\n{\"k\": \"c\\u0032\", \"v\": \"\\\"\"}\r\n", &["k"]);
    let rows = stdout_of(&address, &["scan"]);
    let whole = "b1\tone\\tb1\nb2\ttwo\\tb2\nc1\t{\"k\": \"c1\"}\n";
    assert!(rows.starts_with(&format!("a1\tx\na2\ty\na3\tz\n{whole}c2\t{{")), "{rows}");
}

#[test]
fn interrupted_import_resumes_at_its_checkpoint() {
    let dir = temp_dir();
    let (running, address) = node(dir.path());
    let rows = dir.path().join("rows.tsv");
    let rows_of = |from: u32, to: u32| (from..to).map(|row| format!("{row:08}\tvalue\n")).collect::<String>();
    // The file is long enough that the node is killed before the import ends, even on a fast machine.
    let all = rows_of(0, 3_000_000);
    std::fs::write(&rows, &all).unwrap();
    let rows = rows.to_str().unwrap();
    let import = ["import", "--key", "1", "--patience", "1", "--timeout", "1", rows];
    let mut importing = floe();
    importing.args(import).args(["--endpoints", &address]).stderr(std::process::Stdio::piped());
    let importing = importing.spawn().unwrap();
    let sidecar = dir.path().join("rows.tsv.floe-import");
    await_that("progress is saved", || sidecar.exists());
    drop(running);
    let output = importing.wait_with_output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && errors.contains("resumes after line"), "{errors}");
    let done: Value = serde_json::from_slice(&std::fs::read(&sidecar).unwrap()).unwrap();
    let lines = done["done"]["lines"].as_u64().unwrap() as u32;
    assert!((1..3_000_000).contains(&lines), "{done}");

    // The resumed import must skip the rows that were recorded as done, and send all others.
    std::fs::write(rows, rows_of(0, lines + 1000)).unwrap();
    let _node = Process::start_node(floe().arg("node").arg("--config").arg(dir.path().join("node.toml")));
    let with_other_settings = ["import", "--key", "2", rows];
    assert!(stderr_of_failure(&address, &with_other_settings).contains("--restart"));
    stdout_of(&address, &["delete", "00000000"]);
    stdout_of(&address, &import);
    assert!(!sidecar.exists());
    let rest = stdout_of(&address, &["export", "--values"]);
    assert!(rest.starts_with(&rows_of(1, lines + 1000)), "all rows recorded as done must be in the cluster");
}

/// Runs an import that fails after `rows`, at a line that is too long to read. Then replaces the file's contents with
/// `fixed`.
fn interrupt_import(address: &str, file: &Path, import: &[&str], rows: &str, fixed: &str) {
    std::fs::write(file, [rows, &"x".repeat(60 << 20)].concat()).unwrap();
    let errors = stderr_of_failure(address, import);
    let lines = rows.lines().count();
    assert!(errors.contains(&format!("resumes after line {lines}")), "{errors}");
    std::fs::write(file, fixed).unwrap();
}

#[test]
fn import_resumes_only_with_the_same_file_and_cluster() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let file = dir.path().join("rows.tsv");
    let import = ["import", "--key", "1", "--value", "2", file.to_str().unwrap()];
    let scan = || stdout_of(&address, &["scan"]);
    let import_again = || String::from_utf8(run(&address, &import).stderr).unwrap();
    let rows = "one\t1\r\nno row\r\n\r\ntwo\t2\n";

    interrupt_import(&address, &file, &import, rows, &[rows, "three\t3\n"].concat());
    stdout_of(&address, &["delete", "one"]);
    let stderr = import_again();
    assert!(
        stderr.contains("resuming after line 4") && stderr.contains("line 2: it has no column 2"),
        "{stderr}"
    );
    assert_eq!(scan(), "three\t3\ntwo\t2\n", "imported rows must not be sent again");

    let other = rows.replace("\t1", "\tI");
    interrupt_import(&address, &file, &import, rows, &other);
    let stderr = import_again();
    assert!(stderr.contains("starting over") && stderr.contains("the file has changed"), "{stderr}");
    assert_eq!(scan(), "one\tI\nthree\t3\ntwo\t2\n", "the new file has another value, and the same length");

    interrupt_import(&address, &file, &import, rows, rows);
    stdout_of(&address, &["delete", "two"]);
    let stderr = import_again();
    assert!(stderr.contains("starting over") && stderr.contains("isn't in this cluster"), "{stderr}");
    assert_eq!(scan(), "one\t1\nthree\t3\ntwo\t2\n");

    interrupt_import(&address, &file, &import, rows, rows);
    let other_dir = temp_dir();
    let (_other, other) = node(other_dir.path());
    stdout_of(&other, &["put", "two", "2"]);
    let stderr = String::from_utf8(run(&other, &import).stderr).unwrap();
    assert!(stderr.contains("starting over") && stderr.contains("another cluster"), "{stderr}");
    assert_eq!(stdout_of(&other, &["scan"]), "one\t1\ntwo\t2\n");
}

#[test]
fn progress_is_saved_in_the_state_directory_if_the_input_directory_is_unwritable() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let file = dir.path().join("rows.tsv");
    std::fs::write(&file, ["one\t1\n", &"x".repeat(60 << 20)].concat()).unwrap();
    // A non-empty directory prevents even root from creating a file with this name.
    let taken = |name: &str| std::fs::create_dir_all(dir.path().join(name).join("folder")).unwrap();
    taken("rows.tsv.floe-import-new");
    let state = dir.path().join("state");
    let mut import = floe();
    import.args(["import", "--key", "1", "--endpoints", &address]).arg(&file).env("XDG_STATE_HOME", &state);
    let stderr = String::from_utf8(import.output().unwrap().stderr).unwrap();
    let progress_files: Vec<PathBuf> =
        std::fs::read_dir(state.join("floe")).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(
        progress_files.len() == 1 && stderr.contains(progress_files[0].to_str().unwrap()),
        "{progress_files:?}: {stderr}"
    );
    let stderr = String::from_utf8(import.output().unwrap().stderr).unwrap();
    assert!(stderr.contains("resuming after line 1"), "{stderr}");
    import.env("XDG_STATE_HOME", dir.path().join("rows.tsv")).env("HOME", "/dev/null");
    let stderr = String::from_utf8(import.output().unwrap().stderr).unwrap();
    assert!(
        stderr.contains("cannot save progress")
            && stderr.contains("the same command restarts from the beginning"),
        "{stderr}"
    );
}

#[test]
fn json_values_are_imported_verbatim() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let import = |text: &str, options: &[&str]| {
        let file = dir.path().join("rows.ndjson");
        std::fs::write(&file, text).unwrap();
        stdout_of(&address, &[&["import", file.to_str().unwrap(), "--key"], options].concat());
        let rows = stdout_of(&address, &["scan"]);
        for row in rows.lines() {
            drop(stdout_of(&address, &["delete", row.split('\t').next().unwrap()]));
        }
        rows
    };
    let ids =
        "{\"id\": 10000000000000000000001, \"v\": \"a\"}\n{\"id\": 10000000000000000000002, \"v\": \"b\"}\n";
    let rows = "10000000000000000000001\ta\n10000000000000000000002\tb\n";
    assert_eq!(import(ids, &["id", "--value", "v"]), rows);
    let nested = r#"{"z":"x","amount":12.50,"big":123456789012345678901}"#;
    let row = format!("{{\"id\":\"a\",\"doc\":{nested}}}");
    assert_eq!(import(&row, &["id", "--value", "doc"]), format!("a\t{nested}\n"));
    assert_eq!(import("[\"k\", 1]\n[\"l\", 2.0]\n", &["1", "--value", "2"]), "k\t1\nl\t2.0\n");
}

/// Imports `bytes` into an empty cluster, which must succeed. Returns the imported rows and the command's standard
/// error, and leaves the cluster empty again.
pub fn imported(address: &str, file: &Path, bytes: &[u8], options: &[&str]) -> (String, String) {
    std::fs::write(file, bytes).unwrap();
    let output = run(address, &[&["import", file.to_str().unwrap()], options].concat());
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{file:?}: {stderr}");
    let rows = stdout_of(address, &["scan"]);
    for row in rows.lines() {
        drop(stdout_of(address, &["delete", row.split('\t').next().unwrap()]));
    }
    (rows, stderr)
}

#[test]
fn common_spreadsheet_formats_and_encodings_are_imported() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let table = "id,name,city\n1,\"Müller, A.\",Köln\n2,José,Madrid\n";
    let plain = table.replace("\"Müller, A.\"", "Müller; A.").replace(',', "\t");
    let utf_16 =
        |text: &str| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    let semicolons = "id;name;city\r\n1;Müller, A.;Köln\r\n;;\r\n2;José;Madrid\r\n";
    // Encode the text as Windows-1252, the most common Windows code page, in which ü, ö and é are 0xFC, 0xF6 and 0xE9.
    let windows: Vec<u8> = semicolons.chars().map(|c| c as u8).collect();
    for (name, bytes, options, description) in [
        ("a.csv", table.as_bytes().to_vec(), &[][..], "CSV with \",\", header in line 1;"),
        ("A.CSV", semicolons.into(), &[], "CSV with \";\""),
        ("title.csv", format!("Customers 2024,,\n\n{table}").into(), &[], "header in line 3"),
        ("case.csv", table.replace("id,name", "ID, Name").into(), &[], "CSV"),
        ("excel.csv", format!("sep=;\n{semicolons}").into(), &[], "CSV"),
        ("windows.csv", windows, &["--encoding", "windows-1252"], "windows-1252"),
        (
            "unicode.txt",
            utf_16(&plain),
            &[],
            "TSV with quotes, header in line 1, UTF-16LE; the first key is \"1\"",
        ),
        ("mac.tsv", plain.replace('\n', "\r").into(), &[], "carriage returns"),
        (
            "quoted.tsv",
            "\"id\"\t\"name\"\n\"1\"\t\"Müller, A.\"\n\"2\"\t\"José\"\n".into(),
            &[],
            "TSV with quotes",
        ),
        (
            "rows.json",
            r#"[{"id": 1, "name": "Müller, A."},
            {"name": "Jos\u00e9", "id": "2"}]"#
                .into(),
            &[],
            "JSON;",
        ),
    ] {
        let options = [&["--key", "id", "--value", "name"], options].concat();
        let (rows, stderr) = imported(&address, &dir.path().join(name), &bytes, &options);
        assert_eq!(rows.replace(';', ","), "1\tMüller, A.\n2\tJosé\n", "{name}: {stderr}");
        assert!(stderr.lines().next().unwrap().contains(description), "{name}: {stderr}");
    }
    // The key column is given by number, and the header is detected. Without `--value`, the value is the unchanged
    // line.
    let (rows, _) = imported(&address, &dir.path().join("b.csv"), table.as_bytes(), &["--key", "1"]);
    assert_eq!(rows, "1\t1,\"Müller, A.\",Köln\n2\t2,José,Madrid\n");
    // A spreadsheet's footer line looks like an ordinary row.
    let sum = [table, "Total,,2\n"].concat();
    let (_, stderr) = imported(&address, &dir.path().join("c.csv"), sum.as_bytes(), &["--key", "id"]);
    assert!(stderr.contains("3 rows of 4 lines") && stderr.contains("the last key is \"Total\""), "{stderr}");
}

#[test]
fn every_export_format_is_imported_without_options() {
    let dir = temp_dir();
    let other_dir = temp_dir();
    let (_node, address) = node(dir.path());
    let (_other, other) = node(other_dir.path());
    let row = |key: &str, value: &str| drop(stdout_of(&address, &["put", key, value]));
    row("C:\\\\temp\\\\new", "a\tb\r\n");
    row("text, with \"quotes\"", "");
    let rows = stdout_of(&address, &["scan"]);
    let round_trip = |extension: &str| {
        let file = other_dir.path().join(format!("backup.{extension}"));
        let file = file.to_str().unwrap();
        stdout_of(&address, &["export", "--output", file]);
        stdout_of(&other, &["import", file]);
        let round_trip = stdout_of(&other, &["scan"]);
        for row in round_trip.lines() {
            drop(stdout_of(&other, &["delete", row.split('\t').next().unwrap()]));
        }
        round_trip
    };
    assert_eq!(round_trip("csv"), rows);
    assert_eq!(round_trip("csv.gz"), rows);
    row("\\x00\\x01\\xff", "binary");
    let rows = stdout_of(&address, &["scan"]);
    assert!(rows.starts_with("\\x00\\x01\\xff\tbinary\n"), "{rows}");
    for extension in ["ndjson", "tsv", "ndjson.gz", "tsv.zst", "2027"] {
        assert_eq!(round_trip(extension), rows, "{extension}");
    }
    // With explicit columns, an option says what backslashes mean, unless one of them cannot be an escape.
    let file = other_dir.path().join("backup.tsv");
    for (text, option, key) in [
        ("C:\\\\new\ta\n", "--escaped", "C:\\\\new"),
        ("C:\\new\ta\n", "--escaped=false", "C:\\\\new"),
        ("\\\\host\\s\ta\n", "--restart", "\\\\\\\\host\\\\s"),
    ] {
        let (rows, stderr) =
            imported(&other, &file, text.as_bytes(), &["--key", "1", "--value", "2", option]);
        assert_eq!(rows, format!("{key}\ta\n"), "{stderr}");
    }
    let json = "{\"key\": \"k\", \"value\": \"v\"}\n";
    let (rows, _) = imported(&other, &other_dir.path().join("a.ndjson"), json.as_bytes(), &["--key", "key"]);
    assert_eq!(rows, "k\tv\n", "the value alone, not the line");
}

#[test]
fn import_reads_standard_input_and_explains_why_it_rejects_a_file() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let program = floe().get_program().to_owned();
    let path = dir.path().join("rows");
    let command = format!("{program:?} import --endpoints {address} --key 1 --value 2 -");
    let (succeeded, stderr) = shell(&format!("printf 'a\\t1\\nb\\t2\\n' | gzip | {command}"));
    assert!(succeeded && stderr.starts_with("-: TSV, no header, gzip; the first key is \"a\""), "{stderr}");
    assert_eq!(stdout_of(&address, &["scan"]), "a\t1\nb\t2\n");
    let rejected = |text: &[u8], options: &[&str]| {
        std::fs::write(&path, text).unwrap();
        stderr_of_failure(&address, &[&["import", path.to_str().unwrap()], options].concat())
    };
    for (text, options, cause) in [
        (&b"PK\x03\x04"[..], &["--key", "1"][..], "XLSX"),
        (b"id,name\na,b\n", &["--key", "1"], "does line 1, \"id,name\", name the columns? Specify --header"),
        (b"id,name\n1,b\n", &["--key", "city"], "no header names a column \"city\": line 1 is \"id,name\""),
        (b"id,name\n1,b\n", &[], "which column or field is the key? Specify --key"),
        (b"id,name\n1,\"b\n2,c\n", &["--key", "id"], "line 2 is never closed"),
        (b"[{\"id\": 1}, {\"id\"", &["--key", "id"], "is the file truncated?"),
        (b"just a text\n", &["--key", "1"], "is it TSV, CSV or NDJSON?"),
    ] {
        let stderr = rejected(text, options);
        assert!(stderr.contains(cause), "{cause}: {stderr}");
    }
}

/// Runs a command line in a shell, as a user would after copying it. Returns whether it succeeded, and its standard
/// error.
pub fn shell(line: &str) -> (bool, String) {
    let output = Command::new("sh").args(["-c", line]).output().unwrap();
    (output.status.success(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn disconnected_export_keeps_the_previous_file_and_resumes_with_the_printed_command() {
    let dir = temp_dir();
    let [listen, metrics_port] = free_ports(2)[..] else { unreachable!("two ports were requested") };
    let listen = format!("127.0.0.1:{listen}");
    let address = format!("127.0.0.1:{metrics_port}");
    let proxy = Proxy::start(&address, &listen).unwrap();
    let file = dir.path().join("node.toml");
    let data = dir.path().join("data");
    let text =
        format!("dir = {data:?}\nlisten = \"{listen}\"\n[[members]]\nnode = 1\naddress = \"{address}\"\n");
    std::fs::write(&file, text).unwrap();
    let _node = Process::start_node(floe().env("RUST_LOG", "error").arg("node").arg("--config").arg(&file));
    let row =
        |row: u32| format!("{{\"key\":\"it's\\t\\\\\\u0000{row:05}\",\"value\":\"{}\"}}\n", "v".repeat(2000));
    let rows: String = (0..8000).map(row).collect();
    let backup = dir.path().join("back up.ndjson");
    std::fs::write(&backup, &rows).unwrap();
    stdout_of(&address, &["import", "--key", "key", "--value", "value", backup.to_str().unwrap()]);
    std::fs::write(&backup, "the last one").unwrap();
    let export = ["export", "--output", backup.to_str().unwrap(), "--timeout", "1", "--patience", "1"];

    // Throttle the export so that it is interrupted in the middle, even on a fast machine.
    proxy.throttle(4 << 20);
    let part = dir.path().join("back up.ndjson.floe-part");
    let errors = std::thread::scope(|scope| {
        let exporting = scope.spawn(|| stderr_of_failure(&address, &export));
        await_that("rows are exported", || part.metadata().is_ok_and(|part| part.len() > 0));
        proxy.cut(true, true);
        exporting.join().unwrap()
    });
    proxy.heal();
    assert_eq!(std::fs::read_to_string(&backup).unwrap(), "the last one");
    let resume_command = errors.lines().last().unwrap();
    assert!(resume_command.contains("--start='it'\\''s\\t\\\\\\x00"), "{errors}");
    let (succeeded, stderr) = shell(resume_command);
    assert!(succeeded, "{stderr}");
    assert!(
        std::fs::read_to_string(&backup).unwrap() == rows,
        "all rows are there, each once: {errors}{stderr}"
    );
    let (succeeded, stderr) = shell(resume_command);
    assert!(
        !succeeded && stderr.contains("can't resume writing to"),
        "a finished export must not be resumable: {stderr}"
    );
}

#[test]
fn failed_export_keeps_the_previous_file_and_its_retry_leaves_no_partial_file() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    stdout_of(&address, &["put", "a", "1"]);
    let file = dir.path().join("rows.csv");
    stdout_of(&address, &["export", "--output", file.to_str().unwrap()]);
    stdout_of(&address, &["put", "b", "a\nb, \"c\""]);
    let rows = "key,value\na,1\n";
    assert_eq!(std::fs::read_to_string(&file).unwrap(), rows);
    std::fs::write(dir.path().join("value"), [0xFF]).unwrap();
    let value = std::fs::File::open(dir.path().join("value")).unwrap();
    assert!(floe().args(["put", "c", "-", "--endpoints", &address]).stdin(value).status().unwrap().success());
    let errors = stderr_of_failure(&address, &["export", "--output", file.to_str().unwrap()]);
    assert!(errors.contains("key 'c' or its value isn't text"), "{errors}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), rows, "the previous export must be kept");
    stdout_of(&address, &["export", "--end", "c", "--output", file.to_str().unwrap()]);
    assert_eq!(std::fs::read_to_string(&file).unwrap(), [rows, "b,\"a\nb, \"\"c\"\"\"\n"].concat());
    let left =
        std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>();
    assert!(!left.iter().any(|name| name.to_string_lossy().contains("part")), "{left:?}");
}
