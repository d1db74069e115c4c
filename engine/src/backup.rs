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

/// The pause before a call is made again. It grows with the time for which the call has failed.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(2);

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
    /// A restore doesn't set the backup's TTLs. The cluster's own rules still apply to the restored rows.
    pub without_ttls: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            range: KeyRange::all(),
            patience: Duration::from_secs(3600),
            resume: false,
            without_ttls: false,
        }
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
    /// The pins that the cluster has refused in a restore, each with the reason.
    pub refused_pins: Vec<String>,
    /// The moment whose state the backup holds, in seconds since 1970, by the clock of the machine that made it.
    /// `None` before the snapshot is taken, and for a backup of release 0.3.0.
    pub taken_at: Option<u64>,
    /// Whether [`create`] goes on with an earlier call's backup. That lacks what was written since `taken_at`.
    pub is_resumed: bool,
    /// What an operator should know although the call goes on. New ones are added at the end.
    pub warnings: Vec<String>,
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
    /// This node no longer serves its part of the backup's state. A backup begins anew then, and fails only when that
    /// has happened five times.
    #[error("node {} is away, or has lost its part of the snapshot; `floe status` and its log say why", .0.0)]
    CheckpointLost(NodeId),
    /// The cluster has this row where the restore would write. Nothing was changed.
    #[error("the cluster already has the row \"{}\": restore into an empty range, or resume", escape(.0))]
    NotEmpty(Bytes),
    /// A restore was to go on, but this row in the cluster isn't the backup's. Nothing was changed.
    #[error("the cluster's row \"{}\" isn't from this backup: restore into an empty range", escape(.0))]
    ForeignRow(Bytes),
    /// A restore was asked for these keys only, and the backup has none of them. Nothing was changed.
    #[error("the backup has no row in {}, so nothing is restored: check the prefix", keys_of(.0))]
    NoRows(KeyRange),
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
            | Self::NoRows(_)
            | Self::ForeignRow(_) => false,
        }
    }

    fn file(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::File { path: path.into(), source }
    }
}

fn keys_of(range: &KeyRange) -> String {
    match *range == KeyRange::all() {
        true => "any shard".into(),
        false => format!("\"{}\"..\"{}\"", escape(&range.start), escape(&range.end)),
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
        self.progress =
            Progress { stage, files_total, files: 0, rows: 0, ..std::mem::take(&mut self.progress) };
        self.add(0, 0);
    }

    fn add(&mut self, files: usize, rows: u64) {
        self.progress.files += files;
        self.progress.rows += rows;
        (self.tell)(&self.progress);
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

    /// Makes a call until it succeeds, can't succeed, or has used up the patience.
    fn retry<T, E: Into<BackupError>>(
        &mut self,
        mut call: impl FnMut() -> Result<T, E>,
    ) -> Result<T, BackupError> {
        let began = floe_os::clock::now();
        loop {
            let (result, waited) =
                (call().map_err(Into::into), Duration::from_nanos(floe_os::clock::now() - began));
            match result {
                Err(error) if error.is_retryable() && waited < self.patience => {
                    self.wait_for(&error);
                    std::thread::sleep((waited / 4).clamp(RETRY_AFTER_MIN, RETRY_AFTER_MAX));
                }
                result => return result,
            }
        }
    }
}
