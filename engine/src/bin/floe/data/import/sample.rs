//! The first records of the input, from which `parser.rs` detects its layout.
//!
//! A line of separators has a column for each of its bytes, so a column costs only four bytes here, and a sample ends
//! early if its records are very wide.

use crate::data::formats::Format;
use floe::KEY_BYTES_MAX;
use floe::cli::records::{COLUMNS_MAX, Record};
use floe::cli::rows::{is_json_array, visit_json};
use std::borrow::Cow;

/// Detection looks only at the beginning of a column, because no name or number is this long.
const CELL_BYTES_MAX: usize = KEY_BYTES_MAX;

/// A record sampled for detection.
pub struct Sample {
    pub number: u64,
    pub line: u64,
    pub text: Vec<u8>,
    /// The record's columns, one after another, and the offset at which each ends. A JSON object has none.
    cells: Vec<u8>,
    ends: Vec<u32>,
}

impl Sample {
    /// Returns `None` if the record has more than [`COLUMNS_MAX`] columns.
    pub fn of(record: &Record<'_>, format: Format) -> Option<Self> {
        let mut cells = Vec::new();
        let mut ends = Vec::new();
        let mut width = 0;
        let mut add = |cell: &[u8]| {
            width += 1;
            if width <= COLUMNS_MAX {
                let cell = cell.trim_ascii();
                cells.extend_from_slice(&cell[..cell.len().min(CELL_BYTES_MAX)]);
                // A record is much shorter than 4 GiB.
                ends.push(cells.len() as u32);
            }
        };
        match format {
            Format::Csv if record.width() > COLUMNS_MAX => return None,
            Format::Csv => {
                for cell in (0..).map_while(|at| record.cell(at)) {
                    add(cell);
                }
            }
            Format::Tsv => {
                for cell in record.text.split(|&byte| byte == b'\t').take(COLUMNS_MAX + 1) {
                    add(cell);
                }
            }
            Format::Ndjson if is_json_array(record.text) => {
                let visited = visit_json(record.text, |_, value| {
                    let raw = value.get();
                    let string =
                        raw.starts_with('"').then(|| serde_json::from_str::<String>(raw).ok()).flatten();
                    add(string.as_deref().unwrap_or(raw).as_bytes());
                });
                if visited.is_err() {
                    ends.clear();
                }
            }
            Format::Ndjson => {}
        }
        (width <= COLUMNS_MAX).then(|| Self {
            number: record.number,
            line: record.line,
            text: record.text.into(),
            cells,
            ends,
        })
    }

    /// The number of columns.
    pub fn width(&self) -> usize {
        self.ends.len()
    }

    /// The column with this zero-based index, without surrounding whitespace.
    pub fn cell(&self, at: usize) -> Option<Cow<'_, str>> {
        let end = *self.ends.get(at)? as usize;
        let start = at.checked_sub(1).map_or(0, |before| self.ends[before] as usize);
        Some(match String::from_utf8_lossy(&self.cells[start..end]) {
            Cow::Borrowed(cell) => cell.trim().into(),
            Cow::Owned(cell) => cell.trim().to_owned().into(),
        })
    }

    pub fn cells(&self) -> impl Iterator<Item = Cow<'_, str>> {
        (0..).map_while(|at| self.cell(at))
    }

    /// The number of columns that are not empty.
    pub fn filled(&self) -> usize {
        self.cells().filter(|cell| !cell.is_empty()).count()
    }

    /// The number of columns up to the last one that is not empty.
    pub fn extent(&self) -> usize {
        self.cells().enumerate().filter(|(_, cell)| !cell.is_empty()).last().map_or(0, |(at, _)| at + 1)
    }

    /// Whether the record has a header cell or a JSON field with this name.
    pub fn has_name(&self, name: &str) -> bool {
        let mut has_field = false;
        self.find(name).is_some()
            || visit_json(&self.text, |field, _| has_field |= field == Some(name)).is_ok() && has_field
    }

    /// Finds a column by name. An exact match is preferred to a case-insensitive one.
    pub fn find(&self, name: &str) -> Option<usize> {
        let exact = self.cells().position(|cell| cell == name);
        let name = name.to_lowercase();
        exact.or_else(|| self.cells().position(|cell| cell.to_lowercase() == name))
    }

    /// Whether the record is a JSON object with exactly the two fields that `floe export` writes.
    pub fn is_exported_object(&self) -> bool {
        let mut keys = 0;
        let mut values = 0;
        let mut others = 0;
        let visited = visit_json(&self.text, |name, _| match name {
            Some("key" | "key_hex") => keys += 1,
            Some("value" | "value_hex") => values += 1,
            _ => others += 1,
        });
        visited.is_ok() && (keys, values, others) == (1, 1, 0)
    }
}
