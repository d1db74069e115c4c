//! Backups: one state of a running cluster, across all shards, in a directory of files.
//!
//! ```no_run
//! use floe::backup::{self, Options};
//! # let (old, new) = (floe::Client::connect(&["10.0.0.1:7401"])?, floe::Client::connect(&["10.0.1.1:7401"])?);
//! backup::create(&old, "monday", &Options::default(), |progress| eprintln!("{progress}"))?;
//! backup::restore(&new, "monday", &Options::default(), |_| {})?;
//! # Ok::<(), floe::Error>(())
//! ```
//!
//! These calls wait on their thread, for minutes or hours. With TLS they need the role `admin` on all keys.

mod copy;
mod load;
mod manifest;
mod rows_file;

pub use copy::create;
pub use load::{restore, verify};

use crate::error::{ClusterError, ReadError, WriteError};
use crate::key_text::escape;
use bytes::Bytes;
use floe_shard::{KeyRange, NodeId};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The pause before a call is made again.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// What is copied, and how.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Only these keys. Default: all, which for a restore is all that the backup has.
    pub range: KeyRange,
    /// How long a node or a shard may be away before the call fails. Default: an hour.
    pub patience: Duration,
    /// A restore goes on after a break: it accepts rows in the cluster that the backup has, too. A backup always goes
    /// on.
    pub resume: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { range: KeyRange::all(), patience: Duration::from_secs(3600), resume: false }
    }
}

/// How far a call is. It is told several times per second, and is also the call's result.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// What is being done, such as "copying". The counts begin anew with each stage.
    pub stage: &'static str,
    /// Files that are done. Each has the rows of one shard.
    pub files: usize,
    /// Files in all.
    pub files_total: usize,
    /// Rows so far.
    pub rows: u64,
    /// Why nothing moves at the moment.
    pub waits_for: Option<String>,
    /// The pins that the cluster has refused after a restore, each with the reason.
    pub refused_pins: Vec<String>,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} of {} files, {} rows", self.stage, self.files, self.files_total, self.rows)?;
        self.waits_for.iter().try_for_each(|why| write!(f, "; waiting: {why}"))
    }
}

/// Why a backup or a restore isn't complete.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A file can't be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// A file of the backup isn't what was written.
    #[error("{} is damaged: {why}; use another copy of the backup", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The directory doesn't suit the call. Nothing was changed.
    #[error("{} {why}", dir.display())]
    Directory {
        /// The directory.
        dir: PathBuf,
        /// What it holds, and what to do.
        why: &'static str,
    },
    /// This node no longer has its part of the backup's state, so the backup can't be completed.
    #[error("node {} has dropped its part of the backup, and its log says why: begin anew in an empty directory", .0.0)]
    CheckpointLost(NodeId),
    /// The cluster has this row where the restore would write. Nothing was changed.
    #[error("the cluster already has the row \"{}\": restore into an empty range, or resume", escape(.0))]
    NotEmpty(Bytes),
    /// A restore was to go on, but this row in the cluster isn't the backup's. Nothing was changed.
    #[error("the cluster's row \"{}\" isn't from this backup: restore into an empty range", escape(.0))]
    ForeignRow(Bytes),
    /// The cluster can't be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The cluster can't be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The cluster doesn't tell or change its ranges.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

impl BackupError {
    /// Whether the call may go on later although nobody changes anything. A restore needs [`Options::resume`] then.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Read(error) => error.is_retryable(),
            // To write a row of the backup twice does no harm.
            Self::Write(error) => error.is_retryable() || matches!(error, WriteError::OutcomeUnknown(_)),
            Self::Cluster(error) => error.is_retryable(),
            Self::File { .. }
            | Self::Damaged { .. }
            | Self::Directory { .. }
            | Self::CheckpointLost(_)
            | Self::NotEmpty(_)
            | Self::ForeignRow(_) => false,
        }
    }

    fn file(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::File { path: path.into(), source }
    }
}

/// Tells a caller of progress, and waits for a cluster that is away.
struct Reporter<'a> {
    progress: Progress,
    tell: &'a mut dyn FnMut(&Progress),
    patience: Duration,
}

impl<'a> Reporter<'a> {
    fn new(options: &Options, tell: &'a mut dyn FnMut(&Progress)) -> Self {
        Self { progress: Progress::default(), tell, patience: options.patience }
    }

    fn begin(&mut self, stage: &'static str, files_total: usize) {
        self.progress = Progress { stage, files_total, ..Progress::default() };
        self.add(0, 0);
    }

    fn add(&mut self, files: usize, rows: u64) {
        self.progress.files += files;
        self.progress.rows += rows;
        (self.tell)(&self.progress);
        self.progress.waits_for = None;
    }

    /// Makes a call until it succeeds, can't succeed, or has used up the patience.
    fn retry<T, E: Into<BackupError>>(
        &mut self,
        mut call: impl FnMut() -> Result<T, E>,
    ) -> Result<T, BackupError> {
        let began = crate::clock::now();
        loop {
            match call().map_err(Into::into) {
                Err(error)
                    if error.is_retryable()
                        && Duration::from_nanos(crate::clock::now() - began) < self.patience =>
                {
                    self.progress.waits_for = Some(error.to_string());
                    self.add(0, 0);
                    std::thread::sleep(RETRY_AFTER);
                }
                result => return result,
            }
        }
    }
}
