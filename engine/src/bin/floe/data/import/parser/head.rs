//! [`Head`] is the beginning of the input. It tells the format and the separator, and yields the sample of records.

use super::{LayoutOptions, is_named};
use crate::data::formats::Format;
use crate::data::import::sample::Sample;
use floe::cli::records::{COLUMNS_MAX, Layout, RECORD_BYTES_MAX, Record, Records, is_spaced, stray_quote};
use floe::cli::rows::too_many_columns;
use serde_json::value::RawValue;
use std::cell::LazyCell;

/// The maximum number of records sampled for detection.
const SAMPLE_MAX: usize = 100;

/// The evidence for a separator, strongest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SeparatorFit {
    /// Whether the first record has a column that `--key` names.
    names_the_key: bool,
    /// The number of records with the most common number of columns.
    regular_records: usize,
    /// The number of records in which no text follows a closing quote.
    intact_records: usize,
}

/// The beginning of the input.
pub struct Head<'a> {
    pub text: &'a [u8],
    /// Whether this is the entire input.
    pub is_whole: bool,
}

impl Head<'_> {
    pub(super) fn format(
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
        let separator = || match options.separator {
            Some(separator) => Ok(Some(separator)),
            None if is_tsv && text.contains(&b'\t') => Ok(Some(b'\t')),
            None => self.separator(&options.key),
        };
        let separator = LazyCell::new(separator);
        // A program that writes a header usually also quotes the columns that need it.
        let is_named = options.key.iter().chain(&options.value).any(|columns| is_named(columns));
        let has_quotes = options.escaped.is_none() && (is_named || self.is_quoted());
        let tabbed = if has_quotes { Format::Csv } else { Format::Tsv };

        let format = match (options.format, by_extension) {
            (Some(Format::Tsv | Format::Ndjson), _) if options.separator.is_some() => {
                return Err("--separator applies only to CSV".into());
            }
            _ if options.separator.is_some() => Format::Csv,
            (Some(format), _) | (None, Some(format @ (Format::Csv | Format::Ndjson))) => format,
            (None, None) if is_json => Format::Ndjson,
            (None, _) => match separator.clone()? {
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
                let separator = separator.clone()?.unwrap_or(b',');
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
    ///
    /// # Errors
    /// Two separators fit equally well, and the names in `key` don't decide between them.
    fn separator(&self, key: &[String]) -> Result<Option<u8>, String> {
        if let Some(separator) = named_separator(self.text) {
            return Ok(Some(separator));
        }
        let fits = Vec::from_iter(b"\t;,|".iter().filter_map(|&byte| Some((self.fit_of(byte, key)?, byte))));
        let best = fits.iter().map(|(fit, _)| fit).max();
        match Vec::from_iter(fits.iter().filter(|(fit, _)| Some(fit) == best).map(|(_, byte)| *byte))[..] {
            [] => Ok(None),
            // Text has no tabs, so they separate columns that may contain the other bytes.
            [only] | [only @ b'\t', ..] => Ok(Some(only)),
            [one, other, ..] => Err(format!(
                "is the separator '{0}' or '{1}'? Specify --separator '{0}' or --separator '{1}'",
                one as char, other as char
            )),
        }
    }

    /// How well a separator fits, or `None` if it does not divide most records alike.
    fn fit_of(&self, separator: u8, key: &[String]) -> Option<SeparatorFit> {
        let mut widths = Vec::new();
        let mut fit = SeparatorFit { names_the_key: false, regular_records: 0, intact_records: 0 };
        self.visit_first_records(Layout::Csv { separator, is_spaced: true }, |record| {
            widths.push(record.width());
            fit.intact_records += usize::from(stray_quote(record.text, separator, true).is_none());
            let is_key = |cell: &[u8]| {
                let mut names = key.iter().flat_map(|names| names.split(',')).filter(|name| is_named(name));
                names.any(|name| cell.trim_ascii().eq_ignore_ascii_case(name.trim().as_bytes()))
            };
            fit.names_the_key |= widths.len() == 1 && (0..).map_while(|at| record.cell(at)).any(is_key);
            true
        });
        let counted =
            widths.iter().map(|width| (widths.iter().filter(|other| *other == width).count(), *width));
        let (count, width) = counted.max()?;
        (width > 1 && 2 * count > widths.len()).then_some(SeparatorFit { regular_records: count, ..fit })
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
    pub(super) fn sample(&self, layout: Layout, format: Format) -> Result<Vec<Sample>, String> {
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

/// Returns the separator declared by a first line such as `sep=;`, a convention that spreadsheets use.
fn named_separator(text: &[u8]) -> Option<u8> {
    let (separator, rest) = text.strip_prefix(b"sep=")?.split_first()?;
    let mut rest = rest.iter().take_while(|byte| **byte != b'\n');
    rest.all(|byte| byte.is_ascii_whitespace() || byte == separator || b",;".contains(byte))
        .then_some(*separator)
}
