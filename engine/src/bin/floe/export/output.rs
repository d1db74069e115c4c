//! Where an export goes: a file, or standard output.
//!
//! Until the export is complete, its rows are in NAME.floe-part beside the file. So the last good export stays,
//! whatever happens to the next one.

use crate::Failure;
use flate2::write::GzEncoder;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{BufWriter, ErrorKind, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// The output of one export.
pub struct Output {
    /// `None` after a failed write: something is lost, so the output can't go on.
    writer: Option<BufWriter<Packer>>,
    target: Option<Target>,
    name: String,
}

struct Target {
    path: PathBuf,
    part: PathBuf,
    /// The open file `part`.
    file: File,
}

/// What an export that ends early leaves.
pub enum Left {
    /// A part of this many bytes, in which a later export can go on.
    Part(u64),
    /// All rows so far, in standard output, a pipe or a device.
    Printed,
    /// Nothing that a later export can go on from.
    Nothing,
}

enum Packer {
    Plain(Box<dyn Write>),
    Gzip(GzEncoder<Box<dyn Write>>),
    Zstd(zstd::Encoder<'static, Box<dyn Write>>),
}

impl Packer {
    /// Chooses the compression by the file's ending.
    fn new(path: &Path, sink: Box<dyn Write>) -> std::io::Result<Self> {
        let ends_with =
            |ending: &str| path.extension().is_some_and(|found| found.eq_ignore_ascii_case(ending));
        Ok(match () {
            () if ends_with("gz") => Self::Gzip(GzEncoder::new(sink, flate2::Compression::default())),
            () if ends_with("zst") => {
                let mut packer = zstd::Encoder::new(sink, zstd::DEFAULT_COMPRESSION_LEVEL)?;
                // Without it, damaged data is often unpacked to other bytes, with no error.
                packer.include_checksum(true)?;
                Self::Zstd(packer)
            }
            () => Self::Plain(sink),
        })
    }

    /// Writes everything that is still held back.
    fn finish(self) -> std::io::Result<()> {
        match self {
            Self::Plain(sink) => Ok(sink),
            Self::Gzip(packer) => packer.finish(),
            Self::Zstd(packer) => packer.finish(),
        }?
        .flush()
    }
}

impl Write for Packer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match self {
            Self::Plain(sink) => sink.write(bytes),
            Self::Gzip(packer) => packer.write(bytes),
            Self::Zstd(packer) => packer.write(bytes),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        match self {
            Self::Plain(sink) => sink.flush(),
            Self::Gzip(packer) => packer.flush(),
            Self::Zstd(packer) => packer.flush(),
        }
    }
}

impl Output {
    /// Whether the rows go into a regular file, and not to another program or a device.
    pub fn is_file(path: Option<&Path>) -> bool {
        match path {
            Some(path) => path.metadata().ok().is_none_or(|found| found.is_file()),
            None => {
                let out = std::io::stdout().as_fd().try_clone_to_owned().map(File::from);
                out.and_then(|out| out.metadata()).is_ok_and(|found| found.is_file())
            }
        }
    }

    /// Opens a file, or standard output. With `append`, the export goes on in the part that an earlier one has left;
    /// the number is that part's length in bytes.
    ///
    /// # Errors
    /// The file can't be written, or the part doesn't exist or has another length.
    pub fn open(path: Option<&Path>, append: Option<u64>) -> Result<Self, String> {
        let Some(path) = path else {
            let writer = Some(BufWriter::new(Packer::Plain(Box::new(std::io::stdout()))));
            return Ok(Self { writer, target: None, name: "standard output".into() });
        };
        let name = path.display().to_string();
        let fail = |error: std::io::Error| format!("can't write to {name}: {error}");
        // A symbolic link stays one: its target is replaced.
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let before = path.metadata().ok();
        if before.as_ref().is_some_and(|before| !before.is_file()) {
            // A pipe or a device, or a directory, which can't be opened.
            let sink = OpenOptions::new().write(true).open(&path).map_err(fail)?;
            let packer = Packer::new(&path, Box::new(sink)).map_err(fail)?;
            return Ok(Self { writer: Some(BufWriter::new(packer)), target: None, name });
        }
        let mut part = path.clone().into_os_string();
        part.push(".floe-part");
        let file = open_part(Path::new(&part), append)?;
        if let Some(before) = before {
            // The new file gets the permissions of the old one.
            file.set_permissions(before.permissions()).map_err(fail)?;
        }
        let sink = Box::new(file.try_clone().map_err(fail)?);
        let packer = Packer::new(&path, sink).map_err(fail)?;
        let target = Some(Target { path, part: part.into(), file });
        Ok(Self { writer: Some(BufWriter::new(packer)), target, name })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// # Errors
    /// The bytes can't be written. Nothing can be written after them.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let written = self.writer.as_mut().map_or(Ok(()), |writer| writer.write_all(bytes));
        written.map_err(|error| {
            self.writer = None;
            self.failure(&error)
        })
    }

    fn failure(&self, error: &std::io::Error) -> Failure {
        match error.kind() {
            ErrorKind::BrokenPipe => Failure::Unheard,
            _ => Failure::Trouble(format!("can't write to {}: {error}", self.name)),
        }
    }

    /// Completes the output. The part is renamed to the file, which then survives a power failure.
    ///
    /// # Errors
    /// The output can't be written.
    pub fn finish(mut self) -> Result<(), Failure> {
        let done = self.flush().and_then(|()| {
            let Some(Target { path, part, .. }) = &self.target else { return Ok(()) };
            std::fs::rename(part, path)?;
            let folder = path.parent().filter(|folder| *folder != OsStr::new(""));
            File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
        });
        done.map_err(|error| {
            self.discard();
            self.failure(&error)
        })
    }

    /// Ends the export early. Without `keep`, the part is removed.
    pub fn cut(mut self, keep: bool) -> Left {
        let is_sound = keep && self.writer.is_some() && self.flush().is_ok();
        match self.target.as_ref().map(|target| target.file.metadata()) {
            None if is_sound => Left::Printed,
            Some(Ok(part)) if is_sound => Left::Part(part.len()),
            _ => {
                self.discard();
                Left::Nothing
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
        // A part that can't be removed is useless, but does no harm.
        let _ = self.target.as_ref().map(|target| std::fs::remove_file(&target.part));
    }
}

fn open_part(part: &Path, append: Option<u64>) -> Result<File, String> {
    let name = part.display();
    let fail = |error: std::io::Error| format!("can't write to {name}: {error}");
    let mut file = match OpenOptions::new().write(true).create(append.is_none()).truncate(false).open(part) {
        Err(error) if append.is_some() => return Err(format!("can't go on in {name}: {error}")),
        file => file.map_err(fail)?,
    };
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => {
            return Err(format!(
                "another export is writing to {name}: wait for its end, or choose another --output"
            ));
        }
        // Some file systems have no locks.
        Err(TryLockError::Error(_)) | Ok(()) => {}
    }
    let len = file.metadata().map_err(fail)?.len();
    match append {
        None => file.set_len(0).map_err(fail)?,
        Some(expected) if expected == len => drop(file.seek(SeekFrom::End(0)).map_err(fail)?),
        Some(_) => {
            return Err(format!(
                "can't go on in {name}: another export has written to it since. Start again without --append"
            ));
        }
    }
    Ok(file)
}
