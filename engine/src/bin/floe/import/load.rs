//! Feeds the input's records to the cluster, and tracks how far the import is guaranteed to have got.
//!
//! Rows are batched per shard (`lanes.rs`). Rows with the same key keep their order, so the last one wins, but
//! different shards acknowledge their rows in any order. The saved progress (the *mark*) is therefore the longest
//! prefix of the file in which every row has been acknowledged or counted as bad. For example, if rows 1, 2 and 4
//! are acknowledged, the mark is after row 2, and a resumed import writes row 4 again.

use super::form::Form;
use super::grid::Doubt;
use super::lanes::{GivenUp, Lanes};
use super::note::{Mark, Note};
use super::repeats::Repeats;
use floe::cli::records::{Record, RecordPosition, Records};

use indicatif::ProgressBar;
use std::collections::VecDeque;
use std::io::BufRead;
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

/// How often progress is saved.
const SAVE_EVERY: Duration = Duration::from_secs(1);
/// The maximum number of records after the mark. The byte window does not limit bad and blank records, which can
/// pile up behind an unacknowledged row.
const RECORDS_MAX: usize = 1 << 20;
/// The maximum number of bad rows that are listed individually.
const LISTED_MAX: usize = 20;

/// A record that has been read but is not yet covered by the mark.
struct Pending {
    /// The line on which the record starts.
    line: u64,
    end: RecordPosition,
    fate: Fate,
}

enum Fate {
    /// The record is not a row, for example a header or a blank line.
    Nothing,
    /// The record cannot be imported, for the given reason.
    Bad(String),
    Awaited,
    Written,
}

/// A running import.
pub struct Load {
    pub lanes: Lanes,
    pub window_bytes: usize,
    pub mark: Mark,
    /// The line numbers and errors of the first rows that could not be imported.
    pub bad: Vec<(u64, String)>,
    pub repeats: Repeats,
    /// The key of the most recently read row.
    pub last: Vec<u8>,
    pub bar: ProgressBar,
    pub note: Option<Note>,
    /// The records after the mark, in file order.
    pending: VecDeque<Pending>,
    /// The number of records that have left `pending` in this run.
    settled: u64,
    saved: Instant,
    /// The kinds of warning that have already been printed.
    doubted: Vec<Discriminant<Doubt>>,
}

impl Load {
    pub fn new(lanes: Lanes, window_bytes: usize, bar: ProgressBar, note: Option<Note>) -> Self {
        Self {
            lanes,
            window_bytes,
            mark: Mark::default(),
            bad: Vec::new(),
            repeats: Repeats::default(),
            last: Vec::new(),
            bar,
            note,
            pending: VecDeque::new(),
            settled: 0,
            saved: Instant::now(),
            doubted: Vec::new(),
        }
    }

    /// Writes all remaining rows.
    ///
    /// # Errors
    /// Returns the reason the import stopped early.
    pub fn all<R: BufRead>(&mut self, records: &mut Records<R>, form: &Form) -> Result<(), String> {
        let read = loop {
            match records.next() {
                Ok(Some(record)) => self.take(&record, form)?,
                Ok(None) => break Ok(()),
                // Still finish importing the rows that precede the error.
                Err(reason) => break Err(reason),
            }
        };
        while self.finish_first()? {}
        read.inspect(|()| self.mark.end = records.place())
    }

    /// Processes one record. Blocks while too much data is in flight.
    fn take(&mut self, record: &Record<'_>, form: &Form) -> Result<(), String> {
        if std::str::from_utf8(record.text).is_err() {
            self.doubt(record.line, Doubt::Encoding);
        }
        let number = self.settled + self.pending.len() as u64;
        let (row, fate) = match form.row(record) {
            None => (None, Fate::Nothing),
            Some(Err(reason)) => (None, Fate::Bad(reason)),
            Some(Ok(row)) => (Some(row), Fate::Written),
        };
        if !matches!(fate, Fate::Nothing) && form.may_be_comment(record) {
            self.doubt(record.line, Doubt::Comment);
        }
        if row.as_ref().is_some_and(|row| form.keeps_quotes(row)) {
            self.doubt(record.line, Doubt::KeptQuotes);
        }
        if let Some(doubt) = row.as_ref().and(form.grid).and_then(|grid| grid.doubt(record)) {
            self.doubt(record.line, doubt);
        }

        self.pending.push_back(Pending { line: record.line, end: record.end, fate });
        if let Some((key, value)) = row {
            self.repeats.add(record.line, &key);
            key.as_ref().clone_into(&mut self.last);
            self.lanes.add(number, &key, &value).map_err(|given_up| self.given_up(given_up))?;
            self.pending[(number - self.settled) as usize].fate = Fate::Awaited;
        }

        self.record_written();
        while self.lanes.bytes() > self.window_bytes || self.pending.len() > RECORDS_MAX {
            self.finish_first()?;
        }
        Ok(())
    }

    /// Waits for the oldest pending record's lane, if that record is unacknowledged. Returns false if no record is
    /// pending.
    fn finish_first(&mut self) -> Result<bool, String> {
        let Some(first) = self.pending.front() else { return Ok(false) };
        if let Fate::Awaited = first.fate {
            self.lanes.await_oldest().map_err(|given_up| self.given_up(given_up))?;
        }
        self.record_written();
        Ok(true)
    }

    /// Advances the mark past the leading records whose outcome is known, and saves it periodically.
    fn record_written(&mut self) {
        for number in self.lanes.take_done() {
            self.pending[(number - self.settled) as usize].fate = Fate::Written;
        }

        let before = self.settled;
        let is_settled = |record: &mut Pending| !matches!(record.fate, Fate::Awaited);
        while let Some(Pending { line, end, fate }) = self.pending.pop_front_if(is_settled) {
            match fate {
                Fate::Bad(reason) => {
                    self.mark.bad += 1;
                    self.list_bad(line, reason);
                }
                Fate::Written => self.mark.rows += 1,
                Fate::Nothing | Fate::Awaited => {}
            }
            self.mark.end = end;
            self.settled += 1;
        }

        if self.settled > before && self.saved.elapsed() >= SAVE_EVERY {
            self.saved = Instant::now();
            self.save();
            let message = match self.lanes.take_trouble() {
                Some(trouble) => format!("tried again: {trouble}"),
                None => format!("{} rows", self.mark.rows),
            };
            self.bar.set_message(message);
        }
    }

    /// Saves the progress. If that fails, the import continues but cannot be resumed.
    pub fn save(&mut self) {
        let Some(Err(reason)) = self.note.as_ref().map(|note| note.save(&self.mark)) else { return };
        self.note = None;
        self.say(&format!("{reason}: an interrupted import will restart from the beginning"));
    }

    /// Warns that a line may have been misinterpreted, once per kind of warning.
    fn doubt(&mut self, line: u64, doubt: Doubt) {
        if !self.doubted.contains(&discriminant(&doubt)) {
            self.doubted.push(discriminant(&doubt));
            self.say(&format!("line {line} {doubt}"));
        }
    }

    /// Prints a line above the progress bar.
    fn say(&self, line: &str) {
        self.bar.suspend(|| eprintln!("{line}"));
    }

    pub fn list_bad(&mut self, line: u64, reason: String) {
        if self.bad.len() < LISTED_MAX {
            self.bad.push((line, reason));
        }
    }

    fn given_up(&self, GivenUp { row, reason }: GivenUp) -> String {
        let line = self.pending[(row - self.settled) as usize].line;
        format!("line {line} can't be written: {reason}")
    }
}
