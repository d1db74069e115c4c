//! Tests imports with duplicate keys, and with keys that consist of several columns.

use crate::cli::cluster_commands::node;
use crate::cli::files::imported;
use crate::fixture::{stderr_of_failure, stdout_of, temp_dir};

const RAIN: &str = "station,year,rain\nnorth,1971,7\nsouth,1971,8\nnorth,1972,9\n";

#[test]
fn import_reports_the_number_of_duplicate_keys() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let file = dir.path().join("rain.csv");
    let options = ["--key", "station", "--value", "rain", "--last-wins"];
    let (rows, stderr) = imported(&address, &file, RAIN.as_bytes(), &options);
    assert_eq!(rows, "north\t9\nsouth\t8\n");
    assert!(
        stderr.contains("1 of 3 rows replaced") && stderr.contains("line 4, with the key \"north\""),
        "{stderr}"
    );

    std::fs::write(&file, format!("{RAIN}\"never closed")).unwrap();
    stderr_of_failure(&address, &[&["import", file.to_str().unwrap()], &options[..]].concat());
    let (_, stderr) = imported(&address, &file, format!("{RAIN}south,1972,1\n").as_bytes(), &options);
    assert!(stderr.contains("resuming after line 4") && stderr.contains("2 of 4 rows replaced"), "{stderr}");
}

#[test]
fn a_key_may_have_several_columns() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let import = |name: &str, text: &str, options: &str| {
        let options = Vec::from_iter(options.split(' '));
        let (rows, stderr) = imported(&address, &dir.path().join(name), text.as_bytes(), &options);
        assert!(!stderr.contains("replaced"), "{stderr}");
        rows
    };
    for key in ["station,year", "station --key 2", "1,2"] {
        let rows = import("a.csv", RAIN, &format!("--value 3 --key {key}"));
        assert_eq!(rows, "north/1971\t7\nnorth/1972\t9\nsouth/1971\t8\n");
    }
    assert_eq!(import("a.tsv", "a\tb\tc\n", r"--key 3,1 --value 2 --key-separator \x00"), "c\\x00a\tb\n");
    assert_eq!(import("a.ndjson", r#"{"a": "x", "b": 2}"#, "--key a,b --value b"), "x/2\t2\n");
    // A column name may itself contain a comma.
    assert_eq!(import("b.csv", "a;b;a,b\n1;2;3\n", "--key a,b --value b"), "3\t2\n");
    assert_eq!(import("b.ndjson", r#"{"a,b": "x", "b": 2}"#, "--key a,b --value b"), "x\t2\n");

    let file = dir.path().join("gaps.csv");
    std::fs::write(&file, "a,b,c\n,,1\nx,,2\ny\n").unwrap();
    let errors = |key| stderr_of_failure(&address, &["import", file.to_str().unwrap(), "--key", key]);
    assert!(errors("a,typo").contains("no header names a column \"typo\""));
    let stderr = errors("a,b");
    assert!(
        stderr.contains("line 2: a key needs") && stderr.contains("line 4: it has no column 2"),
        "{stderr}"
    );
    assert_eq!(stdout_of(&address, &["scan"]), "x/\tx,,2\n");
}

#[test]
fn import_finds_rows_in_nested_json_and_skips_comments() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let import = |name: &str, text: &str, options: &str| {
        let options = Vec::from_iter(options.split(' '));
        imported(&address, &dir.path().join(name), text.as_bytes(), &options)
    };
    let places =
        "{\"type\": \"all\",\n\"features\": [\n{\"id\": \"a\", \"n\": 1},\n{\"id\": \"b\", \"n\": 2}]}";
    let (_, stderr) = import("a.geojson", places, "--key type");
    assert!(stderr.contains("1 row of 4 lines") && stderr.contains("add --rows features"), "{stderr}");
    assert_eq!(import("a.geojson", places, "--rows features --key id --value n").0, "a\t1\nb\t2\n");
    assert_eq!(import("b.json", r#"{"a": {"n": 1}, "b": "text"}"#, "--rows .").0, "a\t{\"n\": 1}\nb\ttext\n");

    let table = "# from,station\n1,2\n#3,4\n";
    let (_, stderr) = import("c.csv", table, "--key 1 --value 2 --header=false");
    assert!(stderr.contains("line 1 begins with #"), "{stderr}");
    let comments = "# a long preamble\n".repeat(10_000);
    assert_eq!(import("c.csv", &(comments + table), "--key 1 --value 2 --comment #").0, "1\t2\n");

    let long =
        format!("{{\"id\": \"a\", \"points\": [\n{}0]}}\n{{\"id\": \"b\"}}\n", "12345,\n".repeat(60_000));
    let (_, stderr) = import("d.json", &long, "--key id --value id");
    assert!(stderr.contains("the first key is \"a\""), "{stderr}");
}

#[test]
fn an_import_that_fails_before_its_first_row_can_be_repeated_with_other_options() {
    let dir = temp_dir();
    let (_node, address) = node(dir.path());
    let file = dir.path().join("large.geojson");
    // As a single row, the document is too long to read.
    let notes = "x".repeat(60 << 20);
    std::fs::write(&file, format!(r#"{{"features": [{{"id": "a"}}, {{"id": "b"}}], "notes": "{notes}"}}"#))
        .unwrap();
    let import = ["import", "--key", "id", "--value", "id", file.to_str().unwrap()];
    let errors = stderr_of_failure(&address, &import);
    assert!(errors.contains("--rows features") && !errors.contains("resumes"), "{errors}");
    stdout_of(&address, &[&import[..], &["--rows", "features"]].concat());
    assert_eq!(stdout_of(&address, &["export", "--values"]), "a\nb\n");
}
