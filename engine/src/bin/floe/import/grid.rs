//! Whether a record of CSV or TSV fits its table.
//!
//! A stray quote joins rows, and a stray separator shifts columns. A record that is surely malformed is a bad row. One
//! that is well-formed but looks like such an accident is imported, with a warning.

use floe::cli::records::{Layout, Record, lines, stray_quote};

/// The columns that a table's rows should have.
#[derive(Clone, Copy, Debug)]
pub struct Grid {
    layout: Layout,
    /// Columns of the header, if there is one.
    named: Option<usize>,
    /// Columns of most of the first rows.
    usual: usize,
}

impl Grid {
    /// `widths` has the number of columns of each of the first rows.
    pub fn new(layout: Layout, named: Option<usize>, widths: &[usize]) -> Self {
        let count = |width: usize| widths.iter().filter(|other| **other == width).count();
        let usual = widths.iter().copied().max_by_key(|&width| (count(width), Some(width) == named));
        Self { layout, named, usual: usual.or(named).unwrap_or(0) }
    }

    /// # Errors
    /// Why the record's columns can't be trusted.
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
        let cure = match separator {
            b'\t' => "--format tsv takes quotes as text",
            _ => "a quote within quotes is written \"\"",
        };
        Some(match lines(&record.text[..at]) {
            0 => format!("text follows a closing quote ({cure})"),
            more => {
                format!("its quote is closed in line {}, where text follows it ({cure})", record.line + more)
            }
        })
    }

    fn width_fault(&self, record: &Record<'_>) -> Option<String> {
        let (named, width) = (self.named?, self.width(record));
        // Some programs end each row with a separator. In a single row, that is what a shift leaves.
        let is_padded = || width <= self.usual && self.is_empty_from(record, named);
        (width > named && !is_padded()).then(|| {
            format!(
                "it has {width} columns, and the header {named}: a separator within a column needs quotes"
            )
        })
    }

    /// What is odd about a row that passes [`Grid::check`].
    pub fn doubt(&self, record: &Record<'_>) -> Option<Doubt> {
        let (width, usual) = (self.width(record), self.usual);
        if width != usual && Some(width) != self.named {
            return Some(Doubt::Width { width, usual });
        }
        let Layout::Csv { separator, .. } = self.layout else { return None };
        let is_row = |line: &[u8]| line.split(|byte| *byte == separator).count() == width;
        let joins_rows =
            width > 1 && record.text.contains(&b'\n') && record.text.split(|byte| *byte == b'\n').all(is_row);
        joins_rows.then_some(Doubt::JoinedRows)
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

/// Why a row may mean something else than it is taken for. Each kind is said once, behind the line's number.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum Doubt {
    #[error("isn't UTF-8, and taken as it is; --encoding windows-1252 or another one converts the text")]
    Encoding,
    #[error("has a column in quotes, which belong to it; --format csv takes them off")]
    KeptQuotes,
    #[error("has {width} columns where most rows have {usual}, and is imported: check that none is shifted")]
    Width { width: usize, usual: usize },
    #[error(
        "has a column in quotes whose lines look like rows, and is imported as one row: check its quotes"
    )]
    JoinedRows,
}
