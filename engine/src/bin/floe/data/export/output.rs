//! The destination of an export: a file or standard output, optionally compressed.
//!
//! Rows are written to `NAME.floe-part`, which is renamed to `NAME` only when the export is complete. A failed
//! export therefore never destroys the previous one.

use crate::Failure;
use flate2::write::GzEncoder;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{BufWriter, ErrorKind, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// The output of one export.
pub struct Output {
    /// `None` after a failed write. Some data has been lost then, so the output cannot be continued.
    writer: Option<BufWriter<Compressor>>,
    target: Option<TargetFile>,
    name: String,
}

struct TargetFile {
    path: PathBuf,
    part: PathBuf,
    /// An open handle to `part`.
    file: File,
}

/// What an interrupted export leaves behind.
pub enum Leftover {
    /// A partial file of this many bytes, which a later export can append to.
    Part(u64),
    /// All rows so far have been written to standard output, a pipe or a device.
    Printed,
    /// Nothing that a later export can resume from.
    Nothing,
}

enum Compressor {
    Plain(Box<dyn Write>),
    Gzip(GzEncoder<Box<dyn Write>>),
    Zstd(zstd::Encoder<'static, Box<dyn Write>>),
}

impl Compressor {
    /// Chooses the compression from the file's extension.
    fn new(path: &Path, sink: Box<dyn Write>) -> std::io::Result<Self> {
        let has_extension =
            |extension: &str| path.extension().is_some_and(|found| found.eq_ignore_ascii_case(extension));
        if has_extension("gz") {
            return Ok(Self::Gzip(GzEncoder::new(sink, flate2::Compression::default())));
        }
        if has_extension("zst") {
            let mut encoder = zstd::Encoder::new(sink, zstd::DEFAULT_COMPRESSION_LEVEL)?;
            // Without a checksum, corrupt data often decompresses to wrong bytes with no error.
            encoder.include_checksum(true)?;
            return Ok(Self::Zstd(encoder));
        }
        Ok(Self::Plain(sink))
    }

    /// Finishes the compressed stream and flushes it.
    fn finish(self) -> std::io::Result<()> {
        let mut sink = match self {
            Self::Plain(sink) => sink,
            Self::Gzip(encoder) => encoder.finish()?,
            Self::Zstd(encoder) => encoder.finish()?,
        };
        sink.flush()
    }
}

impl Write for Compressor {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match self {
            Self::Plain(sink) => sink.write(bytes),
            Self::Gzip(compressor) => compressor.write(bytes),
            Self::Zstd(compressor) => compressor.write(bytes),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        match self {
            Self::Plain(sink) => sink.flush(),
            Self::Gzip(compressor) => compressor.flush(),
            Self::Zstd(compressor) => compressor.flush(),
        }
    }
}

impl Output {
    /// Whether the output is a regular file, as opposed to a pipe or a device.
    pub fn is_file(path: Option<&Path>) -> bool {
        match path {
            Some(path) => path.metadata().ok().is_none_or(|found| found.is_file()),
            None => {
                let out = std::io::stdout().as_fd().try_clone_to_owned().map(File::from);
                out.and_then(|out| out.metadata()).is_ok_and(|found| found.is_file())
            }
        }
    }

    /// Opens a file, or standard output if `path` is `None`. With `append`, the export continues in the partial
    /// file left by an earlier one, which must have that length in bytes.
    ///
    /// # Errors
    /// Fails if the file cannot be written, or if the partial file is missing or has a different length.
    pub fn open(path: Option<&Path>, append: Option<u64>) -> Result<Self, String> {
        let Some(path) = path else {
            let writer = Some(BufWriter::new(Compressor::Plain(Box::new(std::io::stdout()))));
            return Ok(Self { writer, target: None, name: "standard output".into() });
        };

        let name = path.display().to_string();
        let fail = |error: std::io::Error| format!("can't write to {name}: {error}");
        if is_descriptor(path) || path.metadata().is_ok_and(|existing| !existing.is_file()) {
            // A pipe or a device is written directly, and so is a file that the shell has opened, perhaps with `>>`.
            // For a directory, the open fails.
            let sink = OpenOptions::new().append(true).open(path).map_err(fail)?;
            let compressor = Compressor::new(path, Box::new(sink)).map_err(fail)?;
            return Ok(Self { writer: Some(BufWriter::new(compressor)), target: None, name });
        }

        // The name that the user gave selects the compression, whatever a link's target is called.
        let named = path;
        // Resolve symbolic links, so that the rename replaces the target and the link is preserved.
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let existing = path.metadata().ok();
        let mut part = path.clone().into_os_string();
        part.push(".floe-part");
        let file = open_part(Path::new(&part), append)?;
        if let Some(existing) = existing {
            // The new file gets the permissions of the old one.
            file.set_permissions(existing.permissions()).map_err(fail)?;
        }
        let sink = Box::new(file.try_clone().map_err(fail)?);
        let compressor = Compressor::new(named, sink).map_err(fail)?;
        let target = Some(TargetFile { path, part: part.into(), file });
        Ok(Self { writer: Some(BufWriter::new(compressor)), target, name })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Appends bytes to the output.
    ///
    /// # Errors
    /// Fails on an I/O error, after which nothing more is written.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let written = self.writer.as_mut().map_or(Ok(()), |writer| writer.write_all(bytes));
        written.map_err(|error| {
            self.writer = None;
            self.failure(&error)
        })
    }

    fn failure(&self, error: &std::io::Error) -> Failure {
        match error.kind() {
            ErrorKind::BrokenPipe => Failure::OutputClosed,
            _ => Failure::Error(format!("can't write to {}: {error}", self.name)),
        }
    }

    /// Completes the output, and durably renames the partial file to its final name.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish(mut self) -> Result<(), Failure> {
        let done = self.flush().and_then(|()| {
            let Some(TargetFile { path, part, .. }) = &self.target else { return Ok(()) };
            std::fs::rename(part, path)?;
            let folder = path.parent().filter(|folder| *folder != OsStr::new(""));
            File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
        });
        done.map_err(|error| {
            self.discard();
            self.failure(&error)
        })
    }

    /// Ends the export early. The partial file is removed unless `keep` is set.
    pub fn abort(mut self, keep: bool) -> Leftover {
        let is_resumable = keep && self.writer.is_some() && self.flush().is_ok();
        match self.target.as_ref().map(|target| target.file.metadata()) {
            None if is_resumable => Leftover::Printed,
            Some(Ok(part)) if is_resumable => Leftover::Part(part.len()),
            _ => {
                self.discard();
                Leftover::Nothing
            }
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        if let Some(writer) = self.writer.take() {
            writer.into_inner().map_err(|error| error.into_error())?.finish()?;
        }
        self.target.as_ref().map_or(Ok(()), |target| target.file.sync_all())
    }

    fn discard(&self) {
        if let Some(target) = &self.target {
            // If the partial file cannot be removed, it is useless but harmless.
            let _ = std::fs::remove_file(&target.part);
        }
    }
}

/// Whether the path leads to an open file descriptor, as `/dev/stdout` and `/dev/fd/3` do.
fn is_descriptor(path: &Path) -> bool {
    /// Linux follows no more symbolic links than this.
    const LINKS_MAX: usize = 40;
    let follow = |link: &PathBuf| Some(link.parent()?.join(link.read_link().ok()?));
    std::iter::successors(Some(path.to_owned()), follow).take(LINKS_MAX).any(|link| {
        let folder = link.parent().and_then(|folder| folder.canonicalize().ok());
        folder.is_some_and(|folder| folder.starts_with("/proc") && folder.ends_with("fd"))
    })
}

fn open_part(part: &Path, append: Option<u64>) -> Result<File, String> {
    let name = part.display();
    let fail = |error: std::io::Error| format!("can't write to {name}: {error}");
    let mut file = match OpenOptions::new().write(true).create(append.is_none()).truncate(false).open(part) {
        Err(error) if append.is_some() => return Err(format!("can't resume writing to {name}: {error}")),
        file => file.map_err(fail)?,
    };

    match file.try_lock() {
        Err(TryLockError::WouldBlock) => {
            return Err(format!(
                "another export is writing to {name}: wait for it to finish, or choose another --output"
            ));
        }
        // Ignore other errors, because some file systems do not support locks.
        Err(TryLockError::Error(_)) | Ok(()) => {}
    }

    let len = file.metadata().map_err(fail)?.len();
    match append {
        None => file.set_len(0).map_err(fail)?,
        Some(expected) if expected == len => drop(file.seek(SeekFrom::End(0)).map_err(fail)?),
        Some(_) => {
            return Err(format!(
                "can't resume writing to {name}: another export has written to it since. Start again without --append"
            ));
        }
    }
    Ok(file)
}
