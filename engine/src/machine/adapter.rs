//! [`Adapter`] implements the full [`StateMachine`] interface, which replicas call, on top of an application's
//! [`Machine`].
//!
//! The optional traits are captured as function pointers in `MachineKind` when the application enables them, so
//! that one adapter type works for every combination.

use super::files::{FileStore, ShardFiles};
use super::{Machine, Split};
use bytes::Bytes;
use floe_core::protocol::codec::checksum;
use floe_raft::Mark;
use floe_shard::{
    BadPayload, CommandResult, Dump, DumpHead, Job, JobDone, KeyRange, Query, QueryResult, Rows, ShardId,
    Stage, StateMachine, Versioned,
};
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A machine's error messages are truncated to this many characters, because they may quote a 16 MiB command.
const REASON_CHARS_MAX: usize = 1024;

pub(super) type MachineConstructor<M> = Arc<dyn Fn(ShardId) -> M + Send + Sync>;

/// The factory and the optional capabilities, shared by all machines of a node.
pub(super) struct MachineKind<M> {
    pub(super) make: MachineConstructor<M>,
    pub(super) split: Option<SplitMethods<M>>,
    pub(super) merge: Option<fn(&mut M, &KeyRange, M)>,
    pub(super) files: Option<Arc<FileStore<M>>>,
}

/// The methods of [`Split`] as function pointers, for code whose only bound on `M` is [`Machine`].
pub(super) struct SplitMethods<M> {
    split: fn(&M, ShardId, &KeyRange) -> M,
    shrink: fn(&mut M, &KeyRange),
    keys: for<'a> fn(&M, &'a [u8]) -> Vec<&'a [u8]>,
    rows: fn(&M) -> Option<Rows>,
}

impl<M: Split> SplitMethods<M> {
    pub(super) fn new() -> Self {
        Self { split: M::split, shrink: M::shrink, keys: M::keys, rows: M::rows }
    }
}

/// One replica's machine, plus the extra state needed to implement [`StateMachine`].
pub(super) struct Adapter<M> {
    kind: Arc<MachineKind<M>>,
    shard: ShardId,
    machine: M,
    files: Option<ShardFiles<M>>,
    /// The reply to the last command, or the reason it was rejected.
    outcome: Result<Bytes, String>,
    /// The job that a pending command waits for.
    fetch: Option<Job>,
    /// The size of the most recently written or restored snapshot.
    snapshot_bytes: Arc<AtomicU64>,
}

impl<M: Machine> Adapter<M> {
    pub(super) fn new(kind: &Arc<MachineKind<M>>, shard: ShardId, machine: M) -> Self {
        let files = kind.files.as_ref().map(|store| ShardFiles::new(store, &kind.make, shard));
        let outcome = Ok(Bytes::new());
        let snapshot_bytes = Arc::default();
        Self { kind: kind.clone(), shard, machine, files, outcome, fetch: None, snapshot_bytes }
    }

    fn keys<'a>(&self, command: &'a [u8]) -> Vec<&'a [u8]> {
        self.kind.split.as_ref().map_or_else(Vec::new, |split| (split.keys)(&self.machine, command))
    }
}

fn reason(error: impl ToString) -> String {
    error.to_string().chars().take(REASON_CHARS_MAX).collect()
}

impl<M: Machine> StateMachine for Adapter<M> {
    fn kind_name(&self) -> &'static str {
        M::NAME
    }

    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
        let is_in_range = self.keys(payload).iter().all(|key| range.contains(key));
        is_in_range.ok_or(BadPayload::OutOfRange)
    }

    fn only_deletes(&self, payload: &[u8]) -> bool {
        self.machine.only_deletes(payload)
    }

    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        if self.check(payload, range).is_err() {
            return CommandResult::OutOfRange;
        }

        // If the command needs data from disk, the replica runs the job from `fetch` and then applies it again.
        if let Some(task) =
            self.kind.files.as_ref().and_then(|files| (files.fetch)(&mut self.machine, payload))
        {
            self.fetch = Some(Box::new(|| task().map(|()| JobDone::Done).map_err(reason)));
            return CommandResult::Pending;
        }

        self.outcome = self.machine.apply(at.index, payload).map_err(reason);
        if self.outcome.is_ok() { CommandResult::Written } else { CommandResult::Malformed }
    }

    fn fetch(&mut self) -> Job {
        // If the previous job failed, none is stored. Return a no-op, so that the command is applied again and
        // creates a new job.
        self.fetch.take().unwrap_or_else(|| Box::new(|| Ok(JobDone::Done)))
    }

    fn reply(&self) -> Bytes {
        self.outcome.clone().unwrap_or_default()
    }

    fn refusal(&self) -> Option<String> {
        self.outcome.clone().err()
    }

    fn has_rows(&self) -> bool {
        false
    }

    fn read(&self, query: &Query, _range: &KeyRange) -> QueryResult {
        match query {
            Query::Get { .. } => QueryResult::Value(None),
            Query::Scan { .. } => QueryResult::Rows(Vec::new(), false),
        }
    }

    fn query(&self, key: &[u8], payload: &[u8], _range: &KeyRange) -> Result<Bytes, BadPayload> {
        self.machine.read(key, payload).map_err(|error| BadPayload::Malformed(reason(error)))
    }

    fn query_job(&self, key: &[u8], payload: &[u8], _range: &KeyRange) -> Option<Job> {
        let task = (self.kind.files.as_ref()?.read_from_disk)(&self.machine, key, payload)?;
        let found = |value| JobDone::Read(QueryResult::Value(Some(Versioned { version: 0, value })));
        Some(Box::new(move || task().map(found).map_err(reason)))
    }

    fn dump(&self) -> Box<dyn Dump> {
        Box::new(MeasuredSnapshot { snapshot: self.machine.snapshot(), bytes: self.snapshot_bytes.clone() })
    }

    fn restore(&mut self, snapshot: &Bytes) -> Result<(), BadPayload> {
        self.fetch = None;
        // `Machine::restore` expects an empty machine.
        self.machine = (self.kind.make)(self.shard);
        self.snapshot_bytes = Arc::new(AtomicU64::new(snapshot.len() as u64));
        let restored = match &mut self.files {
            Some(files) => files.restore(snapshot).map(|machine| self.machine = machine),
            None => self.machine.restore(snapshot),
        };
        restored.map_err(|error| BadPayload::Malformed(reason(error)))
    }

    fn size_bytes(&self) -> u64 {
        let saved =
            self.files.as_ref().map_or(self.snapshot_bytes.load(Ordering::Relaxed), ShardFiles::bytes);
        self.machine.size_bytes().unwrap_or(saved)
    }

    fn state_hash(&self) -> u64 {
        let mut bytes = Vec::new();
        self.machine.snapshot().write(&mut bytes).map_or(0, |()| checksum(&bytes).into())
    }

    fn split(&self, shard: ShardId, range: &KeyRange) -> Option<Box<dyn StateMachine>> {
        let part = (self.kind.split.as_ref()?.split)(&self.machine, shard, range);
        Some(Box::new(Self::new(&self.kind, shard, part)))
    }

    fn shrink(&mut self, range: &KeyRange) {
        if let Some(split) = &self.kind.split {
            (split.shrink)(&mut self.machine, range);
        }
    }

    fn can_merge(&self) -> bool {
        self.kind.merge.is_some()
    }

    fn merge(&mut self, _: Mark, range: &KeyRange, snapshot: &Bytes) -> Result<(), BadPayload> {
        let lacking = || {
            BadPayload::Malformed("this node's machines lack `with_merges`: upgrade the application".into())
        };
        let merge = self.kind.merge.ok_or_else(lacking)?;
        let mut right = (self.kind.make)(self.shard);
        right.restore(snapshot).map_err(|error| BadPayload::Malformed(reason(error)))?;
        merge(&mut self.machine, range, right);
        Ok(())
    }

    fn rows(&self) -> Option<Rows> {
        (self.kind.split.as_ref()?.rows)(&self.machine)
    }

    fn span(&self, payload: &[u8]) -> Option<KeyRange> {
        let keys = self.keys(payload);
        let first = *keys.iter().min()?;
        let last = *keys.iter().max()?;
        Some(KeyRange { start: Bytes::copy_from_slice(first), end: [last, &[0]].concat().into() })
    }

    fn has_files(&self) -> bool {
        self.files.is_some()
    }

    fn takes_long_results(&self) -> bool {
        true
    }

    fn flush(&mut self, head: &DumpHead) -> Option<Box<dyn Dump>> {
        self.flush_with(head, Bytes::new())
    }

    fn flush_with(&mut self, head: &DumpHead, results: Bytes) -> Option<Box<dyn Dump>> {
        Some(self.files.as_mut()?.flush(&mut self.machine, head, results))
    }

    fn flush_ended(&mut self) {
        if let Some(files) = &self.files {
            files.flush_ended(&mut self.machine);
        }
    }

    fn newer(&self) -> Option<DumpHead> {
        self.files.as_ref()?.opened.as_ref().map(|(head, _)| head.clone())
    }

    fn newer_results(&self) -> Option<Bytes> {
        Some(self.files.as_ref()?.opened.as_ref().map_or_else(Bytes::new, |(_, results)| results.clone()))
    }

    fn stage(&mut self) -> Box<dyn Stage> {
        self.files.as_mut().expect("only a machine with files is asked to stage").stage()
    }

    fn unstage(&mut self) {
        if let Some(files) = &mut self.files {
            files.unstage();
        }
    }

    fn installed(&mut self) {
        if let Some(files) = &mut self.files {
            files.installed();
        }
    }

    fn destroy(&mut self) {
        if let Some(files) = &mut self.files {
            files.destroy();
        }
    }
}

/// Wraps a snapshot to record its size once it has been written.
struct MeasuredSnapshot {
    snapshot: Box<dyn Dump>,
    bytes: Arc<AtomicU64>,
}

impl Dump for MeasuredSnapshot {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let mut counting = CountingWriter { out, bytes: 0 };
        self.snapshot.write(&mut counting)?;
        self.bytes.store(counting.bytes, Ordering::Relaxed);
        Ok(())
    }
}

struct CountingWriter<'a> {
    out: &'a mut dyn Write,
    bytes: u64,
}

impl Write for CountingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes).inspect(|&written| self.bytes += written as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
