//! Tests of how `floe import` detects the format of its input.

use super::*;

/// Parses `text` with the given options. Returns the description of the detected format, and the rows as `key=value`.
fn read(text: &str, options: &[(&str, &str)]) -> Result<(String, Vec<String>), String> {
    let option =
        |name: &str| options.iter().find(|option| option.0 == name).map(|option| option.1.to_owned());
    let layout_options = LayoutOptions {
        format: None,
        separator: option("separator").map(|separator| separator.as_bytes()[0]),
        key: Vec::from_iter(option("key")),
        key_separator: b"/".into(),
        value: option("value"),
        escaped: option("escaped").map(|escaped| escaped == "true"),
        header: option("header").map(|header| header == "true"),
        comment: option("comment").map(|comment| comment.as_bytes()[0]),
        is_nested: false,
    };
    let head = Head { text: text.as_bytes(), is_whole: true };
    let mut parser = RowParser::detect(&head, None, &layout_options)?;
    parser.check_backslashes(parser.records(text.as_bytes()))?;
    let mut records = parser.records(text.as_bytes());
    let mut rows = Vec::new();
    while let Some(record) = records.next()? {
        if let Some(row) = parser.row(&record) {
            let (key, value) = row?;
            rows.push(format!("{}={}", escape(&key), escape(&value)));
        }
    }
    Ok((parser.describe(), rows))
}

#[track_caller]
fn check_rows(text: &str, options: &[(&str, &str)], description: &str, rows: &[&str]) {
    assert_eq!(
        read(text, options),
        Ok((description.into(), rows.iter().map(|row| row.to_string()).collect()))
    );
}

const KEY_1: (&str, &str) = ("key", "1");
const VALUE_2: (&str, &str) = ("value", "2");

#[test]
fn header_is_detected_or_reported_as_ambiguous() {
    let table = "id,name\n1,a\n2,b\n";
    check_rows(table, &[KEY_1, VALUE_2], "CSV with \",\", header in line 1", &["1=a", "2=b"]);
    check_rows("1,a\n2,b\n", &[KEY_1, VALUE_2], "CSV with \",\", no header", &["1=a", "2=b"]);
    check_rows(
        table,
        &[KEY_1, VALUE_2, ("header", "false")],
        "CSV with \",\", no header",
        &["id=name", "1=a", "2=b"],
    );
    check_rows(
        "x,y\nu,v\n",
        &[KEY_1, VALUE_2, ("header", "true")],
        "CSV with \",\", header in line 1",
        &["u=v"],
    );
    // A header whose first column has no name.
    check_rows(",name\n1,a\n2,\n", &[KEY_1, VALUE_2], "CSV with \",\", header in line 1", &["1=a", "2="]);
    for ambiguous in ["x,y\nu,v\n", "x,y\n", "Report,\n1,a\n2,b\n", "1,n/a\n2,5\n", "id,2024\n1,5\n"] {
        assert!(
            read(ambiguous, &[KEY_1]).is_err_and(|reason| reason.contains("--header=false")),
            "{ambiguous}"
        );
    }
    // Tab-separated lines have always been imported as rows, even if the first one looks like a header.
    let tabs = table.replace(',', "\t");
    check_rows(&tabs, &[KEY_1, VALUE_2], "TSV, no header", &["id=name", "1=a", "2=b"]);
    check_rows(
        &format!("Title\n\n{tabs}"),
        &[("key", "ID"), VALUE_2],
        "TSV with quotes, header in line 3",
        &["1=a", "2=b"],
    );
    let quoted = "id\tname\n1\t\"a\tb\"\n";
    let names = [("key", "id"), ("value", "name")];
    check_rows(quoted, &names, "TSV with quotes, header in line 1", &["1=a\\tb"]);
    check_rows("id, name\n1, a\n", &names, "CSV with \",\", header in line 1", &["1=a"]);
    check_rows("id, name\n1, \"a\"\n", &names, "CSV with \",\", header in line 1", &["1=a"]);
}

#[test]
fn header_option_skips_only_a_json_object_without_the_key() {
    let rows = "{\"id\": 1}\n{\"id\": 2}\n";
    let options = [("key", "id"), ("value", "id"), ("header", "true")];
    check_rows(rows, &options, "NDJSON", &["1=1", "2=2"]);
    check_rows(&format!("{{\"version\": 3}}\n{rows}"), &options, "NDJSON", &["1=1", "2=2"]);
}

#[test]
fn json_is_treated_as_ndjson_only_if_each_line_is_a_row() {
    let id = [("key", "id"), ("value", "id")];
    check_rows("[{\"id\": 1}, {\"id\": 2}]", &id, "JSON", &["1=1", "2=2"]);
    check_rows("{\n\"id\": 1\n}\n{\n\"id\": 2\n}", &id, "JSON", &["1=1", "2=2"]);
    check_rows("[[1, \"a\"],\n[2, \"b\"]]\n", &[KEY_1, VALUE_2], "JSON, no header", &["1=a", "2=b"]);
    check_rows("[1, \"a\"]\n[2, \"b\"]\n", &[KEY_1, VALUE_2], "NDJSON, no header", &["1=a", "2=b"]);
    check_rows(
        "[\"id\", \"n\"]\n[2, \"b\"]\n",
        &[("key", "id"), VALUE_2],
        "NDJSON, header in line 1",
        &["2=b"],
    );
    let comment = "// of today\n[\n{\"id\": 1},\n{\"id\": 2}]";
    let format = LayoutOptions { format: Some(Format::Ndjson), ..LayoutOptions::default() };
    let rejected = RowParser::detect(&Head { text: comment.as_bytes(), is_whole: true }, None, &format);
    assert!(rejected.is_err_and(|reason| reason.contains("comment")));
}

#[test]
fn word_in_a_row_is_not_taken_for_the_header() {
    let key = [("key", "name"), VALUE_2];
    for table in ["field,type\nage,number\nname,text\nzip,text\n", ",type\nname,text\nzip,text\n"] {
        assert!(read(table, &key).is_err_and(|reason| reason.contains("no header names")), "{table}");
    }
    for title in ["Report", "Report,,", "Created,today,"] {
        let table = format!("{title}\nname,type,size\na,b,c\nd,e,f\n");
        check_rows(&table, &key, "CSV with \",\", header in line 2", &["a=b", "d=e"]);
    }
}

#[test]
fn separator_is_never_picked_from_two_that_fit() {
    let tags = "1,red|green|blue\n2,red|white|black\n";
    assert!(read(tags, &[KEY_1, VALUE_2]).is_err_and(|reason| reason.contains("--separator ','")));
    let rows = ["1=red|green|blue", "2=red|white|black"];
    check_rows(tags, &[KEY_1, VALUE_2, ("separator", ",")], "CSV with \",\", no header", &rows);
    check_rows(&format!("id,tags\n{tags}"), &[KEY_1, VALUE_2], "CSV with \",\", header in line 1", &rows);
    check_rows("id;a,b\n1;2,5\n", &[("key", "id"), VALUE_2], "CSV with \";\", header in line 1", &["1=2,5"]);
    check_rows("\"1,5\";\"2\"\n", &[KEY_1, VALUE_2], "CSV with \";\", no header", &["1,5=2"]);
    check_rows("1\ta,b,c\n", &[KEY_1, VALUE_2], "TSV, no header", &["1=a,b,c"]);
}

#[test]
fn key_column_must_not_contain_the_key_separator() {
    let rejected = read("folder,name\na/b,c\n", &[("key", "folder,name")]);
    assert!(rejected.is_err_and(|reason| reason.contains("--key-separator")));
}

#[test]
fn backslashes_that_could_be_escapes_need_an_option() {
    let both = [KEY_1, VALUE_2];
    for text in ["a\\\\b\tc\\td\n", "a\\nb\tc\\td\n"] {
        assert!(read(text, &both).is_err_and(|reason| reason.contains("--escaped=false")), "{text}");
    }
    let with = |escaped| [KEY_1, VALUE_2, ("escaped", escaped)];
    check_rows("a\\\\b\tc\\td\n", &with("true"), "TSV with escapes, no header", &["a\\\\b=c\\td"]);
    check_rows("a\\nb\tc\\td\n", &with("false"), "TSV, no header", &["a\\\\nb=c\\\\td"]);
    check_rows("a\\\\b\tc\\qd\n", &both, "TSV, no header", &["a\\\\\\\\b=c\\\\qd"]);
    check_rows("a\\nb\tc\n", &[], "TSV with escapes, no header", &["a\\nb=c"]);
}

#[test]
fn comments_are_skipped_except_within_quotes() {
    let table = "# one \"quote; a; b\nid,name\n1,\"a\n#b\"\n#2,c\n3,d\n# the end";
    let options = [("key", "id"), ("value", "name"), ("comment", "#")];
    check_rows(table, &options, "CSV with \",\", header in line 2", &[r"1=a\n#b", "3=d"]);
    check_rows("%a\tb\n1\t2\n", &[KEY_1, VALUE_2, ("comment", "%")], "TSV, no header", &["1=2"]);
}
