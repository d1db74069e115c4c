//! The errors for opening a node and for deleting a range. All other errors are re-exported from `floe-core`.

pub use floe_core::error::*;

use floe_raft::ConfigError;
use floe_shard::KeyRange;
use std::io::ErrorKind;
use std::path::PathBuf;

/// The reason a node could not be opened. Nothing is left running, and no stored data was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A setting is invalid or out of bounds.
    #[error("configuration: {0}")]
    Config(#[from] ConfigError),
    /// The data directory cannot be created or used.
    #[error("data directory {}: {source}; `dir` must name a directory in which this process may write", dir.display())]
    Dir {
        /// The directory.
        dir: PathBuf,
        /// The operating system's error.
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
    /// The listen address cannot be bound.
    #[error("can't listen on {address}: {source}; {}", listen_advice(source))]
    Listen {
        /// The address.
        address: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The configured driver needs io_uring, but the kernel does not allow it or too little memory can be locked.
    #[error(transparent)]
    Uring(#[from] ProbeError),
    /// A thread could not be started.
    #[error("can't start a core: {0}")]
    Spawn(std::io::Error),
    /// The node has an empty directory and could not join a cluster.
    #[error("can't join the cluster: {0}")]
    Join(String),
    /// The TLS certificate, key or CA file cannot be used.
    #[error("TLS: {0}")]
    Tls(#[from] crate::tls::TlsError),
    /// Startup recovery failed. The message names the file and says what to do.
    #[error("{0}")]
    Start(#[from] floe_core::seam::Failure),
}

impl OpenError {
    /// Whether a later attempt may succeed without operator action. This is true only if the system lacked the
    /// resources to start a thread. A failed join is not retryable, because the node has already retried until its
    /// `timeout`.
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

/// The reason io_uring is unavailable. The message says how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProbeError {
    /// The kernel lacks io_uring, or a seccomp profile hides it.
    #[error(
        "io_uring is missing: the kernel is older than 5.11 or built without it, or a seccomp profile hides it; \
         in a container allow io_uring_setup, io_uring_enter and io_uring_register (Docker: --security-opt \
         seccomp=PROFILE; the default profile forbids them)"
    )]
    Missing,
    /// The sysctl `kernel.io_uring_disabled` has this nonzero value.
    #[error("io_uring is switched off: set sysctl kernel.io_uring_disabled=0 (it is {0})")]
    Disabled(u8),
    /// Permission was denied for another reason, most likely a seccomp profile.
    #[error(
        "io_uring is forbidden, most likely by the container's seccomp profile: allow io_uring_setup, \
         io_uring_enter and io_uring_register (Docker: --security-opt seccomp=PROFILE), or grant it in SELinux \
         or AppArmor"
    )]
    Forbidden,
    /// The limit on locked memory (`RLIMIT_MEMLOCK`) is too low.
    #[error(
        "io_uring cannot lock enough memory: raise RLIMIT_MEMLOCK (`ulimit -l 8192`, LimitMEMLOCK= in a systemd unit, \
         --ulimit memlock= for a container)"
    )]
    LockedMemory,
    /// The kernel is too old and lacks the named feature.
    #[error("this kernel's io_uring lacks {0}: Linux 5.11 or newer is needed")]
    Lacks(&'static str),
    /// Any other error.
    #[error("setting up io_uring: {0}")]
    Other(String),
}

/// The reason [`Client::delete_range`](crate::Client::delete_range) stopped before the end of its range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the range delete stopped at key \"{}\": {cause}", floe_core::key_text::escape(&remaining.start))]
#[non_exhaustive]
pub struct DeleteRangeError {
    /// The error returned by the shard in which `remaining` begins.
    pub cause: WriteError,
    /// The part of the range that is not known to have been deleted. Pass it to `delete_range` to continue.
    pub remaining: KeyRange,
    /// Whether some of the range, below `remaining`, was deleted.
    pub is_partial: bool,
}

impl DeleteRangeError {
    /// Whether the call deleted nothing and may succeed if it is repeated.
    ///
    /// This is false after a partial delete, because repeating the whole call would also remove keys written in the
    /// meantime. In that case, check whether `cause` is retryable and continue with `remaining`.
    pub fn is_retryable(&self) -> bool {
        !self.is_partial && self.cause.is_retryable()
    }

    /// Whether it is guaranteed that nothing was deleted.
    pub fn is_surely_not_done(&self) -> bool {
        !self.is_partial && self.cause.is_surely_not_done()
    }
}

fn listen_advice(source: &std::io::Error) -> &'static str {
    match source.kind() {
        ErrorKind::AddrInUse => {
            "stop the process that serves there, or give this node another address in `members` \
             (`floe local`: another --port)"
        }
        _ => "check this node's address in `members`",
    }
}
