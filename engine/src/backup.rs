//! Online backup and restore.
//!
//! A backup is a consistent snapshot of a running cluster, across all shards, stored as a directory of files.
//! `create` makes one, `verify` checks its checksums, and `restore` loads it into a cluster of any size.
//!
//! ```no_run
//! use floe::backup::{self, Options};
//! # let (old, new) = (floe::Client::connect(&["10.0.0.1:7401"])?, floe::Client::connect(&["10.0.1.1:7401"])?);
//! backup::create(&old, "monday", &Options::default(), |progress| eprintln!("{progress}"))?;
//! backup::restore(&new, "monday", &Options::default(), |_| {})?;
//! # Ok::<(), floe::Error>(())
//! ```
//!
//! These functions block the calling thread, possibly for hours, and report progress through a callback. With TLS,
//! the client needs the `admin` role on all keys.

#![allow(clippy::disallowed_methods, reason = "a backup is not in the data directory")]

mod copy;
mod files;
mod holders;
mod layout;
mod load;
mod manifest;
mod rows_file;
mod take;
mod ttls;
mod versions;

pub use copy::create;
pub use load::{restore, verify};
#[doc(hidden)]
pub use manifest::Manifest;

use crate::error::{ClusterError, ReadError, WriteError};
use bytes::Bytes;
use floe_core::key_text::escape;
use floe_shard::{KeyRange, NodeId};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, io};

/// The minimum delay before a retry. The delay grows with the time for which the call has been failing.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(2);

/// Options for a backup or a restore.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Limits the operation to these keys. The default is all keys, which for a restore means everything in the
    /// backup.
    pub range: KeyRange,
    /// How long a node or a shard may be unavailable before the call fails. The default is one hour.
    pub patience: Duration,
    /// Resumes an interrupted backup or restore. A backup then continues its earlier snapshot, and so lacks the writes
    /// since then. For a restore, the cluster may already have rows in the range, as long as they match the backup.
    pub resume: bool,
    /// Makes a restore skip the backup's TTL rules. The cluster's own rules still apply to the restored rows.
    pub without_ttls: bool,
    /// Makes a restore delete the cluster's rows in the range first. It does so only after it has verified the files,
    /// and found that the backup covers the range and has rows in it.
    pub replace: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            range: KeyRange::all(),
            patience: Duration::from_secs(3600),
            resume: false,
            without_ttls: false,
            replace: false,
        }
    }
}

/// The progress of a backup, verification or restore. It is passed to the callback several times per second, and
/// its final value is the call's result.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The current stage, such as "copying". The counters restart with each stage.
    pub stage: &'static str,
    /// The number of files completed. Each file holds the rows of one shard.
    pub files: usize,
    /// The total number of files.
    pub files_total: usize,
    /// The number of rows processed so far.
    pub rows: u64,
    /// The reason the operation is currently stalled, if it is.
    pub waits_for: Option<String>,
    /// The pins that the cluster rejected during a restore, each with the reason.
    pub refused_pins: Vec<String>,
    /// The time of the backup's snapshot, in seconds since the Unix epoch, according to the clock of the machine
    /// that ran the backup. It is `None` before the snapshot is taken, and if the backup does not record it.
    pub taken_at: Option<u64>,
    /// Whether [`create`] resumed a backup started by an earlier call. Such a backup lacks the writes made since
    /// `taken_at`.
    pub is_resumed: bool,
    /// Warnings for the operator that did not stop the operation. New warnings are appended.
    pub warnings: Vec<String>,
    /// The keys that the backup covers, once a verification or a restore has read its manifest.
    pub range: Option<KeyRange>,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} of {} files, {} rows", self.stage, self.files, self.files_total, self.rows)?;
        if let Some(reason) = &self.waits_for {
            write!(f, "; waiting: {reason}")?;
        }
        Ok(())
    }
}

/// The reason a backup or a restore did not complete.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file in the backup is corrupt.
    #[error("{} is corrupt: {why}; use another copy of the backup", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The directory is unsuitable, for example because it is not empty or holds no backup. Nothing was changed.
    #[error("{} {why}", dir.display())]
    Directory {
        /// The directory.
        dir: PathBuf,
        /// What the directory contains, and what to do.
        why: &'static str,
    },
    /// This node no longer serves its part of the backup's snapshot. The backup restarts with a new snapshot when
    /// this happens, and returns this error only after five attempts.
    #[error("node {} is unavailable, or has lost its part of the snapshot; see `floe status` and that node's \
             log", .0.0)]
    CheckpointLost(NodeId),
    /// The range to be restored is not empty: the cluster has a row with this key. Nothing was changed.
    #[error("the cluster already has the row \"{}\": restore into an empty range, or resume", escape(.0))]
    NotEmpty(Bytes),
    /// The restore cannot be resumed, because the cluster's row with this key does not match the backup. Nothing
    /// was changed.
    #[error("the cluster's row \"{}\" isn't from this backup: restore into an empty range", escape(.0))]
    ForeignRow(Bytes),
    /// The restore was limited to this range, but the backup has no rows in it. Nothing was changed.
    #[error("the backup has no row in {}, so nothing is restored: check the prefix", describe_range(.0))]
    NoRows(KeyRange),
    /// The rows in this range were to be replaced, but the backup covers other keys or only a part of it. Nothing was
    /// changed.
    #[error("the backup covers {}, and not all of {}: check the prefix", describe_range(.covered), describe_range(.range))]
    NotCovered {
        /// The range that was asked for.
        range: KeyRange,
        /// The backup's range.
        covered: Box<KeyRange>,
    },
    /// Reading from the cluster failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Writing to the cluster failed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// An administrative call failed, such as listing or splitting the cluster's ranges.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

impl BackupError {
    /// Whether a later attempt may succeed without operator action. To retry a restore, set [`Options::resume`].
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Read(error) => error.is_retryable(),
            // An unknown outcome is safe to retry, because writing a row from the backup twice is harmless.
            Self::Write(error) => error.is_retryable() || matches!(error, WriteError::OutcomeUnknown(_)),
            Self::Cluster(error) => error.is_retryable(),
            Self::File { .. }
            | Self::Damaged { .. }
            | Self::Directory { .. }
            | Self::CheckpointLost(_)
            | Self::NotEmpty(_)
            | Self::NoRows(_)
            | Self::NotCovered { .. }
            | Self::ForeignRow(_) => false,
        }
    }

    fn file(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::File { path: path.into(), source }
    }
}

/// Describes a range in a message.
#[doc(hidden)]
pub fn describe_range(range: &KeyRange) -> String {
    if *range == KeyRange::all() {
        return "the whole key space".into();
    }
    format!("\"{}\"..\"{}\"", escape(&range.start), escape(&range.end))
}

/// Reports progress to the caller, and retries calls while the cluster is unavailable.
struct Reporter<'a> {
    progress: Progress,
    on_progress: &'a mut dyn FnMut(&Progress),
    retry_timeout: Duration,
}

impl<'a> Reporter<'a> {
    fn new(options: &Options, on_progress: &'a mut dyn FnMut(&Progress)) -> Self {
        Self { progress: Progress::default(), on_progress, retry_timeout: options.patience }
    }

    fn begin(&mut self, stage: &'static str, files_total: usize) {
        self.progress =
            Progress { stage, files_total, files: 0, rows: 0, ..std::mem::take(&mut self.progress) };
        self.add(0, 0);
    }

    fn add(&mut self, files: usize, rows: u64) {
        self.progress.files += files;
        self.progress.rows += rows;
        (self.on_progress)(&self.progress);
        self.progress.waits_for = None;
    }

    fn warn(&mut self, warning: String) {
        self.progress.warnings.push(warning);
        self.add(0, 0);
    }

    fn wait_for(&mut self, error: &BackupError) {
        self.progress.waits_for = Some(error.to_string());
        self.add(0, 0);
    }

    /// Repeats `call` with backoff until it succeeds, fails permanently, or has been failing for longer than
    /// `retry_timeout`.
    fn retry<T, E: Into<BackupError>>(
        &mut self,
        mut call: impl FnMut() -> Result<T, E>,
    ) -> Result<T, BackupError> {
        let began = floe_os::clock::now();
        loop {
            let result = call().map_err(Into::into);
            let waited = Duration::from_nanos(floe_os::clock::now() - began);
            match result {
                Err(error) if error.is_retryable() && waited < self.retry_timeout => {
                    self.wait_for(&error);
                    std::thread::sleep((waited / 4).clamp(RETRY_AFTER_MIN, RETRY_AFTER_MAX));
                }
                result => return result,
            }
        }
    }
}
