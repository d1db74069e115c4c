//! Detects how rows are laid out in the input: the format, the header line, and the key and value columns. The
//! result is a `RowParser`, which then extracts the key and value from each record.
//!
//! Anything not specified on the command line is inferred from the file's extension and its first records. If the
//! input is ambiguous, the import fails and names the option to add, instead of guessing.

use super::sample::Sample;
use super::table_shape::TableShape;
use crate::data::formats::Format;
use floe::cli::records::{COLUMNS_MAX, Layout, RECORD_BYTES_MAX, Record, Records, is_spaced};
use floe::cli::rows::{self, Row, Shape, escape, too_many_columns, unescape};
use floe::{CommandError, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::cell::LazyCell;
use std::io::BufRead;

/// The maximum number of records sampled for detection.
const SAMPLE_MAX: usize = 100;

/// The options given on the command line.
#[derive(Clone, Debug, Default)]
pub struct LayoutOptions {
    pub format: Option<Format>,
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
    /// Whether it is still undecided if backslashes are escapes. Deciding that requires the whole text.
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

    /// Reads the whole text to decide whether TSV columns contain escapes. They do if every backslash starts a
    /// valid escape and at least one is an escaped backslash. Read errors are ignored here, because the import
    /// itself reports them.
    pub fn detect_escapes(&mut self, mut records: Records<impl BufRead>) {
        let mut has_backslashes = false;
        while self.may_have_escapes
            && let Ok(Some(record)) = records.next()
        {
            if !record.text.contains(&b'\\') {
                continue;
            }
            let Some(Ok((key, value))) = self.row(&record) else { continue };
            for column in [key, value] {
                self.may_have_escapes &= unescape(&column).is_ok();
                has_backslashes |= column.windows(2).any(|two| two == b"\\\\");
            }
        }
        self.shape.escaped |= self.may_have_escapes && has_backslashes;
        self.may_have_escapes = false;
    }

    /// Whether `detect_escapes` still has to decide what backslashes mean.
    pub fn needs_escape_detection(&self) -> bool {
        self.may_have_escapes
    }

    /// Returns a record's key and value, or the reason it cannot be imported. Returns `None` if the record is not a
    /// row, for example a header or a blank line.
    pub fn row<'a>(&self, record: &Record<'a>) -> Option<Result<Row<'a>, String>> {
        let is_skipped = record.number < self.records_before_rows || record.is_blank();
        (!is_skipped).then(|| self.columns(record).and_then(check_sizes))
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
        Ok((parts.join(&self.key_separator[..]).into(), value))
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

/// Returns the separator declared by a first line such as `sep=;`, a convention that spreadsheets use.
fn named_separator(text: &[u8]) -> Option<u8> {
    let (separator, rest) = text.strip_prefix(b"sep=")?.split_first()?;
    let mut rest = rest.iter().take_while(|byte| **byte != b'\n');
    rest.all(|byte| byte.is_ascii_whitespace() || byte == separator || b",;".contains(byte))
        .then_some(*separator)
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
    // If any column is given by name, there must be a header. For the error, prefer a name that no line contains.
    let named = columns.all().filter(|column| number(column).is_none());
    if let Some(name) = named.min_by_key(|name| sample.iter().any(|names| names.find(name).is_some())) {
        let found =
            sample.iter().enumerate().find_map(|(at, names)| Some((columns.numbered(names)?, Some(at))));
        if has_header != Some(false)
            && let Some(found) = found
        {
            return Ok(found);
        }
        let first = &sample[0];
        return Err(format!(
            "no header names a column \"{name}\": line {} is {}",
            first.line,
            excerpt(&first.text)
        ));
    }

    // Skip title lines, which fill far fewer columns than the rows do.
    let widest = sample.iter().map(Sample::filled).max().unwrap_or(0);
    let is_title = |row: &Sample| {
        let filled = row.filled();
        2 * filled < widest || (filled == 1 && widest > 1 && row.cell(0).is_some_and(|cell| !cell.is_empty()))
    };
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

/// The beginning of the input.
pub struct Head<'a> {
    pub text: &'a [u8],
    /// Whether this is the entire input.
    pub is_whole: bool,
}

impl Head<'_> {
    fn format(
        &self,
        options: &LayoutOptions,
        by_extension: Option<Format>,
    ) -> Result<(Format, Layout), String> {
        let text = self.text.trim_ascii_start();
        let is_tsv = options.format.is_none() && by_extension == Some(Format::Tsv);
        let is_json = match text {
            [b'{', ..] => true,
            [b'[', rest @ ..] => {
                rest.trim_ascii_start().first().is_none_or(|byte| b"{[\"-]0123456789".contains(byte))
            }
            _ => false,
        };
        // Only JSON can have many rows in one line.
        if !is_json && self.text.get(..RECORD_BYTES_MAX).is_some_and(|start| !start.contains(&b'\n')) {
            return Err(format!("line 1 is longer than any row can be ({RECORD_BYTES_MAX} bytes)"));
        }
        let separator = || if is_tsv && text.contains(&b'\t') { Some(b'\t') } else { self.separator() };
        let separator = LazyCell::new(separator);
        // A program that writes a header usually also quotes the columns that need it.
        let is_named = options.key.iter().chain(&options.value).any(|columns| is_named(columns));
        let has_quotes = options.escaped.is_none() && (is_named || self.is_quoted());
        let tabbed = if has_quotes { Format::Csv } else { Format::Tsv };

        let format = match (options.format, by_extension) {
            (Some(format), _) | (None, Some(format @ (Format::Csv | Format::Ndjson))) => format,
            (None, None) if is_json => Format::Ndjson,
            (None, _) => match *separator {
                Some(b'\t') => tabbed,
                Some(_) => Format::Csv,
                None if is_tsv || text.is_empty() => Format::Tsv,
                None => {
                    return Err(
                        "is it TSV, CSV or NDJSON? Specify --format tsv, --format csv or --format ndjson"
                            .into(),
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
                return Err("it begins with a comment, which JSON does not allow: remove the comment".into());
            }
            Format::Ndjson => json_layout(text, self.is_whole),
        };
        Ok((format, layout))
    }

    /// Detects the separator: the byte that splits most of the sampled records into the same number of columns.
    fn separator(&self) -> Option<u8> {
        if let Some(separator) = named_separator(self.text) {
            return Some(separator);
        }
        let mut best_score = (0, 1);
        let mut best_separator = None;
        for separator in *b"\t;,|" {
            let mut widths = Vec::new();
            self.visit_first_records(Layout::Csv { separator, is_spaced: true }, |record| {
                widths.push(record.width());
                true
            });
            let counted =
                widths.iter().map(|width| (widths.iter().filter(|other| *other == width).count(), *width));
            let (count, width) = counted.max().unwrap_or((0, 0));
            if width > 1 && 2 * count > widths.len() && (count, width) > best_score {
                best_score = (count, width);
                best_separator = Some(separator);
            }
        }
        best_separator
    }

    /// Whether every column of the first line is quoted, which indicates that the producer adds quotes.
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

    /// Calls `visit` with the first records that are not blank, until it returns false.
    fn visit_first_records(&self, layout: Layout, mut visit: impl FnMut(&Record<'_>) -> bool) {
        let mut records = Records::new(self.text, layout);
        let mut visited = 0;
        while visited < SAMPLE_MAX
            && let Ok(Some(record)) = records.next()
        {
            let is_truncated =
                !self.is_whole && record.end.offset == self.text.len() as u64 && !self.text.ends_with(b"\n");
            if is_truncated
                || record.is_blank()
                || (record.number == 0 && named_separator(record.text).is_some())
            {
                continue;
            }
            visited += 1;
            if !visit(&record) {
                break;
            }
        }
    }

    /// Returns the first records that are not blank. A later record with too many columns is left out, and the import
    /// lists it as bad.
    ///
    /// # Errors
    /// The first record has too many columns.
    fn sample(&self, layout: Layout, format: Format) -> Result<Vec<Sample>, String> {
        let mut sample = Vec::new();
        let mut columns = 0;
        let mut too_wide_line = None;
        self.visit_first_records(layout, |record| {
            match Sample::of(record, format) {
                Some(sampled) => {
                    columns += sampled.width();
                    sample.push(sampled);
                }
                None if sample.is_empty() => too_wide_line = Some(record.line),
                None => {}
            }
            // Two records of any width fit, because a header is recognized by the row below it.
            too_wide_line.is_none() && columns <= COLUMNS_MAX
        });
        too_wide_line.map_or(Ok(sample), |line| Err(format!("line {line} {}", too_many_columns())))
    }
}

/// Detects whether JSON has one row per line, or rows that span or share lines.
fn json_layout(text: &[u8], is_whole: bool) -> Layout {
    let mut lines = text.split(|&byte| byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    let first = lines.next().unwrap_or_default();
    let next = lines.next();
    let parsed: Result<&RawValue, _> = serde_json::from_slice(first);
    let is_unterminated = parsed.is_err_and(|error| error.is_eof()) && (is_whole || next.is_some());
    let begins_rows = first.strip_prefix(b"[").map(<[u8]>::trim_ascii_start).and_then(<[u8]>::first);
    let has_rows =
        matches!(begins_rows, Some(b'[' | b'{' | b']')) && next.is_none_or(|next| !next.starts_with(b"["));
    if is_unterminated || has_rows { Layout::Values } else { Layout::Lines }
}

#[cfg(test)]
mod tests;
