//! Checks that a CSV or TSV record has the shape of its table.
//!
//! A stray quote joins rows, and a stray separator shifts columns. A record that is definitely malformed is
//! rejected as a bad row. One that is well-formed but looks like such an accident is imported with a warning.

use crate::output::counted;
use floe::cli::records::{COLUMNS_MAX, Layout, Record, lines, stray_quote};
use floe::cli::rows::too_many_columns;

/// The expected number of columns in a table's rows.
#[derive(Clone, Copy, Debug)]
pub struct TableShape {
    layout: Layout,
    /// The number of columns in the header, if there is one.
    header_width: Option<usize>,
    /// The most common number of columns among the first rows.
    usual_width: usize,
}

impl TableShape {
    /// `widths` holds the number of columns in each of the first rows.
    pub fn new(layout: Layout, header_width: Option<usize>, widths: &[usize]) -> Self {
        let count = |width: usize| widths.iter().filter(|other| **other == width).count();
        let usual_width =
            widths.iter().copied().max_by_key(|&width| (count(width), Some(width) == header_width));
        Self { layout, header_width, usual_width: usual_width.or(header_width).unwrap_or(0) }
    }

    /// Checks a record's quotes and number of columns.
    ///
    /// # Errors
    /// Returns the reason the record's columns cannot be trusted.
    pub fn check(&self, record: &Record<'_>) -> Result<(), String> {
        let Some(fault) = self.quote_fault(record).or_else(|| self.width_fault(record)) else {
            return Ok(());
        };
        Err(match lines(record.text) {
            0 => fault,
            more => format!(
                "{fault}; quotes join lines {} to {}, and none is imported",
                record.line,
                record.line + more
            ),
        })
    }

    fn quote_fault(&self, record: &Record<'_>) -> Option<String> {
        let Layout::Csv { separator, is_spaced } = self.layout else { return None };
        let at = stray_quote(record.text, separator, is_spaced)?;
        let advice = match separator {
            b'\t' => "--format tsv treats quotes as text",
            _ => "a quote within quotes is written \"\"",
        };
        Some(match lines(&record.text[..at]) {
            0 => format!("text follows a closing quote ({advice})"),
            more => {
                format!(
                    "its quote is closed in line {}, where text follows it ({advice})",
                    record.line + more
                )
            }
        })
    }

    fn width_fault(&self, record: &Record<'_>) -> Option<String> {
        // A shorter record cannot have too many columns, which saves counting them.
        if record.text.len() >= COLUMNS_MAX && self.width(record) > COLUMNS_MAX {
            return Some(format!("it {}", too_many_columns()));
        }
        let header_width = self.header_width?;
        let width = self.width(record);
        // Some programs end every row with a separator, which is harmless. If only this row has one, its columns
        // have probably been shifted.
        let is_padded = || width <= self.usual_width && self.is_empty_from(record, header_width);
        (width > header_width && !is_padded()).then(|| {
            format!(
                "it has {width} columns, and the header {header_width}: a separator within a column needs quotes"
            )
        })
    }

    /// Returns what is suspicious, if anything, about a row that passes [`TableShape::check`].
    pub fn warning(&self, record: &Record<'_>) -> Option<RowWarning> {
        let width = self.width(record);
        let usual_width = self.usual_width;
        if width != usual_width && Some(width) != self.header_width {
            return Some(RowWarning::Width { width, usual_width });
        }
        let Layout::Csv { separator, .. } = self.layout else { return None };
        let is_row = |line: &[u8]| line.split(|byte| *byte == separator).count() == width;
        let joins_rows =
            width > 1 && record.text.contains(&b'\n') && record.text.split(|byte| *byte == b'\n').all(is_row);
        joins_rows.then_some(RowWarning::JoinedRows)
    }

    fn width(&self, record: &Record<'_>) -> usize {
        match self.layout {
            Layout::Csv { .. } => record.width(),
            Layout::Lines | Layout::Values => record.text.iter().filter(|byte| **byte == b'\t').count() + 1,
        }
    }

    fn is_empty_from(&self, record: &Record<'_>, from: usize) -> bool {
        let is_empty = |cell: &[u8]| cell.trim_ascii().is_empty();
        match self.layout {
            Layout::Csv { .. } => (from..).map_while(|at| record.cell(at)).all(is_empty),
            Layout::Lines | Layout::Values => {
                record.text.split(|byte| *byte == b'\t').skip(from).all(is_empty)
            }
        }
    }
}

/// A reason a row may have been misinterpreted. Each kind is reported once, after the line number.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum RowWarning {
    #[error(
        "isn't UTF-8, and is imported unchanged; to convert it, specify an encoding such as --encoding windows-1252"
    )]
    Encoding,
    #[error("has a column in quotes, which are kept as part of it; --format csv removes them")]
    KeptQuotes,
    #[error("has {} where most rows have {usual_width}, and is imported: check that none is shifted", counted(.width, "column"))]
    Width { width: usize, usual_width: usize },
    #[error(
        "has a column in quotes whose lines look like rows, and is imported as one row: check its quotes"
    )]
    JoinedRows,
    #[error("begins with #, and is treated as a row; --comment '#' skips such lines")]
    Comment,
}
