//! Rows on their way from a file into a cluster, and how far the import is with certainty.
//!
//! Rows are batched per shard (`lanes.rs`), in which those of a key keep the order of the file: the last one wins. They
//! are acknowledged in any order. What counts as done is the longest beginning of the file of which every row was
//! acknowledged (or is bad, and counted).

use super::form::Form;
use super::grid::Doubt;
use super::lanes::{GivenUp, Lanes};
use super::note::{Mark, Note};
use super::repeats::Repeats;
use floe::cli::records::{Place, Record, Records};

use indicatif::ProgressBar;
use std::collections::VecDeque;
use std::io::BufRead;
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

/// How often the note is written.
const SAVE_EVERY: Duration = Duration::from_secs(1);
/// Records whose fate isn't known, at the most: bad ones and empty ones pile up behind one that waits.
const RECORDS_MAX: usize = 1 << 20;
/// Bad rows that are listed in full.
const LISTED_MAX: usize = 20;

/// A record that was read, in the order of the file.
struct Pending {
    /// In which it begins.
    line: u64,
    end: Place,
    fate: Fate,
}

enum Fate {
    /// It is not a row.
    Nothing,
    /// It can't be a row: why.
    Bad(String),
    Awaited,
    Written,
}

/// An import that runs.
pub struct Load {
    pub lanes: Lanes,
    pub window_bytes: usize,
    pub mark: Mark,
    /// The first rows that can't be imported: their lines, and the reasons.
    pub bad: Vec<(u64, String)>,
    pub repeats: Repeats,
    /// Key of the row that was read last.
    pub last: Vec<u8>,
    pub bar: ProgressBar,
    pub note: Option<Note>,
    /// Those after the mark.
    pending: VecDeque<Pending>,
    /// How many came before them since the start.
    settled: u64,
    saved: Instant,
    /// Which doubts were said.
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

    /// Writes all rows that are still to come.
    ///
    /// # Errors
    /// Why it ended before the last one.
    pub fn all<R: BufRead>(&mut self, records: &mut Records<R>, form: &Form) -> Result<(), String> {
        let read = loop {
            match records.next() {
                Ok(Some(record)) => self.take(&record, form)?,
                Ok(None) => break Ok(()),
                // What comes before that place is imported all the same.
                Err(reason) => break Err(reason),
            }
        };
        while self.finish_first()? {}
        read.inspect(|()| self.mark.end = records.place())
    }

    /// A row, a bad one, or none. Waits while too much is under way.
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
        self.note_written();
        while self.lanes.bytes() > self.window_bytes || self.pending.len() > RECORDS_MAX {
            self.finish_first()?;
        }
        Ok(())
    }

    /// Waits for the oldest record's lane, if its fate isn't known; false if there is no record.
    fn finish_first(&mut self) -> Result<bool, String> {
        let Some(first) = self.pending.front() else { return Ok(false) };
        if let Fate::Awaited = first.fate {
            self.lanes.await_oldest().map_err(|given_up| self.given_up(given_up))?;
        }
        self.note_written();
        Ok(true)
    }

    /// Moves the mark beyond all records whose fate is known.
    fn note_written(&mut self) {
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

    /// Writes the note. Without one the import goes on, but can't be gone on with.
    pub fn save(&mut self) {
        let Some(Err(reason)) = self.note.as_ref().map(|note| note.save(&self.mark)) else { return };
        self.note = None;
        self.say(&format!("{reason}: if this import is cut, the next one begins anew"));
    }

    /// Says once that a line may mean something else than it is taken for.
    fn doubt(&mut self, line: u64, doubt: Doubt) {
        if !self.doubted.contains(&discriminant(&doubt)) {
            self.doubted.push(discriminant(&doubt));
            self.say(&format!("line {line} {doubt}"));
        }
    }

    /// Above the bar.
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
