//! Read-only inspection of a stopped node's data directory.
//!
//! `survey_directory` reads every write-ahead log (WAL) in the directory and reports its contents and any
//! corruption. The `floe wal` command is built on it.

#[doc(hidden)]
pub mod salvage;
mod wal_patches;

use self::wal_patches::Patch;
use floe_core::boot_record::BootRecord;
use floe_core::progress::{self, ProgressFile};
use floe_directory::lock::{LOCK, lock_or_holder};
use floe_directory::reads;
use floe_os::vfs::{DataPath, File, if_found};
use floe_wal::disk::{DiskCall, DiskDone, DiskError, DiskErrorKind, DiskResult};
use floe_wal::{Finding, Survey, survey_streams};
use std::io;
use std::path::{Path, PathBuf};

/// The reason a directory cannot be inspected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OfflineError {
    /// A node is running on the directory.
    #[error("{} is in use by {holder}; stop that process first", dir.display())]
    InUse {
        /// The directory.
        dir: PathBuf,
        /// The process that holds the lock, if the lock file names it.
        holder: String,
    },
    /// The directory has no boot record (`node.floe`), so it is not a node's data directory.
    #[error("{} is not a node's data directory: it has no file node.floe; specify the `dir` from the node's \
             configuration", dir.display())]
    NoNode {
        /// The directory.
        dir: PathBuf,
    },
    /// A file or directory cannot be read.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The boot record, which identifies the directory's node, is invalid.
    #[error("{}: {reason}; without it the WAL can't be read", path.display())]
    BootRecord {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The directory of a WAL stream cannot be listed.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// The contents of a data directory's write-ahead logs, and any corruption found in them.
#[derive(Clone, Debug)]
pub struct DirectorySurvey {
    /// The boot record, which identifies the node that owns the directory.
    pub record: BootRecord,
    /// The WAL streams, one per core, in ascending order of their numbers. If the node's core count has changed,
    /// streams left from earlier core counts come first.
    pub streams: Vec<Survey>,
}

impl DirectorySurvey {
    /// Whether all acknowledged data is intact.
    pub fn is_sound(&self) -> bool {
        self.streams.iter().all(Survey::is_sound)
    }
}

/// Inspects every WAL stream in a node's data directory. It reads the whole WAL, one segment at a time, and
/// continues past any corruption. No node can open the directory in the meantime.
///
/// # Errors
/// Fails if a node is running on the directory, if it is not a data directory, or if the boot record or a directory
/// listing cannot be read. Corruption in the WAL is not an error; it is reported in the result.
pub fn survey_directory(dir: &Path) -> Result<DirectorySurvey, OfflineError> {
    let dir = open(dir)?.read_only();
    let _lock = lock(&dir, true)?;
    survey_locked(&dir, &[], true)
}

fn open(dir: &Path) -> Result<DataPath, OfflineError> {
    DataPath::open_root(dir).map_err(|source| {
        if is_missing(&source) {
            OfflineError::NoNode { dir: dir.to_owned() }
        } else {
            OfflineError::Io { path: dir.to_owned(), source }
        }
    })
}

/// Surveys the WAL as it would be with `patches`. Unless `checks_end` is set, it ignores the progress file.
fn survey_locked(
    dir: &DataPath,
    patches: &[Patch],
    checks_end: bool,
) -> Result<DirectorySurvey, OfflineError> {
    let file = dir.join("node.floe");
    let path = file.to_path_buf();
    let bytes = file.read().map_err(|source| {
        if is_missing(&source) {
            OfflineError::NoNode { dir: dir.to_path_buf() }
        } else {
            OfflineError::Io { path: path.clone(), source }
        }
    })?;
    let record = BootRecord::decode(&bytes)
        .map_err(|error| OfflineError::BootRecord { path, reason: error.to_string() })?;

    let mut disk = |call: &DiskCall| read_only(dir, patches, call);
    let file = dir.join(progress::FILE);
    let bytes =
        if_found(file.read()).map_err(|source| OfflineError::Io { path: file.to_path_buf(), source })?;
    let progress = ProgressFile::load(&record, &bytes.filter(|_| checks_end).unwrap_or_default());
    let mut streams = survey_streams(progress.streams(&record), record.store_uuid, &mut disk)?;
    for (found, (wal_dir, stream)) in streams.iter_mut().zip(record.stream_dirs()) {
        let frames = found.segments.iter().map(|segment| segment.frames).sum();
        if found.end.is_some_and(|end| record.has_lost(stream, frames, end.segment > 0)) {
            let what = "the stream is missing or has lost its log: is the right disk mounted?".to_owned();
            found.findings.push(Finding {
                file: wal_dir,
                offset: 0,
                seq: 0,
                shards: Vec::new(),
                what,
                is_loss: true,
            });
        }
    }
    Ok(DirectorySurvey { record, streams })
}

/// Locks the directory so that no node can start while it is being read. The lock file is neither created nor
/// modified.
fn lock(dir: &DataPath, is_shared: bool) -> Result<Option<File>, OfflineError> {
    let path = dir.join(LOCK);
    let file = match path.open() {
        Ok(file) => file,
        Err(error) if is_missing(&error) => return Ok(None),
        Err(source) => return Err(OfflineError::Io { path: path.to_path_buf(), source }),
    };
    match lock_or_holder(&path, || file.try_lock(is_shared)) {
        Ok(None) => Ok(Some(file)),
        Ok(Some(holder)) => Err(OfflineError::InUse { dir: dir.to_path_buf(), holder }),
        Err(source) => Err(OfflineError::Io { path: path.to_path_buf(), source }),
    }
}

/// Whether an error means that the path does not exist, or that one of its parents is not a directory.
fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

fn read_only(root: &DataPath, patches: &[Patch], call: &DiskCall) -> DiskResult {
    let fail = |path: &str, error: &io::Error| {
        let kind = match error.kind() {
            io::ErrorKind::NotFound => DiskErrorKind::NotFound,
            _ => DiskErrorKind::Io,
        };
        DiskError { kind, message: format!("{path}: {error}") }
    };
    match call {
        DiskCall::List { dir } => {
            reads::list(&root.join(&**dir)).map(DiskDone::Listed).map_err(|error| fail(dir, &error))
        }
        DiskCall::Read { path, offset, len } => {
            let bytes = reads::read(&root.join(&**path), *offset, *len);
            let patched =
                |bytes| patches.iter().fold(bytes, |bytes, patch| patch.overlay(path, *offset, bytes));
            bytes.map(patched).map(DiskDone::Read).map_err(|error| fail(path, &error))
        }
        other => panic!("a survey only lists and reads, but got {other:?}"),
    }
}
