//! Generates the operations of each workload. Both engines replay the same script.

use std::io::{self, Write};
use std::ops::Range;

use super::WorkloadKind;
use crate::components::store::rows::{Rows, mixed};

/// The length of the timestamp at the end of a versioned key, and of the prefix before it.
pub const VERSION_BYTES: usize = 8;
pub const PREFIX_BYTES: usize = 19;
const BLOB_BYTES: usize = 1_000_000;
/// A batch is committed when it has this many operations or bytes.
const BATCH_OPS: usize = 1000;
const BATCH_BYTES: usize = 256 << 10;

/// An operation. A value is a range of [`Script::values`].
pub enum Step {
    Put(Vec<u8>, Range<usize>),
    DeleteRange(Vec<u8>, Vec<u8>),
    /// Writes the puts and deletes since the last commit, and syncs them.
    Commit,
    /// Gets a row, and expects this value.
    Get(Vec<u8>, Range<usize>),
    /// Reads the first row with a prefix, and expects this value or no row.
    Seek(Vec<u8>, Option<Range<usize>>),
    /// Scans the keys with a prefix, and expects this many.
    CountKeys(Vec<u8>, usize),
}

pub struct Script {
    pub values: Vec<u8>,
    pub steps: Vec<Step>,
    /// The size of all rows that are put, and of those that remain at the end.
    pub put_bytes: u64,
    pub live_bytes: u64,
    batch_ops: usize,
    batch_bytes: usize,
}

fn value(number: u64, len: usize) -> Range<usize> {
    Rows::offset_of(number)..Rows::offset_of(number) + len
}

/// Returns a key prefix of [`PREFIX_BYTES`]. Consecutive rows are far apart.
fn scattered(row: u64) -> Vec<u8> {
    format!("r/{:016x}/", mixed(row) << 16 | row & 0xFFFF).into()
}

impl Script {
    /// Generates a workload that loads about `bytes` of rows.
    pub fn new(kind: WorkloadKind, bytes: u64) -> Self {
        let values = Rows::new(1, BLOB_BYTES).pieces;
        let mut script =
            Self { values, steps: Vec::new(), put_bytes: 0, live_bytes: 0, batch_ops: 0, batch_bytes: 0 };
        script.live_bytes = match kind {
            WorkloadKind::TimeSeries => script.time_series(bytes / 500),
            WorkloadKind::Versioned => script.versioned(bytes / 127 / 4),
            WorkloadKind::Blobs => script.blobs(bytes.div_ceil(BLOB_BYTES as u64)),
            WorkloadKind::SoftDeletes => script.soft_deletes(bytes / 10_000),
        };
        script.commit();
        script
    }

    /// Appends four windows of rows, and deletes the oldest fifty times per window.
    fn time_series(&mut self, window: u64) -> u64 {
        let key = |time: u64| format!("t/{time:018}").into_bytes();
        for time in 0..4 * window {
            self.put(key(time), value(time, 480));
            if time >= window && (time + 1) % (window / 50) == 0 {
                self.steps.push(Step::DeleteRange(key(0), key(time + 1 - window)));
            }
        }
        self.commit();
        let newest = 4 * window - 1;
        self.steps.push(Step::Get(key(newest), value(newest, 480)));
        window * 500
    }

    /// Writes four versions per row on average, newest first in key order. Then it seeks ten times per put, and
    /// every fifth seek is for a row that does not exist.
    fn versioned(&mut self, rows: u64) -> u64 {
        let mut newest = vec![0; rows as usize];
        let loaded = 4 * rows;
        for time in 0..loaded + rows / 4 {
            let row = if time < rows { time } else { mixed(time) % rows };
            self.put([scattered(row), (!time).to_be_bytes().into()].concat(), value(time, 100));
            newest[row as usize] = time;
            if time >= loaded && time % 100 == 0 {
                self.commit();
                for seek in 0..1000 {
                    let row = mixed(time * 1000 + seek) % (rows + rows / 4);
                    let expected = newest.get(row as usize).map(|time| value(*time, 100));
                    self.steps.push(Step::Seek(scattered(row), expected));
                }
            }
        }
        self.put_bytes
    }

    /// Writes documents that consist of a small row and a blob. Then it reads the small rows, and scans all keys.
    fn blobs(&mut self, documents: u64) -> u64 {
        let key = |document, column: &str| [scattered(document), column.into()].concat();
        for document in 0..documents {
            self.put(key(document, "attr"), value(document, 50));
            self.put(key(document, "body"), value(document, BLOB_BYTES));
        }
        self.commit();
        for document in (0..5 * documents).map(|read| mixed(read) % documents) {
            self.steps.push(Step::Get(key(document, "attr"), value(document, 50)));
        }
        self.steps.push(Step::CountKeys(b"r/".into(), 2 * documents as usize));
        self.put_bytes
    }

    /// Writes rows of 10 KB, and then overwrites nine of every ten with an empty value.
    fn soft_deletes(&mut self, rows: u64) -> u64 {
        let len = 10_000 - PREFIX_BYTES;
        for row in 0..rows {
            self.put(scattered(row), value(row, len));
        }
        for row in (0..rows).filter(|row| row % 10 > 0) {
            self.put(scattered(row), 0..0);
        }
        self.commit();
        self.steps.extend([Step::Get(scattered(0), value(0, len)), Step::Get(scattered(1), 0..0)]);
        rows * PREFIX_BYTES as u64 + rows.div_ceil(10) * len as u64
    }

    fn put(&mut self, key: Vec<u8>, value: Range<usize>) {
        self.put_bytes += (key.len() + value.len()) as u64;
        self.batch_bytes += key.len() + value.len();
        self.batch_ops += 1;
        self.steps.push(Step::Put(key, value));
        if self.batch_ops >= BATCH_OPS || self.batch_bytes >= BATCH_BYTES {
            self.commit();
        }
    }

    fn commit(&mut self) {
        if matches!(self.steps.last(), Some(Step::Put(..) | Step::DeleteRange(..))) {
            self.steps.push(Step::Commit);
        }
        self.batch_ops = 0;
        self.batch_bytes = 0;
    }

    /// Encodes the script for `replay.cc`: the values, and then each step as a letter, two strings and two numbers.
    pub fn write_to(&self, out: &mut impl Write) -> io::Result<()> {
        fn number(out: &mut impl Write, number: usize) -> io::Result<()> {
            out.write_all(&(number as u32).to_ne_bytes())
        }
        fn string(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
            number(out, bytes.len())?;
            out.write_all(bytes)
        }

        string(out, &self.values)?;
        for step in &self.steps {
            let (letter, key, end, value): (u8, &[u8], &[u8], _) = match step {
                Step::Put(key, value) => (b'p', key, &[], value.clone()),
                Step::DeleteRange(start, end) => (b'd', start, end, 0..0),
                Step::Commit => (b'c', &[], &[], 0..0),
                Step::Get(key, value) => (b'g', key, &[], value.clone()),
                Step::Seek(prefix, Some(value)) => (b's', prefix, &[], value.clone()),
                Step::Seek(prefix, None) => (b'a', prefix, &[], 0..0),
                Step::CountKeys(prefix, count) => (b'k', prefix, &[], 0..*count),
            };
            out.write_all(&[letter])?;
            string(out, key)?;
            string(out, end)?;
            number(out, value.start)?;
            number(out, value.len())?;
        }
        out.flush()
    }
}
