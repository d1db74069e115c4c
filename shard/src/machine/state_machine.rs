//! [`StateMachine`] is the interface between a replica and the store that holds its rows.
//!
//! A [`Job`] runs on a background thread, and a [`Dump`] is written on one. All other methods are called on the
//! core's thread and must not do I/O. The exception is `restore`, which may read the machine's own files at
//! startup.
//!
//! There are two kinds of machines. One keeps its state in memory, and the whole state is saved as a snapshot from
//! time to time. The other keeps files of its own ([`StateMachine::has_files`]). It flushes its state into them,
//! and it *stages* the snapshots that it receives, which means writing them into new files before they are
//! installed.

use super::internals::{NoInternals, StoreInternals};
use crate::message::descriptor::{Descriptor, KeyRange};
use crate::message::ids::ShardId;
use crate::message::peer::FilePosition;
use crate::message::query::Query;
pub use crate::message::view::{QueryResult, View};
use bytes::Bytes;
use floe_raft::{Mark, Membership};
use std::fmt;
use std::io::{self, Write};
use std::sync::Arc;

/// The replicated state of one shard. Its behaviour must be a deterministic function of the commands applied so
/// far.
///
/// This is the full interface. Most applications need only the four methods of `floe::machine::Machine`.
///
/// | feature | methods to implement |
/// |---|---|
/// | rejecting another machine's directory | `kind_name` |
/// | replies for `execute` | `reply` |
/// | queries | `query`, and `query_job` for those that need the disk |
/// | gets and scans that bypass the core | `view` |
/// | async reads that stay on the caller's thread | `View::get_now` and `View::read_now` |
/// | splits | `split` and `shrink`; `rows` for splits by size, `span` for splits by load |
/// | merges | `can_merge` and `merge` |
/// | files | `has_files`, `flush` and `stage`; `newer` if the files can be ahead of the log |
/// | exactly-once writes with files | `flush_with` and `newer_results` |
/// | expiring sessions with files | `takes_long_results` |
pub trait StateMachine: Send {
    /// The name of this kind of machine.
    ///
    /// A node records the name in its directory at its first start, and refuses to start later with a machine of
    /// another name. That machine would treat the stored state as corrupt, or ignore the logged commands. Keep the
    /// name for as long as the machine can read what it wrote before. A machine without a name may be given one
    /// later.
    fn kind_name(&self) -> &'static str {
        ""
    }

    /// Validates a command's payload before it is proposed. It must be well-formed, within the limits and within
    /// `range`. A payload that passes is applied on every replica that runs the same version.
    ///
    /// # Errors
    /// The reason for rejecting the payload. The caller gets it as `BadCommand` or `OutOfRange`.
    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload>;

    /// Whether the command only deletes. When the disk is nearly full, all other commands are rejected. Return
    /// `false` if in doubt.
    fn only_deletes(&self, _payload: &[u8]) -> bool {
        false
    }

    /// Applies one committed command. It must be deterministic, and must not panic on any payload.
    ///
    /// Return [`CommandResult::Pending`], without changing anything, if the command needs data from the disk. The
    /// same command is then applied again after the job from [`StateMachine::fetch`] has finished.
    ///
    /// `at.index` is the command's version. It equals the log index until a merge, a recovery or a restore raises
    /// the shard's versions.
    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult;

    /// Returns the job that loads the data for a `Pending` command. It is called only after such a result.
    ///
    /// The data must stay in memory until the command is applied, whatever is flushed or read in the meantime,
    /// because a command that is `Pending` repeatedly blocks its shard. [`StateMachine::restore`] may be called
    /// before the job has finished, and the data is then obsolete.
    fn fetch(&mut self) -> Job {
        panic!("a state machine that returns `Pending` must say what it waits for")
    }

    /// Runs a get or a scan on the current state, within `range`. It is called only if `read_job` returned `None`.
    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult;

    /// Returns a job for a read that may block on the disk. The job must see the state as of this call. Return
    /// `None` if `read` can answer from memory.
    fn read_job(&self, _query: &Query, _range: &KeyRange) -> Option<Job> {
        None
    }

    /// Returns a view of the current state, for readers on any thread. This must be fast, and later commands must
    /// not change the view.
    ///
    /// Return `None` if the machine has no views. Every read then goes through the core, and each page of a scan (1
    /// MiB of rows) may see a different state.
    fn view(&self) -> Option<Arc<dyn View>> {
        None
    }

    /// Returns a snapshot of the whole state, which is written on another thread. This must be fast, and later
    /// commands must not change the snapshot.
    fn dump(&self) -> Box<dyn Dump>;

    /// Whether the machine keeps its state in files of its own. The result must never change.
    fn has_files(&self) -> bool {
        false
    }

    /// Starts a flush. It is called only if the machine has files.
    ///
    /// [`Dump::write`] on the result must make the state durable in the machine's files, together with `head`,
    /// which identifies the state's log position. The snapshot that it writes only refers to those files, and is
    /// valid only on this node. Files that only earlier snapshots refer to may be deleted once this snapshot is
    /// about to be written.
    ///
    /// Return `None` to postpone the flush. The machine is asked again one second later.
    fn flush(&mut self, _head: &DumpHead) -> Option<Box<dyn Dump>> {
        panic!("a state machine with files must implement flushing")
    }

    /// Prepares for a snapshot from the leader. It is called only if the machine has files.
    ///
    /// The returned [`Stage`] writes the snapshot, chunk by chunk, into files that [`StateMachine::restore`] then
    /// only has to swap in.
    fn stage(&mut self) -> Box<dyn Stage> {
        panic!("a state machine with files must implement snapshot staging")
    }

    /// Called when the staged snapshot will not be restored. Its files may be deleted, even while they are being
    /// written.
    fn unstage(&mut self) {}

    /// The memory that a flush would free, which is used to choose what to flush. It is 0 for a machine without
    /// files.
    fn unflushed_bytes(&self) -> u64 {
        0
    }

    /// Whether the files consist mostly of data that was deleted since the last flush, so that a flush would free
    /// much of their space.
    fn is_mostly_deleted(&self) -> bool {
        false
    }

    /// Called when the snapshot from [`StateMachine::flush`] has been saved, or has failed.
    ///
    /// The machine must now free the memory of the data that is in its files. It cannot leave that to the next
    /// command, because commands are rejected while memory is short.
    fn flush_ended(&mut self) {}

    /// How full the memory for unflushed data is, across the whole node.
    fn pressure(&self) -> Pressure {
        Pressure::None
    }

    /// Replaces the whole state with that of a snapshot. A machine without files gets the serialized state. A
    /// machine with files gets the bytes that refer to those files.
    ///
    /// # Errors
    /// The bytes are not a snapshot, or refer to files that do not hold what they should. The state is then empty.
    fn restore(&mut self, snapshot: &Bytes) -> Result<(), BadPayload>;

    /// Called when the WAL record of an installed snapshot is durable. The files of the previous state may now be
    /// deleted.
    fn installed(&mut self) {}

    /// The header of the state in the machine's files, if that state is *ahead* of the restored snapshot. This
    /// happens after a crash between a flush and the WAL record that refers to it. Return `None` if the state
    /// matches the snapshot.
    fn newer(&self) -> Option<DumpHead> {
        None
    }

    /// Called when the replica is removed permanently. Its files may be deleted.
    fn destroy(&mut self) {}

    /// The approximate size of the state in bytes.
    fn size_bytes(&self) -> u64;

    /// A hash of the whole state. It must be equal on all replicas that have applied the same entries.
    fn state_hash(&self) -> u64;

    /// Returns a machine for `shard` that holds the part of the state within `range`. Later commands to either
    /// machine must not affect the other.
    ///
    /// Return `None` if this kind of machine cannot split. The node finds that out at each start by calling this on
    /// an empty machine.
    ///
    /// If the machine has files, the new one may read them until its first flush, which must give it files of its
    /// own. Nothing that is applied to this machine after the split is flushed before then. The new machine may be
    /// dropped without a flush, or be split again by a recovery.
    fn split(&self, _shard: ShardId, _range: &KeyRange) -> Option<Box<dyn StateMachine>> {
        None
    }

    /// Reduces the shard to `range` after a split. Rows outside it must be ignored from now on. They must stay in
    /// the machine's files until the next flush, because a restart before then repeats the split.
    fn shrink(&mut self, _range: &KeyRange) {}

    /// Whether the machine implements [`StateMachine::merge`]. If not, its shards never merge.
    fn can_merge(&self) -> bool {
        false
    }

    /// Adds the rows of the right neighbour, whose `range` begins at this shard's end.
    ///
    /// `snapshot` is the neighbour's [`StateMachine::dump`], and has about 8 MiB at most. Any rows that an earlier
    /// split has left here in that range must be dropped first.
    ///
    /// # Errors
    /// The bytes are not a valid snapshot. The replica then stops.
    fn merge(&mut self, _at: Mark, _range: &KeyRange, _snapshot: &Bytes) -> Result<(), BadPayload> {
        Err(BadPayload::Malformed("this node's state machine lacks `merge`: upgrade the application".into()))
    }

    /// Returns a function that visits the current rows, which is used to find the split key of a large shard.
    /// Return `None` if the shard should not split by size.
    fn rows(&self) -> Option<Rows> {
        None
    }

    /// The smallest range that contains all keys of a command, which is used to find the split key of a busy shard.
    /// Return `None` if commands should not count towards a split by load.
    fn span(&self, _payload: &[u8]) -> Option<KeyRange> {
        None
    }

    /// The reply to the command that was just applied, which `Client::execute` returns. A reply over 8 KiB is
    /// dropped.
    fn reply(&self) -> Bytes {
        Bytes::new()
    }

    /// Like [`StateMachine::flush`], but also makes `results` durable together with `head`.
    ///
    /// `results` is the shard's encoded session table. It has at most 65 KiB, unless the machine [accepts
    /// more](StateMachine::takes_long_results).
    fn flush_with(&mut self, head: &DumpHead, _results: Bytes) -> Option<Box<dyn Dump>> {
        self.flush(head)
    }

    /// Whether [`StateMachine::flush_with`] accepts results up to about `sessions.shard_bytes_max`, and always less
    /// than 34 MiB. The value must be the same on all nodes.
    ///
    /// If it is false, the shard's sessions do not expire. Instead, the session that has been idle longest is
    /// dropped when the table exceeds 64 KiB.
    fn takes_long_results(&self) -> bool {
        !self.has_files()
    }

    /// A cheaper alternative to a flush, which is requested when the only goal is to truncate the log.
    ///
    /// The snapshot refers to the machine's files as they are, and itself contains what they lack up to `head`. No
    /// memory has to be freed. After [`StateMachine::restore`] from such a snapshot, [`StateMachine::newer`] must
    /// return `None` unless the files have reached `head` in the meantime.
    ///
    /// Return `None` to be flushed instead.
    fn checkpoint(&mut self, _head: &DumpHead) -> Option<Box<dyn Dump>> {
        None
    }

    /// The results that were flushed with the state that [`StateMachine::newer`] reports, or empty bytes if there
    /// are none.
    ///
    /// Return `None` if the machine does not store results. If it has files, its shards then reject exactly-once
    /// writes.
    fn newer_results(&self) -> Option<Bytes> {
        None
    }

    /// Answers a read-only query from `Client::query`. `key` is within `range`. The answer may have up to 8 MiB.
    ///
    /// # Errors
    /// The reason for rejecting the query, which the caller gets. The default rejects all queries.
    fn query(&self, _key: &[u8], _payload: &[u8], _range: &KeyRange) -> Result<Bytes, BadPayload> {
        Err(BadPayload::Malformed("the state machine answers no queries".into()))
    }

    /// Returns a job for a query that may block on the disk. The job must return the answer as a
    /// [`QueryResult::Value`], whose version is ignored. Return `None` if [`StateMachine::query`] can answer from
    /// memory.
    fn query_job(&self, _key: &[u8], _payload: &[u8], _range: &KeyRange) -> Option<Job> {
        None
    }

    /// Whether the machine serves gets and scans. If not, they are rejected, and `read` is never called.
    fn has_rows(&self) -> bool {
        true
    }

    /// The reason why the command that was just applied was [`CommandResult::Malformed`]. The caller gets this
    /// text.
    fn refusal(&self) -> Option<String> {
        None
    }

    /// The additional interface of the built-in stores. Custom machines keep the default.
    #[doc(hidden)]
    fn internals(&self) -> &dyn StoreInternals {
        &NoInternals
    }

    /// Like `internals`, for the methods that change the store.
    #[doc(hidden)]
    fn internals_mut(&mut self) -> &mut dyn StoreInternals {
        // This neither allocates nor leaks, because the type has no size.
        Box::leak(Box::new(NoInternals))
    }
}

/// Visits keys in any order, each with its size in bytes. One key may also account for its neighbours. It runs on a
/// background thread, and may block on the disk.
pub type Rows = Box<dyn FnOnce(&mut dyn FnMut(&[u8], u64)) -> Result<(), String> + Send>;

/// How full the memory for unflushed data is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// There is enough memory.
    None,
    /// The machines with the most unflushed data should be flushed.
    Tight,
    /// Like `Tight`, and commands are rejected in the meantime.
    Full,
}

/// Work for a background thread, which may block on the disk. An error should name the file that caused it.
pub type Job = Box<dyn FnOnce() -> Result<JobDone, String> + Send>;

/// The result of a [`Job`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobDone {
    /// The job succeeded and has no result. For example, a command's rows are in memory, or a chunk is staged.
    Done,
    /// The result of a query.
    Read(QueryResult),
    /// All chunks of a snapshot are staged. These bytes refer to the files that hold them.
    Staged(Bytes),
}

/// Writes a leader's snapshot into a machine's own files before it is installed.
///
/// Only one job runs at a time. If the stage is dropped, or [`StateMachine::unstage`] is called, before the staged
/// snapshot is restored, nothing of it may be left behind.
pub trait Stage: Send {
    /// Returns the job that stages the next chunk of the snapshot's body. Chunk boundaries are arbitrary. The job
    /// must return [`JobDone::Done`]. A bounded amount of staged data may stay in memory.
    fn take(&mut self, part: Bytes) -> Job;

    /// Called when all chunks are staged and their checksum is verified. Returns the job that makes them durable
    /// together with `head`. The job must return [`JobDone::Staged`].
    fn finish(&mut self, head: &DumpHead) -> Job;

    /// Returns, only once, the position at which the missing part of each file begins, and that file's length.
    ///
    /// If the snapshot is a manifest, the job from [`Stage::finish`] returns [`JobDone::Done`] while files are
    /// missing. `finish` is called again after they have been staged.
    #[doc(hidden)]
    fn take_missing(&mut self) -> Vec<(FilePosition, u64)> {
        Vec::new()
    }

    /// Returns the job that stages the next chunks of the missing files.
    #[doc(hidden)]
    fn take_file_chunks(&mut self, _chunks: Vec<(FilePosition, Bytes)>) -> Job {
        panic!("a stage that reports missing files must accept them")
    }
}

/// A snapshot's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DumpHead {
    /// The shard.
    pub shard: ShardId,
    /// The last log entry that the snapshot includes.
    pub mark: Mark,
    /// The descriptor at that entry.
    pub descriptor: Descriptor,
    /// The membership at that entry.
    pub membership: Membership,
}

/// A snapshot: a shard's state as of one log entry, to be written on another thread.
pub trait Dump: Send {
    /// Makes any files that the snapshot refers to durable, and then writes the snapshot to `out` in pieces of any
    /// length. It should buffer only a few pieces, however large the state is.
    ///
    /// # Errors
    /// Writing to `out` fails, or the snapshot cannot be made now. Nothing is saved then, and the snapshot is
    /// retried later.
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()>;
}

/// A snapshot that is already serialized.
impl Dump for Bytes {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self)
    }
}

/// The reason why a payload is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BadPayload {
    /// A key is outside the shard's range.
    OutOfRange,
    /// The payload is not a valid command of this state machine, or exceeds a limit.
    Malformed(String),
}

impl fmt::Display for BadPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OutOfRange => write!(f, "a key is outside the shard's range"),
            Self::Malformed(why) => f.write_str(why),
        }
    }
}

/// The outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandResult {
    /// The command took effect.
    Written,
    /// The condition with this index, counted from 0, did not hold. The command had no effect.
    ConditionFailed(u32),
    /// A key is outside the shard's range. The command had no effect.
    OutOfRange,
    /// The payload is not a valid command, and had no effect.
    Malformed,
    /// The command was not applied yet, because it needs data that is not in memory.
    Pending,
}
