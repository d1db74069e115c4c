//! Detects how rows are laid out in the input: the format, the header line, and the key and value columns. The
//! result is a `RowParser`, which then extracts the key and value from each record.
//!
//! Anything not specified on the command line is inferred from the file's extension and its first records. If the
//! input is ambiguous, the import fails and names the option to add, instead of guessing.

mod head;

pub use head::Head;

use super::sample::Sample;
use super::table_shape::TableShape;
use crate::data::formats::Format;
use floe::cli::records::{Layout, Record, Records};
use floe::cli::rows::{self, Row, Shape, escape, unescape};
use floe::{CommandError, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use std::borrow::Cow;
use std::io::BufRead;

const AMBIGUOUS_BACKSLASHES: &str = "has backslashes that could be escapes, such as \\t for a tab: specify --escaped, or --escaped=false to keep them";

/// The options given on the command line.
#[derive(Clone, Debug, Default)]
pub struct LayoutOptions {
    pub format: Option<Format>,
    pub separator: Option<u8>,
    /// Each element is a column, or a comma-separated list of columns.
    pub key: Vec<String>,
    pub key_separator: Vec<u8>,
    pub value: Option<String>,
    pub escaped: Option<bool>,
    pub header: Option<bool>,
    pub comment: Option<u8>,
    /// Whether the text is what `nested.rs` has made of a JSON document.
    pub is_nested: bool,
}

/// The detected layout of the input.
#[derive(Clone, Debug)]
pub struct RowParser {
    pub layout: Layout,
    /// The expected column counts, for CSV and TSV.
    pub table_shape: Option<TableShape>,
    /// The key and value columns, by number unless each row names its fields. For CSV, only these two fields of the
    /// shape are used.
    shape: Shape,
    /// The key's remaining columns, after the one in `shape`. They are joined with `key_separator`.
    more_keys: Vec<String>,
    key_separator: Vec<u8>,
    is_table: bool,
    comment: Option<u8>,
    /// Whether `floe export` has written the input, so that it has no comments.
    is_exported: bool,
    /// The line number of the header, if there is one.
    header: Option<u64>,
    /// The number of records before the first row, such as titles and the header.
    records_before_rows: u64,
    /// Whether backslashes could be escapes, because no option says what they mean and none has been invalid so far.
    may_have_escapes: bool,
}

/// Escapes, truncates and quotes text for use in a message.
pub fn excerpt(text: &[u8]) -> String {
    const SHOWN_MAX: usize = 60;
    let shown = escape(&text[..text.len().min(4 * SHOWN_MAX)]);
    match shown.char_indices().nth(SHOWN_MAX) {
        Some((end, _)) => format!("\"{}...\"", &shown[..end]),
        None => format!("\"{shown}\""),
    }
}

/// The names or numbers of the columns that hold the key and the value.
struct Columns {
    /// At least one column.
    key: Vec<String>,
    value: Option<String>,
}

impl Columns {
    /// Takes the columns from the options, or uses those of `floe export` if the input looks like an export.
    fn find(options: &LayoutOptions, format: Format, sample: &[Sample]) -> Result<Self, String> {
        let exported = is_exported(format, sample);
        let (key, value) = if format == Format::Tsv { ("1", "2") } else { ("key", "value") };
        let export_columns = || Self { key: vec![key.into()], value: Some(value.into()) };
        let listed = |key: &String| {
            // A column's name may itself contain a comma.
            if is_named(key) && sample.iter().any(|names| names.has_name(key)) {
                return vec![key.clone()];
            }
            key.split(',').map(|column| column.trim().to_owned()).collect()
        };
        match (&options.key[..], &options.value) {
            ([key], None) if exported && key == "key" => Ok(export_columns()),
            ([_, ..], value) => {
                Ok(Self { key: options.key.iter().flat_map(listed).collect(), value: value.clone() })
            }
            ([], _) if exported || sample.is_empty() => Ok(export_columns()),
            ([], _) => Err(format!(
                "it was not written by `floe export`: which column or field is the key? Specify --key; line {} is {}",
                sample[0].line,
                excerpt(&sample[0].text)
            )),
        }
    }

    fn all(&self) -> impl Iterator<Item = &String> {
        self.key.iter().chain(&self.value)
    }

    /// Replaces column names with numbers, if the record `names` contains all of them.
    fn numbered(&self, names: &Sample) -> Option<Self> {
        let find = |name: &String| match number(name) {
            Some(_) => Some(name.clone()),
            None => names.find(name).map(|at| (at + 1).to_string()),
        };
        Some(Self {
            key: self.key.iter().map(find).collect::<Option<_>>()?,
            value: self.value.as_ref().map_or(Some(None), |name| find(name).map(Some))?,
        })
    }
}

fn number(column: &str) -> Option<usize> {
    column.parse().ok()
}

/// Whether a column, or any in a list of them, is given by name.
fn is_named(columns: &str) -> bool {
    columns.split(',').any(|column| number(column.trim()).is_none())
}

impl RowParser {
    /// Detects the layout from the beginning of the input.
    ///
    /// # Errors
    /// Fails if the input is ambiguous or does not match the options. The message says which option to add.
    pub fn detect(
        head: &Head<'_>,
        by_extension: Option<Format>,
        options: &LayoutOptions,
    ) -> Result<Self, String> {
        let text = without_comments(head.text, options.comment);
        let head = Head { text: &text, is_whole: head.is_whole };
        let (format, layout) = if options.is_nested {
            (Format::Ndjson, Layout::Values)
        } else {
            head.format(options, by_extension)?
        };
        if layout == Layout::Values && options.comment.is_some() {
            return Err("--comment needs one row per line, but this JSON has another layout".into());
        }
        let sample = head.sample(layout, format)?;
        let columns = Columns::find(options, format, &sample)?;
        let is_table = sample.first().is_some_and(|first| first.width() > 0);
        let (columns, header) =
            if is_table { find_header(columns, format, options.header, &sample)? } else { (columns, None) };

        let records_before_rows = match header {
            Some(at) => sample[at].number + 1,
            None => sample.first().map_or(0, |first| first.number),
        };
        let rows = &sample[header.map_or(0, |at| at + 1)..];
        let widths: Vec<_> = rows.iter().map(Sample::width).collect();
        let table_shape = (is_table && format != Format::Ndjson)
            .then(|| TableShape::new(layout, header.map(|at| sample[at].width()), &widths));

        let format = if format == Format::Ndjson { rows::Format::Ndjson } else { rows::Format::Tsv };
        let is_tsv = layout == Layout::Lines && format == rows::Format::Tsv;
        let escaped = options.escaped.unwrap_or(options.key.is_empty());
        let mut parser = Self {
            layout,
            table_shape,
            may_have_escapes: is_tsv
                && options.escaped.is_none()
                && !options.key.is_empty()
                && columns.value.is_some(),
            shape: Shape { format, key: columns.key[0].clone(), value: columns.value, escaped },
            more_keys: columns.key[1..].to_vec(),
            key_separator: options.key_separator.clone(),
            header: header.map(|at| sample[at].line),
            is_table,
            comment: options.comment,
            is_exported: options.key.is_empty(),
            records_before_rows,
        };
        // JSON objects need no header. With `--header`, skip the first object only if it lacks the requested
        // fields, in which case it is probably metadata about the file.
        if options.header == Some(true)
            && !is_table
            && let Some(first) = sample.first()
        {
            parser.records_before_rows += u64::from(parser.shape.row(&first.text).is_err());
        }
        if sample.is_empty() { Ok(parser) } else { parser.shape.check().map(|()| parser) }
    }

    /// Returns a reader for the input's records.
    pub fn records<R: BufRead>(&self, text: R) -> Records<R> {
        Records::new(text, self.layout).with_comment(self.comment)
    }

    /// Whether a record that is treated as a row looks like a comment.
    pub fn may_be_comment(&self, record: &Record<'_>) -> bool {
        self.table_shape.is_some() && !self.is_exported && record.text.starts_with(b"#")
    }

    /// Reads the text to find out what backslashes in TSV columns mean. If one is not a valid escape, all are plain
    /// text. Read errors are ignored here, because the import itself reports them.
    ///
    /// # Errors
    /// There are backslashes, and all could be escapes.
    pub fn check_backslashes(&mut self, mut records: Records<impl BufRead>) -> Result<(), String> {
        let mut first_line = None;
        while self.may_have_escapes
            && let Ok(Some(record)) = records.next()
        {
            if record.text.contains(&b'\\')
                && record.number >= self.records_before_rows
                && let Ok((key, value)) = self.columns(&record)
                && (key.contains(&b'\\') || value.contains(&b'\\'))
            {
                self.may_have_escapes = unescape(&key).is_ok() && unescape(&value).is_ok();
                first_line.get_or_insert(record.line);
            }
        }
        match first_line {
            Some(line) if self.may_have_escapes => Err(format!("line {line} {AMBIGUOUS_BACKSLASHES}")),
            _ => Ok(()),
        }
    }

    /// Whether `check_backslashes` still has to find out what backslashes mean.
    pub fn needs_escape_detection(&self) -> bool {
        self.may_have_escapes
    }

    /// Rejects a row whose backslashes could be escapes. `check_backslashes` sees only the beginning of a pipe.
    fn check_unambiguous<'a>(&self, (key, value): Row<'a>) -> Result<Row<'a>, String> {
        let is_ambiguous = self.may_have_escapes
            && (key.contains(&b'\\') || value.contains(&b'\\'))
            && unescape(&key).is_ok()
            && unescape(&value).is_ok();
        if is_ambiguous { Err(format!("it {AMBIGUOUS_BACKSLASHES}")) } else { Ok((key, value)) }
    }

    /// Returns a record's key and value, or the reason it cannot be imported. Returns `None` if the record is not a
    /// row, for example a header or a blank line.
    pub fn row<'a>(&self, record: &Record<'a>) -> Option<Result<Row<'a>, String>> {
        let is_skipped = record.number < self.records_before_rows || record.is_blank();
        (!is_skipped)
            .then(|| self.columns(record).and_then(|row| self.check_unambiguous(row)).and_then(check_sizes))
    }

    fn columns<'a>(&self, record: &Record<'a>) -> Result<Row<'a>, String> {
        self.table_shape.map_or(Ok(()), |table_shape| table_shape.check(record))?;
        let cell = |column: &String| {
            let at = number(column).and_then(|number| number.checked_sub(1));
            let cell = at.and_then(|at| record.cell(at)).map(Cow::Borrowed);
            cell.ok_or_else(|| format!("it has no column {column}"))
        };

        let is_csv = matches!(self.layout, Layout::Csv { .. });
        let (key, value) = if is_csv {
            let key = cell(&self.shape.key)?;
            let value = self.shape.value.as_ref().map_or(Ok(record.text.into()), cell)?;
            (key, value)
        } else {
            self.shape.row(record.text)?
        };

        let mut parts = match &self.more_keys[..] {
            [] => return Ok((key, value)),
            more if is_csv => more.iter().map(cell).collect::<Result<_, _>>()?,
            more => self.shape.cells(record.text, more)?,
        };
        parts.insert(0, key);
        if parts.iter().all(|part| part.is_empty()) {
            return Err(CommandError::EmptyKey.to_string());
        }
        // The rows ("a/b", "c") and ("a", "b/c") would get the same key.
        let separator = &self.key_separator[..];
        if let Some(part) = parts
            .iter()
            .find(|part| !separator.is_empty() && part.windows(separator.len()).any(|text| text == separator))
        {
            return Err(format!(
                "its key column {} contains the separator: choose another --key-separator",
                excerpt(part)
            ));
        }
        Ok((parts.join(separator).into(), value))
    }

    /// Whether a TSV column is being imported with its quotes, which a spreadsheet may have added.
    pub fn keeps_quotes(&self, (key, value): &Row<'_>) -> bool {
        let is_tsv = self.layout == Layout::Lines && self.shape.format == rows::Format::Tsv;
        is_tsv
            && !self.shape.escaped
            && (key.starts_with(b"\"") || (value.starts_with(b"\"") && self.shape.value.is_some()))
    }

    /// A description of the detected layout for the user.
    pub fn describe(&self) -> String {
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

/// Empties the lines that are comments, so that they do not affect the detection. All lines keep their numbers.
fn without_comments(text: &[u8], comment: Option<u8>) -> Cow<'_, [u8]> {
    let Some(comment) = comment else { return text.into() };
    let mut kept = Vec::new();
    for line in text.split_inclusive(|&byte| byte == b'\n') {
        kept.extend_from_slice(if line[0] == comment { b"\n" } else { line });
    }
    kept.into()
}

fn check_sizes((key, value): Row<'_>) -> Result<Row<'_>, String> {
    let error = match (key.len(), value.len()) {
        (0, _) => CommandError::EmptyKey,
        (len, _) if len > KEY_BYTES_MAX => CommandError::KeyTooLong(len),
        (_, len) if len > VALUE_BYTES_MAX => CommandError::ValueTooLong(len),
        _ => return Ok((key, value)),
    };
    Err(error.to_string())
}

/// Whether the sample looks like the output of `floe export`.
fn is_exported(format: Format, sample: &[Sample]) -> bool {
    let Some(first) = sample.first() else { return false };
    match format {
        Format::Tsv => sample.iter().all(|row| row.width() == 2 && unescape(&row.text).is_ok()),
        Format::Csv => first.cells().eq(["key", "value"]),
        Format::Ndjson => first.is_exported_object(),
    }
}

/// Finds a table's header, if it has one. Returns the columns as numbers, and the header's index in the sample.
fn find_header(
    columns: Columns,
    format: Format,
    has_header: Option<bool>,
    sample: &[Sample],
) -> Result<(Columns, Option<usize>), String> {
    // Title lines fill far fewer columns than the rows do.
    let widest = sample.iter().map(Sample::filled).max().unwrap_or(0);
    let is_title = |row: &Sample| {
        let filled = row.filled();
        2 * filled < widest || (filled == 1 && widest > 1 && row.cell(0).is_some_and(|cell| !cell.is_empty()))
    };

    // If any column is given by name, there must be a header. For the error, prefer a name that no line contains.
    let named = columns.all().filter(|column| number(column).is_none());
    if let Some(name) = named.min_by_key(|name| sample.iter().any(|names| names.find(name).is_some())) {
        let found = sample.iter().enumerate().find_map(|(at, names)| Some((columns.numbered(names)?, at)));
        if has_header != Some(false)
            && let Some((numbered, at)) = found
        {
            // The name may just be a value in some row, and the lines above a header are not imported.
            let is_row = |above: &&Sample| !is_title(above) && above.extent() >= sample[at].extent();
            let Some(row) = sample[..at].iter().find(is_row) else { return Ok((numbered, Some(at))) };
            return Err(format!(
                "no header names a column \"{name}\": line {} has that word, but line {}, {}, is already a header or a \
                 row. If it is neither, remove it or skip it with --comment",
                sample[at].line,
                row.line,
                excerpt(&row.text)
            ));
        }
        let first = &sample[0];
        return Err(format!(
            "no header names a column \"{name}\": line {} is {}",
            first.line,
            excerpt(&first.text)
        ));
    }

    let first = sample.iter().position(|row| !is_title(row)).unwrap_or(0);
    let header = match has_header {
        Some(has_header) => has_header.then_some(first),
        None if format != Format::Csv => None,
        None if is_exported(format, sample) => Some(first),
        None => match looks_like_header(&sample[first..]) {
            Some(true) => Some(first),
            Some(false) if first == 0 => None,
            _ => {
                let Sample { line, text, .. } = &sample[first];
                return Err(format!(
                    "does line {line}, {}, name the columns? Specify --header, or --header=false if the file begins \
                     with a row",
                    excerpt(text)
                ));
            }
        },
    };
    Ok((columns, header))
}

/// Guesses whether the first record is a header, by looking for a non-numeric cell above a numeric column. Returns
/// `None` if that is unclear. The first column's name may be empty.
fn looks_like_header(sample: &[Sample]) -> Option<bool> {
    let is_number = |cell: Cow<'_, str>| {
        cell.contains(|c: char| c.is_ascii_digit())
            && !cell.contains(|c: char| c.is_alphabetic() && !"eETZ".contains(c))
    };
    let (first, rows) = sample.split_first()?;
    let is_named = |(at, name): (usize, Cow<'_, str>)| {
        let mut below = rows.iter().filter_map(|row| row.cell(at)).filter(|cell| !cell.is_empty()).peekable();
        (at == 0 || !name.is_empty()) && !is_number(name) && below.peek().is_some() && below.all(is_number)
    };
    match (first.cells().enumerate().any(is_named), first.cells().any(is_number)) {
        (true, false) => Some(true),
        (false, true) => Some(false),
        // This is ambiguous: it could be a header of years, or a row with a missing number.
        _ => None,
    }
}

#[cfg(test)]
mod tests;
