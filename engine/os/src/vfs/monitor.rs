//! [`Monitor`]: knows the oldest file call in progress, and the last error of each kind of call.
//!
//! A node's health is derived from these results, so it needs no list of the ways in which a disk can fail.
//!
//! A call that may block occupies one slot of a small table, which holds its start time and its kind in a single word.
//! That costs a clock reading and an uncontended compare-and-swap, but neither a lock nor a system call. Only a call
//! that fails takes a lock.

use crate::clock;
use floe_raft::Nanos;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, ErrorKind};
use std::mem::DropGuard;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// A call that finds all slots occupied is not tracked. If they stay occupied, older calls already show that.
const SLOTS: usize = 128;
/// The low bits of a slot hold the kind of call, in place of the least significant bits of the time.
const CALL_BITS: u64 = 0xFF;
/// Errors that are further apart than this do not belong to the same [`Failure`]. Everything that needs the disk is
/// retried at least once per second.
const FAILURE_GAP_NS: Nanos = 3_000_000_000;

/// What a file is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileKind {
    /// Segments, and the file that records their progress.
    Wal,
    /// SSTables, and the lists that refer to them.
    Table,
    /// Snapshots and the checkpoints of backups.
    Snapshot,
    /// The small files in the top directory.
    Metadata,
}

impl FileKind {
    const ALL: [Self; 4] = [Self::Wal, Self::Table, Self::Snapshot, Self::Metadata];

    /// Classifies a path that is relative to a node's data directory.
    pub fn of(path: &Path) -> Self {
        match path.iter().next().and_then(|first| first.to_str()) {
            Some("wal" | "progress.floe" | "progress.floe.new") => Self::Wal,
            Some("store") => Self::Table,
            Some("dump" | "checkpoints") => Self::Snapshot,
            _ => Self::Metadata,
        }
    }
}

/// What a call does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    Open,
    Create,
    Read,
    Write,
    Sync,
    Rename,
    Remove,
    /// Listing a directory, or asking for attributes or free space.
    Inspect,
}

impl Action {
    const ALL: [Self; 8] = [
        Self::Open,
        Self::Create,
        Self::Read,
        Self::Write,
        Self::Sync,
        Self::Rename,
        Self::Remove,
        Self::Inspect,
    ];
}

/// A kind of call. It is displayed as in "reading an SSTable".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Call {
    pub kind: FileKind,
    pub action: Action,
}

impl Call {
    /// Whether callers expect this error as an answer, so that it says nothing about the disk.
    fn expects(self, error: &io::Error) -> bool {
        match error.kind() {
            ErrorKind::NotFound => !matches!(self.action, Action::Create | Action::Rename),
            ErrorKind::AlreadyExists | ErrorKind::Interrupted | ErrorKind::Unsupported => true,
            // This is how a file system rejects direct I/O.
            _ => matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP)),
        }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = match self.action {
            Action::Open => "opening",
            Action::Create => "creating",
            Action::Read => "reading",
            Action::Write => "writing",
            Action::Sync => "syncing",
            Action::Rename => "renaming",
            Action::Remove => "removing",
            Action::Inspect => "inspecting",
        };
        let noun = match self.kind {
            FileKind::Wal => "a WAL segment",
            FileKind::Table => "an SSTable",
            FileKind::Snapshot => "a snapshot",
            FileKind::Metadata => "a metadata file",
        };
        write!(f, "{verb} {noun}")
    }
}

/// A series of errors of one kind of call.
///
/// A call that succeeds does not end the series. Under a quota, for example, each attempt at a flush writes some blocks
/// before it fails again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub call: Call,
    pub first_at: Nanos,
    pub last_at: Nanos,
    /// The last error.
    pub error: String,
}

/// The position of a call in the table, or `None` if the table was full.
pub(super) type Slot = Option<usize>;

/// Each slot has a cache line of its own, because different threads write them.
#[repr(align(64))]
#[derive(Default)]
struct Word(AtomicU64);

/// The results of the calls in one directory.
pub struct Monitor {
    /// 0 in a free slot.
    slots: Box<[Word]>,
    failures: Mutex<BTreeMap<Call, Failure>>,
}

impl Default for Monitor {
    fn default() -> Self {
        Self { slots: (0..SLOTS).map(|_| Word::default()).collect(), failures: Mutex::default() }
    }
}

impl Monitor {
    /// Returns the call that has been in progress the longest, and when it began.
    pub fn oldest_call(&self) -> Option<(Call, Nanos)> {
        let word = self.slots.iter().map(|slot| slot.0.load(Relaxed)).filter(|&word| word != 0).min()?;
        let kind = FileKind::ALL[(word >> 4 & 0xF) as usize];
        let action = Action::ALL[(word & 0xF) as usize];
        Some((Call { kind, action }, word & !CALL_BITS))
    }

    /// Returns the series of errors that have not ended by `now`.
    pub fn failures(&self, now: Nanos) -> Vec<Failure> {
        self.failures
            .lock()
            .values()
            .filter(|failure| now < failure.last_at + FAILURE_GAP_NS)
            .cloned()
            .collect()
    }

    /// Makes a call, and records it.
    pub(super) fn observe<T>(&self, call: Call, make: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let _pending = self.begin(call);
        make().inspect_err(|error| self.record_error(call, error))
    }

    /// Counts a call as in progress until the result is dropped.
    pub(super) fn begin(&self, call: Call) -> impl Drop {
        DropGuard::new(self.occupy(call), |slot| self.vacate(slot))
    }

    pub(super) fn occupy(&self, call: Call) -> Slot {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            /// Threads begin their search at different slots, so that the first one is usually free.
            static FIRST: usize = THREADS.fetch_add(1, Relaxed);
        }
        let word = clock::now() & !CALL_BITS | (call.kind as u64) << 4 | call.action as u64;
        let first = FIRST.with(|first| *first);
        let mut slots = (0..SLOTS).map(|step| (first + step) % SLOTS);
        slots.find(|&slot| self.slots[slot].0.compare_exchange(0, word, Relaxed, Relaxed).is_ok())
    }

    pub(super) fn vacate(&self, slot: Slot) {
        if let Some(slot) = slot {
            debug_assert_ne!(self.slots[slot].0.load(Relaxed), 0, "slot {slot} is already free");
            self.slots[slot].0.store(0, Relaxed);
        }
    }

    /// Records an error. The layer does this itself for the calls that it makes.
    pub fn record_error(&self, call: Call, error: &io::Error) {
        if call.expects(error) {
            return;
        }
        let now = clock::now();
        let mut failures = self.failures.lock();
        let ongoing = failures.get(&call).filter(|failure| now < failure.last_at + FAILURE_GAP_NS);
        let first_at = ongoing.map_or(now, |failure| failure.first_at);
        failures.insert(call, Failure { call, first_at, last_at: now, error: error.to_string() });
    }
}
