//! [`StateMachine`]: what holds a shard's rows. A [`Job`] runs, and a [`Dump`] is written, on threads of their own.
//! Everything else is called on the core and does no I/O, except for `restore`, which may read the machine's own
//! files at start.
//!
//! There are two kinds of machines. One keeps its state in memory, and its whole state is saved from time to time.
//! The other has files of its own ([`StateMachine::has_files`]): it flushes its state into them, and stages the
//! snapshots that it gets from leaders.

use super::{Compacting, Estimate, Export, FilePlace};
use crate::descriptor::{Descriptor, KeyRange};
use crate::ids::ShardId;
use crate::query::{Query, Row, Versioned};
use bytes::Bytes;
use floe_raft::{Index, Mark, Membership};
use std::fmt;
use std::io::{self, Write};
use std::sync::Arc;

/// A shard's state. Everything it does must be a function of the commands applied so far.
///
/// This is the full interface. Most programs need only the four methods of `floe::machine::Machine`.
pub trait StateMachine: Send {
    /// Names this kind of machine. A node notes the name in its directory at its first start, and refuses a later
    /// start with a machine of another name: that would take the directory's state for damaged, or its commands for
    /// nothing. So the name stays the same for as long as the machine reads what it wrote before. A machine without a
    /// name may be given one later.
    fn kind_name(&self) -> &'static str {
        ""
    }

    /// Checks a command's payload where it enters a node: it must be well-formed, within the limits and within
    /// `range`. A payload that passes is applied on every replica of the same version.
    ///
    /// # Errors
    /// Says what is wrong; the caller gets it as `BadCommand` or `OutOfRange`.
    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload>;

    /// Whether the command only deletes. On a disk that is nearly full no other command is taken. `false` also if it
    /// can't be told.
    fn only_deletes(&self, _payload: &[u8]) -> bool {
        false
    }

    /// Applies one committed command. Deterministic; never panics on any payload. [`CommandResult::Pending`] says that
    /// nothing was changed and the same command is to be applied again once [`StateMachine::fetch`]'s job is done.
    ///
    /// `at.index` is the command's version. That is its log index, until a merge or a recovery raises the versions.
    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult;

    /// The job that brings into memory what a `Pending` command needs. Asked for only after there was one. What it
    /// brings must stay in memory until the command is applied, whatever is flushed or asked for meanwhile: a command
    /// that is `Pending` again and again holds up its shard. [`StateMachine::restore`] may come before the job is
    /// done; what it brings is of no use then.
    fn fetch(&mut self) -> Job {
        panic!("a machine that answers `Pending` says what it waits for")
    }

    /// Reads the state as it is now, within `range`. Not asked for what `read_job` takes over.
    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult;

    /// A read that may have to wait for the disk, for a background thread; it sees the state as it is now. `None` =
    /// `read` answers from memory.
    fn read_job(&self, _query: &Query, _range: &KeyRange) -> Option<Job> {
        None
    }

    /// The state as it is now, for readers on any thread. Taken quickly, and unchanged by later commands. `None` =
    /// there are no views. Then every read goes through the core, and each page of a scan (1 MiB of rows) is a
    /// view of its own.
    fn view(&self) -> Option<Arc<dyn View>> {
        None
    }

    /// [`View::get_now`] of the current state. The durable store takes no view for that.
    #[doc(hidden)]
    fn row_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        self.view()?.get_now(key)
    }

    /// The same without the value.
    #[doc(hidden)]
    fn version_now(&self, key: &[u8]) -> Option<Option<u64>> {
        Some(self.row_now(key)?.map(|row| row.version))
    }

    /// A snapshot of the whole state, to be written on another thread. Taken quickly, and unchanged by later commands.
    #[doc(alias = "snapshot")]
    fn dump(&self) -> Box<dyn Dump>;

    /// Whether the machine keeps its state in files of its own. Never changes.
    fn has_files(&self) -> bool {
        false
    }

    /// Flushes the state: [`Dump::write`] makes it durable in the machine's own files, together with `head`, which
    /// says where it stands. The snapshot merely names these files, for this node. Files that only earlier snapshots
    /// name may go once this one is about to be written. `None` = not now: the machine is asked again a second later.
    /// Asked for only if there are files.
    fn flush(&mut self, _head: &DumpHead) -> Option<Box<dyn Dump>> {
        panic!("a machine with files flushes into them")
    }

    /// Called before a leader's snapshot arrives. The returned [`Stage`] puts it, chunk by chunk, into files that
    /// [`StateMachine::restore`] only has to swap in. Asked for only if there are files.
    fn stage(&mut self) -> Box<dyn Stage> {
        panic!("a machine with files puts snapshots into them")
    }

    /// Called when the staged snapshot won't be restored. Its files may be deleted, even while they are being written.
    fn unstage(&mut self) {}

    /// Memory that a flush would free, for choosing what to flush. 0 for a machine without files.
    fn unflushed_bytes(&self) -> u64 {
        0
    }

    /// Whether a flush now would let the machine free much of its files: they hold what was deleted since the last one.
    fn is_mostly_deleted(&self) -> bool {
        false
    }

    /// The snapshot that [`StateMachine::flush`] gave is saved, or couldn't be. The machine frees the memory of what
    /// its files hold. It can't leave that to the next command: where memory is short, none is taken before.
    fn flush_ended(&mut self) {}

    /// How full the memory for unflushed data is, on this node as a whole.
    fn pressure(&self) -> Pressure {
        Pressure::None
    }

    /// Replaces the whole state by that of a snapshot. A machine without files gets the state's bytes; one with files
    /// gets the bytes that name them.
    ///
    /// # Errors
    /// The bytes are not a snapshot, or name files that don't hold what they should; the state is then empty.
    fn restore(&mut self, snapshot: &Bytes) -> Result<(), BadPayload>;

    /// Called when the installed snapshot is durable in the log. Older files may now be deleted.
    fn installed(&mut self) {}

    /// The head of the state that was found in the machine's files, if that is *ahead* of the snapshot restored from: a
    /// crash came between a flush and the record that names it. `None` = the state stands where the snapshot says.
    fn newer(&self) -> Option<DumpHead> {
        None
    }

    /// Called when the replica is removed for good. Its files may be deleted.
    fn destroy(&mut self) {}

    /// Rough size of the state in bytes.
    fn size_bytes(&self) -> u64;

    /// A hash of the whole state, equal on every replica at the same mark.
    fn state_hash(&self) -> u64;

    /// Asks the processor for the memory behind the machine's pointers that the next command will need.
    #[doc(hidden)]
    fn prefetch(&mut self) {}

    /// A machine for `shard` with the part of the state that lies in `range`. Later commands to one of the two don't
    /// change the other. `None` = shards of this kind of machine never split; an empty machine is asked at each start.
    ///
    /// A machine with files may let the new one read them until its first flush, which must give it files of its own.
    /// Nothing that is applied here afterwards is flushed before that. The new machine may be dropped without a flush,
    /// or be split in turn by a recovery.
    fn split(&self, _shard: ShardId, _range: &KeyRange) -> Option<Box<dyn StateMachine>> {
        None
    }

    /// After a split the shard has only this range. Rows outside of it count for nothing from now on. They must stay in
    /// the machine's files until the next flush, because a restart before that does the split again.
    fn shrink(&mut self, _range: &KeyRange) {}

    /// Whether the machine implements [`StateMachine::merge`]. If not, its shards never merge.
    fn can_merge(&self) -> bool {
        false
    }

    /// The shard gets `range`, which begins at its end. `snapshot` is the [`StateMachine::dump`] of the shard that had
    /// it: about 8 MiB at most. Whatever a split has left here of that range must be dropped first.
    ///
    /// # Errors
    /// The bytes are no snapshot. The replica stops.
    fn merge(&mut self, _at: Mark, _range: &KeyRange, _snapshot: &Bytes) -> Result<(), BadPayload> {
        Err(BadPayload::Malformed("this node's state machine lacks `merge`: upgrade the program".into()))
    }

    /// The rows as they are now, to find the key at which a large shard splits. `None` = it doesn't split by size.
    fn rows(&self) -> Option<Rows> {
        None
    }

    /// The smallest range that has all keys of a command, to find the key at which a busy shard splits. `None` = its
    /// commands don't make it split by load.
    fn span(&self, _payload: &[u8]) -> Option<KeyRange> {
        None
    }

    /// The reply to the command that was just written, which `Client::execute` returns. A reply over 8 KiB is dropped.
    fn reply(&self) -> Bytes {
        Bytes::new()
    }

    /// [`StateMachine::flush`] that makes `results` durable together with `head`. They are the shard's encoded session
    /// table: at most 65 KiB, unless the machine [takes more](StateMachine::takes_long_results).
    fn flush_with(&mut self, head: &DumpHead, _results: Bytes) -> Option<Box<dyn Dump>> {
        self.flush(head)
    }

    /// Whether [`StateMachine::flush_with`] may be given results up to about `sessions.shard_bytes_max`, and always
    /// less than 34 MiB. If not, the shard's sessions don't expire, and beyond 64 KiB the one that has been idle
    /// longest is forgotten. It must be the same on all nodes.
    fn takes_long_results(&self) -> bool {
        !self.has_files()
    }

    /// A cheaper alternative to a flush, asked for when only the log is to be truncated. The snapshot names the
    /// machine's files as they are, and itself holds what they lack up to `head`. No memory need be freed. After
    /// [`StateMachine::restore`] from such a snapshot, [`StateMachine::newer`] is `None` unless the files have reached
    /// `head` since. `None` = the machine is flushed instead.
    fn checkpoint(&mut self, _head: &DumpHead) -> Option<Box<dyn Dump>> {
        None
    }

    /// The results that were flushed with [`StateMachine::newer`]; empty if there are none. `None` = the machine
    /// doesn't keep results. If it has files, its shards then refuse exactly-once writes.
    fn newer_results(&self) -> Option<Bytes> {
        None
    }

    /// Answers a read-only query of `Client::query`. `key` lies in `range`. The answer may have up to 8 MiB.
    ///
    /// # Errors
    /// The machine refuses the query, and the caller gets the reason. By default it refuses all.
    fn query(&self, _key: &[u8], _payload: &[u8], _range: &KeyRange) -> Result<Bytes, BadPayload> {
        Err(BadPayload::Malformed("the state machine answers no queries".into()))
    }

    /// A query that may have to wait for the disk, for a background thread. The job brings the answer as a
    /// [`QueryResult::Value`], whose version is ignored. `None` = [`StateMachine::query`] answers from memory.
    fn query_job(&self, _key: &[u8], _payload: &[u8], _range: &KeyRange) -> Option<Job> {
        None
    }

    /// Whether the machine serves gets and scans. If not, they are refused, and `read` is never called.
    fn has_rows(&self) -> bool {
        true
    }

    /// Why the command that was just applied was [`CommandResult::Malformed`]. Its caller gets this text.
    fn refusal(&self) -> Option<String> {
        None
    }

    /// Whether its commands are [`WriteBatch`](crate::WriteBatch)es on its rows, it has views, it splits, and it keeps
    /// long results. A batch without conditions must never be `Pending`. Only such shards take part in transactions.
    #[doc(hidden)]
    fn takes_transactions(&self) -> bool {
        false
    }

    /// The machine is a backup's checkpoint, and gets no commands. It is never to rewrite its files.
    #[doc(hidden)]
    fn freeze(&mut self) {}

    /// The state at this moment as files, for a follower. `None` = it gets [`StateMachine::dump`].
    #[doc(hidden)]
    fn export(&self) -> Option<Arc<dyn Export>> {
        None
    }

    /// Which of its files was found damaged, and where. A leader's snapshot then replaces the state.
    #[doc(hidden)]
    fn damage(&self) -> Option<String> {
        None
    }

    /// The I/O error that its files currently fail with. Unlike [damage](StateMachine::damage) it can clear, and says
    /// nothing about the data. After a failed [`StateMachine::restore`] it tells that the files may be intact.
    #[doc(hidden)]
    fn io_error(&self) -> Option<String> {
        None
    }

    /// Rises whenever a machine of this node finds [damage](StateMachine::damage), or its
    /// [I/O errors](StateMachine::io_error) begin or end.
    #[doc(hidden)]
    fn damage_count(&self) -> u64 {
        0
    }

    /// A job that checks that the rows which this command depends on can be read. `None` = they can.
    #[doc(hidden)]
    fn preread(&self, _payload: &[u8]) -> Option<Job> {
        None
    }

    /// Whether a damaged machine can surely apply and flush this command.
    #[doc(hidden)]
    fn takes_despite_damage(&self, _payload: &[u8]) -> bool {
        true
    }

    /// Whether further commands would take memory for unflushed data that the node's other shards need.
    #[doc(hidden)]
    fn exceeds_share(&self) -> bool {
        false
    }

    /// Whether it has about as much unflushed data as any machine of the node.
    #[doc(hidden)]
    fn is_among_largest(&self) -> bool {
        true
    }

    /// How much its writers are to be slowed: from 0, not at all, to 255, just before they would be refused.
    #[doc(hidden)]
    fn strain(&self) -> u8 {
        0
    }

    /// Estimates the rows within `range` as they are now.
    #[doc(hidden)]
    fn size_of(&self, _range: KeyRange) -> Estimate {
        Box::new(|| Err("the state machine can't estimate the size of a range".into()))
    }

    /// Has its files merged, with all that was applied up to an index. It is called until that is done or has failed.
    #[doc(hidden)]
    fn compact(&mut self, _up_to: Index) -> Compacting {
        Compacting::Done
    }
}

/// Visits keys, in any order, each with its size in bytes. A key may stand for its neighbours, too. Runs on a
/// background thread, and may wait for the disk.
pub type Rows = Box<dyn FnOnce(&mut dyn FnMut(&[u8], u64)) -> Result<(), String> + Send>;

/// How full the memory for unflushed data is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// There is enough memory.
    None,
    /// The machines that hold the most are to be flushed.
    Tight,
    /// As `Tight`, and commands are refused meanwhile.
    Full,
}

/// Work for a background thread; it may wait for the disk. An error says which file is to blame.
pub type Job = Box<dyn FnOnce() -> Result<JobDone, String> + Send>;

/// The result of a [`Job`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobDone {
    /// The job has done what it was to do: what a command needs is in memory, or a chunk is staged.
    Done,
    /// What a query found.
    Read(QueryResult),
    /// All chunks of a snapshot are staged. These bytes name the files that they were put into.
    Staged(Bytes),
}

/// A state at one moment, read on any thread.
///
/// [`View::get`] and [`View::read`] may wait for the disk, so a future never calls them. It tries [`View::get_now`] or
/// [`View::read_now`], and leaves the rest to the node's reader threads. Implement those two for rows that are in
/// memory: it saves each read the way to another thread and back.
pub trait View: Send + Sync {
    /// The value of a key that lies in the shard's range.
    ///
    /// # Errors
    /// A file of the machine's can't be read, or is damaged.
    fn get(&self, key: &[u8]) -> Result<Option<Versioned>, String>;

    /// What [`StateMachine::read`] would have answered at that moment.
    ///
    /// # Errors
    /// As for [`View::get`].
    fn read(&self, query: &Query, range: &KeyRange) -> Result<QueryResult, String>;

    /// What [`View::get`] returns, if that takes no wait and succeeds; else `None`. A core may call it, so it must take
    /// microseconds.
    fn get_now(&self, _key: &[u8]) -> Option<Option<Versioned>> {
        None
    }

    /// What [`View::read`] returns, if that takes no wait and succeeds; else `None`.
    fn read_now(&self, _query: &Query, _range: &KeyRange) -> Option<QueryResult> {
        None
    }

    /// Whether it keeps files or memory that a newer view of the same state would not.
    fn is_outdated(&self) -> bool {
        false
    }

    /// What its unflushed rows take in memory.
    #[doc(hidden)]
    fn buffered_bytes(&self) -> u64 {
        0
    }

    /// The same view without its share of the write buffer, if it has one. Its holder has a budget of its own.
    #[doc(hidden)]
    fn uncharged(&self) -> Option<Arc<dyn View>> {
        None
    }

    /// Whether one of the files that it reads was found damaged.
    #[doc(hidden)]
    fn is_damaged(&self) -> bool {
        false
    }
}

/// Stages a leader's snapshot: puts it into a machine's own files. One job at a time is under way. If the stage is
/// dropped, or the machine is told to [`StateMachine::unstage`], before what was staged is restored, nothing is left
/// of it.
pub trait Stage: Send {
    /// The job that stages the next chunk of the snapshot's body; cuts lie anywhere. It brings [`JobDone::Done`]. A
    /// bounded part of what was staged may lie in memory.
    fn take(&mut self, part: Bytes) -> Job;

    /// All chunks are staged, and are what was sent. Returns the job that makes them durable, together with `head`.
    /// It brings [`JobDone::Staged`].
    fn finish(&mut self, head: &DumpHead) -> Job;

    /// If the snapshot is a manifest, [`Stage::finish`] brings [`JobDone::Done`] while files are missing. This then
    /// says once from where on each is missing, and its length. `finish` is called again when they are staged.
    #[doc(hidden)]
    fn take_lacking(&mut self) -> Vec<(FilePlace, u64)> {
        Vec::new()
    }

    /// The job that stages the next chunks of the missing files.
    #[doc(hidden)]
    fn take_file_chunks(&mut self, _chunks: Vec<(FilePlace, Bytes)>) -> Job {
        panic!("a stage that lacks files takes them")
    }
}

/// A snapshot's metadata.
#[doc(alias = "snapshot")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DumpHead {
    /// The shard.
    pub shard: ShardId,
    /// The last log entry that the snapshot includes.
    pub mark: Mark,
    /// The descriptor in force there.
    pub descriptor: Descriptor,
    /// The membership in force there.
    pub membership: Membership,
}

/// A snapshot: a shard's state as of one log entry, to be written on another thread.
#[doc(alias = "snapshot")]
pub trait Dump: Send {
    /// Makes durable any files that the snapshot names, then writes the snapshot in pieces of any length. Takes
    /// memory for a few pieces, however large the state is.
    ///
    /// # Errors
    /// That of `out`; or it can't be done now: nothing is saved, and the snapshot is tried again later.
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()>;
}

/// Bytes that are a snapshot already.
impl Dump for Bytes {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self)
    }
}

/// A payload that is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BadPayload {
    /// A key lies outside of the range.
    OutOfRange,
    /// Not a command of this state machine, or over a limit.
    Malformed(String),
}

impl fmt::Display for BadPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OutOfRange => write!(f, "a key lies outside of the shard's range"),
            Self::Malformed(why) => f.write_str(why),
        }
    }
}

/// The outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandResult {
    /// Its effects are in the state.
    Written,
    /// The condition with this number, counted from 0, didn't hold: no effects.
    ConditionFailed(u32),
    /// A key lies outside of the range: no effects.
    OutOfRange,
    /// Not a command: no effects.
    Malformed,
    /// Not applied yet: something isn't in memory.
    Pending,
}

/// What a query found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryResult {
    /// A get's value.
    Value(Option<Versioned>),
    /// A scan's rows, and whether a limit ended it early.
    Rows(Vec<Row>, bool),
}
