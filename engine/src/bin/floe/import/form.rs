//! How rows stand in a text: its format, which record names the columns, which column is the key.
//!
//! What the command line doesn't say is told by the file's ending and by how the text begins. Where that can mean two
//! things, nothing is guessed: it is asked for.

use super::grid::Grid;
use super::records::{Layout, Record, Records, is_spaced};
use crate::formats::Format;
use floe::rows::{self, Row, Shape, escape, unescape};
use floe::{CommandError, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use serde_json::Value;
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::BufRead;

/// Records that are looked at.
const SAMPLE_MAX: usize = 100;

/// What the command line says.
#[derive(Clone, Debug, Default)]
pub struct Asked {
    pub format: Option<Format>,
    pub key: Option<String>,
    pub value: Option<String>,
    pub escaped: Option<bool>,
    pub header: Option<bool>,
}

/// What was found.
#[derive(Clone, Debug)]
pub struct Form {
    pub layout: Layout,
    /// Of CSV and TSV.
    pub grid: Option<Grid>,
    /// Which columns, by number if they have no names in each row. Of CSV it says nothing else.
    shape: Shape,
    is_table: bool,
    /// The line that names the columns.
    header: Option<u64>,
    /// Records before the first row: titles, and the names of the columns.
    above: u64,
    /// Whether backslashes may begin escapes, which only the whole text shows.
    is_open: bool,
}

/// A record that is looked at.
struct Sample {
    number: u64,
    line: u64,
    text: Vec<u8>,
    /// Its columns; none if it is a JSON object.
    cells: Vec<String>,
}

impl Sample {
    fn filled(&self) -> usize {
        self.cells.iter().filter(|cell| !cell.is_empty()).count()
    }

    /// Where a column is, by its name: letter case counts only if it has to.
    fn find(&self, name: &str) -> Option<usize> {
        let exact = self.cells.iter().position(|cell| cell == name);
        let name = name.to_lowercase();
        exact.or_else(|| self.cells.iter().position(|cell| cell.to_lowercase() == name))
    }
}

/// Text to be shown in a line.
pub fn short(text: &[u8]) -> String {
    const SHOWN_MAX: usize = 60;
    let shown = escape(&text[..text.len().min(4 * SHOWN_MAX)]);
    match shown.char_indices().nth(SHOWN_MAX) {
        Some((end, _)) => format!("\"{}...\"", &shown[..end]),
        None => format!("\"{shown}\""),
    }
}

/// The columns that hold key and value, as they are named or numbered.
struct Columns {
    key: String,
    value: Option<String>,
}

impl Columns {
    /// As asked for, or as `floe export` writes them.
    fn find(asked: &Asked, format: Format, sample: &[Sample]) -> Result<Self, String> {
        let exported = is_exported(format, sample);
        let (key, value) = if format == Format::Tsv { ("1", "2") } else { ("key", "value") };
        let of_export = || Self { key: key.into(), value: Some(value.into()) };
        match (&asked.key, &asked.value) {
            (Some(asked), None) if exported && asked == "key" => Ok(of_export()),
            (Some(key), value) => Ok(Self { key: key.clone(), value: value.clone() }),
            (None, _) if exported || sample.is_empty() => Ok(of_export()),
            (None, _) => Err(format!(
                "it isn't what `floe export` writes: which column or field is the key? Say --key; line {} is {}",
                sample[0].line,
                short(&sample[0].text)
            )),
        }
    }

    fn all(&self) -> impl Iterator<Item = &String> {
        [Some(&self.key), self.value.as_ref()].into_iter().flatten()
    }

    /// With numbers for names, if a record has them all.
    fn numbered(&self, names: &Sample) -> Option<Self> {
        let find = |name: &String| match number(name) {
            Some(_) => Some(name.clone()),
            None => names.find(name).map(|at| (at + 1).to_string()),
        };
        Some(Self {
            key: find(&self.key)?,
            value: self.value.as_ref().map_or(Some(None), |name| find(name).map(Some))?,
        })
    }
}

fn number(column: &str) -> Option<usize> {
    column.parse().ok()
}

impl Form {
    /// Looks at the beginning of a text, which may be all of it.
    ///
    /// # Errors
    /// What has to be said on the command line, and why.
    pub fn find(head: &Head<'_>, by_ending: Option<Format>, asked: &Asked) -> Result<Self, String> {
        let (format, layout) = head.format(asked, by_ending)?;
        let sample = head.sample(layout, format);
        let columns = Columns::find(asked, format, &sample)?;
        let is_table = sample.first().is_some_and(|first| !first.cells.is_empty());
        let (columns, header) =
            if is_table { table(columns, format, asked.header, &sample)? } else { (columns, None) };
        let above = match header {
            Some(at) => sample[at].number + 1,
            None => sample.first().map_or(0, |first| first.number),
        };
        let rows = &sample[header.map_or(0, |at| at + 1)..];
        let widths: Vec<_> = rows.iter().map(|row| row.cells.len()).collect();
        let grid = (is_table && format != Format::Ndjson)
            .then(|| Grid::new(layout, header.map(|at| sample[at].cells.len()), &widths));
        let format = if format == Format::Ndjson { rows::Format::Ndjson } else { rows::Format::Tsv };
        let is_tsv = layout == Layout::Lines && format == rows::Format::Tsv;
        let escaped = asked.escaped.unwrap_or(asked.key.is_none());
        let mut form = Self {
            layout,
            grid,
            is_open: is_tsv && asked.escaped.is_none() && asked.key.is_some() && columns.value.is_some(),
            shape: Shape { format, key: columns.key, value: columns.value, escaped },
            header: header.map(|at| sample[at].line),
            is_table,
            above,
        };
        // An object names its fields itself. A first one that doesn't have them is about the file.
        if asked.header == Some(true)
            && !is_table
            && let Some(first) = sample.first()
        {
            form.above += u64::from(form.shape.row(&first.text).is_err());
        }
        if sample.is_empty() { Ok(form) } else { form.shape.check().map(|()| form) }
    }

    /// Reads a text to its end to see whether columns of TSV hold escapes: if every backslash begins one, and some
    /// stand for a backslash. What can't be read is said by the import itself.
    pub fn settle_escapes(&mut self, mut records: Records<impl BufRead>) {
        let mut has_backslashes = false;
        while self.is_open
            && let Ok(Some(record)) = records.next()
        {
            if !record.text.contains(&b'\\') {
                continue;
            }
            let Some(Ok((key, value))) = self.row(&record) else { continue };
            for column in [key, value] {
                self.is_open &= unescape(&column).is_ok();
                has_backslashes |= column.windows(2).any(|two| two == b"\\\\");
            }
        }
        self.shape.escaped |= self.is_open && has_backslashes;
        self.is_open = false;
    }

    /// Whether only the whole text shows what backslashes mean.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Key and value of a record that can be written, or what is wrong with it; `None` if it is no row.
    pub fn row<'a>(&self, record: &Record<'a>) -> Option<Result<Row<'a>, String>> {
        let is_none = record.number < self.above || record.is_blank();
        (!is_none).then(|| self.columns(record).and_then(check))
    }

    fn columns<'a>(&self, record: &Record<'a>) -> Result<Row<'a>, String> {
        self.grid.map_or(Ok(()), |grid| grid.check(record))?;
        let Layout::Csv { .. } = self.layout else { return self.shape.row(record.text) };
        let cell = |column: &String| {
            let at = number(column).and_then(|number| number.checked_sub(1));
            let cell = at.and_then(|at| record.cell(at)).map(Cow::Borrowed);
            cell.ok_or_else(|| format!("it has no column {column}"))
        };
        let value = self.shape.value.as_ref().map_or(Ok(record.text.into()), cell)?;
        Ok((cell(&self.shape.key)?, value))
    }

    /// Whether a column is taken with quotes that a spreadsheet may have put around it.
    pub fn keeps_quotes(&self, (key, value): &Row<'_>) -> bool {
        let is_tsv = self.layout == Layout::Lines && self.shape.format == rows::Format::Tsv;
        is_tsv
            && !self.shape.escaped
            && (key.starts_with(b"\"") || (value.starts_with(b"\"") && self.shape.value.is_some()))
    }

    /// In words.
    pub fn told(&self) -> String {
        let format = match (self.layout, self.shape.format) {
            (Layout::Csv { separator: b'\t', .. }, _) => "TSV with quotes".into(),
            (Layout::Csv { separator, .. }, _) => format!("CSV with \"{}\"", separator as char),
            (Layout::Values, _) => "JSON".into(),
            (Layout::Lines, rows::Format::Ndjson) => "NDJSON".into(),
            (Layout::Lines, rows::Format::Tsv) if self.shape.escaped => "TSV with escapes".into(),
            (Layout::Lines, rows::Format::Tsv) => "TSV".to_owned(),
        };
        match self.header {
            Some(line) => format!("{format}, header in line {line}"),
            None if self.is_table => format!("{format}, no header"),
            None => format,
        }
    }
}

fn check((key, value): Row<'_>) -> Result<Row<'_>, String> {
    let error = match (key.len(), value.len()) {
        (0, _) => CommandError::EmptyKey,
        (len, _) if len > KEY_BYTES_MAX => CommandError::KeyTooLong(len),
        (_, len) if len > VALUE_BYTES_MAX => CommandError::ValueTooLong(len),
        _ => return Ok((key, value)),
    };
    Err(error.to_string())
}

/// The separator that a first line "sep=;" names. Spreadsheets take and write such a line.
fn named_separator(text: &[u8]) -> Option<u8> {
    let (separator, rest) = text.strip_prefix(b"sep=")?.split_first()?;
    let mut rest = rest.iter().take_while(|byte| **byte != b'\n');
    rest.all(|byte| byte.is_ascii_whitespace() || byte == separator || b",;".contains(byte))
        .then_some(*separator)
}

/// Whether `floe export` writes such rows.
fn is_exported(format: Format, sample: &[Sample]) -> bool {
    let Some(first) = sample.first() else { return false };
    match format {
        Format::Tsv => sample.iter().all(|row| row.cells.len() == 2 && unescape(&row.text).is_ok()),
        Format::Csv => first.cells == ["key", "value"],
        Format::Ndjson => {
            let fields: Option<BTreeMap<String, &RawValue>> = serde_json::from_slice(&first.text).ok();
            let names: Vec<_> = fields.iter().flat_map(BTreeMap::keys).map(String::as_str).collect();
            matches!(names[..], ["key" | "key_hex", "value" | "value_hex"])
        }
    }
}

/// Finds the record that names the columns of a table, if there is one, and these columns' numbers.
fn table(
    columns: Columns,
    format: Format,
    asked: Option<bool>,
    sample: &[Sample],
) -> Result<(Columns, Option<usize>), String> {
    if let Some(name) = columns.all().find(|column| number(column).is_none()) {
        let found =
            sample.iter().enumerate().find_map(|(at, names)| Some((columns.numbered(names)?, Some(at))));
        let first = &sample[0];
        return found.filter(|_| asked != Some(false)).ok_or_else(|| {
            format!("no header names a column \"{name}\": line {} is {}", first.line, short(&first.text))
        });
    }
    let widest = sample.iter().map(Sample::filled).max().unwrap_or(0);
    let is_title = |row: &Sample| {
        let filled = row.filled();
        2 * filled < widest || (filled == 1 && widest > 1 && !row.cells[0].is_empty())
    };
    let first = sample.iter().position(|row| !is_title(row)).unwrap_or(0);
    let header = match asked {
        Some(has_header) => has_header.then_some(first),
        None if format != Format::Csv => None,
        None if is_exported(format, sample) => Some(first),
        None => match has_names(&sample[first..]) {
            Some(true) => Some(first),
            Some(false) if first == 0 => None,
            _ => {
                let Sample { line, text, .. } = &sample[first];
                return Err(format!(
                    "does line {line}, {}, name the columns? Say --header, or --header=false if the file begins with a row",
                    short(text)
                ));
            }
        },
    };
    Ok((columns, header))
}

/// Whether the first record names the columns of the others, if that can be told. The first column may have no name.
fn has_names(sample: &[Sample]) -> Option<bool> {
    let is_number = |cell: &String| {
        cell.contains(|c: char| c.is_ascii_digit())
            && !cell.contains(|c: char| c.is_alphabetic() && !"eETZ".contains(c))
    };
    let (first, rows) = sample.split_first()?;
    let is_named = |(at, name): (usize, &String)| {
        let mut below =
            rows.iter().filter_map(|row| row.cells.get(at)).filter(|cell| !cell.is_empty()).peekable();
        (at == 0 || !name.is_empty()) && !is_number(name) && below.peek().is_some() && below.all(is_number)
    };
    match (first.cells.iter().enumerate().any(is_named), first.cells.iter().any(is_number)) {
        (true, false) => Some(true),
        (false, true) => Some(false),
        // Years above columns, or a row in which a number is missing.
        _ => None,
    }
}

/// The beginning of a text.
pub struct Head<'a> {
    pub text: &'a [u8],
    /// Whether that is all of it.
    pub is_whole: bool,
}

impl Head<'_> {
    fn format(&self, asked: &Asked, by_ending: Option<Format>) -> Result<(Format, Layout), String> {
        let text = self.text.trim_ascii_start();
        let is_tsv = asked.format.is_none() && by_ending == Some(Format::Tsv);
        let separator = if is_tsv && text.contains(&b'\t') { Some(b'\t') } else { self.separator() };
        let is_json = match text {
            [b'{', ..] => true,
            [b'[', rest @ ..] => {
                rest.trim_ascii_start().first().is_none_or(|byte| b"{[\"-]0123456789".contains(byte))
            }
            _ => false,
        };
        // Whoever writes names above the columns puts quotes around those that need them.
        let is_named =
            [&asked.key, &asked.value].into_iter().flatten().any(|column| number(column).is_none());
        let has_quotes = asked.escaped.is_none() && (is_named || self.is_quoted());
        let tabbed = if has_quotes { Format::Csv } else { Format::Tsv };
        let format = match (asked.format, by_ending) {
            (Some(format), _) | (None, Some(format @ (Format::Csv | Format::Ndjson))) => format,
            (None, None) if is_json => Format::Ndjson,
            (None, _) => match separator {
                Some(b'\t') => tabbed,
                Some(_) => Format::Csv,
                None if is_tsv || text.is_empty() => Format::Tsv,
                None => {
                    return Err(
                        "is it TSV, CSV or NDJSON? Say --format tsv, --format csv or --format ndjson".into(),
                    );
                }
            },
        };
        let layout = match format {
            Format::Tsv => Layout::Lines,
            Format::Csv => {
                let separator = separator.unwrap_or(b',');
                Layout::Csv { separator, is_spaced: is_spaced(self.text, separator) }
            }
            Format::Ndjson if text.starts_with(b"/") => {
                return Err("it begins with a comment, which JSON doesn't have: take that out".into());
            }
            Format::Ndjson => json_layout(text, self.is_whole),
        };
        Ok((format, layout))
    }

    /// What stands between the columns of most records, of which there are then as many in each.
    fn separator(&self) -> Option<u8> {
        if let Some(separator) = named_separator(self.text) {
            return Some(separator);
        }
        let mut best = (0, 1, None);
        for separator in [b'\t', b';', b',', b'|'] {
            let widths: Vec<_> = self
                .sample(Layout::Csv { separator, is_spaced: true }, Format::Csv)
                .iter()
                .map(|record| record.cells.len())
                .collect();
            let counted =
                widths.iter().map(|width| (widths.iter().filter(|other| *other == width).count(), *width));
            let (count, width) = counted.max().unwrap_or((0, 0));
            if width > 1 && 2 * count > widths.len() && (count, width) > (best.0, best.1) {
                best = (count, width, Some(separator));
            }
        }
        best.2
    }

    /// Whether all columns of the first line are in quotes: then they were written by a program that puts them there.
    fn is_quoted(&self) -> bool {
        let line = self
            .text
            .trim_ascii_start()
            .split(|&byte| byte == b'\n')
            .next()
            .unwrap_or_default()
            .trim_ascii_end();
        let mut columns = line.split(|&byte| byte == b'\t');
        line.contains(&b'\t')
            && columns.all(|column| column.len() > 1 && column[0] == b'"' && column.ends_with(b"\""))
    }

    /// The first records that aren't blank.
    fn sample(&self, layout: Layout, format: Format) -> Vec<Sample> {
        let mut records = Records::new(self.text, layout);
        let mut sample = Vec::new();
        while sample.len() < SAMPLE_MAX
            && let Ok(Some(record)) = records.next()
        {
            let is_cut =
                !self.is_whole && record.end.offset == self.text.len() as u64 && !self.text.ends_with(b"\n");
            if is_cut || record.is_blank() || (record.number == 0 && named_separator(record.text).is_some()) {
                continue;
            }
            let text = |cell: &[u8]| String::from_utf8_lossy(cell).trim().to_owned();
            let cells = match format {
                Format::Csv => (0..).map_while(|at| record.cell(at)).map(text).collect(),
                Format::Tsv => record.text.split(|&byte| byte == b'\t').map(text).collect(),
                Format::Ndjson => {
                    let array: Vec<Value> = serde_json::from_slice(record.text).unwrap_or_default();
                    array
                        .iter()
                        .map(|value| value.as_str().map_or(value.to_string(), str::to_owned))
                        .collect()
                }
            };
            sample.push(Sample { number: record.number, line: record.line, text: record.text.into(), cells });
        }
        sample
    }
}

/// Whether JSON has a row in each line, or rows over several lines, or several in one.
fn json_layout(text: &[u8], is_whole: bool) -> Layout {
    let mut lines = text.split(|&byte| byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    let (first, next) = (lines.next().unwrap_or_default(), lines.next());
    let parsed: Result<&RawValue, _> = serde_json::from_slice(first);
    let is_open = parsed.is_err_and(|error| error.is_eof()) && (is_whole || next.is_some());
    let begins_rows = first.strip_prefix(b"[").map(<[u8]>::trim_ascii_start).and_then(<[u8]>::first);
    let has_rows =
        matches!(begins_rows, Some(b'[' | b'{' | b']')) && next.is_none_or(|next| !next.starts_with(b"["));
    if is_open || has_rows { Layout::Values } else { Layout::Lines }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How a text is read, and its rows.
    fn read(text: &str, options: &[(&str, &str)]) -> Result<(String, Vec<String>), String> {
        let option =
            |name: &str| options.iter().find(|option| option.0 == name).map(|option| option.1.to_owned());
        let asked = Asked {
            format: None,
            key: option("key"),
            value: option("value"),
            escaped: None,
            header: option("header").map(|header| header == "true"),
        };
        let head = Head { text: text.as_bytes(), is_whole: true };
        let mut form = Form::find(&head, None, &asked)?;
        form.settle_escapes(Records::new(text.as_bytes(), form.layout));
        let mut records = Records::new(text.as_bytes(), form.layout);
        let mut rows = Vec::new();
        while let Some(record) = records.next()? {
            if let Some(row) = form.row(&record) {
                let (key, value) = row?;
                rows.push(format!("{}={}", escape(&key), escape(&value)));
            }
        }
        Ok((form.told(), rows))
    }

    #[track_caller]
    fn check_rows(text: &str, options: &[(&str, &str)], told: &str, rows: &[&str]) {
        assert_eq!(read(text, options), Ok((told.into(), rows.iter().map(|row| row.to_string()).collect())));
    }

    const KEY_1: (&str, &str) = ("key", "1");
    const VALUE_2: (&str, &str) = ("value", "2");

    #[test]
    fn no_row_is_taken_for_a_header_and_no_header_for_a_row() {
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
        // A first column without a name.
        check_rows(",name\n1,a\n2,\n", &[KEY_1, VALUE_2], "CSV with \",\", header in line 1", &["1=a", "2="]);
        for open in ["x,y\nu,v\n", "x,y\n", "Report,\n1,a\n2,b\n", "1,n/a\n2,5\n", "id,2024\n1,5\n"] {
            assert!(read(open, &[KEY_1]).is_err_and(|reason| reason.contains("--header=false")), "{open}");
        }
        // Lines of tabs have always been rows, whatever they look like.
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
    fn an_object_is_a_row_even_if_a_header_is_expected() {
        let rows = "{\"id\": 1}\n{\"id\": 2}\n";
        let options = [("key", "id"), ("value", "id"), ("header", "true")];
        check_rows(rows, &options, "NDJSON", &["1=1", "2=2"]);
        check_rows(&format!("{{\"version\": 3}}\n{rows}"), &options, "NDJSON", &["1=1", "2=2"]);
    }

    #[test]
    fn json_is_read_by_lines_only_if_each_has_a_row() {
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
        let format = Asked { format: Some(Format::Ndjson), ..Asked::default() };
        let refused = Form::find(&Head { text: comment.as_bytes(), is_whole: true }, None, &format);
        assert!(refused.is_err_and(|reason| reason.contains("comment")));
    }

    #[test]
    fn backslashes_are_escapes_only_if_all_can_be() {
        let both = [KEY_1, VALUE_2];
        check_rows("a\\\\b\tc\\td\n", &both, "TSV with escapes, no header", &["a\\\\b=c\\td"]);
        check_rows("a\\nb\tc\\td\n", &both, "TSV, no header", &["a\\\\nb=c\\\\td"]);
        check_rows("a\\\\b\tc\\qd\n", &both, "TSV, no header", &["a\\\\\\\\b=c\\\\qd"]);
        check_rows("a\\nb\tc\n", &[], "TSV with escapes, no header", &["a\\nb=c"]);
    }
}
