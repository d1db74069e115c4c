//! Why a node can't be opened, or a range isn't deleted. The other errors are those of `floe-core`.

pub use floe_core::error::*;

use floe_raft::ConfigError;
use floe_shard::KeyRange;
use std::io::ErrorKind;
use std::path::PathBuf;

/// Why a node can't be opened. Nothing is left running, and nothing that matters was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A setting breaks its bound.
    #[error("configuration: {0}")]
    Config(#[from] ConfigError),
    /// The data directory can't be made or used.
    #[error("data directory {}: {source}; `dir` must name a directory in which this process may write", dir.display())]
    Dir {
        /// The directory.
        dir: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// Another process has the directory open.
    #[error("data directory {} is in use by {holder}; stop that process, or choose another `dir`", dir.display())]
    Locked {
        /// The directory.
        dir: PathBuf,
        /// The process that holds the lock, if the lock file names it.
        holder: String,
    },
    /// The listening port can't be taken.
    #[error("can't listen on {address}: {source}; {}", what_to_do(source))]
    Listen {
        /// The address.
        address: String,
        /// What the system said.
        source: std::io::Error,
    },
    /// The kernel refuses io_uring, or there is too little locked memory.
    #[error(transparent)]
    Uring(#[from] ProbeError),
    /// A thread could not be started.
    #[error("can't start a core: {0}")]
    Spawn(std::io::Error),
    /// The node has an empty directory, and no cluster has taken it in.
    #[error("can't join the cluster: {0}")]
    Join(String),
    /// The files for TLS can't be used.
    #[error("TLS: {0}")]
    Tls(#[from] crate::tls::TlsError),
    /// A core could not recover. The text names the file and says what to do.
    #[error("{0}")]
    Start(#[from] floe_core::seam::Failure),
}

impl OpenError {
    /// Whether opening again may succeed although nobody changes anything. That is so only if the system lacked the
    /// resources for a thread. A node that joins has already retried until its `timeout`.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Spawn(error) => matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::OutOfMemory),
            Self::Config(_)
            | Self::Dir { .. }
            | Self::Locked { .. }
            | Self::Listen { .. }
            | Self::Uring(_)
            | Self::Join(_)
            | Self::Tls(_)
            | Self::Start(_) => false,
        }
    }
}

/// Why io_uring can't be used, and what to change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProbeError {
    /// The kernel doesn't have it, or a seccomp profile hides it.
    #[error(
        "io_uring is missing: the kernel is older than 5.11 or built without it, or a seccomp profile hides it; \
         in a container allow io_uring_setup, io_uring_enter and io_uring_register (Docker: --security-opt \
         seccomp=PROFILE; the default profile forbids them)"
    )]
    Missing,
    /// The sysctl forbids it.
    #[error("io_uring is switched off: set sysctl kernel.io_uring_disabled=0 (it is {0})")]
    Disabled(u8),
    /// Something else forbids it, most likely a seccomp profile.
    #[error(
        "io_uring is forbidden, most likely by the container's seccomp profile: allow io_uring_setup, \
         io_uring_enter and io_uring_register (Docker: --security-opt seccomp=PROFILE), or grant it in SELinux \
         or AppArmor"
    )]
    Forbidden,
    /// Not enough memory may be locked.
    #[error(
        "io_uring finds no memory that it may lock: raise RLIMIT_MEMLOCK (`ulimit -l 8192`, LimitMEMLOCK= in \
         a systemd unit, --ulimit memlock= for a container)"
    )]
    LockedMemory,
    /// The kernel is too old.
    #[error("this kernel's io_uring lacks {0}: Linux 5.11 or newer is needed")]
    Lacks(&'static str),
    /// Anything else.
    #[error("setting io_uring up: {0}")]
    Other(String),
}

/// Why [`Client::delete_range`](crate::Client::delete_range) stopped before the end of its range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the range delete stopped at key \"{}\": {cause}", floe_core::key_text::escape(&remaining.start))]
#[non_exhaustive]
pub struct DeleteRangeError {
    /// The error of the shard in which `remaining` begins.
    pub cause: WriteError,
    /// The part of the range that isn't known to be deleted. Pass it to `delete_range` to go on.
    pub remaining: KeyRange,
    /// Whether a part of the range, below `remaining`, was deleted.
    pub is_partial: bool,
}

impl DeleteRangeError {
    /// Whether the same call may succeed later, and surely deleted nothing. After a partial delete, a second call would
    /// also remove keys that were written in between: ask `cause` then, and go on with `remaining`.
    pub fn is_retryable(&self) -> bool {
        !self.is_partial && self.cause.is_retryable()
    }

    /// Whether surely nothing was deleted.
    pub fn is_surely_not_done(&self) -> bool {
        !self.is_partial && self.cause.is_surely_not_done()
    }
}

fn what_to_do(source: &std::io::Error) -> &'static str {
    match source.kind() {
        ErrorKind::AddrInUse => {
            "stop the process that serves there, or give this node another address in `members` (`floe local`: another --port)"
        }
        _ => "check this node's address in `members`",
    }
}
