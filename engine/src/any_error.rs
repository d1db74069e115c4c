//! [`Error`]: the one type into which all public errors convert. It is apart from `error.rs`, because it names errors
//! of the client and of offline tools, which themselves use `error.rs`.

use crate::backup::BackupError;
use crate::client::remote::ConnectError;
use crate::error::{
    ClusterError, ConditionFailed, DeleteRangeError, OpenError, ReadError, TransactError, TransferError,
    WriteError,
};
use crate::offline::OfflineError;
use crate::tls::TlsError;
use floe_raft::ConfigError;
use floe_shard::{BadDescriptor, CommandError};

/// Any error of Floe. Each call returns the error type of its own kind, and `?` converts that into this one.
///
/// ```no_run
/// use floe::{Client, WriteBatch};
///
/// fn rename(client: &Client, from: &str, to: &str) -> Result<(), floe::Error> {
///     let Some(found) = client.get_versioned_blocking(from)? else { return Ok(()) };
///     let mut batch = WriteBatch::new();
///     batch.if_version(&from, found.version).delete(&from).put(&to, found.value);
///     client.write_blocking(&batch)?.written()?;
///     Ok(())
/// }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A node can't be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A client can't connect.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A read has no result.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A write is not known to be done.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A condition of a write didn't hold.
    #[error(transparent)]
    ConditionFailed(#[from] ConditionFailed),
    /// A range delete stopped before the end of its range.
    #[error(transparent)]
    DeleteRange(#[from] DeleteRangeError),
    /// A leadership is not known to have moved.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    /// A call about the cluster has no result.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// A setting is unknown or breaks its bound.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A key, a value or a batch breaks a limit.
    #[error(transparent)]
    Invalid(#[from] CommandError),
    /// The files for TLS can't be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The directory of a stopped node can't be inspected.
    #[error(transparent)]
    Offline(#[from] OfflineError),
    /// Bytes are not a shard's descriptor.
    #[error(transparent)]
    Descriptor(#[from] BadDescriptor),
    /// A transaction is not known to have committed.
    #[error(transparent)]
    Transact(#[from] TransactError),
    /// A backup or a restore has failed.
    #[error(transparent)]
    Backup(#[from] BackupError),
}

impl Error {
    /// Whether the same call may succeed later, and making it again can't apply a write twice. It is `false` for
    /// permanent errors, for a failed condition, and for a write whose outcome is unknown.
    ///
    /// It speaks of the one call that failed. Writes that your function made before that call stay done.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Open(error) => error.is_retryable(),
            Self::Connect(error) => error.is_retryable(),
            Self::Read(error) => error.is_retryable(),
            Self::Write(error) => error.is_retryable(),
            Self::DeleteRange(error) => error.is_retryable(),
            Self::Transfer(error) => error.is_retryable(),
            Self::Cluster(error) => error.is_retryable(),
            Self::Transact(error) => error.is_retryable(),
            Self::Backup(error) => error.is_retryable(),
            Self::ConditionFailed(_)
            | Self::Config(_)
            | Self::Invalid(_)
            | Self::Tls(_)
            | Self::Offline(_)
            | Self::Descriptor(_) => false,
        }
    }

    /// Whether the call that failed surely changed nothing. If not, its write or change may have been made, or may yet
    /// be.
    pub fn is_surely_not_done(&self) -> bool {
        match self {
            Self::Write(error) => error.is_surely_not_done(),
            Self::Transact(error) => error.is_surely_not_done(),
            // A restore may have written some rows.
            Self::Backup(_) => false,
            Self::DeleteRange(error) => error.is_surely_not_done(),
            // A transfer that ends as unavailable may have moved the leadership to a third node.
            Self::Transfer(error) => {
                !matches!(error, TransferError::OutcomeUnknown(_) | TransferError::Unavailable(_))
            }
            Self::Cluster(error) => !matches!(error, ClusterError::Unanswered(_)),
            Self::Open(_)
            | Self::Connect(_)
            | Self::Read(_)
            | Self::ConditionFailed(_)
            | Self::Config(_)
            | Self::Invalid(_)
            | Self::Tls(_)
            | Self::Offline(_)
            | Self::Descriptor(_) => true,
        }
    }
}
