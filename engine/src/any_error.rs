//! [`Error`] is the catch-all type into which every public error converts. It is separate from `error.rs` to avoid
//! a module cycle: it refers to errors of the client and the offline tools, which themselves depend on `error.rs`.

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

/// Any Floe error. Each call returns its own specific error type, and `?` converts that into this one.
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
    /// A node could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A client could not connect.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A read failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A write failed, or its outcome is unknown.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A condition of a write did not hold.
    #[error(transparent)]
    ConditionFailed(#[from] ConditionFailed),
    /// A range delete stopped before the end of its range.
    #[error(transparent)]
    DeleteRange(#[from] DeleteRangeError),
    /// A leadership transfer failed, or its outcome is unknown.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    /// An administrative call failed, or its outcome is unknown.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// A setting is unknown or invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A key, a value or a batch violates a limit.
    #[error(transparent)]
    Invalid(#[from] CommandError),
    /// The TLS certificate, key or CA file cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The directory of a stopped node could not be inspected.
    #[error(transparent)]
    Offline(#[from] OfflineError),
    /// A shard descriptor could not be decoded.
    #[error(transparent)]
    Descriptor(#[from] BadDescriptor),
    /// A transaction failed, or its outcome is unknown.
    #[error(transparent)]
    Transact(#[from] TransactError),
    /// A backup or a restore failed.
    #[error(transparent)]
    Backup(#[from] BackupError),
}

impl Error {
    /// Whether the same call may succeed later and can be repeated without applying a write twice. This is `false`
    /// for permanent errors, for a failed condition, and for a write whose outcome is unknown.
    ///
    /// It applies only to the call that failed. Writes that your code made before that call remain applied.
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

    /// Whether the failed call is guaranteed to have changed nothing. If this is `false`, its write or change may
    /// have been applied, or may still be applied later.
    pub fn is_surely_not_done(&self) -> bool {
        match self {
            Self::Write(error) => error.is_surely_not_done(),
            Self::Transact(error) => error.is_surely_not_done(),
            // A restore may have written some rows.
            Self::Backup(_) => false,
            Self::DeleteRange(error) => error.is_surely_not_done(),
            // A transfer that fails as unavailable may have moved the leadership to a third node.
            Self::Transfer(error) => {
                !matches!(error, TransferError::OutcomeUnknown(_) | TransferError::Unavailable(_))
            }
            Self::Cluster(error) => !matches!(error, ClusterError::Unanswered(_) | ClusterError::Stopped),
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
