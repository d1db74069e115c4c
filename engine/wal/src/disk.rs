//! A core's interface to the disk. The core emits calls as effects, and receives their results as inputs.
//!
//! All of the WAL's logic, including recovery, is on the core's side of this interface. A driver only carries the
//! calls to a real or a simulated disk. Calls run concurrently and may complete in any order, so a call that
//! depends on another must be issued after that one has completed. Paths are relative to the node's data directory,
//! and use `/`.

use bytes::Bytes;
use floe_shard::state_machine::{Dump, Job, JobDone};
use std::fmt;
use std::sync::Arc;

/// A path below the node's data directory.
pub type DiskPath = Arc<str>;

/// The unit of aligned writes, and the size of one copy of a segment header.
pub const BLOCK: usize = 4096;

/// Which part of a core issued a call; its completion is routed back there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OpOwner {
    /// The node's boot record.
    Boot,
    /// The node's part of the progress file.
    Progress,
    /// Recovery of the stream with this id.
    Recovery(u32),
    /// The WAL writer.
    Wal,
    /// Snapshots of state machines.
    Store,
}

/// Identifies a call in flight. It is unique within a core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId {
    /// The part of the core that made the call.
    pub owner: OpOwner,
    /// The owner's own number.
    pub number: u64,
}

/// Data to write, which is encoded directly into the driver's aligned buffer.
pub trait Recipe: Send {
    /// The number of bytes, which is a multiple of [`BLOCK`].
    fn len(&self) -> usize;
    /// Fills `buffer`, whose length is exactly `len()`. Called once.
    fn encode_into(&self, buffer: &mut [u8]);
    /// Whether there is nothing to write.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Plain bytes are written as they are.
impl Recipe for Bytes {
    fn len(&self) -> usize {
        Bytes::len(self)
    }
    fn encode_into(&self, buffer: &mut [u8]) {
        buffer.copy_from_slice(self);
    }
}

/// A call to the disk.
pub enum DiskCall {
    /// Lists a directory, and returns `Listed`. A missing directory counts as empty.
    List {
        /// The directory.
        dir: DiskPath,
    },
    /// Creates a file of `len` zero bytes, which are written and not merely allocated. It syncs the file, but not
    /// the file's directory. Missing parent directories are created and synced into their own parents. An existing
    /// file is truncated.
    Create {
        /// The file.
        path: DiskPath,
        /// Its length in bytes, a multiple of [`BLOCK`].
        len: u64,
    },
    /// Renames a file, replacing the target. Durable only after `SyncDir`.
    Rename {
        /// The old name.
        from: DiskPath,
        /// The new name, in a directory that exists.
        to: DiskPath,
    },
    /// Removes a file. A missing file is not an error. Durable only after `SyncDir`.
    Remove {
        /// The file.
        path: DiskPath,
    },
    /// Makes creations, renames and removals in a directory durable.
    SyncDir {
        /// The directory.
        dir: DiskPath,
    },
    /// Returns `Identified`.
    Identify {
        /// The file.
        path: DiskPath,
    },
    /// Reads `len` bytes, or fewer at the end of the file. It returns `Read`, with a buffer that is aligned to at
    /// least 8 bytes.
    Read {
        /// The file.
        path: DiskPath,
        /// Where to begin, a multiple of [`BLOCK`].
        offset: u64,
        /// The maximum number of bytes to read.
        len: usize,
    },
    /// Writes into an existing file, aligned to [`BLOCK`]. The data is durable when the call completes (`O_DSYNC`).
    Write {
        /// The file.
        path: DiskPath,
        /// Where to begin, a multiple of [`BLOCK`].
        offset: u64,
        /// The bytes.
        data: Box<dyn Recipe>,
    },
    /// Writes and syncs a whole file in the background, and returns `Saved`. Missing parent directories are
    /// created. An existing file is replaced, but not atomically: for that, write to a temporary name and then
    /// `Rename`.
    Save {
        /// The file.
        path: DiskPath,
        /// The content, of any length.
        data: Box<dyn Dump>,
        /// Whether the file is a full snapshot for a follower. No other save waits for such a file, and it is not
        /// made durable.
        is_long: bool,
        /// Whether the call writes so little that it mostly waits for syncs. Such calls run in parallel.
        is_small: bool,
    },
    /// Like `Save`, but returns the content as `Read` instead of writing it. Producing it may flush a state
    /// machine, so the call queues with the saves.
    Serialize {
        /// The file that `Save` would write.
        path: DiskPath,
        /// The content, which must fit into memory.
        data: Box<dyn Dump>,
        /// As for `Save`.
        is_small: bool,
    },
    /// Runs a state machine's job on its files, and returns `Ran`.
    Run {
        /// The work.
        job: Job,
        /// Whether the job is long-running, in which case no other job waits for it.
        is_long: bool,
    },
}

impl fmt::Debug for DiskCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::List { dir } => write!(f, "List {dir}"),
            Self::Create { path, len } => write!(f, "Create {path} {len}"),
            Self::Rename { from, to } => write!(f, "Rename {from} -> {to}"),
            Self::Remove { path } => write!(f, "Remove {path}"),
            Self::SyncDir { dir } => write!(f, "SyncDir {dir}"),
            Self::Identify { path } => write!(f, "Identify {path}"),
            Self::Read { path, offset, len } => write!(f, "Read {path} {offset}+{len}"),
            Self::Write { path, offset, data } => write!(f, "Write {path} {offset}+{}", data.len()),
            Self::Save { path, .. } => write!(f, "Save {path}"),
            Self::Serialize { path, .. } => write!(f, "Serialize {path}"),
            Self::Run { .. } => write!(f, "Run"),
        }
    }
}

/// One file or directory of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirEntry {
    /// Its name without the directory.
    pub name: String,
    /// Its length in bytes; 0 for a directory.
    pub len: u64,
    /// Whether it is a directory.
    pub is_dir: bool,
}

/// The result of a successful call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskDone {
    /// The call has no result.
    Done,
    /// What a `List` found, sorted by name.
    Listed(Vec<DirEntry>),
    /// What distinguishes a file from its copies.
    Identified {
        /// Its inode number.
        inode: u64,
        /// When it was created, in nanoseconds since 1970, if the file system records that.
        born_at_ns: Option<u64>,
    },
    /// What a `Read` found, or a `Serialize` produced.
    Read(Bytes),
    /// How many bytes a `Save` wrote.
    Saved(u64),
    /// The result of a `Run`.
    Ran(JobDone),
}

/// The kinds of failure that a core distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskErrorKind {
    /// No space or quota left.
    Full,
    /// The file system or directory can't be written.
    ReadOnly,
    /// The file doesn't exist.
    NotFound,
    /// Any other error. A write that fails in this way is not retried.
    Io,
}

/// A call that failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct DiskError {
    /// The kind.
    pub kind: DiskErrorKind,
    /// The operating system's error message, with the name of the file.
    pub message: String,
}

/// The outcome of a call.
pub type DiskResult = Result<DiskDone, DiskError>;

/// The calls that a component of a core has issued. The worker drains them into effects.
pub type DiskCalls = Vec<(OpId, DiskCall)>;
