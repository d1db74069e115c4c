//! A backup's file of rows: what `floe export --format tsv` writes. Its checksum is in the manifest.

use super::BackupError;
use super::manifest::Contents;
use crate::key_text::{tsv_line, unescape};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use floe_shard::{KEY_BYTES_MAX, Row, VALUE_BYTES_MAX};
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::PathBuf;

/// An escape takes four bytes.
const LINE_BYTES_MAX: u64 = 4 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) as u64 + 2;
/// How much of a file is read at a time, and becomes one batch. A row counts for some bytes more.
const CHUNK_BYTES: usize = 256 << 10;
const ROW_BYTES: usize = 32;

/// Keys and values.
pub(super) type Chunk = Vec<(Bytes, Bytes)>;

/// What has gone into a file, or come out of it.
struct Tally(Contents, Digest);

impl Tally {
    fn new() -> Self {
        Self(Contents::default(), Digest::new(CrcAlgorithm::Crc64Nvme))
    }

    fn add(&mut self, rows: usize, text: &[u8]) {
        self.1.update(text);
        self.0 = Contents {
            rows: self.0.rows + rows as u64,
            bytes: self.0.bytes + text.len() as u64,
            checksum: self.1.finalize(),
        };
    }
}

pub(super) struct Writer {
    path: PathBuf,
    file: File,
    tally: Tally,
}

impl Writer {
    pub(super) fn create(path: PathBuf) -> Result<Self, BackupError> {
        let file = File::create(&path).map_err(BackupError::file(&path))?;
        Ok(Self { path, file, tally: Tally::new() })
    }

    pub(super) fn write(&mut self, rows: &[Row]) -> Result<(), BackupError> {
        let text = String::from_iter(rows.iter().map(|row| tsv_line(&row.key, &row.value.value)));
        self.tally.add(rows.len(), text.as_bytes());
        self.file.write_all(text.as_bytes()).map_err(BackupError::file(&self.path))
    }

    pub(super) fn finish(self) -> Result<Contents, BackupError> {
        self.file.sync_all().map(|()| self.tally.0).map_err(BackupError::file(&self.path))
    }
}

pub(super) struct Reader {
    path: PathBuf,
    file: BufReader<File>,
    tally: Tally,
    expected: Contents,
}

impl Reader {
    pub(super) fn open(path: PathBuf, expected: Contents) -> Result<Self, BackupError> {
        let file = File::open(&path).map_err(BackupError::file(&path))?;
        Ok(Self { path, file: BufReader::with_capacity(CHUNK_BYTES, file), tally: Tally::new(), expected })
    }

    /// The next rows; `None` = the file has ended, and was what the manifest says.
    pub(super) fn next(&mut self) -> Result<Option<Chunk>, BackupError> {
        let (mut text, mut rows) = (Vec::new(), Vec::new());
        let damaged = |why| BackupError::Damaged { path: self.path.clone(), why };
        while let begins @ ..CHUNK_BYTES = text.len()
            && rows.len() < CHUNK_BYTES / ROW_BYTES
            && (&mut self.file)
                .take(LINE_BYTES_MAX)
                .read_until(b'\n', &mut text)
                .map_err(BackupError::file(&self.path))?
                > 0
        {
            let line = self.tally.0.rows + rows.len() as u64 + 1;
            rows.push(parse(&text[begins..]).ok_or_else(|| damaged(format!("line {line} is no row")))?);
        }
        self.tally.add(rows.len(), &text);
        match (self.tally.0, self.expected) {
            _ if !rows.is_empty() => Ok(Some(rows)),
            (is, should) if is == should => Ok(None),
            (is, should) if is.bytes != should.bytes => {
                Err(damaged(format!("it has {} bytes instead of {}", is.bytes, should.bytes)))
            }
            _ => Err(damaged("its checksum is wrong".into())),
        }
    }
}

fn parse(line: &[u8]) -> Option<(Bytes, Bytes)> {
    let (key, value) = line.strip_suffix(b"\n")?.split_at(line.iter().position(|byte| *byte == b'\t')?);
    Some((unescape(key).ok()?.into(), unescape(&value[1..]).ok()?.into()))
}
