//! Replicate a state machine of your own: implement [`Machine`], and hand it to a node with [`Machines`].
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
//! With [`Split`] the machine's shards can split, and with [`Merge`] they can merge. With [`Files`] it keeps its state
//! in files of its own. [`StateMachine`] is the full interface below these traits; it also serves gets and scans.

mod adapter;
mod files;
mod files_guard;

pub(crate) use files_guard::check_files;

use adapter::{Adapter, Kind, SplitMethods};
use bytes::Bytes;
use files::FileStore;
use floe_shard::{KeyRange, Rows, ShardId, StateMachine};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use floe_shard::Dump as Snapshot;

/// The result of a machine's method. Only the text of an error is passed on.
pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Work for a background thread. It may wait for the disk.
pub type Task<T> = Box<dyn FnOnce() -> Result<T> + Send>;

/// The state of one shard. Each replica has its own instance.
///
/// The methods run on a core's thread, which serves many shards. They must not wait, and must not panic on any input.
pub trait Machine: Send + 'static {
    /// The name of this kind of machine. A node refuses to open a directory that a machine of another name wrote.
    const NAME: &'static str;

    /// Applies a committed command, and returns the reply for [`Client::execute`](crate::Client::execute): at most
    /// 8 KiB. `version` is above that of every earlier command on the shard's keys.
    ///
    /// All replicas must come to the same state and the same result. So use no clock, no randomness and no order of a
    /// hash map.
    ///
    /// # Errors
    /// The command is invalid, and the state must be unchanged. The caller gets the text as
    /// [`WriteError::Refused`](crate::WriteError::Refused). The session table doesn't keep errors, so return an outcome
    /// that depends on the state ("no funds") as a reply.
    fn apply(&mut self, version: u64, command: &[u8]) -> Result<Bytes>;

    /// Answers a [`Client::query`](crate::Client::query), with at most 8 MiB. `key` belongs to this shard.
    ///
    /// # Errors
    /// The query is invalid. The caller gets the text as [`ReadError::Refused`](crate::ReadError::Refused).
    fn read(&self, key: &[u8], query: &[u8]) -> Result<Bytes>;

    /// A copy of the whole state, which later commands don't change. It is written on a background thread.
    ///
    /// [`Bytes`] are a snapshot. For a large state, return a cheap clone that implements [`Snapshot`].
    fn snapshot(&self) -> Box<dyn Snapshot>;

    /// Loads the bytes of a snapshot into this machine, which is empty.
    ///
    /// # Errors
    /// The bytes are no snapshot of this machine. The node doesn't start, or the replica stops.
    fn restore(&mut self, snapshot: &[u8]) -> Result<()>;

    /// The rough size of the state. `None` = take the size of the last snapshot or flush.
    fn size_bytes(&self) -> Option<u64> {
        None
    }

    /// Whether the command only frees space. A node whose disk is nearly full takes no other commands.
    fn only_deletes(&self, _command: &[u8]) -> bool {
        false
    }
}

/// A machine whose shards can split. Enable it with [`Machines::with_splits`].
pub trait Split: Machine + Sized {
    /// A machine for `shard` with a copy of the state that lies in `range`. Later commands to one of the two machines
    /// must not change the other.
    fn split(&self, shard: ShardId, range: &KeyRange) -> Self;

    /// Drops the state that lies outside of `range`.
    fn shrink(&mut self, range: &KeyRange);

    /// The keys that a command touches. If one of them belongs to another shard, the command fails as
    /// [`WriteError::Rerouted`](crate::WriteError::Rerouted). Splits by load go by these keys, too.
    fn keys<'a>(&self, _command: &'a [u8]) -> Vec<&'a [u8]> {
        Vec::new()
    }

    /// The keys of the state with their sizes, to find the middle of a large shard. Implement [`Machine::size_bytes`]
    /// as well. `None` = shards don't split by size.
    fn rows(&self) -> Option<Rows> {
        None
    }
}

/// A machine whose shards can merge. Enable it with [`Machines::with_merges`].
pub trait Merge: Split {
    /// Takes in the state of the right neighbour, which has had `range`. `right` was restored from a snapshot of at
    /// most 8 MiB. Whatever [`Split::shrink`] has left here of that range must be dropped.
    fn merge(&mut self, range: &KeyRange, right: Self);
}

/// A machine that keeps its state in files. Enable it with [`Machines::with_files`].
///
/// Each flush goes into a new directory. Floe creates that directory, fsyncs its files, makes it the current one, and
/// deletes the one before. After a restart Floe opens the current directory and replays the later commands. So the
/// machine needs no log and no crash recovery. [`Machine::snapshot`] is only used to send the state to another node.
///
/// Never change a file after its flush. Keep the files open that the machine reads: their directory may be deleted.
pub trait Files: Machine {
    /// Returns the task that writes the state, as it is now, into `dir`. The directory exists and is empty when the
    /// task runs. Files that haven't changed may be hard links. A flush that fails is repeated with another directory.
    fn flush(&mut self, dir: &Path) -> Task<()>;

    /// Loads the state in `dir` into this machine, which is empty. It may wait for the disk.
    ///
    /// # Errors
    /// The files can't be read, or are damaged. The node doesn't start, or the transfer of a snapshot is repeated.
    fn open(&mut self, dir: &Path) -> Result<()>;

    /// Called when the flush into `dir` is durable. The machine may now free the memory of what it has flushed.
    fn flushed(&mut self, _dir: &Path) {}

    /// Converts the file `snapshot`, which holds a leader's snapshot, into files in the empty directory `dir`. It runs
    /// on a background thread, on an empty machine that is dropped afterwards.
    ///
    /// The default restores and flushes the snapshot, so the state must fit into memory.
    ///
    /// # Errors
    /// The snapshot is invalid, or the disk fails. The transfer is repeated.
    fn import(&mut self, snapshot: &Path, dir: &Path) -> Result<()> {
        self.restore(&std::fs::read(snapshot)?)?;
        self.flush(dir)()
    }

    /// Called before [`Machine::apply`]. If the command needs data from the disk, returns the task that loads it. The
    /// shard waits for the task, and then calls this method again. The data must stay in memory until then.
    fn fetch(&mut self, _command: &[u8]) -> Option<Task<()>> {
        None
    }

    /// Called before [`Machine::read`]. If the query needs the disk, returns the task that answers it from the state
    /// as it is now. The caller gets the task's error as [`ReadError::Unavailable`](crate::ReadError::Unavailable).
    fn read_from_disk(&self, _key: &[u8], _query: &[u8]) -> Option<Task<Bytes>> {
        None
    }
}

/// Says how a node makes its [`Machine`]s, and what they can do. All nodes of a cluster must say the same.
#[must_use]
pub struct Machines<M>(Kind<M>);

impl<M: Machine> Machines<M> {
    /// `make` returns an empty machine for a shard. It is called often, also on cores, so it must be quick.
    pub fn new(make: impl Fn(ShardId) -> M + Send + Sync + 'static) -> Self {
        Self(Kind { make: Arc::new(make), split: None, merge: None, files: None })
    }

    /// Lets shards split.
    pub fn with_splits(self) -> Self
    where
        M: Split,
    {
        Self(Kind { split: Some(SplitMethods::new()), ..self.0 })
    }

    /// Lets shards split and merge.
    pub fn with_merges(self) -> Self
    where
        M: Merge,
    {
        Self(Kind { merge: Some(M::merge), ..self.with_splits().0 })
    }

    /// Keeps the machines' files below `dir`, which nothing else may use. The choice is final once a node has data.
    pub fn with_files(self, dir: impl Into<PathBuf>) -> Self
    where
        M: Files,
    {
        Self(Kind { files: Some(FileStore::new(dir.into())), ..self.0 })
    }

    /// The function that the builder's `state_machine` takes. [`Engine::open_with`](crate::Engine::open_with) takes it
    /// in an `Arc`.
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
