//! Splits text into records: lines, CSV rows or JSON values.
//!
//! Each record comes with the position that follows it, including a checksum of all input so far. `floe import`
//! saves that position, so that it can resume there and detect whether the file has changed.

use super::json;
use crc_fast::{CrcAlgorithm, Digest};
use csv_core::{ReadRecordResult, Reader, ReaderBuilder, Terminator};
use floe_shard::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use std::io::{BufRead, Read};

/// The maximum size of a record. This fits the largest row written by `floe export`, where escaping can turn one
/// byte into six (`\u0001`).
pub const RECORD_BYTES_MAX: usize = 6 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) + 4096;

/// The maximum number of columns in a row. A row that is stored as one value cannot have more, unless some are empty.
pub const COLUMNS_MAX: usize = VALUE_BYTES_MAX / 2;

/// A long line is parsed in pieces of this size, so that the parser needs no second copy of it.
const PIECE_BYTES: usize = 64 << 10;

/// A position between two records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordPosition {
    /// The number of bytes before this position.
    pub offset: u64,
    /// The number of lines before this position.
    pub lines: u64,
    /// A checksum of all input before this position.
    pub hash: u64,
}

/// How the text is divided into records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// Each line is a record.
    Lines,
    /// Each record is a row of separated columns. A quoted column may contain line breaks.
    Csv {
        /// The byte that separates columns.
        separator: u8,
        /// Whether spaces after a separator are ignored.
        is_spaced: bool,
    },
    /// Each record is an element of a JSON array or one of a sequence of JSON objects, and may span any number of
    /// lines.
    Values,
}

/// A reader of records.
pub struct Records<R> {
    reader: R,
    layout: Layout,
    /// The raw bytes consumed for the last record.
    text: Vec<u8>,
    cells: Cells,
    /// Lines that begin with this byte are comments.
    comment: Option<u8>,
    is_in_array: bool,
    count: u64,
    lines: u64,
    /// Whether the input so far ends in the middle of a line, which has not been counted yet.
    is_in_line: bool,
    /// The checksum of all input so far.
    digest: Digest,
}

/// One record, borrowed from its reader.
pub struct Record<'a> {
    /// The record's index, starting at 0.
    pub number: u64,
    /// The line on which the record starts, counting from 1.
    pub line: u64,
    /// The record's text, without its line ending.
    pub text: &'a [u8],
    /// The position after the record.
    pub end: RecordPosition,
    cells: &'a Cells,
}

impl<'a> Record<'a> {
    /// Returns the CSV column with this zero-based index. Columns beyond [`COLUMNS_MAX`] are only counted.
    pub fn cell(&self, at: usize) -> Option<&'a [u8]> {
        let Cells { text, ends, .. } = self.cells;
        let end = *ends.get(at)? as usize;
        text.get(at.checked_sub(1).map_or(0, |before| ends[before] as usize)..end)
    }

    /// The number of CSV columns.
    pub fn width(&self) -> usize {
        self.cells.count
    }

    /// Whether the record is blank, or has only blank columns.
    pub fn is_blank(&self) -> bool {
        let is_empty = |text: &[u8]| text.trim_ascii().is_empty();
        match self.width() {
            0 => is_empty(strip_bom(self.text)),
            1..=COLUMNS_MAX => (0..).map_while(|at| self.cell(at)).all(is_empty),
            _ => false,
        }
    }
}

impl<R: BufRead> Records<R> {
    /// Creates a reader at the start of the text.
    pub fn new(reader: R, layout: Layout) -> Self {
        let (separator, is_spaced) = match layout {
            Layout::Csv { separator, is_spaced } => (separator, is_spaced),
            Layout::Lines | Layout::Values => (b',', false),
        };
        Self {
            reader,
            layout,
            text: Vec::new(),
            cells: Cells::new(separator, is_spaced),
            comment: None,
            is_in_array: false,
            count: 0,
            lines: 0,
            is_in_line: false,
            digest: Digest::new(CrcAlgorithm::Crc64Nvme),
        }
    }

    /// Returns each line that begins with `comment` as a blank record, unless it is part of a quoted column.
    #[must_use]
    pub fn with_comment(self, comment: Option<u8>) -> Self {
        Self { comment, ..self }
    }

    /// The position after the last record read.
    pub fn position(&self) -> RecordPosition {
        RecordPosition { offset: self.digest.get_amount(), lines: self.lines, hash: self.digest.get_state() }
    }

    /// Reads the next record, or returns `None` at the end of the input.
    ///
    /// # Errors
    /// Fails on a read error, or if the record is unterminated or too long to be a row.
    #[allow(clippy::should_implement_trait, reason = "a record borrows from its reader")]
    pub fn next(&mut self) -> Result<Option<Record<'_>>, String> {
        self.text.clear();
        let is_comment = self.comment.is_some()
            && self.reader.fill_buf().map_err(unreadable)?.first() == self.comment.as_ref();
        let found = match self.layout {
            _ if is_comment => {
                self.cells.clear();
                self.read_line()?.then_some((0, 0))
            }
            Layout::Lines => self.read_line()?.then_some((0, self.text.len())),
            Layout::Csv { .. } => self.read_cells()?.then_some((0, self.text.len())),
            Layout::Values => self.read_value()?,
        };

        let before = self.lines;
        self.lines += lines(&self.text);
        self.digest.update(&self.text);
        self.is_in_line = self.text.last().map_or(self.is_in_line, |last| *last != b'\n');
        let Some((from, to)) = found else {
            self.lines += u64::from(std::mem::take(&mut self.is_in_line));
            return Ok(None);
        };

        let line = before + lines(&self.text[..from]) + 1;
        self.count += 1;
        let text = &self.text[from..to];
        let text = text.trim_suffix(b"\n");
        let text = text.trim_suffix(b"\r");
        Ok(Some(Record { number: self.count - 1, line, text, end: self.position(), cells: &self.cells }))
    }

    /// Appends the next line to `text`. Returns false at the end of the input.
    fn read_line(&mut self) -> Result<bool, String> {
        let room = (RECORD_BYTES_MAX - self.text.len()) as u64;
        let taken = (&mut self.reader).take(room).read_until(b'\n', &mut self.text).map_err(unreadable)?;
        self.check_len()?;
        Ok(taken > 0)
    }

    fn check_len(&self) -> Result<(), String> {
        let line = self.lines + 1;
        if self.text.len() < RECORD_BYTES_MAX {
            return Ok(());
        }
        Err(match self.layout {
            Layout::Lines => format!("line {line} is longer than any row can be ({RECORD_BYTES_MAX} bytes)"),
            Layout::Csv { .. } => {
                format!(
                    "the row that begins in line {line} is longer than any row can be: is a quote never closed?"
                )
            }
            Layout::Values => format!(
                "the row that begins in line {line} is longer than any row can be: is a bracket never closed?"
            ),
        })
    }

    /// Reads a CSV row, which continues over further lines while a quoted column is open.
    fn read_cells(&mut self) -> Result<bool, String> {
        self.cells.clear();
        loop {
            let from = self.text.len();
            let has_line = self.read_line()?;
            // Handle blank lines here, because the CSV parser strips a byte-order mark and would treat the empty
            // remainder as the end of the input.
            if from == 0 && (!has_line || strip_bom(&self.text).trim_ascii().is_empty()) {
                return Ok(has_line);
            }
            if self.cells.add(if has_line { &self.text[from..] } else { b"\n" }) {
                if self.text.ends_with(b"\r\n") {
                    self.cells.drop_return();
                }
                return Ok(true);
            }
            if !has_line {
                return Err(format!(
                    "a quote in the row that begins in line {} is never closed",
                    self.lines + 1
                ));
            }
        }
    }

    /// Reads a JSON value and the delimiters before it. Returns the value's start and end offsets in `text`.
    fn read_value(&mut self) -> Result<Option<(usize, usize)>, String> {
        let line = self.lines + 1;
        let unterminated =
            || format!("the JSON that continues in line {line} is unterminated: is the file truncated?");
        loop {
            let Some(&byte) = self.reader.fill_buf().map_err(unreadable)?.first() else {
                return if self.is_in_array { Err(unterminated()) } else { Ok(None) };
            };
            match byte {
                b'[' | b']' if self.is_in_array == (byte == b']') => self.is_in_array = !self.is_in_array,
                b',' | b' ' | b'\t' | b'\r' | b'\n' => {}
                _ => break,
            }
            self.text.push(byte);
            self.reader.consume(1);
            self.check_len()?;
        }

        let from = self.text.len();
        let copied = json::copy_value(&mut self.reader, |byte| {
            self.text.push(byte);
            (self.text.len() < RECORD_BYTES_MAX).ok_or_else(|| std::io::ErrorKind::FileTooLarge.into())
        });
        self.check_len()?;
        match copied {
            Ok(()) => Ok(Some((from, self.text.len()))),
            Err(error) if error.is_io() => Err(unreadable(error.into())),
            Err(error) if error.is_eof() => Err(unterminated()),
            Err(error) => Err(format!(
                "line {} is not valid JSON: {}",
                line + lines(&self.text),
                json::describe(&error)
            )),
        }
    }
}

/// Strips a leading byte-order mark. Files that were concatenated or converted twice have more than one.
fn strip_bom(text: &[u8]) -> &[u8] {
    text.trim_prefix("\u{feff}".as_bytes())
}

fn unreadable(error: std::io::Error) -> String {
    format!("reading the file: {error}")
}

/// Counts the line feeds in `text`.
pub fn lines(text: &[u8]) -> u64 {
    text.iter().filter(|byte| **byte == b'\n').count() as u64
}

/// The state of a scan through a CSV record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CsvState {
    /// At the start of a column, before any opening quote.
    Begin,
    Column,
    Quoted,
    /// After a quote, which closes the column unless another quote follows.
    Quote,
}

impl CsvState {
    fn after(self, byte: u8, separator: u8) -> Self {
        match (self, byte) {
            (Self::Quoted, b'"') => Self::Quote,
            (Self::Quoted, _) | (Self::Begin | Self::Quote, b'"') => Self::Quoted,
            (Self::Begin, b' ') => Self::Begin,
            _ if byte == separator || byte == b'\n' => Self::Begin,
            _ => Self::Column,
        }
    }
}

/// Whether every CSV separator is followed by a space, except before empty or quoted columns.
pub fn is_spaced(text: &[u8], separator: u8) -> bool {
    let mut at = CsvState::Begin;
    let mut is_spaced = false;
    for &[byte, next] in text.array_windows() {
        at = at.after(byte, separator);
        match next {
            _ if at != CsvState::Begin || byte != separator => {}
            b' ' => is_spaced = true,
            _ if next == separator || b"\"\r\n".contains(&next) => {}
            _ => return false,
        }
    }
    is_spaced
}

/// Returns the offset at which text follows a closing quote in a CSV record, if any. The parser would silently drop
/// the quotes and continue.
pub fn stray_quote(text: &[u8], separator: u8, is_spaced: bool) -> Option<usize> {
    if !text.contains(&b'"') {
        return None;
    }
    let mut at = CsvState::Begin;
    (0..text.len()).find(|&index| {
        let before = at;
        at = match text[index] {
            b' ' if before == CsvState::Begin && !is_spaced => CsvState::Column,
            byte => before.after(byte, separator),
        };
        let mut rest = text[index..].iter().take_while(|byte| **byte != separator);
        before == CsvState::Quote && at == CsvState::Column && !rest.all(u8::is_ascii_whitespace)
    })
}

/// The columns of a CSV record, with their quotes removed.
struct Cells {
    reader: Reader,
    separator: u8,
    is_spaced: bool,
    at: CsvState,
    text: Vec<u8>,
    /// The offset in `text` at which each of the first [`COLUMNS_MAX`] columns ends.
    ends: Vec<u32>,
    /// Where the parser writes those offsets.
    new_ends: Vec<usize>,
    count: usize,
    len: usize,
}

impl Cells {
    fn new(separator: u8, is_spaced: bool) -> Self {
        let reader = ReaderBuilder::new().delimiter(separator).terminator(Terminator::Any(b'\n')).build();
        let at = CsvState::Begin;
        let new_ends = vec![0; 256];
        Self {
            reader,
            separator,
            is_spaced,
            at,
            text: Vec::new(),
            ends: Vec::new(),
            new_ends,
            count: 0,
            len: 0,
        }
    }

    fn clear(&mut self) {
        self.at = CsvState::Begin;
        self.ends.clear();
        self.count = 0;
        self.len = 0;
    }

    /// Parses one more line of a record. Returns whether the record is complete.
    fn add(&mut self, line: &[u8]) -> bool {
        // Only the last piece has the line feed that can complete the record.
        line.chunks(PIECE_BYTES).any(|piece| self.add_piece(piece))
    }

    fn add_piece(&mut self, piece: &[u8]) -> bool {
        let unspaced = self.is_spaced.then(|| self.unspaced(piece));
        let mut piece = unspaced.as_deref().unwrap_or(piece);
        // Unquoting never makes a column longer, so this is enough space.
        self.text.resize(self.text.len().max(self.len + piece.len() + 1), 0);
        // The parser would treat an empty piece as the end of the input.
        while !piece.is_empty() {
            let out = &mut self.text[self.len..];
            let (result, read, written, ended) = self.reader.read_record(piece, out, &mut self.new_ends);
            piece = &piece[read..];
            self.len += written;
            self.count += ended;
            let kept = ended.min(COLUMNS_MAX - self.ends.len());
            // A record is much shorter than 4 GiB.
            self.ends.extend(self.new_ends[..kept].iter().map(|end| *end as u32));
            if matches!(result, ReadRecordResult::Record | ReadRecordResult::End) {
                return true;
            }
        }
        false
    }

    /// Removes the spaces at the start of each column.
    fn unspaced(&mut self, line: &[u8]) -> Vec<u8> {
        let is_kept = |byte: &u8| {
            let before = self.at;
            self.at = before.after(*byte, self.separator);
            before != CsvState::Begin || *byte != b' '
        };
        line.iter().copied().filter(is_kept).collect()
    }

    /// Removes the `\r` of a `\r\n` line ending from the last column.
    fn drop_return(&mut self) {
        if self.count <= COLUMNS_MAX
            && let Some(last) = self.ends.last_mut()
        {
            *last -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::rows::{Format, line};

    const CSV: Layout = Layout::Csv { separator: b';', is_spaced: false };

    /// Returns each record's line number and text, and its CSV columns.
    fn all(text: &str, layout: Layout) -> Result<Vec<(u64, String, Vec<String>)>, String> {
        let mut records = Records::new(text.as_bytes(), layout);
        let mut found = Vec::new();
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        while let Some(record) = records.next()? {
            let cells = (0..).map_while(|at| record.cell(at)).map(text).collect();
            found.push((record.line, text(record.text), cells));
        }
        Ok(found)
    }

    #[test]
    fn largest_exported_row_fits_in_a_record() {
        for byte in [1, b'"', 0xFF] {
            for format in [Format::Tsv, Format::Ndjson] {
                let len = line(format, &[byte; KEY_BYTES_MAX], &vec![byte; VALUE_BYTES_MAX]).len();
                assert!(len < RECORD_BYTES_MAX, "{format:?} of byte {byte}: {len}");
            }
        }
    }

    #[test]
    fn position_depends_only_on_the_preceding_input() {
        let position = |text: &str| {
            let mut records = Records::new(text.as_bytes(), Layout::Lines);
            records.next().unwrap();
            records.next().unwrap();
            records.position()
        };
        assert_eq!(position("a\nb\nc\n"), position("a\nb\nother"));
        assert_ne!(position("a\nb\nc\n"), position("b\na\nc\n"));
        assert_eq!(position("a\nb\nc\n").lines, 2);
    }

    #[test]
    fn quoted_columns_may_contain_separators_quotes_and_line_breaks() {
        let many = ["x;"; 50].concat();
        let text = format!("1;\"a;\r\n\"\"b\"\"\"\r\n\r\n2;\"c\r\"\r\n{many}\n3;d");
        let found = all(&text, CSV).unwrap();
        let cells: Vec<_> = found.iter().map(|(line, _, cells)| (*line, cells.join("|"))).collect();
        let many = many.replace(';', "|");
        assert_eq!(
            cells,
            [
                (1, "1|a;\r\n\"b\"".into()),
                (3, String::new()),
                (4, "2|c\r".into()),
                (5, many),
                (6, "3|d".into())
            ]
        );
        assert_eq!(found[0].1, "1;\"a;\r\n\"\"b\"\"\"");
        assert!(all("1;a\n2;\"b\n3;c\n", CSV).is_err_and(|reason| reason.contains("line 2 is never closed")));
    }

    #[test]
    fn columns_may_span_the_pieces_of_a_long_line() {
        let long = "x".repeat(PIECE_BYTES - 2);
        let spaces = " ".repeat(2 * PIECE_BYTES);
        let text = format!("\"{long}\"\"\",{spaces}a,{}b\r\nc\n", "7,".repeat(PIECE_BYTES));
        let found = all(&text, Layout::Csv { separator: b',', is_spaced: true }).unwrap();
        let (_, _, cells) = &found[0];
        assert!(cells[..2] == [format!("{long}\""), "a".into()]);
        assert_eq!(cells[PIECE_BYTES + 1..], ["7", "b"]);
        assert_eq!(found[1].2, ["c"]);
    }

    #[test]
    fn spaces_after_separators_are_stripped_if_all_have_them() {
        let cells = |text: &str| {
            let layout = Layout::Csv { separator: b',', is_spaced: is_spaced(text.as_bytes(), b',') };
            let found = all(text, layout).unwrap();
            found.into_iter().map(|(_, _, cells)| cells.join("|")).collect::<Vec<_>>()
        };
        let spaced = "id, name, n\n1,\" a, \"\"b\"\"\n, c\", 7\n2, \"d, e\",\n";
        assert_eq!(cells(spaced), ["id|name|n", "1| a, \"b\"\n, c|7", "2|d, e|"]);
        assert_eq!(
            cells("1, a,b\n\"x, y\", z,1\n"),
            ["1| a|b", "x, y| z|1"],
            "spaces are kept if only some separators have one"
        );
    }

    #[test]
    fn json_array_elements_may_span_or_share_lines() {
        let texts = |text: &str| {
            let found = all(text, Layout::Values);
            found.map(|found| found.into_iter().map(|(line, text, _)| (line, text)).collect::<Vec<_>>())
        };
        let a = r#"{"a": "]},\"", "b": [1, {}]}"#;
        let b = "{\n}";
        let found =
            [(2, a.to_owned()), (3, b.to_owned()), (5, "[7]".into()), (5, "8".into()), (5, "\"9 \"".into())];
        assert_eq!(texts(&format!("[\n{a},\n  {b}\n,[7], 8,\"9 \"]\n")), Ok(found.to_vec()));
        assert_eq!(texts(&format!("{a}\n{b}")), Ok(vec![(1, a.into()), (2, b.into())]));
        assert_eq!(texts(" [ ] "), Ok(vec![]));
        for (text, lines) in [("[{}]", 1), ("[{},\n{}\n]\n", 3), ("{}\n{}", 2), ("", 0)] {
            let mut records = Records::new(text.as_bytes(), Layout::Values);
            while records.next().unwrap().is_some() {}
            assert_eq!(
                (records.position().lines, records.position().offset),
                (lines, text.len() as u64),
                "{text}"
            );
        }
        for truncated in ["[{}, {}", "[{}", "{", "[{}, \"a"] {
            assert!(texts(truncated).is_err_and(|reason| reason.contains("is unterminated")), "{truncated}");
        }
    }
}
