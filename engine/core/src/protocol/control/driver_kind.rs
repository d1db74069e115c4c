//! [`DriverKind`] names a node's I/O driver. Its archived layout is part of the protocol.

use rkyv::{Archive, Deserialize, Serialize};
use std::fmt;

/// A node's I/O backend. The code above it is the same for all drivers.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DriverKind {
    /// One io_uring per core. A single system call submits a batch of I/O and waits for completions.
    Ring,
    /// One glommio executor per core. A build without the `glommio` feature uses [`DriverKind::Ring`] instead.
    Glommio,
    /// One epoll set per core, with separate threads that write the WAL. It works without io_uring.
    Epoll,
}

/// Formats the driver's name as it is written in the `driver` setting.
impl fmt::Display for DriverKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Self::Ring => "ring",
            Self::Glommio => "glommio",
            Self::Epoll => "epoll",
        })
    }
}
