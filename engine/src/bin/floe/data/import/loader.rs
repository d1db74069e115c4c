//! Feeds the input's records to the cluster, and tracks how far the import is guaranteed to have got.
//!
//! Rows are batched per shard (`lanes.rs`). Rows with the same key keep their order, so the last one wins, but
//! different shards acknowledge their rows in any order. The saved progress (the *resume point*) is therefore the
//! longest prefix of the file in which every row has been acknowledged or counted as bad. For example, if rows 1, 2 and
//! 4 are acknowledged, the resume point is after row 2, and a resumed import writes row 4 again.

use super::duplicates::DuplicateCounter;
use super::lanes::{Lanes, WriteFailure};
use super::parser::RowParser;
use super::progress_file::{ProgressFile, ResumePoint};
use super::table_shape::RowWarning;
use floe::cli::records::{Record, RecordPosition, Records};

use indicatif::ProgressBar;
use std::collections::VecDeque;
use std::io::BufRead;
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

/// How often progress is saved.
const SAVE_EVERY: Duration = Duration::from_secs(1);
/// The maximum number of records after the resume point, which can pile up behind one unacknowledged row.
const RECORDS_MAX: usize = 1 << 20;
/// How many of them may be bad or blank. The byte window does not limit these, and each bad one holds a message.
const NON_ROWS_MAX: usize = 1 << 16;
/// The maximum number of bad rows that are listed individually.
const LISTED_MAX: usize = 20;

/// A record that has been read but is not yet covered by the resume point.
struct PendingRecord {
    /// The line on which the record starts.
    line: u64,
    end: RecordPosition,
    state: RecordState,
}

enum RecordState {
    /// The record is not a row, for example a header or a blank line.
    Skipped,
    /// The record cannot be imported, for the given reason.
    Bad(String),
    InFlight,
    Written,
}

/// A running import.
pub struct Loader {
    pub lanes: Lanes,
    pub window_bytes: usize,
    pub resume_point: ResumePoint,
    /// The line numbers and errors of the first rows that could not be imported.
    pub bad_rows: Vec<(u64, String)>,
    pub duplicates: DuplicateCounter,
    /// The key of the most recently read row.
    pub last_key: Vec<u8>,
    pub bar: ProgressBar,
    pub progress_file: Option<ProgressFile>,
    /// The records after the resume point, in file order.
    pending: VecDeque<PendingRecord>,
    /// The number of records in `pending` that are skipped or bad.
    non_rows: usize,
    /// The number of records that have left `pending` in this run.
    settled: u64,
    saved_at: Instant,
    /// The kinds of warning that have already been printed.
    warned: Vec<Discriminant<RowWarning>>,
}

impl Loader {
    pub fn new(
        lanes: Lanes,
        window_bytes: usize,
        bar: ProgressBar,
        progress_file: Option<ProgressFile>,
    ) -> Self {
        Self {
            lanes,
            window_bytes,
            resume_point: ResumePoint::default(),
            bad_rows: Vec::new(),
            duplicates: DuplicateCounter::default(),
            last_key: Vec::new(),
            bar,
            progress_file,
            pending: VecDeque::new(),
            non_rows: 0,
            settled: 0,
            saved_at: Instant::now(),
            warned: Vec::new(),
        }
    }

    /// Writes all remaining rows.
    ///
    /// # Errors
    /// Returns the reason the import stopped early.
    pub fn write_all<R: BufRead>(
        &mut self,
        records: &mut Records<R>,
        parser: &RowParser,
    ) -> Result<(), String> {
        let read = loop {
            match records.next() {
                Ok(Some(record)) => self.process(&record, parser)?,
                Ok(None) => break Ok(()),
                // Still finish importing the rows that precede the error.
                Err(reason) => break Err(reason),
            }
        };
        while self.await_oldest_record()? {}
        debug_assert_eq!(self.lanes.bytes(), 0, "rows are unacknowledged, but no record is pending");
        read?;
        self.resume_point.end = records.position();
        Ok(())
    }

    /// Processes one record. Blocks while too much data is in flight.
    fn process(&mut self, record: &Record<'_>, parser: &RowParser) -> Result<(), String> {
        if std::str::from_utf8(record.text).is_err() {
            self.warn(record.line, RowWarning::Encoding);
        }
        let number = self.settled + self.pending.len() as u64;
        let (row, state) = match parser.row(record) {
            None => (None, RecordState::Skipped),
            Some(Err(reason)) => (None, RecordState::Bad(reason)),
            Some(Ok(row)) => (Some(row), RecordState::Written),
        };
        if !matches!(state, RecordState::Skipped) && parser.may_be_comment(record) {
            self.warn(record.line, RowWarning::Comment);
        }
        if row.as_ref().is_some_and(|row| parser.keeps_quotes(row)) {
            self.warn(record.line, RowWarning::KeptQuotes);
        }
        if let Some(warning) =
            row.as_ref().and(parser.table_shape).and_then(|table_shape| table_shape.warning(record))
        {
            self.warn(record.line, warning);
        }

        self.pending.push_back(PendingRecord { line: record.line, end: record.end, state });
        self.non_rows += usize::from(row.is_none());
        if let Some((key, value)) = row {
            self.duplicates.add(record.line, &key);
            key.as_ref().clone_into(&mut self.last_key);
            self.lanes.add(number, &key, &value).map_err(|failure| self.describe_failure(failure))?;
            self.pending[(number - self.settled) as usize].state = RecordState::InFlight;
        }

        self.advance_resume_point();
        while self.lanes.bytes() > self.window_bytes
            || self.pending.len() > RECORDS_MAX
            || self.non_rows > NON_ROWS_MAX
        {
            self.await_oldest_record()?;
        }
        Ok(())
    }

    /// Waits for the oldest pending record's lane, if that record is unacknowledged. Returns false if no record is
    /// pending.
    fn await_oldest_record(&mut self) -> Result<bool, String> {
        let Some(first) = self.pending.front() else { return Ok(false) };
        if let RecordState::InFlight = first.state {
            self.lanes.await_oldest().map_err(|failure| self.describe_failure(failure))?;
        }
        self.advance_resume_point();
        Ok(true)
    }

    /// Advances the resume point past the leading records whose outcome is known, and saves it periodically.
    fn advance_resume_point(&mut self) {
        for number in self.lanes.take_acknowledged() {
            self.pending[(number - self.settled) as usize].state = RecordState::Written;
        }

        let before = self.settled;
        let is_settled = |record: &mut PendingRecord| !matches!(record.state, RecordState::InFlight);
        while let Some(PendingRecord { line, end, state }) = self.pending.pop_front_if(is_settled) {
            match state {
                RecordState::Bad(reason) => {
                    self.non_rows -= 1;
                    self.resume_point.bad += 1;
                    self.list_bad(line, reason);
                }
                RecordState::Written => self.resume_point.rows += 1,
                RecordState::Skipped => self.non_rows -= 1,
                RecordState::InFlight => {}
            }
            debug_assert!(
                end.offset >= self.resume_point.end.offset,
                "the checkpoint moves back from {:?} to {end:?}",
                self.resume_point.end
            );
            self.resume_point.end = end;
            self.settled += 1;
        }

        if self.settled > before && self.saved_at.elapsed() >= SAVE_EVERY {
            self.saved_at = Instant::now();
            self.save();
            let message = match self.lanes.take_retry_error() {
                Some(retry_error) => format!("retrying: {retry_error}"),
                None => format!("{} rows", self.resume_point.rows),
            };
            self.bar.set_message(message);
        }
    }

    /// Saves the progress. If that fails, the import continues but cannot be resumed.
    pub fn save(&mut self) {
        let Some(Err(reason)) =
            self.progress_file.as_ref().map(|progress_file| progress_file.save(&self.resume_point))
        else {
            return;
        };
        self.progress_file = None;
        self.print_line(&format!("{reason}: an interrupted import will restart from the beginning"));
    }

    /// Warns that a line may have been misinterpreted, once per kind of warning.
    fn warn(&mut self, line: u64, warning: RowWarning) {
        if !self.warned.contains(&discriminant(&warning)) {
            self.warned.push(discriminant(&warning));
            self.print_line(&format!("line {line} {warning}"));
        }
    }

    /// Prints a line above the progress bar.
    fn print_line(&self, line: &str) {
        self.bar.suspend(|| eprintln!("{line}"));
    }

    pub fn list_bad(&mut self, line: u64, reason: String) {
        if self.bad_rows.len() < LISTED_MAX {
            self.bad_rows.push((line, reason));
        }
    }

    fn describe_failure(&self, WriteFailure { row, reason }: WriteFailure) -> String {
        let line = self.pending[(row - self.settled) as usize].line;
        format!("line {line} can't be written: {reason}")
    }
}
