//! [`StoreError`]: why an operation on a tree failed.
//!
//! The kind decides what happens to the replica, so this is the only place that interprets error numbers:
//!
//! | kind | consequence |
//! |---|---|
//! | `Corruption` | the replica is replaced by a snapshot (`tree/corruption.rs`) |
//! | `DiskFull` | the operation is retried, and the node's check of free space applies backpressure |
//! | `Io`, `ReadFailed` | the replica stops leading until its files work again (`tree/io_faults.rs`) |
//! | `Other` | only the operation fails |

use std::fmt::{self, Display};
use std::io;

use floe_os::open_files;
use floe_os::vfs::DataPath;
use floe_shard::BadPayload;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    /// A file is missing, or does not contain what was written.
    Corruption,
    DiskFull,
    /// `EIO` while reading an open file. Only retries can distinguish a bad sector from a briefly unavailable
    /// device.
    ReadFailed,
    /// Any other error of the operating system, such as a lack of permissions, descriptors or memory.
    Io,
    /// No file is at fault. For example, the node is stopping, or a peer has sent invalid rows.
    Other,
}

/// An error of the store, with a message that names the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoreError {
    kind: ErrorKind,
    message: String,
}

impl StoreError {
    /// A non-blocking read needs the disk. The read is repeated on another thread, so no client sees this error.
    pub(crate) const WOULD_BLOCK: Self = Self { kind: ErrorKind::Other, message: String::new() };

    pub(crate) fn corruption(message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Corruption, message: message.into() }
    }

    pub(crate) fn other(message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Other, message: message.into() }
    }

    pub(crate) fn corrupt_at(path: &DataPath, offset: u64, what: impl Display) -> Self {
        Self::corruption(format!("{path} is corrupt at offset {offset}: {what}"))
    }

    pub(crate) fn foreign_table(path: &DataPath) -> Self {
        Self::corrupt_at(path, 0, "it is not the SSTable that was written under this name")
    }

    /// Classifies an error that says nothing about the contents of a file, such as that of a write.
    pub(crate) fn io(path: &DataPath, error: &io::Error) -> Self {
        Self::io_in(path, error)
    }

    /// Like [`StoreError::io`], with a description of the operation instead of a path.
    pub(crate) fn io_in(context: impl Display, error: &io::Error) -> Self {
        let kind = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::DiskFull,
            _ if error.raw_os_error().is_some() => ErrorKind::Io,
            _ => ErrorKind::Other,
        };
        Self { kind, message: format!("{context}: {error}{}", open_files::note(error)) }
    }

    /// Classifies the error of a read at `offset`.
    pub(crate) fn read(path: &DataPath, offset: u64, error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => Self::corruption(format!("{path} is missing")),
            io::ErrorKind::UnexpectedEof => Self::corrupt_at(path, offset, "the file ends too early"),
            _ if is_corruption(error) => Self::corrupt_at(path, offset, error),
            _ if error.raw_os_error() == Some(libc::EIO) => Self {
                kind: ErrorKind::ReadFailed,
                message: format!("{path} cannot be read at offset {offset}: {error}"),
            },
            _ => Self::io(path, error),
        }
    }

    /// [`StoreError::read`] for `map_err`.
    pub(crate) fn reading(path: &DataPath, offset: u64) -> impl Fn(io::Error) -> Self + Copy {
        move |error| Self::read(path, offset, &error)
    }

    /// Adds that the corruption may instead be in `path`, the file that refers to this one.
    pub(crate) fn or_in(mut self, path: &DataPath) -> Self {
        if self.is_corruption() {
            self.message = format!("{self}, or else {path} is corrupt");
        }
        self
    }

    pub(crate) fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub(crate) fn is_corruption(&self) -> bool {
        self.kind == ErrorKind::Corruption
    }
}

impl Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for StoreError {}

/// The `StateMachine` interface carries errors as text. The tree has recorded their consequences by then.
impl From<StoreError> for String {
    fn from(error: StoreError) -> Self {
        error.message
    }
}

impl From<StoreError> for BadPayload {
    fn from(error: StoreError) -> Self {
        Self::Malformed(error.message)
    }
}

/// Whether this error of a read proves that the file is corrupt. File systems report their own failed checksums as
/// `EBADMSG` or `EUCLEAN`.
pub(crate) fn is_corruption(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, IsADirectory, NotADirectory, NotFound, UnexpectedEof};
    matches!(error.kind(), InvalidData | IsADirectory | NotADirectory | NotFound | UnexpectedEof)
        || matches!(error.raw_os_error(), Some(libc::EBADMSG | libc::EUCLEAN))
}
