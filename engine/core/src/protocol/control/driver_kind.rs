//! [`DriverKind`]: what a node tells of its driver. The archived layout is part of the protocol.

use rkyv::{Archive, Deserialize, Serialize};
use std::fmt;

/// A node's I/O backend. The code above it is the same for all drivers.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DriverKind {
    /// One io_uring per core. A single system call submits a batch of I/O and waits for completions.
    Ring,
    /// A glommio executor per core. A build without the feature `glommio` uses [`DriverKind::Ring`] instead.
    Glommio,
    /// An epoll set per core, and threads that write the log. It needs no io_uring.
    Epoll,
}

/// The name in the setting `driver`.
impl fmt::Display for DriverKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Self::Ring => "ring",
            Self::Glommio => "glommio",
            Self::Epoll => "epoll",
        })
    }
}
