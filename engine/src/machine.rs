//! Custom state machines. To replicate your own logic instead of the built-in key-value store, implement
//! [`Machine`] and pass it to a node with [`Machines`].
//!
//! This example replicates a single register per shard:
//!
//! ```no_run
//! use floe::machine::{Machine, Machines, Result, Snapshot};
//! use floe::{Bytes, Engine};
//!
//! /// One value per shard. A command replaces it, and replies with the value before.
//! #[derive(Default)]
//! struct Register(Bytes);
//!
//! impl Machine for Register {
//!     const NAME: &'static str = "register";
//!
//!     fn apply(&mut self, _version: u64, command: &[u8]) -> Result<Bytes> {
//!         Ok(std::mem::replace(&mut self.0, Bytes::copy_from_slice(command)))
//!     }
//!
//!     fn read(&self, _key: &[u8], _query: &[u8]) -> Result<Bytes> {
//!         Ok(self.0.clone())
//!     }
//!
//!     fn snapshot(&self) -> Box<dyn Snapshot> {
//!         Box::new(self.0.clone())
//!     }
//!
//!     fn restore(&mut self, snapshot: &[u8]) -> Result<()> {
//!         self.0 = Bytes::copy_from_slice(snapshot);
//!         Ok(())
//!     }
//! }
//!
//! let machines = Machines::new(|_shard| Register::default());
//! let engine = Engine::builder("data").state_machine(machines.build()).open()?;
//! engine.client().execute_blocking("any key", "first")?;
//! assert_eq!(engine.client().execute_blocking("any key", "second")?.reply, "first");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Three optional traits add capabilities. [`Split`] lets shards split, [`Merge`] lets them merge, and [`Files`]
//! lets the machine keep its state in its own files. All of these are implemented on top of [`StateMachine`], the
//! full low-level interface, which can also serve gets and scans.

mod adapter;
mod files;
mod files_guard;
mod files_root;

pub(crate) use files_guard::check_files;

use adapter::{Adapter, MachineKind, SplitMethods};
use bytes::Bytes;
use files::FileStore;
use floe_shard::{KeyRange, Rows, ShardId, StateMachine};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use floe_shard::Dump as Snapshot;

/// The result type of a machine's methods. Only an error's message is passed on.
pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Work that runs on a background thread, and may therefore block on disk I/O.
pub type Task<T> = Box<dyn FnOnce() -> Result<T> + Send>;

/// The replicated state of one shard. Each replica has its own instance.
///
/// The methods run on a core's thread, which serves many shards. They must not block, and must not panic on any
/// input.
pub trait Machine: Send + 'static {
    /// Identifies this kind of machine. A node refuses to open a directory written by a machine with a different
    /// name.
    const NAME: &'static str;

    /// Applies a committed command, and returns the reply for [`Client::execute`](crate::Client::execute), which is
    /// limited to 8 KiB. `version` is greater than the version of every earlier command on the shard's keys.
    ///
    /// This method must be deterministic, because all replicas must reach the same state and result. Do not use
    /// clocks, randomness or the iteration order of a hash map.
    ///
    /// # Errors
    /// Return an error if the command is invalid, and leave the state unchanged. The caller receives the message as
    /// [`WriteError::Refused`](crate::WriteError::Refused).
    ///
    /// The session table, which deduplicates exactly-once retries, does not record errors. An outcome that depends
    /// on the state, such as "insufficient funds", should therefore be returned as a reply.
    fn apply(&mut self, version: u64, command: &[u8]) -> Result<Bytes>;

    /// Answers a [`Client::query`](crate::Client::query) for a `key` that belongs to this shard. The result is
    /// limited to 8 MiB.
    ///
    /// # Errors
    /// Return an error if the query is invalid. The caller receives the message as
    /// [`ReadError::Refused`](crate::ReadError::Refused).
    fn read(&self, key: &[u8], query: &[u8]) -> Result<Bytes>;

    /// Returns a point-in-time copy of the whole state, which later commands must not affect. Floe writes it out on
    /// a background thread.
    ///
    /// [`Bytes`] implements [`Snapshot`], so a small state can simply be serialized here. For a large state, return
    /// a cheap clone that implements the trait.
    fn snapshot(&self) -> Box<dyn Snapshot>;

    /// Loads a serialized snapshot into this machine, which is empty.
    ///
    /// # Errors
    /// Return an error if the bytes are not a valid snapshot for this machine. The node then fails to start, or the
    /// replica stops.
    fn restore(&mut self, snapshot: &[u8]) -> Result<()>;

    /// The approximate size of the state. With `None`, Floe uses the size of the last snapshot or flush.
    fn size_bytes(&self) -> Option<u64> {
        None
    }

    /// Whether the command only frees space. A node whose disk is nearly full rejects all other commands.
    fn only_deletes(&self, _command: &[u8]) -> bool {
        false
    }
}

/// A machine whose shards can split. Enable it with [`Machines::with_splits`].
pub trait Split: Machine + Sized {
    /// Returns a new machine for `shard` with a copy of the state within `range`. The two machines must be
    /// independent: later commands to one must not affect the other.
    fn split(&self, shard: ShardId, range: &KeyRange) -> Self;

    /// Drops the state outside `range`.
    fn shrink(&mut self, range: &KeyRange);

    /// Returns the keys that a command touches. If any of them belongs to another shard, the command fails with
    /// [`WriteError::Rerouted`](crate::WriteError::Rerouted). Load-based splitting also uses these keys.
    fn keys<'a>(&self, _command: &'a [u8]) -> Vec<&'a [u8]> {
        Vec::new()
    }

    /// Returns the state's keys with their sizes, which Floe uses to find the midpoint of a large shard. Implement
    /// [`Machine::size_bytes`] as well. With `None`, shards are not split by size.
    fn rows(&self) -> Option<Rows> {
        None
    }
}

/// A machine whose shards can merge. Enable it with [`Machines::with_merges`].
pub trait Merge: Split {
    /// Absorbs the state of the right neighbor, which owned `range`. `right` was restored from a snapshot of at
    /// most 8 MiB. If [`Split::shrink`] left any state of that range in this machine, it must be dropped.
    fn merge(&mut self, range: &KeyRange, right: Self);
}

/// A machine that keeps its state in its own files. Enable it with [`Machines::with_files`].
///
/// Each flush writes to a new directory. Floe creates that directory, fsyncs its files, atomically makes it the
/// current one, and deletes the previous one. After a restart, Floe opens the current directory and replays the
/// later commands from the Raft log, so the machine needs no WAL or crash recovery of its own.
/// [`Machine::snapshot`] is used only to send the state to another node.
///
/// Never modify a file after it has been flushed. Keep open any files that the machine still reads, because their
/// directory may be deleted.
pub trait Files: Machine {
    /// Returns a task that writes the state as of this call into `dir`. The directory exists and is empty when the
    /// task runs. Unchanged files can be added as hard links. A failed flush is retried with a new directory.
    fn flush(&mut self, dir: &Path) -> Task<()>;

    /// Loads the state in `dir` into this machine, which is empty. This method may block on disk I/O.
    ///
    /// # Errors
    /// Return an error if the files are unreadable or corrupt. The node then fails to start or, if the files came
    /// from a snapshot transfer, the transfer is retried.
    fn open(&mut self, dir: &Path) -> Result<()>;

    /// Called once the flush into `dir` is durable. The machine may now free the memory that held the flushed data.
    fn flushed(&mut self, _dir: &Path) {}

    /// Converts a snapshot received from the leader, stored in the file `snapshot`, into files in the empty
    /// directory `dir`. It runs on a background thread, on an empty machine that is dropped afterwards.
    ///
    /// The default implementation restores the snapshot and then flushes it, so the state must fit in memory.
    ///
    /// # Errors
    /// Return an error if the snapshot is invalid or if I/O fails. The transfer is then retried.
    #[allow(clippy::disallowed_methods, reason = "machines are given paths")]
    fn import(&mut self, snapshot: &Path, dir: &Path) -> Result<()> {
        self.restore(&std::fs::read(snapshot)?)?;
        self.flush(dir)()
    }

    /// Called before [`Machine::apply`]. If the command needs data from disk, return a task that loads it. The
    /// shard waits for the task and then calls this method again, and the loaded data must stay in memory until
    /// that call.
    fn fetch(&mut self, _command: &[u8]) -> Option<Task<()>> {
        None
    }

    /// Called before [`Machine::read`]. If the query needs data from disk, return a task that answers it from the
    /// state as of this call. The caller receives the task's error as
    /// [`ReadError::Unavailable`](crate::ReadError::Unavailable).
    fn read_from_disk(&self, _key: &[u8], _query: &[u8]) -> Option<Task<Bytes>> {
        None
    }
}

/// Describes how a node creates its [`Machine`]s and which optional capabilities they have. All nodes of a cluster
/// must use the same description.
#[must_use]
pub struct Machines<M>(MachineKind<M>);

impl<M: Machine> Machines<M> {
    /// `make` returns an empty machine for a shard. It is called often, including on the cores' threads, so it must
    /// be fast.
    pub fn new(make: impl Fn(ShardId) -> M + Send + Sync + 'static) -> Self {
        Self(MachineKind { make: Arc::new(make), split: None, merge: None, files: None })
    }

    /// Lets shards split.
    pub fn with_splits(self) -> Self
    where
        M: Split,
    {
        Self(MachineKind { split: Some(SplitMethods::new()), ..self.0 })
    }

    /// Lets shards split and merge.
    pub fn with_merges(self) -> Self
    where
        M: Merge,
    {
        Self(MachineKind { merge: Some(M::merge), ..self.with_splits().0 })
    }

    /// Stores the machines' files under `dir`, which must not be used for anything else. Once a node has data, it
    /// cannot switch between using files and not using them.
    ///
    /// A relative path is resolved now. The machines are given paths below it, so a node stops at its next flush if the
    /// directory has been moved.
    pub fn with_files(self, dir: impl Into<PathBuf>) -> Self
    where
        M: Files,
    {
        Self(MachineKind { files: Some(FileStore::new(dir.into())), ..self.0 })
    }

    /// Returns the factory function to pass to the builder's `state_machine` method. For
    /// [`Engine::open_with`](crate::Engine::open_with), wrap it in an `Arc`.
    pub fn build(self) -> impl Fn(ShardId) -> Box<dyn StateMachine> + Clone + Send + Sync + 'static {
        let kind = Arc::new(self.0);
        move |shard| Box::new(Adapter::new(&kind, shard, (kind.make)(shard))) as Box<dyn StateMachine>
    }
}

impl<M: Machine> std::fmt::Debug for Machines<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Machines").field(&M::NAME).finish()
    }
}
