//! Reads and writes a backup's row files. Each row is one line, consisting of the key, a tab and the value.
//!
//! ```text
//! format 1   <n>.tsv        what `floe export --format tsv` writes
//! format 2   <n>.rows.zst   one zstd frame of such lines, in which only \t, \n and \\ are escaped
//! ```
//!
//! Format 2 escapes as little as possible, because escaping every non-text byte adds more than compression can
//! recover. The manifest holds the length and checksum of each file as stored.

use super::manifest::{FileSummary, Format, Manifest};
use super::{BackupError, files};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use floe_core::key_text::unescape;
use floe_shard::{KEY_BYTES_MAX, Row, VALUE_BYTES_MAX};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::PathBuf;

/// An escaped byte takes up to four bytes.
const LINE_BYTES_MAX: u64 = 4 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) as u64 + 2;
/// The amount of a file that is read at a time and restored as one batch. `ROW_BYTES` limits the batch's row count.
const CHUNK_BYTES: usize = 256 << 10;
const ROW_BYTES: usize = 32;
/// A fast level, because a single thread compresses all rows.
const ZSTD_LEVEL: i32 = 1;

/// Keys and values.
pub(super) type Chunk = Vec<(Bytes, Bytes)>;

/// A file, with a running checksum of the bytes written to it or read from it.
struct ChecksummedFile {
    file: File,
    digest: Box<Digest>,
}

impl ChecksummedFile {
    fn new(file: File) -> Self {
        Self { file, digest: Box::new(Digest::new(CrcAlgorithm::Crc64Nvme)) }
    }
}

impl Read for ChecksummedFile {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.file.read(bytes).inspect(|len| self.digest.update(&bytes[..*len]))
    }
}

impl Write for ChecksummedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes).inspect(|len| self.digest.update(&bytes[..*len]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

pub(super) struct RowsWriter {
    path: PathBuf,
    sink: zstd::Encoder<'static, ChecksummedFile>,
    contents: FileSummary,
}

impl RowsWriter {
    /// Creates the file with this index in the manifest.
    pub(super) fn create(manifest: &Manifest, file: usize) -> Result<Self, BackupError> {
        let path = manifest.path_of(file);
        let sink = files::create(&path)
            .map(ChecksummedFile::new)
            .and_then(|file| zstd::Encoder::new(file, ZSTD_LEVEL));
        let sink = sink.map_err(BackupError::file(&path))?;
        Ok(Self { path, sink, contents: FileSummary::default() })
    }

    pub(super) fn write(&mut self, rows: &[Row]) -> Result<(), BackupError> {
        self.contents.rows += rows.len() as u64;
        let mut lines = Vec::new();
        for Row { key, value } in rows {
            push_field(&mut lines, key, b'\t');
            push_field(&mut lines, &value.value, b'\n');
            self.contents.version_max = self.contents.version_max.max(value.version);
        }
        self.sink.write_all(&lines).map_err(BackupError::file(&self.path))
    }

    pub(super) fn finish(self) -> Result<FileSummary, BackupError> {
        let contents = self.sink.finish().and_then(|ChecksummedFile { file, digest }| {
            file.sync_all()?;
            Ok(FileSummary { bytes: file.metadata()?.len(), checksum: digest.finalize(), ..self.contents })
        });
        contents.map_err(BackupError::file(&self.path))
    }
}

fn push_field(lines: &mut Vec<u8>, field: &[u8], end: u8) {
    for byte in field {
        match byte {
            b'\t' => lines.extend(b"\\t"),
            b'\n' => lines.extend(b"\\n"),
            b'\\' => lines.extend(b"\\\\"),
            _ => lines.push(*byte),
        }
    }
    lines.push(end);
}

enum FileSource {
    Plain(ChecksummedFile),
    Compressed(zstd::Decoder<'static, BufReader<ChecksummedFile>>),
}

impl FileSource {
    fn checksum(&self) -> u64 {
        match self {
            Self::Plain(file) => file.digest.finalize(),
            Self::Compressed(decoder) => decoder.get_ref().get_ref().digest.finalize(),
        }
    }
}

impl Read for FileSource {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(file) => file.read(bytes),
            Self::Compressed(decoder) => decoder.read(bytes),
        }
    }
}

pub(super) struct RowsReader {
    path: PathBuf,
    source: BufReader<FileSource>,
    rows: u64,
    expected: FileSummary,
}

impl RowsReader {
    /// Opens the file with this index in the manifest, and checks its length.
    pub(super) fn open(manifest: &Manifest, file: usize) -> Result<Self, BackupError> {
        let path = manifest.path_of(file);
        let expected = manifest.files[file];
        let opened = File::open(&path).and_then(|file| match (file.metadata()?.len(), manifest.format) {
            (bytes, Format::Plain) => Ok((bytes, FileSource::Plain(ChecksummedFile::new(file)))),
            (bytes, Format::Compressed) => {
                Ok((bytes, FileSource::Compressed(zstd::Decoder::new(ChecksummedFile::new(file))?)))
            }
        });
        let (bytes, source) = opened.map_err(BackupError::file(&path))?;
        if bytes != expected.bytes {
            return Err(BackupError::Damaged {
                path,
                why: format!("it has {bytes} bytes instead of {}", expected.bytes),
            });
        }
        Ok(Self { path, source: BufReader::with_capacity(CHUNK_BYTES, source), rows: 0, expected })
    }

    /// Returns the next rows, or `None` at the end of the file. The row count and checksum are verified only at the
    /// end.
    pub(super) fn next(&mut self) -> Result<Option<Chunk>, BackupError> {
        let mut text = Vec::new();
        let mut rows = Vec::new();
        let corrupt = |why| BackupError::Damaged { path: self.path.clone(), why };
        let read_error = |error: io::Error| match error.raw_os_error() {
            Some(_) => BackupError::file(&self.path)(error),
            None => corrupt(format!("it can't be decompressed ({error})")),
        };

        while text.len() < CHUNK_BYTES && rows.len() < CHUNK_BYTES / ROW_BYTES {
            let line_start = text.len();
            let line_bytes =
                (&mut self.source).take(LINE_BYTES_MAX).read_until(b'\n', &mut text).map_err(read_error)?;
            if line_bytes == 0 {
                break;
            }
            self.rows += 1;
            let Some(row) = parse(&text[line_start..]) else {
                return Err(corrupt(format!("line {} is not a valid row", self.rows)));
            };
            rows.push(row);
        }
        if !rows.is_empty() {
            return Ok(Some(rows));
        }
        if self.rows != self.expected.rows || self.source.get_ref().checksum() != self.expected.checksum {
            return Err(corrupt("its checksum is wrong".into()));
        }
        Ok(None)
    }
}

fn parse(line: &[u8]) -> Option<(Bytes, Bytes)> {
    let (key, value) = line.strip_suffix(b"\n")?.split_at(line.iter().position(|byte| *byte == b'\t')?);
    Some((unescape(key).ok()?.into(), unescape(&value[1..]).ok()?.into()))
}
